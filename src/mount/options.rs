//! What to mount, and how. The command line fills this in.

use std::path::PathBuf;
use std::time::Duration;

use super::fs::FenceScope;
use super::fuse;
use crate::net::Key;
use crate::types::NodeAddress;

/// What to mount, and how.
#[derive(Clone, Debug)]
pub struct MountOptions {
    /// Addresses of metadata servers.
    pub cluster: Vec<NodeAddress>,
    /// The key with which the mount authenticates.
    pub key: Option<Key>,
    /// The directory of the cluster that becomes the root of the mount.
    pub subdir: PathBuf,
    /// Longest time of an operation.
    pub timeout: Duration,
    /// How long to wait for a cluster that does not answer yet.
    pub connect_timeout: Duration,
    /// Memory for the client's buffers, in bytes. The buffers of the io_uring transport do not count against
    /// this limit.
    pub memory_max: usize,
    /// Use all 63 bits for positions in a directory. File servers need that, because they may close a
    /// directory, open it again, and continue the listing from a position of the earlier open.
    pub long_cookies: bool,
    /// Which reads set access times.
    pub atime: super::fs::Atime,
    /// Whether a call may return before its change is durable. `None`: the cluster's configuration decides.
    pub write_back: Option<bool>,
    /// The host name, for labels.
    pub host: String,
    /// Always make a new filesystem, even if another mount of the cluster exists.
    pub separate: bool,
    /// All mounts of a filesystem have the same values for some options. This list names those of them that
    /// the user gave explicitly, spelled as in [`settings`](super::status::MountStatus::settings). For the
    /// others, the values of the first mount apply. A value of `fence` is on if it is in this list.
    pub asked: Vec<&'static str>,
    /// The mount shows this snapshot of its `subdir`, read-only.
    pub snapshot: Option<String>,
    /// See `Client::read_from`.
    pub read_from: Option<String>,
    /// See `Client::set_site`.
    pub site: Option<String>,
    /// The directories of `-o notify`, relative to the root of the mount.
    pub notify: Vec<PathBuf>,
    /// See `ClientOptions::session_ttl`.
    pub session_ttl: Option<Duration>,
    /// Options of the transport.
    pub fuse: fuse::Options,
}

impl MountOptions {
    pub(crate) fn fence(&self) -> FenceScope {
        FenceScope::ALL.into_iter().find(|scope| self.asked.contains(&scope.option())).unwrap_or_default()
    }
}
