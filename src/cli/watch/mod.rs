//! `pohmelfs watch`: prints the changes below a directory, one on each line.

mod lines;
pub(crate) mod log_file;

use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;

use self::lines::Line;
use self::log_file::LogFile;
use super::connect::connect_as;
use super::text::{self, Out};
use super::{Failure, Global};
use crate::client::{Client, ClientError, ClientOptions, Cursor, Watch, WatchItem};
use crate::runtime;
use crate::types::Cred;
use crate::wire::RpcError;

/// Some outages fail each call at once, and each failure prints a line.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs watch /photos
  pohmelfs watch /inbox --json
  pohmelfs watch /inbox --json --since 18c5e1f3a2b4d607-4f2-1
  pohmelfs watch /inbox --actors
  pohmelfs watch / --audit-log audit.jsonl

Events: created, modified, written (closed after writing), changed (attributes), renamed, exchanged,
removed. After `gap`, changes may be missing: list the directory again.")]
pub(super) struct WatchArgs {
    /// A directory in the cluster
    path: PathBuf,
    /// Print one JSON object per line, each with a cursor
    #[arg(long)]
    json: bool,
    /// Resume after the line with this cursor
    #[arg(long, value_name = "CURSOR")]
    since: Option<Cursor>,
    /// Add user, key, host and time, and report orders, versions and locks too (needs an admin's key)
    #[arg(long)]
    actors: bool,
    /// Append the lines of --actors --json to this local file, and resume where it ends
    #[arg(long, value_name = "FILE", conflicts_with = "since")]
    audit_log: Option<PathBuf>,
}

impl WatchArgs {
    const fn is_audit(&self) -> bool {
        self.actors || self.audit_log.is_some()
    }

    /// A client never follows a restored cluster, which has a new id. An audit must not seem to run while it
    /// records nothing, so it ends then, and its service starts it again.
    fn waits_out(&self, error: &ClientError) -> bool {
        let is_other_cluster =
            matches!(error, ClientError::Rpc { last, .. } if matches!(**last, RpcError::WrongCluster { .. }));
        error.is_outage() && !(self.is_audit() && is_other_cluster)
    }

    fn log_failure(&self, error: &io::Error) -> Failure {
        Failure::new(format!(
            "cannot write the log {}: {error}",
            self.audit_log.clone().unwrap_or_default().display()
        ))
    }

    /// The gap of an audit, with the time at which it ends.
    fn gap(&self, cursor: Cursor) -> Line {
        if self.audit_log.is_some() {
            text::complain("the log has a gap: some changes may be missing");
        }
        Line::gap(&self.path, cursor).at(runtime::wall_clock())
    }
}

pub(super) async fn run(global: &Global, args: &WatchArgs) -> Result<ExitCode, Failure> {
    let log = args.audit_log.as_deref().map(LogFile::open).transpose().map_err(|e| args.log_failure(&e))?;
    let role = if args.is_audit() { "audit" } else { "watch" };
    let client = connect_as(global, role, ClientOptions::default()).await?;
    // Changes that nobody would read are lost.
    let ended = tokio::select! {
        ended = Box::pin(follow(&client, args, log)) => ended,
        ended = until_unread(), if args.audit_log.is_none() => ended,
    };
    client.close().await;
    ended
}

async fn until_unread() -> Result<ExitCode, Failure> {
    loop {
        text::pause(Duration::from_secs(3600)).await?;
    }
}

async fn follow(client: &Client, args: &WatchArgs, mut log: Option<LogFile>) -> Result<ExitCode, Failure> {
    let mut watch = if args.is_audit() {
        let since = log.as_ref().map_or(args.since, LogFile::cursor);
        client.with_cred(Cred::root()).audit(&args.path, since).await?
    } else {
        client.watch(&args.path, args.since).await?
    };
    let failure = |error: io::Error| args.log_failure(&error);
    if let Some(log) = &mut log {
        let first =
            if log.has_gap().map_err(failure)? { args.gap(watch.cursor()).json() } else { String::new() };
        log.append(watch.cursor(), &first, watch.cursor()).map_err(failure)?;
    }
    let (top, mut out) = (text::shown(args.path.as_os_str().as_bytes()), Out::new());
    text::note(&format!("pohmelfs: watching {top} since {}\n", watch.cursor()));
    let form = if args.json || log.is_some() { Line::json } else { Line::text };
    loop {
        let from = watch.cursor();
        let lines: String = match next_lines(&mut watch, args).await {
            Ok(lines) => lines.iter().map(form).collect(),
            Err(error) if args.waits_out(&error) => {
                text::complain(&format!("{error}; still trying"));
                runtime::sleep(RETRY_PAUSE).await;
                continue;
            }
            Err(error) if error.is_not_found() => return Err(Failure::new(format!("{top} was removed"))),
            Err(error) => return Err(error.at(&args.path).into()),
        };
        match &mut log {
            Some(log) => log.append(from, &lines, watch.cursor()).map_err(failure)?,
            None => out.write_all(lines.as_bytes()).and_then(|()| out.flush())?,
        }
    }
}

/// The lines of the next page.
async fn next_lines(watch: &mut Watch, args: &WatchArgs) -> Result<Vec<Line>, ClientError> {
    if args.is_audit() {
        let Some(entries) = watch.next_audited().await? else { return Ok(vec![args.gap(watch.cursor())]) };
        return Ok(entries.into_iter().map(|entry| Line::audited(&args.path, entry)).collect());
    }
    let (mut ready, mut lines) = (Some(watch.next().await?), Vec::new());
    while let Some(item) = ready {
        lines.push(match item {
            WatchItem::Change(change) => Line::change(&args.path, &change),
            _ => Line::gap(&args.path, watch.cursor()),
        });
        ready = watch.next_ready();
    }
    Ok(lines)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ClusterId;
    use crate::wire::Applied;

    #[test]
    fn an_audit_waits_for_a_leader_but_ends_after_a_restore() {
        let restored = RpcError::WrongCluster { caller: ClusterId(1), server: ClusterId(2) };
        let errors = [RpcError::NoLeader, restored].map(|last| ClientError::Rpc {
            last: Box::new(last),
            attempts: 1,
            after: Duration::ZERO,
            applied: Applied::No,
        });
        for actors in [false, true] {
            let args = WatchArgs { path: "/".into(), json: false, since: None, actors, audit_log: None };
            assert_eq!(errors.each_ref().map(|error| args.waits_out(error)), [true, !actors]);
        }
    }
}
