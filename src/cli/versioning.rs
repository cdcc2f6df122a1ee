//! `pohmelfs versioning`: where S3 buckets may keep versions, what these cost, and how long locks may be.
//!
//! Not here: enabling versioning and setting locks, which clients of S3 do.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::bucket_rights::{self, ChmodArgs, ChownArgs};
use super::check::write_off::{self, WriteOffArgs};
use super::connect::connect;
use super::{Failure, Global, text};
use crate::client::{Client, ClientOptions};
use crate::types::object_versions::{LockMode, LockRules, VersionedBucket, VersionsUpdate};
use crate::types::snapshots::Snapshot;
use crate::types::{Cred, ROOT_INODE};

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs versioning allow /backups
  pohmelfs versioning list

A bucket with versions is read-only for everything but S3.")]
pub(super) struct VersioningArgs {
    #[command(subcommand)]
    command: Command,
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Clone, Debug, Subcommand)]
enum Command {
    /// Let S3 clients enable versioning at and below a directory
    #[command(after_help = "Examples:\n  pohmelfs versioning allow /backups")]
    Allow(Dir),
    /// Take back `allow`; buckets that have versioning keep it
    #[command(after_help = "Examples:\n  pohmelfs versioning forbid /backups")]
    Forbid(Dir),
    /// Show where versioning is allowed, and each bucket's history
    #[command(visible_alias = "ls", after_help = "Examples:\n  pohmelfs versioning list --json")]
    List,
    /// Make a bucket without history and locks ordinary again
    #[command(after_help = "Examples:\n  pohmelfs versioning end /backups/old")]
    End(Dir),
    /// Bring back the versions and locks that a received copy keeps as files
    #[command(after_help = "\
Examples:
  pohmelfs versioning restore /restored

The buckets at and below the directory then take no further stream.")]
    Restore(Dir),
    /// Give a bucket and all its versions to another user
    #[command(after_help = "Examples:\n  pohmelfs versioning chown 1000:1000 /backups/vault")]
    Chown(ChownArgs),
    /// Set the mode of a bucket, or of one directory or file in it
    #[command(after_help = "Examples:\n  pohmelfs versioning chmod 750 /backups/vault")]
    Chmod(ChmodArgs),
    /// Show or set the longest retention in compliance mode
    #[command(after_help = "Examples:\n  pohmelfs versioning limit 90d\n\nAt first the limit is 10 years.")]
    Limit {
        /// From 1d to 100y
        #[arg(value_parser = days)]
        period: Option<u32>,
    },
    /// Delete locked versions whose bytes are lost
    #[command(after_help = "\
Examples:
  pohmelfs versioning write-off /vault
  pohmelfs versioning write-off /vault --gone 101,102 --yes

Without --yes, the command only lists the versions.")]
    WriteOff(WriteOffArgs),
}

#[derive(Clone, Debug, Args)]
struct Dir {
    /// A directory of the cluster
    dir: PathBuf,
}

fn days(period: &str) -> Result<u32, String> {
    const DAY_SECS: u64 = 86_400;
    let advice = || "give a period from 1d to 100y, with its unit".to_owned();
    let secs = text::period(period).map_err(|_| advice())?.as_secs();
    let days = u32::try_from(secs.div_ceil(DAY_SECS)).ok();
    days.filter(|days| secs >= DAY_SECS && *days <= LockRules::DAYS_MAX).ok_or_else(advice)
}

/// The result for people, and as JSON.
type Report = (String, Value);

pub(super) async fn run(global: &Global, args: &VersioningArgs) -> Result<ExitCode, Failure> {
    let client = connect(global, ClientOptions::default()).await?;
    // The key decides, so that an admin sees the buckets of all users.
    let report = Box::pin(dispatch(&client.with_cred(Cred::root()), &args.command)).await;
    client.close().await;
    let (words, value) = report?;
    let said = if args.json { format!("{value:#}\n") } else { format!("{}\n", words.trim_end()) };
    text::end(text::print(&said), ExitCode::SUCCESS)
}

async fn dispatch(client: &Client, command: &Command) -> Result<Report, Failure> {
    let (Dir { dir }, allows) = match command {
        Command::List => return list(client).await,
        Command::WriteOff(args) => return Box::pin(write_off::run(client, args)).await,
        Command::Restore(Dir { dir }) => {
            let paths = Box::pin(restore(client, dir, None)).await?;
            let lines =
                String::from_iter(paths.iter().map(|path| format!("{path} has its versions again.\n")));
            let words =
                if paths.is_empty() { "No bucket there has versions as files.".into() } else { lines };
            return Ok((words, json!({ "buckets": paths })));
        }
        Command::Chown(args) => return Box::pin(bucket_rights::chown(client, args)).await,
        Command::Chmod(args) => return Box::pin(bucket_rights::chmod(client, args)).await,
        Command::Limit { period } => {
            let buckets = client.versioned_buckets(ROOT_INODE).await?.buckets;
            return limit(client, *period, &buckets).await;
        }
        Command::Allow(dir) => (dir, Some(true)),
        Command::Forbid(dir) => (dir, Some(false)),
        Command::End(dir) => (dir, None),
    };
    let inode = client.stat(dir).await?.inode;
    let path = text::shown(dir.as_os_str().as_encoded_bytes());
    let outcome = match allows {
        Some(is_allowed) => client.allow_versioning(inode, is_allowed).await,
        None => client.end_versioning(inode).await,
    };
    outcome.map_err(|error| error.at(dir))?.map_err(|why| Failure::new(format!("{path}: {why}")))?;
    let words = match allows {
        Some(true) => {
            format!("Buckets at and below {path} may get versioning, and are then read-only on mounts.")
        }
        Some(false) => allowed_text(&client.versioning_allowances().await?),
        None => format!("{path} is an ordinary directory."),
    };
    Ok((words, json!({ "path": path })))
}

/// Restores the histories at and below `top`, or `only` those of a received snapshot. Returns the paths of
/// their buckets. A bucket that fails holds up no other.
pub(super) async fn restore(
    client: &Client,
    top: &Path,
    only: Option<&Snapshot>,
) -> Result<Vec<String>, Failure> {
    let mut restored = Vec::new();
    let mut failures = Vec::new();
    for bucket in client.shelved_buckets(top, only).await? {
        let path = text::shown(bucket.path.as_os_str().as_encoded_bytes());
        match client.unshelve(&bucket).await {
            Ok(()) => restored.push(path),
            Err(error) => failures.push(format!("{path}: {error}")),
        }
    }
    match &failures[..] {
        [] => Ok(restored),
        [only] => Err(Failure::new(only)),
        [first, others @ ..] => {
            Err(Failure::new(format!("{first}; {} more buckets have failed", others.len())))
        }
    }
}

async fn limit(client: &Client, days: Option<u32>, buckets: &[VersionedBucket]) -> Result<Report, Failure> {
    if let Some(days) = days {
        client.change_versions(VersionsUpdate::LimitCompliance(days)).await?.map_err(Failure::new)?;
    }
    let days = client.lock_rules().await?.compliance_days_max;
    let mut lines = vec![format!("New retentions in compliance mode last at most {days}d.")];
    lines.extend(buckets.iter().filter_map(|bucket| limit_warning(bucket, days)));
    Ok((lines.join("\n"), json!({ "compliance_days_max": days })))
}

fn limit_warning(bucket: &VersionedBucket, days_max: u32) -> Option<String> {
    let default = bucket.versioning.default_retention?;
    let path = text::shown(&bucket.path);
    let days = default.period.days();
    (default.mode == LockMode::Compliance && days > days_max).then(|| {
        format!("Uploads to /{path} fail with its default of {days}d: shorten it, or raise the limit.")
    })
}

fn allowed_text(paths: &[String]) -> String {
    if paths.is_empty() {
        return "Versioning may be enabled nowhere: `pohmelfs versioning allow DIR` changes that.".into();
    }
    format!("Versioning may be enabled at and below: {}", text::shown(paths.join(", ").as_bytes()))
}

async fn list(client: &Client) -> Result<Report, Failure> {
    let buckets = client.versioned_buckets(ROOT_INODE).await?.buckets;
    let (limit_text, mut value) = limit(client, None, &buckets).await?;
    let allowed = client.versioning_allowances().await?;
    let (rows, values): (Vec<_>, Vec<_>) = buckets.iter().map(described).unzip();
    let header = ["bucket", "versioning", "lock", "noncurrent", "size", "markers"];
    let table = if rows.is_empty() { String::new() } else { text::figures(header, rows.into_iter()) };
    let words = format!("{}\n{limit_text}\n\n{table}", allowed_text(&allowed));
    value["allowed"] = allowed.into();
    value["buckets"] = values.into();
    Ok((words, value))
}

fn described(VersionedBucket { path, versioning, .. }: &VersionedBucket) -> ([String; 6], Value) {
    let path = [b"/".as_slice(), path].concat();
    let state = versioning.state.word();
    let totals = versioning.totals;
    let default = versioning.default_retention.map(|default| {
        let mode = if default.mode == LockMode::Compliance { "compliance" } else { "governance" };
        (mode, default.period.days())
    });
    let mut value = json!({
        "state": state, "object_lock": versioning.has_lock,
        "default_retention": default.map(|(mode, days)| json!({ "mode": mode, "days": days })),
        "noncurrent": totals.noncurrent, "noncurrent_bytes": totals.noncurrent_bytes,
        "markers": totals.markers,
    });
    text::put_path(&mut value, &path);
    let lock = match default {
        Some((mode, days)) => format!("{mode} {days}d"),
        None if versioning.has_lock => "on".into(),
        None => "off".into(),
    };
    let [noncurrent, markers] = [totals.noncurrent, totals.markers].map(|count| count.to_string());
    let size = text::size(totals.noncurrent_bytes, false);
    ([text::shown(&path), state.into(), lock, noncurrent, size, markers], value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::object_versions::{BucketState, DefaultRetention, Period, Versioning};

    #[tokio::test]
    async fn the_refusal_of_a_file_names_its_path() {
        let fake = pohmelfs_meta::testing::Fake::start(1, 0).await;
        let client = fake.client().await;
        client.put(&b"1"[..], "/plain", Default::default()).await.unwrap();
        for command in [Command::Allow, Command::Forbid] {
            let failure = dispatch(&client, &command(Dir { dir: "/plain".into() })).await.unwrap_err();
            assert!(failure.to_string().contains("/plain"), "{failure}");
        }
    }

    #[test]
    fn a_limit_in_years_admits_a_default_of_as_many_years() {
        for years in [1, 4, 10, 100] {
            assert_eq!(days(&format!("{years}Y")), Ok(Period::Years(years).days()));
        }
        assert!(["30", "0d", "23h", "6M", "101y"].into_iter().all(|period| days(period).is_err()));
    }

    #[test]
    fn only_a_longer_default_in_compliance_mode_gets_a_warning() {
        for (mode, days, warns) in [
            (LockMode::Compliance, 8, true),
            (LockMode::Compliance, 7, false),
            (LockMode::Governance, 8, false),
        ] {
            let default_retention = Some(DefaultRetention { mode, period: Period::Days(days) });
            let versioning = Versioning { default_retention, ..Versioning::new(BucketState::Enabled) };
            let bucket = VersionedBucket { dir: ROOT_INODE, path: b"a".to_vec(), versioning };
            assert_eq!(limit_warning(&bucket, 7).is_some(), warns);
        }
    }
}
