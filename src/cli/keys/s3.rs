//! `pohmelfs keys s3`: the access keys of S3. The cluster keeps them, because every gateway needs them.
//!
//! Holds: only `add` prints a secret.

use std::path::Path;

use clap::{Args, Subcommand};
use comfy_table::Cell;
use serde_json::{Value, json};

use super::folder::KeyFolder;
use super::limits::{Limits, Rates, no_access_key};
use crate::cli::connect::connect;
use crate::cli::{Failure, Global, text};
use crate::client::{Client, ClientOptions};
use crate::s3::new_access_key;
use crate::types::limits::LimitedKey;
use crate::types::object_versions::VersionsUpdate;
use crate::types::objects::{AccessKey, AccessKeyUpdate, Credential};
use crate::types::{Cred, FileKind, FsError, Name, ROOT_INODE};

#[derive(Clone, Debug, Subcommand)]
pub(super) enum Command {
    /// Make an access key, and print its secret
    #[command(after_help = "\
Examples:
  pohmelfs keys s3 add backup --keep-locks
  pohmelfs keys s3 add ann --uid 1000 --path /home/ann
  pohmelfs keys s3 add frame --bucket photos --read-only")]
    Add(AddArgs),
    /// List the access keys, without their secrets
    #[command(after_help = "Examples:\n  pohmelfs keys s3 list --json")]
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Set or lift the rates of an access key; a rate that is not given stays unchanged
    #[command(after_help = "\
Examples:
  pohmelfs keys s3 limit backup --bytes 20M --requests 500
  pohmelfs keys s3 limit backup --lift

The rates hold for all gateways together. Requests above them wait, and do not
fail. `pohmelfs keys s3 list` shows the limits.")]
    Limit {
        /// The name or the id of the key
        #[arg(value_parser = name)]
        name: String,
        #[command(flatten)]
        rates: Rates,
    },
    /// Revoke an access key on all gateways
    #[command(after_help = "Examples:\n  pohmelfs keys s3 revoke backup")]
    Revoke {
        /// The name or the id of the key
        #[arg(value_parser = name)]
        name: String,
    },
}

#[derive(Clone, Debug, Args)]
pub(super) struct AddArgs {
    /// A name for the key
    #[arg(value_parser = name)]
    name: String,
    /// The directory whose subdirectories are the key's buckets
    #[arg(long, value_name = "DIR", default_value = "/")]
    path: String,
    /// Allow only this bucket
    #[arg(long, value_parser = |text: &str| Name::new(text))]
    bucket: Option<Name>,
    /// Allow read-only access
    #[arg(long)]
    read_only: bool,
    /// Allow deleting versions that are locked in governance mode, and shortening their retention
    #[arg(long, conflicts_with = "read_only")]
    bypass_governance: bool,
    /// Allow adding object locks, but not lifting a legal hold, lowering a retention or suspending versioning
    #[arg(long, conflicts_with_all = ["read_only", "bypass_governance"])]
    keep_locks: bool,
    /// The user whose rights the key has [default: you]
    #[arg(long, value_parser = id())]
    uid: Option<u32>,
    /// With --uid: the group [default: the same number]
    #[arg(long, requires = "uid", value_parser = id())]
    gid: Option<u32>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

fn id() -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(0..i64::from(u32::MAX))
}

fn name(text: &str) -> Result<String, &'static str> {
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.@".contains(c));
    let fits = is_plain && (1..=AccessKey::NAME_LEN_MAX).contains(&text.len());
    fits.then(|| text.to_owned()).ok_or("give 1 to 64 letters, digits, '-', '_', '.' or '@'")
}

pub(super) async fn run(global: &Global, dir: &Path, command: &Command) -> Result<String, Failure> {
    let client = connect(global, ClientOptions::default()).await?;
    let report = match command {
        Command::Add(args) => add(&client, args).await,
        Command::List { json } => list(&client, *json).await,
        Command::Limit { name, rates } => rates.set_for_access_key(&client, name).await,
        Command::Revoke { name } => revoke(&client, dir, name).await,
    };
    client.close().await;
    report
}

/// Revokes a key in the cluster, and notes that in the directory of the keys, if this machine has it.
async fn revoke(client: &Client, dir: &Path, name: &str) -> Result<String, Failure> {
    let keys = client.access_keys().await?;
    let key =
        keys.iter().find(|key| key.name == name || key.id == name).ok_or_else(|| no_access_key(name))?;
    match client.change_access_keys(AccessKeyUpdate::Revoke(name.to_owned())).await {
        Err(error) if error.is_not_found() => return Err(no_access_key(name)),
        revoked => revoked?,
    }
    if KeyFolder::exists(dir)
        && let Err(failure) =
            KeyFolder::open(dir).and_then(|folder| folder.note_revoked_access_key(key.serial()))
    {
        text::complain(&format!("only the servers remember this revocation: {failure}"));
    }
    Ok(format!("The access key {name} is revoked. Gateways refuse it within a second.\n"))
}

async fn add(client: &Client, args: &AddArgs) -> Result<String, Failure> {
    let wrong = || {
        Failure::usage(format!(
            "--path {:?}: give a directory of the cluster that exists, from / on, without symlinks or `..`",
            args.path
        ))
    };
    let names =
        args.path.strip_prefix('/').ok_or_else(wrong)?.split('/').filter(|name| !matches!(*name, "" | "."));
    let path: Vec<Name> = names.map(Name::new).collect::<Result<_, _>>().map_err(|_| wrong())?;
    let trail = client.with_cred(Cred::root()).find_object(ROOT_INODE, &path, &[], false).await?;
    trail.steps.get(path.len()).filter(|end| end.kind == FileKind::Dir).ok_or_else(wrong)?;
    let uid = args.uid.unwrap_or(client.cred().uid);
    let gid = args.gid.or(args.uid).unwrap_or(client.cred().gid);
    let key = AccessKey {
        path,
        bucket: args.bucket.clone(),
        read_only: args.read_only,
        ..new_access_key(args.name.clone(), uid, gid)
    };
    let update = if args.keep_locks { AccessKeyUpdate::AddKeepingLocks } else { AccessKeyUpdate::Add };
    client.change_access_keys(update(Box::new(key.clone()))).await.map_err(|error| match error.fs() {
        Some(FsError::Exists) => {
            Failure::new(format!("the access key {} exists: revoke it, or choose another name", key.name))
        }
        Some(FsError::TooBig) => {
            Failure::new(format!("a cluster has at most {} access keys: revoke one", AccessKey::COUNT_MAX))
        }
        Some(FsError::Invalid) => Failure::usage("--path is too long for an access key"),
        _ => error.into(),
    })?;
    if args.bypass_governance {
        allow_bypass(client, &key).await?;
    }
    let mut shown =
        described(&Credential { key: key.clone(), keeps_locks: args.keep_locks }, args.bypass_governance);
    shown["secret"] = json!(key.secret);
    Ok(if args.json { format!("{shown:#}\n") } else { exports(&key) + "\n" })
}

/// Gives a new key its flag, or else revokes it.
async fn allow_bypass(client: &Client, key: &AccessKey) -> Result<(), Failure> {
    let failure = match client.change_versions(VersionsUpdate::AllowBypass(key.id.clone())).await {
        Ok(Ok(_)) => return Ok(()),
        Ok(Err(refusal)) => Failure::new(refusal.to_string()),
        Err(error) => Failure::from(error),
    };
    client.change_access_keys(AccessKeyUpdate::Revoke(key.id.clone())).await.map_err(|error| {
        Failure::new(format!("{failure}. The unfinished key {} stays ({error}): revoke it", key.name))
    })?;
    Err(failure)
}

/// The line with which a shell hands a key to clients of S3.
pub(in crate::cli) fn exports(key: &AccessKey) -> String {
    format!("export AWS_ACCESS_KEY_ID={} AWS_SECRET_ACCESS_KEY={}", key.id, key.secret)
}

fn path_of(names: &[Name]) -> String {
    format!("/{}", Vec::from_iter(names.iter().map(Name::to_string)).join("/"))
}

fn described(Credential { key, keeps_locks }: &Credential, bypasses: bool) -> Value {
    json!({
        "name": key.name, "id": key.id, "uid": key.uid, "gid": key.gid, "path": path_of(&key.path),
        "bucket": key.bucket.as_ref().map(Name::to_string), "read_only": key.read_only,
        "bypass_governance": bypasses, "keep_locks": keeps_locks,
    })
}

async fn list(client: &Client, json: bool) -> Result<String, Failure> {
    let keys = client.s3_credentials().await?;
    let bypassers = client.lock_rules().await?.bypassers;
    let limits = Limits::of(client).await?;
    if json {
        let all = keys.iter().map(|one| {
            let object = described(one, bypassers.contains(&one.key.id));
            limits.added_to(object, LimitedKey::AccessKey(one.key.id.clone()))
        });
        return Ok(format!("{:#}\n", Value::from_iter(all)));
    }
    let rows = keys.iter().map(|Credential { key, keeps_locks }| {
        let bucket = key.bucket.as_ref().map_or("*".to_owned(), Name::to_string);
        let buckets =
            format!("{}/{bucket}", path_of(&key.path).trim_end_matches('/')).escape_debug().to_string();
        let may = match (key.read_only, bypassers.contains(&key.id)) {
            (true, _) => "read",
            (false, _) if *keeps_locks => "read, write, keep locks",
            (false, false) => "read, write",
            (false, true) => "read, write, bypass governance",
        };
        let user = format!("{}:{}", key.uid, key.gid);
        let cells = [key.name.as_str(), &key.id, &user, &buckets, may].map(Cell::new);
        (LimitedKey::AccessKey(key.id.clone()), cells.to_vec())
    });
    Ok(limits.table(&["name", "id", "user", "buckets", "may"], rows))
}
