//! `pohmelfs clients` and `pohmelfs locks`: show who holds what, and evict a client.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use comfy_table::Cell;
use serde::Serialize;

use super::connect::connect;
use super::status::{self, known};
use super::top::age;
use super::{Failure, Global, text};
use crate::client::ClientOptions;
use crate::net::Channel;
use crate::runtime;
use crate::types::{FsError, NodeAddress, SessionId};
use crate::wire::PageTopic;
use crate::wire::message::MetaRequest;
use crate::wire::status::clients::{Clients, LockStatus, Locks, SessionStatus};
use crate::wire::status::states::{ListedLockState, SessionState};

/// Pause between two looks whether an evicted session has ended.
const LOOK_PAUSE: Duration = Duration::from_millis(200);
/// An eviction says what it waits for after this time, in which a client that answers has heard of it.
const QUIET_FOR: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
A lapsed client has been silent for longer than its session lasts. Other clients may take its locks, and it \
gets back what they have not taken.

Examples:
  pohmelfs clients
  pohmelfs clients --json | jq -r '.clients[] | select(.state == \"lapsed\") | .host'
  pohmelfs clients evict 17")]
pub(super) struct ClientsArgs {
    #[command(subcommand)]
    command: Option<Command>,
    /// Print JSON, as `GET /clients` does
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Debug, Subcommand)]
enum Command {
    /// End the session of a client, and revoke its locks; its key stays valid
    #[command(after_help = "\
Returns when the session has ended. The client's unsent changes become conflict copies, and its programs \
that had locks are fenced. To end the time of --for early, evict the same ID again without it.

Examples:
  pohmelfs clients evict 17
  pohmelfs clients evict 17 --for 10min")]
    Evict {
        /// The ID that `pohmelfs clients` shows
        id: u64,
        /// Give the client no new session for this long: its changes fail, but it can still list files
        #[arg(long = "for", value_name = "TIME", value_parser = text::period)]
        barred: Option<Duration>,
    },
}

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
PID is the process on the client's machine. Waiters are listed in their order. A fenced lock is lost, \
and its holders get EIO until they unlock or close the file, or end.

Examples:
  pohmelfs locks
  pohmelfs locks /vm/disk.qcow2 --json")]
pub(super) struct LocksArgs {
    /// A file of the cluster, or a directory for all files below it
    #[arg(default_value = "/")]
    path: PathBuf,
    /// Print JSON, as `GET /locks` does
    #[arg(long)]
    json: bool,
}

fn channels(global: &Global) -> Result<Vec<(NodeAddress, Channel)>, Failure> {
    Ok(status::channels(&global.servers()?, global.key()?.as_ref()))
}

fn print_json(report: &impl Serialize) -> Result<(), Failure> {
    text::print(&(serde_json::to_string(report).map_err(Failure::new)? + "\n"))
}

/// A text that a client has chosen.
fn stated(text: &str) -> Cell {
    Cell::new(if text.is_empty() { "-".into() } else { text::shown(text.as_bytes()) })
}

pub(super) async fn run(global: &Global, args: &ClientsArgs) -> Result<ExitCode, Failure> {
    if let Some(Command::Evict { id, barred }) = args.command {
        return evict(global, id, barred.unwrap_or_default()).await;
    }
    let report: Clients = status::report(&channels(global)?, MetaRequest::Page(PageTopic::Clients)).await?;
    if args.json {
        print_json(&report)?;
    } else {
        let header = ["id", "state", "host", "pid", "key", "version", "age", "locked files", "client"];
        let rows = report.clients.iter().map(|client| client_row(client, report.at));
        text::print(&status::table(&header, rows, &["version", "age", "pid"], status::terminal_width()))?;
        for client in report.clients.iter().filter(|client| client.fence_count > 0) {
            let id = client.id;
            let pids = listed(&client.fenced_pids);
            let whom = if pids.is_empty() { "the holders".into() } else { format!("PID {pids}") };
            text::print(&format!("client {id} has lost locks: end {whom} there; see `pohmelfs locks`\n"))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn listed(pids: &[u32]) -> String {
    Vec::from_iter(pids.iter().map(u32::to_string)).join(" ")
}

fn client_row(client: &SessionStatus, now: i64) -> Vec<Cell> {
    let state = match (client.barred_until, client.lapsed) {
        (Some(until), _) => format!("{} for {}", client.state, age(until.saturating_sub(now))),
        (None, Some(at)) => format!("{} {} ago", client.state, age(now.saturating_sub(at))),
        (None, None) if client.fence_count > 0 => format!("{}, fenced", client.state),
        (None, None) => client.state.to_string(),
    };
    vec![
        known(Some(client.id)),
        stated(&state),
        stated(&client.host),
        known(client.pid),
        stated(if client.key.is_empty() { &client.key_serial } else { &client.key }),
        stated(&client.version),
        known(client.opened.map(|at| age(now.saturating_sub(at)))),
        known(Some(client.locked_count)),
        stated(&client.name),
    ]
}

async fn evict(global: &Global, id: u64, barred: Duration) -> Result<ExitCode, Failure> {
    let client = connect(global, ClientOptions::default()).await?;
    let is_own = client.session_id() == Some(SessionId(id));
    let ordered =
        if is_own { Err(FsError::NotFound.into()) } else { client.evict(SessionId(id), barred).await };
    client.close().await;
    ordered.map_err(|error| match error.fs() {
        Some(FsError::NotFound) => Failure::new(format!("no client has the ID {id}: see `pohmelfs clients`")),
        _ => Failure::new(error),
    })?;
    let channels = channels(global)?;
    let began = runtime::now();
    let mut has_told = false;
    loop {
        let report: Clients =
            status::report(&channels, MetaRequest::Page(PageTopic::Clients)).await.map_err(|failure| {
                Failure::new(format!("the eviction is ordered, but its end is unknown: {failure}"))
            })?;
        let Some(open) =
            report.clients.iter().find(|one| one.id == id && one.state == SessionState::Evicting)
        else {
            note_namesakes(&report.clients, id);
            break;
        };
        if began.elapsed() > QUIET_FOR && !std::mem::replace(&mut has_told, true) {
            let seconds = open.ttl_ms / 1000;
            text::note(&format!(
                "client {id} does not answer: its session ends after {seconds} s of silence\n"
            ));
        }
        runtime::sleep(LOOK_PAUSE).await;
    }
    text::end(text::print(&format!("client {id} is evicted\n")), ExitCode::SUCCESS)
}

/// Names the other clients that the ban of the client `id` applies to.
fn note_namesakes(clients: &[SessionStatus], id: u64) {
    let Some(barred) = clients.iter().find(|one| one.id == id && one.barred_until.is_some()) else { return };
    let is_namesake = |one: &&SessionStatus| {
        one.state == SessionState::Active
            && (&one.name, &one.key_serial) == (&barred.name, &barred.key_serial)
    };
    for other in clients.iter().filter(is_namesake).map(|one| one.id) {
        text::note(&format!(
            "client {other} has the same label and key, so it gets no new session either: give it a label \
             of its own, or end the ban with `pohmelfs clients evict {id}`\n"
        ));
    }
}

pub(super) async fn locks(global: &Global, args: &LocksArgs) -> Result<ExitCode, Failure> {
    let path = Path::new("/").join(&args.path).as_os_str().as_bytes().to_vec();
    let report: Locks =
        status::report(&channels(global)?, MetaRequest::Page(PageTopic::Locks { path })).await?;
    if args.json {
        print_json(&report)?;
    } else {
        let header = ["state", "lock", "bytes", "client", "host", "pid", "key", "path"];
        let rows = report.locks.iter().map(lock_row);
        text::print(&status::table(&header, rows, &["key", "bytes"], status::terminal_width()))?;
    }
    if !args.json && report.locks.iter().any(|lock| lock.state == ListedLockState::Fenced) {
        text::note("a fenced lock is lost: end its processes, or make them unlock or close the file\n");
    }
    if !report.complete {
        text::note("there are more locks than these: give a path further down\n");
    }
    Ok(ExitCode::SUCCESS)
}

fn lock_row(lock: &LockStatus) -> Vec<Cell> {
    let bytes = match (lock.first, lock.last) {
        (0, None) => "all".to_owned(),
        (first, None) => format!("{first}-"),
        (first, Some(last)) => format!("{first}-{last}"),
    };
    let path = lock
        .path
        .as_ref()
        .map(|path| text::shown(&percent_encoding::percent_decode_str(path).collect::<Vec<_>>()));
    vec![
        stated(lock.state.word()),
        stated(&format!("{} {}", lock.kind, if lock.exclusive { "exclusive" } else { "shared" })),
        Cell::new(bytes),
        known(Some(lock.client)),
        stated(&lock.host),
        match (listed(&lock.fenced_pids), lock.fenced_uid) {
            (pids, Some(uid)) => Cell::new(format!("{pids} (user {uid})").trim_start()),
            (pids, None) if pids.is_empty() => known(Some(lock.pid).filter(|pid| *pid != 0)),
            (pids, None) => Cell::new(pids),
        },
        stated(&lock.key),
        Cell::new(path.unwrap_or_else(|| format!("(inode {}, without a name)", lock.inode))),
    ]
}
