//! `pohmelfs watch`: prints the changes below a directory, one on each line.

mod lines;
pub(crate) mod log_file;
mod progress;

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;

use self::lines::EventLine;
use self::log_file::LogFile;
use self::progress::Reporter;
use super::connect::connect_as;
use super::interrupt::{raise_again, unless_interrupted};
use super::{Failure, Global, text};
use crate::client::{Client, ClientError, ClientOptions, Cursor, Watch, WatchItem};
use crate::runtime;
use crate::types::Cred;
use crate::types::feed::AuditPage;
use crate::wire::RpcError;

/// Some outages fail each call at once, and each failure prints a line.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long a signal waits for servers that do not answer.
const STOP_MAX: Duration = Duration::from_secs(3);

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

    /// The gap of an audit, with a time by which it has ended.
    fn gap(&self, cursor: Cursor) -> EventLine {
        if self.audit_log.is_some() {
            text::complain("the log has a gap: some changes may be missing");
        }
        EventLine::gap(&self.path, cursor).at(runtime::wall_clock())
    }

    fn lines_of(&self, page: &AuditPage) -> Vec<EventLine> {
        let entries = page.entries.iter();
        let lines =
            entries.map(|(entry, effects)| EventLine::audited(&self.path, entry.clone()).with(effects));
        page.gap.map(|cursor| self.gap(cursor)).into_iter().chain(lines).collect()
    }

    fn top(&self) -> String {
        text::shown(self.path.as_os_str().as_bytes())
    }

    fn announce(&self, watch: &Watch) {
        text::note(&format!("pohmelfs: watching {} since {}\n", self.top(), watch.cursor()));
    }

    /// Pauses after an error that may pass, and fails after any other.
    async fn bear(&self, error: ClientError) -> Result<(), Failure> {
        if self.waits_out(&error) {
            text::complain(&format!("{error}; still trying"));
            runtime::sleep(RETRY_PAUSE).await;
            Ok(())
        } else if error.is_not_found() {
            Err(Failure::new(format!("{} was removed", self.top())))
        } else {
            Err(error.at(&self.path).into())
        }
    }
}

pub(super) async fn run(global: &Global, args: &WatchArgs) -> Result<ExitCode, Failure> {
    let log = args.audit_log.as_deref().map(LogFile::open).transpose().map_err(|e| args.log_failure(&e))?;
    let role = if args.is_audit() { "audit" } else { "watch" };
    let client = connect_as(global, role, ClientOptions::default()).await?;
    let mut log = log.map(|file| (Reporter::new(client.clone(), file.path()), file));
    let work = async {
        if let Some((reporter, file)) = &mut log {
            return Box::pin(keep_log(&client, args, file, reporter)).await;
        }
        // Changes that nobody would read are lost.
        tokio::select! {
            ended = Box::pin(print(&client, args)) => ended,
            ended = until_unread() => ended,
        }
    };
    let signal = match unless_interrupted(work).await {
        Ok(ended) => {
            client.close().await;
            return ended;
        }
        Err(signal) => signal,
    };
    let stopping = async {
        if let Some((reporter, _)) = &mut log {
            reporter.stop().await;
        }
        client.close().await;
    };
    if runtime::timeout(STOP_MAX, stopping).await.is_err() {
        text::complain("the cluster does not answer, so the session stays until it lapses");
    }
    raise_again(&signal);
    Err(signal)
}

async fn until_unread() -> Result<ExitCode, Failure> {
    loop {
        text::pause(Duration::from_hours(1)).await?;
    }
}

async fn keep_log(
    client: &Client,
    args: &WatchArgs,
    log: &mut LogFile,
    reporter: &mut Reporter,
) -> Result<ExitCode, Failure> {
    let failure = |error: io::Error| args.log_failure(&error);
    let has_gap = log.has_gap().map_err(failure)?;
    let since = if has_gap { log.last_written().map_err(failure)? } else { log.cursor() };
    let mut watch = client.with_cred(Cred::root()).audit(&args.path, since).await?;
    reporter.begin(watch.cursor()).await;
    let first = if has_gap { args.gap(watch.cursor()).json() } else { String::new() };
    log.append(watch.cursor(), &first, watch.cursor()).map_err(failure)?;
    args.announce(&watch);
    loop {
        let from = watch.cursor();
        match watch.next_audited().await {
            Ok(page) => {
                let lines: String = args.lines_of(&page).iter().map(EventLine::json).collect();
                log.append(from, &lines, page.next).map_err(failure)?;
                reporter.follow(&page).await;
            }
            Err(error) => {
                if error.is_not_found() {
                    reporter.stop().await;
                }
                args.bear(error).await?;
            }
        }
    }
}

async fn print(client: &Client, args: &WatchArgs) -> Result<ExitCode, Failure> {
    let mut watch = if args.actors {
        client.with_cred(Cred::root()).audit(&args.path, args.since).await?
    } else {
        client.watch(&args.path, args.since).await?
    };
    args.announce(&watch);
    let form = if args.json { EventLine::json } else { EventLine::text };
    loop {
        match next_lines(&mut watch, args).await {
            Ok(lines) => {
                let lines: String = lines.iter().map(form).collect();
                // A full pipe must not keep a signal waiting.
                runtime::blocking("print", move || text::print(&lines)).await?;
            }
            Err(error) => args.bear(error).await?,
        }
    }
}

/// The lines of the next page.
async fn next_lines(watch: &mut Watch, args: &WatchArgs) -> Result<Vec<EventLine>, ClientError> {
    if args.actors {
        return Ok(args.lines_of(&watch.next_audited().await?));
    }
    let mut ready = Some(watch.next().await?);
    let mut lines = Vec::new();
    while let Some(item) = ready {
        lines.push(match item {
            WatchItem::Change(change) => EventLine::change(&args.path, &change),
            _ => EventLine::gap(&args.path, watch.cursor()),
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
