//! `pohmelfs keys limit` and `pohmelfs keys s3 limit`, and the limits in the lists of keys.
//!
//! Holds: a rate that a command does not name stays as it is.

use std::num::NonZeroU64;
use std::path::Path;
use std::time::Duration;

use clap::Args;
use comfy_table::Cell;
use serde_json::{Value, json};

use super::folder::KeyFolder;
use crate::cli::connect::connect;
use crate::cli::{Failure, Global, status, text};
use crate::client::{Client, ClientOptions};
use crate::config::units;
use crate::types::limits::{KeyLimit, LimitedKey};
use crate::types::{KeyRole, KeySerial};
use crate::wire::recovery::Ordered;

/// `keys list` waits this long for the cluster, because it must also work while the cluster is down.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);

// A doc comment here would become the help text of the commands that have these flags.
#[derive(Clone, Copy, Debug, Args)]
#[group(required = true, multiple = true)]
pub(super) struct Rates {
    /// Bytes per second, read and written, such as 20M or 100Mbit, or `none`
    #[arg(long, value_name = "RATE", value_parser = bytes, allow_hyphen_values = true)]
    bytes: Option<Rate>,
    /// Requests per second, such as 500 or 2k, or `none`
    #[arg(long, value_name = "COUNT", value_parser = requests, allow_hyphen_values = true)]
    requests: Option<Rate>,
    /// Lift both limits
    #[arg(long, conflicts_with_all = ["bytes", "requests"])]
    lift: bool,
}

/// A rate, or none.
#[derive(Clone, Copy, Debug)]
struct Rate(Option<NonZeroU64>);

fn bytes(text: &str) -> Result<Rate, String> {
    rate(text, units::rate(text))
}

fn requests(text: &str) -> Result<Rate, String> {
    let count = match units::count(text.strip_suffix("/s").unwrap_or(text)) {
        None => Err("give requests per second, such as 500 or 2k"),
        Some(0) => Err("a rate must be above zero: give at least one request per second"),
        Some(count) => Ok(count),
    };
    rate(text, count)
}

fn rate(text: &str, number: Result<u64, &str>) -> Result<Rate, String> {
    if text.eq_ignore_ascii_case("none") {
        return Ok(Rate(None));
    }
    number.map(NonZeroU64::new).map(Rate).map_err(|advice| format!("{advice}; `none` lifts the limit"))
}

impl Rates {
    fn applied_to(self, old: KeyLimit) -> KeyLimit {
        if self.lift {
            return KeyLimit::lifted(old.key);
        }
        KeyLimit {
            key: old.key,
            bytes: self.bytes.map_or(old.bytes, |rate| rate.0),
            requests: self.requests.map_or(old.requests, |rate| rate.0),
        }
    }

    /// Changes the limit of `key`, which the report calls `title`.
    async fn set(self, client: &Client, key: LimitedKey, title: &str) -> Result<String, Failure> {
        let limit = self.applied_to(Limits::of(client).await?.find(key));
        let report = if limit.is_lifted() {
            format!("The {title} has no limit. Running programs follow within seconds.\n")
        } else {
            format!("The {title} is limited to {}. Running programs follow within seconds.\n", shown(&limit))
        };
        match client.set_key_limit(limit).await? {
            Ordered::Done | Ordered::Already => Ok(report),
            Ordered::Later => Err(Failure::new("the leader is not ready yet: repeat the command")),
            Ordered::Refused(reason) => Err(Failure::new(format!("cannot limit the {title}: {reason}"))),
        }
    }

    pub(super) async fn set_for_key(
        self,
        global: &Global,
        dir: &Path,
        name: &str,
    ) -> Result<String, Failure> {
        let key = LimitedKey::Key(self.serial_of(dir, name)?);
        let client = connect(global, ClientOptions::default()).await?;
        let report = self.set(&client, key, &format!("key {name}")).await;
        client.close().await;
        report
    }

    pub(super) async fn set_for_access_key(self, client: &Client, name: &str) -> Result<String, Failure> {
        let keys = client.access_keys().await?;
        let key = keys.into_iter().find(|key| key.name == name || key.id == name);
        let id = key.ok_or_else(|| no_access_key(name))?.id;
        self.set(client, LimitedKey::AccessKey(id), &format!("access key {name}")).await
    }

    /// Only the directory of the keys tells which keys exist, and which of them are servers'.
    fn serial_of(self, dir: &Path, name: &str) -> Result<KeySerial, Failure> {
        if !KeyFolder::exists(dir) {
            return match name.parse() {
                Ok(serial) if self.lift => Ok(serial),
                _ => Err(Failure::usage(format!(
                    "{} has no keys: name the directory of the cluster's keys with --dir. Only if the \
                     cluster has no keys at all, give it some (`pohmelfs keys --help`), or set \
                     `limits.requests_per_second` for each address",
                    dir.display()
                ))),
            };
        }
        let folder = KeyFolder::open(dir)?;
        let index = folder.find(name).map_err(|unknown| {
            Failure::usage(format!("{unknown}. For an access key of S3, use `pohmelfs keys s3 limit`"))
        })?;
        let entry = &folder.entries[index];
        if entry.key.role == KeyRole::Server && !self.lift {
            return Err(Failure::usage(format!(
                "{name} is a server's key, and a limit on it would slow the cluster's own work: limit \
                 repairs with `pohmelfs workers limit`, and give each client a key of its own with \
                 `pohmelfs keys client`"
            )));
        }
        Ok(entry.key.serial)
    }
}

pub(super) fn no_access_key(name: &str) -> Failure {
    Failure::new(format!("there is no access key {name}: `pohmelfs keys s3 list` shows all"))
}

fn shown(limit: &KeyLimit) -> String {
    text::rates(limit.bytes.map(NonZeroU64::get), limit.requests.map(NonZeroU64::get))
}

/// The limits that a list of keys shows. `None` if the cluster has not told them.
pub(super) struct Limits(Option<Vec<KeyLimit>>);

impl Limits {
    pub(super) async fn of(client: &Client) -> Result<Self, Failure> {
        Ok(Self(Some(client.key_limits().await?)))
    }

    /// Asks the cluster, if the command names one. Warns if it does not answer.
    pub(super) async fn ask(global: &Global) -> Self {
        if global.cluster.is_none() && global.servers().is_err() {
            return Self(None);
        }
        let options = ClientOptions {
            connect_timeout: LIST_TIMEOUT,
            call_timeout: LIST_TIMEOUT,
            ..ClientOptions::default()
        };
        let limits = match connect(global, options).await {
            Ok(client) => {
                let limits = Self::of(&client).await;
                client.close().await;
                limits
            }
            Err(failure) => Err(failure),
        };
        limits.unwrap_or_else(|failure| {
            text::complain(&format!("the list lacks the limits, which only the cluster knows: {failure}"));
            Self(None)
        })
    }

    fn find(&self, key: LimitedKey) -> KeyLimit {
        let found = self.0.iter().flatten().find(|limit| limit.key == key);
        found.cloned().unwrap_or_else(|| KeyLimit::lifted(key))
    }

    /// Adds the rates of `key` to its JSON object, if they are known.
    pub(super) fn added_to(&self, mut object: Value, key: LimitedKey) -> Value {
        if self.0.is_some() {
            let limit = self.find(key);
            object["bytes_per_second"] = json!(limit.bytes);
            object["requests_per_second"] = json!(limit.requests);
        }
        object
    }

    /// A table of keys. If one of them has a limit, a last column shows the limits.
    pub(super) fn table(
        &self,
        header: &[&str],
        rows: impl Iterator<Item = (LimitedKey, Vec<Cell>)>,
    ) -> String {
        let rows = Vec::from_iter(rows.map(|(key, cells)| (self.find(key), cells)));
        if rows.iter().all(|(limit, _)| limit.is_lifted()) {
            return status::table(header, rows.into_iter().map(|(_, cells)| cells), &[], None);
        }
        let rows = rows.into_iter().map(|(limit, mut cells)| {
            cells.push(Cell::new(if limit.is_lifted() { "-".to_owned() } else { shown(&limit) }));
            cells
        });
        status::table(&[header, &["limit"][..]].concat(), rows, &[], None)
    }
}
