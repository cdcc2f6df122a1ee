//! What to mount, and how. The command line fills this in.

use std::path::PathBuf;
use std::time::Duration;

use super::fuse;
use crate::net::Key;
use crate::types::NodeAddress;

/// What to mount, and how.
#[derive(Clone, Debug)]
pub struct MountOptions {
    /// Addresses of metadata servers.
    pub cluster: Vec<NodeAddress>,
    /// The key that the mount shows.
    pub key: Option<Key>,
    /// The directory of the cluster that becomes the root of the mount.
    pub subdir: PathBuf,
    /// Longest time of an operation.
    pub timeout: Duration,
    /// How long to wait for a cluster that does not answer yet.
    pub connect_timeout: Duration,
    /// Memory for the buffers of the client in bytes. Rings of io_uring keep more in addition.
    pub memory_max: usize,
    /// Use all 63 bits for positions in a directory. File servers need that, because they continue a listing
    /// in another open directory.
    pub long_cookies: bool,
    /// Which reads set access times.
    pub atime: super::fs::Atime,
    /// Whether changes may return before they are durable. None: as the cluster says.
    pub write_back: Option<bool>,
    /// The host name, for labels.
    pub host: String,
    /// Always make a new filesystem, even if another mount of the cluster exists.
    pub separate: bool,
    /// Those shared options that were given explicitly, by their names in
    /// [`settings`](super::status::MountStatus::settings). All mounts of a filesystem share these options;
    /// for the others the values of the first mount apply.
    pub asked: Vec<&'static str>,
    /// Options of the transport.
    pub fuse: fuse::Options,
}
