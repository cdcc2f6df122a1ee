//! The status of a mount, and the socket that provides it.
//!
//! A mount listens on a Unix socket in a runtime directory, named after the device number of the mount. Each
//! connection gets one JSON document. Holds: asking for the status never accesses the mount itself, so it
//! works even if the mount hangs; a socket left by a killed mount can be distinguished from a live socket.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use super::fuse::mountinfo::MountEntry;
use crate::net::{ROOT_SOCKETS, UnixSocket};
use crate::runtime::{self, StopSignal};
use crate::types::sessions::FencedLock;

/// Longest time that an answer may take.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Longest answer that is accepted, about a hundred times the usual length. The program at the other end may
/// belong to any user.
const LEN_MAX: u64 = 1 << 20;

/// The statistics of one operation.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct OpStatus {
    /// The name of the operation.
    pub name: String,
    /// How often it was answered.
    pub count: u64,
    /// How many of these answers were errors.
    pub errors: u64,
    /// Total time from request to answer, in microseconds.
    pub total_us: u64,
    /// Half of the answers took at most this many microseconds (rounded up to a power of two).
    pub p50_us: u64,
    /// 99 % of the answers took at most this many microseconds.
    pub p99_us: u64,
}

/// The status of a mount. Commands read that of any release, so a missing field has its default.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MountStatus {
    /// The version of the program.
    pub version: String,
    /// The id of the process that serves the mount.
    pub pid: u32,
    /// The directory on which it is mounted; the first if there are several.
    pub dir: String,
    /// All directories on which the process serves the cluster.
    pub dirs: Vec<String>,
    /// The addresses of metadata servers that the mount was given.
    pub cluster: Vec<String>,
    /// The id of the cluster.
    pub cluster_id: String,
    /// The directory of the cluster that is the root of the kernel's filesystem.
    pub root: String,
    /// True if further mounts of the cluster can join this filesystem.
    pub shares: bool,
    /// The options that all mounts of this filesystem share.
    pub settings: BTreeMap<String, String>,
    /// The session with the cluster; 0 if there is none at the moment.
    pub session: u64,
    /// Seconds since it was mounted.
    pub uptime_s: u64,
    /// How requests arrive from the kernel: `uring` or `dev`.
    pub transport: String,
    /// Longest read and write, in bytes.
    pub io_len_max: u32,
    /// Requests without an answer yet.
    pub in_flight: u64,
    /// How often a signal interrupted a process that was waiting for the answer to a request.
    pub interrupts: u64,
    /// Requests that wanted to wait for a lock, and were refused because too many requests were waiting.
    pub lock_waits_refused: u64,
    /// Open files.
    pub open_files: u64,
    /// Open directories.
    pub open_dirs: u64,
    /// Bytes that are written but not being sent to data servers yet.
    pub dirty_bytes: u64,
    /// Bytes in the cache for blocks that are read more than once.
    pub cache_bytes: u64,
    /// Sectors that were read from the block cache.
    pub cache_hits: u64,
    /// Sectors that were not in the block cache.
    pub cache_misses: u64,
    /// Bytes of the records that the mount keeps to answer queries about names and attributes by itself.
    pub record_bytes: u64,
    /// Files and directories on which the mount has a lease now. An idle mount lets its leases end.
    pub leases: u64,
    /// Queries that were answered from the cached records.
    pub record_hits: u64,
    /// Queries for which the mount asked the metadata leader for records.
    pub record_misses: u64,
    /// Files and directories whose cached records were recalled, because other clients were about to change
    /// them.
    pub record_recalls: u64,
    /// Files that this mount has claimed for writing.
    pub claims: u64,
    /// Claims that were given back because another client needed the file.
    pub claim_recalls: u64,
    /// Files and directories that are delegated to the mount.
    pub owned_inodes: u64,
    /// Delegated inodes that the cluster has recalled.
    pub owned_recalls: u64,
    /// Changes whose calls returned before the change was durable (write-back mode).
    pub logged_changes: u64,
    /// The changes of `logged_changes` are sent in batches. This counts the batches that are durable.
    pub batches: u64,
    /// Changes that are not durable yet.
    pub unsent_changes: u64,
    /// Bytes of the changes that are not durable yet.
    pub unsent_bytes: u64,
    /// Changes that may be lost, because the cluster never confirmed their write-back, and losses of
    /// written bytes.
    pub lost_changes: u64,
    /// The option `memory` in bytes: the limit for the buffers of the client. Calls in progress need more.
    pub memory_max: u64,
    /// The resident memory of the process in bytes.
    pub resident_bytes: u64,
    /// The operations that occurred, the most frequent first.
    pub ops: Vec<OpStatus>,
    /// The fences that stand. They have no paths, because any user may read them.
    pub fences: Vec<FencedLock>,
    /// The rates to which the key of the mount is limited.
    pub limit_bytes_per_second: Option<u64>,
    /// See `limit_bytes_per_second`.
    pub limit_requests_per_second: Option<u64>,
}

/// The directory for the sockets of a user's mounts. Other users also look there for the sockets of that
/// user.
fn runtime_dir(owner: u32) -> PathBuf {
    if owner == 0 {
        return PathBuf::from(ROOT_SOCKETS);
    }
    // Some systems create this directory when the user logs in.
    let of_user = PathBuf::from(format!("/run/user/{owner}"));
    if of_user.is_dir() {
        of_user.join("pohmelfs")
    } else {
        std::env::temp_dir().join(format!("pohmelfs-{owner}"))
    }
}

/// The path of the status socket of a mount.
#[must_use]
pub fn socket_of(mounted: &MountEntry) -> PathBuf {
    runtime_dir(mounted.owner).join(format!("{}.sock", mounted.device.replace(':', "-")))
}

/// The socket that answers with the status.
#[derive(Debug)]
pub struct StatusSocket(UnixSocket);

impl StatusSocket {
    /// Opens the status socket of a mount. Replaces a socket that an earlier mount left at the same path: the
    /// device number now belongs to the new mount.
    ///
    /// # Errors
    /// When the runtime directory cannot be created or written.
    pub fn listen(mounted: &MountEntry) -> std::io::Result<Self> {
        // Any user may read the status, which contains no secrets.
        UnixSocket::listen(socket_of(mounted), 0o666).map(Self)
    }

    /// Answers requests until the stop signal.
    pub(crate) async fn serve(self, status: impl Fn() -> MountStatus + Send, stop: StopSignal) {
        loop {
            let mut stream = tokio::select! {
                () = stop.stopped() => return,
                // If the stop signal wins, a connection that is being accepted is closed.
                stream = self.0.next_connection() => stream,
            };
            let text = serde_json::to_vec(&status()).unwrap_or_default();
            let sent = runtime::timeout(TIMEOUT, async {
                stream.write_all(&text).await?;
                stream.shutdown().await
            });
            if !matches!(sent.await, Ok(Ok(()))) {
                logs::debug!("the status could not be sent");
            }
            // Closing may take long if the other side has sent data. So use a thread that may block; then a
            // slow close delays only the next status request.
            runtime::blocking("close status", move || drop(stream)).await;
        }
    }
}

/// Returns when the other side closes the connection. The other side must not send anything.
///
/// # Errors
/// When the runtime is shutting down, or no descriptor is free.
pub async fn closed(stream: std::os::unix::net::UnixStream) -> std::io::Result<()> {
    stream.set_nonblocking(true)?;
    UnixStream::from_std(stream)?.readable().await
}

/// Asks a mount for its status.
///
/// # Errors
/// A text that says what is wrong and what to do.
#[macros::boxed]
pub async fn ask(mounted: &MountEntry) -> Result<MountStatus, String> {
    let dir = mounted.dir.display();
    let path = socket_of(mounted);
    let silent =
        || format!("the program of the mount {dir} does not answer at {}: check its log", path.display());
    let stream = UnixStream::connect(&path).await.map_err(|error| match error.kind() {
        std::io::ErrorKind::PermissionDenied => {
            format!("{dir} was mounted by user {}: run this command as that user, or as root", mounted.owner)
        }
        std::io::ErrorKind::NotFound | std::io::ErrorKind::ConnectionRefused => {
            format!(
                "no program answers for {dir} at {}: if it has ended, run `umount -l {dir}`",
                path.display()
            )
        }
        _ => format!("{}: {error}", silent()),
    })?;
    let mut text = Vec::new();
    match runtime::timeout(TIMEOUT, stream.take(LEN_MAX).read_to_end(&mut text)).await {
        Ok(Ok(_)) => {}
        _ => return Err(silent()),
    }
    serde_json::from_slice(&text)
        .map_err(|e| format!("cannot read the status of {dir} ({e}): its program may have another version"))
}
