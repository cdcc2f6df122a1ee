//! `pohmelfs quota`: sets and shows the quotas of directories, users and groups.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{ArgGroup, Args, Subcommand};
use serde_json::{Value, json};

use super::connect::connect;
use super::fs::format::Owners;
use super::text::{self, Out};
use super::{Failure, Global, control, progress};
use crate::client::{Client, ClientOptions};
use crate::config::units;
use crate::mount::control::{ControlOp, QuotaReport};
use crate::types::FsError;
use crate::types::space::{Account, Limit, Quota};

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs quota set /home/ann --bytes 1T --inodes 1M
  pohmelfs quota get /home/ann
  pohmelfs quota ls

Quotas count the bytes of files, without holes, replicas, snapshots and trash.")]
pub(super) struct QuotaArgs {
    #[command(subcommand)]
    command: Command,
    /// Print one JSON object per line
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Clone, Debug, Subcommand)]
enum Command {
    /// Set or remove limits; limits that are not given stay unchanged
    #[command(group(ArgGroup::new("limits").required(true).multiple(true)), after_help = "\
Examples:
  pohmelfs quota set /home/ann --bytes 1T --inodes 1M
  pohmelfs quota set --user ann --bytes 500G
  pohmelfs quota set /home/ann --bytes none --inodes none")]
    Set {
        #[command(flatten)]
        whose: Whose,
        /// A size such as 1.5T, or `none`
        #[arg(long, group = "limits", value_name = "SIZE", value_parser = bytes)]
        bytes: Option<Max>,
        /// A number of files and directories such as 500k, or `none`
        #[arg(long, group = "limits", value_name = "COUNT", value_parser = count)]
        inodes: Option<Max>,
        /// Accept a limit below the current usage
        #[arg(long)]
        force: bool,
    },
    /// Show the usage and the limits of a directory, a user or a group
    #[command(after_help = "\
Examples:
  pohmelfs quota get /home/ann
  pohmelfs quota get --group staff --json

For a directory, the other quotas that limit your writes there follow.
Without a key, give a path on a mount, or run it in a directory there.")]
    Get(Whose),
    /// List all quotas
    #[command(
        visible_alias = "list",
        after_help = "\
Examples:
  pohmelfs quota ls"
    )]
    Ls,
}

#[derive(Clone, Debug, Args)]
#[group(required = true, multiple = false)]
struct Whose {
    /// A directory of the cluster
    path: Option<PathBuf>,
    /// A user's name or number
    #[arg(long, value_parser = uid)]
    user: Option<u32>,
    /// A group's name or number
    #[arg(long, value_parser = gid)]
    group: Option<u32>,
}

/// A limit, or none.
#[derive(Clone, Copy, Debug)]
struct Max(Option<u64>);

fn max(text: &str, number: Option<u64>, example: &str) -> Result<Max, String> {
    match number {
        // Other filesystems take 0 for no limit, so it must not stop all writers here.
        Some(0) => Err("give `none` for no limit, or 1 for the lowest one".into()),
        None if !["none", "unlimited", "off"].contains(&&*text.to_lowercase()) => {
            Err(format!("give {example}, or `none`"))
        }
        _ => Ok(Max(number)),
    }
}

fn bytes(text: &str) -> Result<Max, String> {
    max(text, units::bytes(text), "a size such as 500G")
}

fn count(text: &str) -> Result<Max, String> {
    max(text, units::count(text), "a number such as 20000, 500k or 1M")
}

fn uid(text: &str) -> Result<u32, &'static str> {
    let by_name = || uzers::get_user_by_name(text).map(|user| user.uid());
    text.parse().ok().or_else(by_name).ok_or("this machine knows no such user: give the number")
}

fn gid(text: &str) -> Result<u32, &'static str> {
    let by_name = || uzers::get_group_by_name(text).map(|group| group.gid());
    text.parse().ok().or_else(by_name).ok_or("this machine knows no such group: give the number")
}

impl Whose {
    fn owner(&self) -> Option<Account> {
        self.user.map(Account::User).or(self.group.map(Account::Group))
    }

    async fn account(&self, client: &Client) -> Result<Account, Failure> {
        if let Some(owner) = self.owner() {
            return Ok(owner);
        }
        Ok(Account::Dir(client.stat(self.path.clone().unwrap_or_default()).await?.inode))
    }
}

pub(super) async fn run(global: &Global, args: &QuotaArgs) -> Result<ExitCode, Failure> {
    let quotas = if let (true, Command::Get(whose)) = (global.via_mount, &args.command) {
        Ok(vec![
            control::send(&control::real(whose.path.as_deref())?, ControlOp::Quota(whose.owner())).await?,
        ])
    } else {
        let client = connect(global, ClientOptions::default()).await?;
        let quotas = Box::pin(dispatch(&client, &args.command)).await;
        client.close().await;
        quotas
    };
    text::end(if args.json { print_json(&quotas?) } else { print_table(&quotas?) }, ExitCode::SUCCESS)
}

async fn dispatch(client: &Client, command: &Command) -> Result<Vec<QuotaReport>, Failure> {
    let (whose, bytes, inodes, force) = match command {
        Command::Ls => return Ok(client.quotas().await?.into_iter().map(Into::into).collect()),
        Command::Get(whose) => return Ok(vec![QuotaReport::of(client, whose.account(client).await?).await?]),
        Command::Set { whose, bytes, inodes, force } => (whose, bytes, inodes, *force),
    };
    // The key decides who may set a quota, not the user of this process.
    let client = &client.with_cred(crate::types::Cred::root());
    let account = whose.account(client).await?;
    let old = client.quota(account).await?.limit;
    let limit = Limit::new(bytes.map_or(old.bytes, |max| max.0), inodes.map_or(old.inodes, |max| max.0));
    match progress::waiting(
        "counting the files and telling the mounts",
        Box::pin(client.set_quota(account, limit, force)),
    )
    .await
    {
        Err(error) if error.fs() == Some(FsError::Quota) => {
            let usage = client.quota(account).await?.usage.unwrap_or_default();
            let bytes = text::size(usage.used, false);
            let inodes = usage.inodes();
            Err(Failure::new(format!(
                "the limit is below what is used ({bytes}, {inodes} inodes): nothing was changed; --force sets it anyway"
            )))
        }
        Err(error) => Err(error.into()),
        Ok(silent) => {
            for mount in silent {
                let mount = text::shown(mount.as_bytes());
                text::note(&format!("pohmelfs: {mount} has not confirmed the limit: it is away\n"));
            }
            Ok(vec![client.quota(account).await?.into()])
        }
    }
}

fn json_of(Quota { account, path, limit, usage, .. }: &Quota) -> Value {
    let (kind, id) = account.kind_and_id();
    let mut object = json!({
        "kind": kind,
        "id": id,
        "bytes": usage.map(|usage| usage.used),
        "bytes_max": limit.bytes,
        "inodes": usage.map(|usage| usage.inodes()),
        "inodes_max": limit.inodes,
    });
    if !path.is_empty() {
        text::put_path(&mut object, path);
    }
    object
}

fn print_json(reports: &[QuotaReport]) -> Result<(), Failure> {
    let mut out = Out::new();
    for QuotaReport { own, others } in reports {
        let mut object = json_of(own);
        if !others.is_empty() {
            object["others"] = others.iter().map(json_of).collect();
        }
        out.json(&object)?;
    }
    out.end()
}

fn print_table(reports: &[QuotaReport]) -> Result<(), Failure> {
    let line = |[used, bytes, inodes, max, fill, whose]: [&str; 6]| {
        format!("{used:>11} {bytes:>11} {inodes:>9} {max:>9} {fill:>5}  {whose}\n")
    };
    let mut table = line(["USED", "LIMIT", "INODES", "LIMIT", "FULL", "OF"]);
    let owners = Owners::default();
    for quota in reports.iter().flat_map(|report| std::iter::once(&report.own).chain(&report.others)) {
        let cells = [
            quota.usage.map(|usage| text::size(usage.used, false)),
            quota.limit.bytes.map(|max| text::size(max, false)),
            quota.usage.map(|usage| usage.inodes().to_string()),
            quota.limit.inodes.map(|max| max.to_string()),
            quota.fill().map(|fill| format!("{}%", (fill * 100.0).floor())),
            Some(match quota.account {
                Account::User(uid) => format!("user {}", owners.user(uid)),
                Account::Group(gid) => format!("group {}", owners.group(gid)),
                _ if quota.path.is_empty() => "a directory above the mount".to_owned(),
                _ => text::shown(&quota.path),
            }),
        ];
        table += &line(cells.each_ref().map(|cell| cell.as_deref().unwrap_or("-")));
    }
    if reports.iter().any(|report| report.own.usage.is_none()) {
        text::note("pohmelfs: the files are not counted yet: the first `pohmelfs quota set` does that\n");
    }
    text::print(&table)
}
