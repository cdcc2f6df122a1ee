//! What a mount stores before it ends, and the socket through which an unmount waits for that.
//!
//! The kernel does not let a FUSE filesystem delay or refuse `umount(2)`. So the command that unmounts asks
//! the program of the mount, before and after that call (decision 0052):
//!
//! ```text
//! command ── STORE or GIVE_UP, one byte ──> program
//!         <── Waiting, each second ... Done     lines of JSON
//!         <── Ended, unasked, when the program ends
//! ```
//!
//! Holds: only the mount's user and root can connect; the log names every file that could not be stored;
//! silence and a closed connection never count as success.

use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fmt, io};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio_util::sync::CancellationToken;

use super::fs::{Backlog, MountFs};
use super::fuse::mountinfo::MountEntry;
use super::status;
use crate::net::{ROOT_SOCKETS, UnixSocket};
use crate::runtime::{self, StopSignal};

/// The name under which umount(8) runs this program.
pub const HELPER: &str = "umount.fuse.pohmelfs";
const EXTENSION: &str = "store";
const STORE: u8 = b's';
const GIVE_UP: u8 = b'q';

/// Pause between two reports to a waiting command.
const REPORT_PERIOD: Duration = Duration::from_secs(1);
/// Pause between two lines of progress in the log. Container engines kill a program 10 s after SIGTERM, and
/// the log must have the names of the files by then.
const LOG_PERIOD: Duration = Duration::from_secs(5);
/// A program that sends no report for this long is stopped or hangs.
const SILENCE_MAX: Duration = Duration::from_secs(15);
/// Maximum number of names in a message. The log has all of them.
const NAMED_MAX: usize = 100;
/// Longest report that is accepted: room for [`NAMED_MAX`] escaped paths.
const REPORT_LEN_MAX: u64 = 4 << 20;

/// Why not everything that was written is known to be durable.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum NotStored {
    /// The program still has these writes. `more` counts the names that are left out.
    Unsent { backlog: Backlog, reason: String, names: Vec<String>, more: usize },
    /// So many changes or writes were dropped without reaching their place.
    Lost(u64),
    /// The program did not say.
    Unknown(String),
}

impl fmt::Display for NotStored {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unsent { backlog, reason, names, more } => {
                write!(f, "not stored: {backlog}; {reason}")?;
                names.iter().try_for_each(|name| write!(f, "\n  {name}"))?;
                if *more > 0 { write!(f, "\n  and {more} more: see the mount's log") } else { Ok(()) }
            }
            Self::Lost(count) => write!(
                f,
                "not stored in their place: {count} of the earlier changes; the mount's log names the files"
            ),
            Self::Unknown(reason) => write!(f, "cannot tell whether everything is stored: {reason}"),
        }
    }
}

/// Whether everything is durable.
pub type Stored = Result<(), NotStored>;

#[derive(Debug, Serialize, Deserialize)]
enum Report {
    Waiting(Backlog),
    Done(Stored),
    Ended(Stored),
}

/// The path of the socket of a mount.
pub fn socket_of(mounted: &MountEntry) -> PathBuf {
    status::socket_of(mounted).with_extension(EXTENSION)
}

/// The sockets of root's mounts, also of those that are detached or in other mount namespaces.
pub fn sockets_of_root() -> Vec<PathBuf> {
    // The directory is missing until root mounts.
    let paths = std::fs::read_dir(ROOT_SOCKETS).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.filter(|path| path.extension().is_some_and(|found| found == EXTENSION)).collect()
}

/// A warning if umount(8) does not find its helper.
pub(super) fn missing_helper() -> Option<String> {
    let program = std::env::current_exe().unwrap_or_else(|_| "/usr/bin/pohmelfs".into());
    (!Path::new("/sbin").join(HELPER).exists()).then(|| {
        format!(
            "umount(8) will not wait until the last changes are stored: unmount with `pohmelfs umount`, or \
             install the helper with `ln -s {} /sbin/{HELPER}`",
            program.display()
        )
    })
}

/// The program's side.
#[derive(Debug)]
pub(super) struct UnmountServer {
    fs: MountFs,
    /// How many lost changes an unmount has reported. Each loss fails only one unmount, because no wait
    /// brings it back.
    lost_told: AtomicU64,
    given_up: CancellationToken,
    /// The outcome with which the program ends.
    outcome: OnceLock<Stored>,
}

impl UnmountServer {
    pub(super) fn new(fs: MountFs) -> Arc<Self> {
        let (lost_told, given_up, outcome) = Default::default();
        Arc::new(Self { fs, lost_told, given_up, outcome })
    }

    /// Returns when a forced unmount has told the program to end without its backlog.
    pub(super) async fn given_up(&self) {
        self.given_up.cancelled().await;
    }

    /// Stores everything, and logs the progress.
    pub(super) async fn store(&self) -> Stored {
        let told = self.lost_told.load(Ordering::Relaxed);
        let mut storing = Box::pin(self.fs.syncer().store_all());
        let mut is_named = false;
        loop {
            // If `storing` is dropped, the writes stay in their files and in the log.
            tokio::select! {
                biased;
                stored = &mut storing => break stored.map_err(|error| self.unsent(error.to_string()))?,
                () = self.given_up() => return Err(self.unsent("the unmount was forced".to_owned())),
                () = runtime::sleep(LOG_PERIOD) => {}
            }
            let files = (!is_named).then(|| logs::tracing::field::debug(self.fs.syncer().backlog_names()));
            logs::warn!(files, "waiting for the cluster to store {}", self.fs.syncer().backlog());
            is_named = true;
        }
        match self.fs.client().lost_count().saturating_sub(told) {
            0 => Ok(()),
            lost => Err(NotStored::Lost(lost)),
        }
    }

    /// Logs and returns what is not stored now.
    pub(super) fn unsent(&self, reason: String) -> NotStored {
        let backlog = self.fs.syncer().backlog();
        let mut names = self.fs.syncer().backlog_names();
        logs::error!(reason, files = ?names, "not stored: {backlog}");
        let more = names.len().saturating_sub(NAMED_MAX);
        names.truncate(NAMED_MAX);
        NotStored::Unsent { backlog, reason, names, more }
    }

    /// Sets what the connected commands are told at the stop signal.
    pub(super) fn end_with(&self, outcome: &Stored) {
        self.outcome.get_or_init(|| outcome.clone());
    }

    /// Answers commands until the stop signal.
    pub(super) async fn serve(self: Arc<Self>, socket: UnixSocket, stop: StopSignal) {
        let mut connections = FuturesUnordered::new();
        loop {
            // No branch loses anything when it is dropped.
            tokio::select! {
                biased;
                Some(()) = connections.next() => {}
                stream = socket.next_connection() => connections.push(self.converse(stream, &stop)),
                () = stop.stopped() => break,
            }
        }
        drop(socket);
        connections.collect::<()>().await;
    }

    async fn converse(&self, mut stream: UnixStream, stop: &StopSignal) {
        // The last report takes the place of an answer that is dropped.
        let said = tokio::select! {
            biased;
            () = stop.stopped() => match self.outcome.get() {
                Some(outcome) => send(&mut stream, &Report::Ended(outcome.clone())).await,
                None => Ok(()),
            },
            said = self.answer(&mut stream) => said,
        };
        if let Err(error) = said {
            logs::debug!(%error, "the command that unmounts has left");
        }
    }

    async fn answer(&self, stream: &mut UnixStream) -> io::Result<()> {
        loop {
            match stream.read_u8().await? {
                STORE => {}
                GIVE_UP => self.given_up.cancel(),
                _ => return Err(io::ErrorKind::InvalidData.into()),
            }
            if let Some(outcome) = self.outcome.get() {
                send(stream, &Report::Done(outcome.clone())).await?;
                continue;
            }
            let told = self.lost_told.load(Ordering::Relaxed);
            let mut storing = pin!(self.store());
            let stored = loop {
                match runtime::timeout(REPORT_PERIOD, &mut storing).await {
                    Ok(stored) => break stored,
                    Err(_) => send(stream, &Report::Waiting(self.fs.syncer().backlog())).await?,
                }
            };
            send(stream, &Report::Done(stored.clone())).await?;
            if let Err(NotStored::Lost(count)) = stored {
                self.lost_told.fetch_max(told + count, Ordering::Relaxed);
            }
        }
    }
}

async fn send(stream: &mut UnixStream, report: &Report) -> io::Result<()> {
    stream.write_all((serde_json::to_string(report)? + "\n").as_bytes()).await
}

/// The command's side: a connection to the program of a mount. It outlasts the unmount.
#[derive(Debug)]
pub struct Program {
    stream: BufReader<UnixStream>,
    /// The program's last report, once it has ended.
    ended: Option<Stored>,
}

impl Program {
    #[macros::boxed(Self)]
    pub async fn connect(socket: &Path) -> io::Result<Self> {
        Ok(Self { stream: BufReader::new(UnixStream::connect(socket).await?), ended: None })
    }

    /// Lets the program store everything. Calls `waiting` each second meanwhile.
    pub async fn store(&mut self, waiting: impl FnMut(Backlog)) -> Stored {
        self.ask(STORE, waiting).await
    }

    /// Lets the program end at once. The error names what is lost by that.
    pub async fn give_up(&mut self) -> Stored {
        self.ask(GIVE_UP, |_| ()).await
    }

    /// Returns when the program has ended its session.
    pub async fn ended(&mut self) {
        while self.next().await.is_ok() {}
    }

    async fn ask(&mut self, request: u8, mut waiting: impl FnMut(Backlog)) -> Stored {
        // The write fails if the program has ended. Its last report can be read even then.
        let _ = self.stream.write_u8(request).await;
        loop {
            if let Some(stored) = &self.ended {
                return stored.clone();
            }
            match self.next().await? {
                Report::Waiting(backlog) => waiting(backlog),
                Report::Done(stored) => return stored,
                Report::Ended(stored) => self.ended = Some(stored),
            }
        }
    }

    #[macros::boxed]
    async fn next(&mut self) -> Result<Report, NotStored> {
        let unknown = |what: &str| NotStored::Unknown(format!("the program of the mount {what}"));
        let mut line = Vec::new();
        let mut limited = (&mut self.stream).take(REPORT_LEN_MAX);
        match runtime::timeout(SILENCE_MAX, limited.read_until(b'\n', &mut line)).await {
            Err(_) => Err(unknown("does not answer")),
            Ok(Ok(0) | Err(_)) => Err(unknown("has ended without an answer: see its log")),
            Ok(Ok(_)) => {
                serde_json::from_slice(&line).map_err(|e| unknown(&format!("is not understood: {e}")))
            }
        }
    }
}
