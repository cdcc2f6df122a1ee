//! The options of a mount, and what the kernel agreed to.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// How requests arrive from the kernel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Transport {
    /// io_uring if the kernel supports it (Linux 6.14 and newer), else `/dev/fuse`.
    #[default]
    Auto,
    /// io_uring; mounting fails without it.
    Uring,
    /// `/dev/fuse`.
    Dev,
}

impl Transport {
    /// The transport that `Auto` tries first (decision 0014).
    pub(super) const PREFERRED: Self = Self::Uring;

    /// The name in options and in the status.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Uring => "uring",
            Self::Dev => "dev",
        }
    }
}

impl std::str::FromStr for Transport {
    type Err = String;

    fn from_str(word: &str) -> Result<Self, String> {
        [Self::Auto, Self::Uring, Self::Dev]
            .into_iter()
            .find(|transport| transport.name().eq_ignore_ascii_case(word))
            .ok_or_else(|| format!("unknown transport {word:?}: use auto, uring or dev"))
    }
}

/// The options of a mount.
///
/// `default_permissions` is not among them: the kernel always checks permissions and access lists (decision
/// 0023).
#[derive(Clone, Debug)]
#[allow(clippy::struct_excessive_bools, reason = "independent options of mount(8)")]
pub struct Options {
    /// How requests arrive. Default: io_uring if possible.
    pub transport: Transport,
    /// The source that `df` and `/proc/mounts` show. Default: `pohmelfs`.
    pub source: String,
    /// The directory of the filesystem that becomes the root of the mount. Default: `/`. Only the user root
    /// may choose another directory.
    pub subdir: PathBuf,
    /// Refuse changes. Default: no.
    pub read_only: bool,
    /// Let other users use the mount too. Default: yes if root mounts. A user other than root may set this
    /// option only with `user_allow_other` in `/etc/fuse.conf`.
    pub allow_other: bool,
    /// Respect setuid and setgid bits. Default: no.
    pub suid: bool,
    /// Let device files work. Default: no.
    pub dev: bool,
    /// Allow execution of programs. Default: yes.
    pub exec: bool,
    /// Follow symlinks. Default: yes.
    pub follow_symlinks: bool,
    /// Each write is durable when it returns, as if every file were opened with `O_DSYNC`. Default: no.
    pub sync: bool,
    /// Longest read and write in bytes. Default: 1 MiB, the kernel's limit unless it is configured otherwise.
    pub io_len_max: u32,
    /// Maximum number of background requests (read-ahead, write-back, asynchronous I/O) in flight. Default:
    /// 16 for each processor, but at least 64, and at most half the default of `ring_depth`.
    pub background_max: u16,
    /// How far the kernel reads ahead, in KiB. Default: 128, because each fault in a mapping fetches this
    /// much, and the client reads further ahead by itself. Only root can set it.
    pub read_ahead_kb: u32,
    /// Whether all reads and writes bypass the kernel's cache. Default: if the kernel can still map such
    /// files shared (Linux 6.6 and newer).
    pub direct_io: Option<bool>,
    /// Threads that read `/dev/fuse`. Default: one per processor, but at least 2 and at most 8.
    pub reader_count: usize,
    /// Entries in the ring of each processor; each request in flight needs one. Default: 1024. Requests that
    /// wait for locks can take all entries except [`Options::RING_RESERVE`] of them.
    pub ring_depth: u16,
    /// The maximum number of bytes that idle ring entries keep allocated for their payloads. The limit is for
    /// all rings together. Default: 64 MiB.
    pub ring_memory_max: usize,
    /// The mounts inside this one, outer ones first. They appear in the same step as it. Only for root.
    pub submounts: Vec<Submount>,
}

/// A mount inside another one.
#[derive(Clone, Debug)]
pub struct Submount {
    /// Its path below the root of the outer mount.
    pub(crate) below: PathBuf,
    pub(crate) shows: Shows,
}

#[derive(Clone, Debug)]
pub(crate) enum Shows {
    /// A mount that is attached to no directory.
    Tree(Arc<OwnedFd>),
    /// The `subdir` of the same filesystem, with the flags of these options.
    Own(Box<Options>),
    /// The mount is lost. Its path must fail, and not lead into the outer filesystem.
    Nothing,
}

impl Options {
    /// Requests that wait for locks leave this many entries of each ring to other requests. So an unlock
    /// always finds a free entry, however many requests wait.
    pub const RING_RESERVE: u16 = 64;

    /// True if the mount has to be put together before it is attached: its root is not that of the
    /// filesystem, or it has submounts.
    pub(super) fn needs_tree(&self) -> bool {
        Path::new("/").join(&self.subdir) != Path::new("/") || !self.submounts.is_empty()
    }

    /// These options for `subdir` of a filesystem whose root is the directory `root` of the cluster.
    pub(crate) fn rooted_at(&self, root: &Path, subdir: &Path) -> Self {
        let mut options = Self { subdir: subdir.to_owned(), ..self.clone() };
        for submount in &mut options.submounts {
            if let Shows::Own(own) = &mut submount.shows {
                match own.subdir.strip_prefix(root).map(Path::to_owned) {
                    Ok(below) => own.subdir = below,
                    Err(_) => submount.shows = Shows::Nothing,
                }
            }
        }
        options
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            transport: Transport::Auto,
            source: "pohmelfs".to_owned(),
            subdir: PathBuf::from("/"),
            read_only: false,
            allow_other: rustix::process::geteuid().is_root(),
            suid: false,
            dev: false,
            exec: true,
            follow_symlinks: true,
            sync: false,
            io_len_max: 1 << 20,
            background_max: u16::try_from(16 * crate::runtime::processor_count())
                .unwrap_or(u16::MAX)
                .clamp(64, 512),
            read_ahead_kb: 128,
            direct_io: None,
            reader_count: crate::runtime::processor_count().clamp(2, 8),
            ring_depth: 1024,
            ring_memory_max: 64 << 20,
            submounts: Vec::new(),
        }
    }
}

/// What the kernel agreed to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Negotiated {
    /// How requests arrive; never `Auto`.
    pub transport: Transport,
    /// The minor version of the protocol.
    pub minor: u32,
    /// Longest read and write in bytes.
    pub io_len_max: u32,
    /// Maximum number of background requests in flight.
    pub background_max: u16,
    /// The capabilities in use, as bits of `fuse.h`.
    pub capabilities: u64,
}

impl Negotiated {
    /// True if the end of a mapping waits until the write-back of its pages is answered. That came with Linux
    /// 6.16, as did version 7.44 of the protocol.
    pub(crate) const fn unmap_waits(&self) -> bool {
        self.minor >= 44
    }

    /// True if the kernel tells the mount of `sync(2)` and `syncfs(2)`, and waits for its answer.
    pub(crate) const fn sends_syncfs(&self) -> bool {
        self.capabilities & super::abi::cap::HAS_SYNCFS != 0
    }

    /// True if the kernel can expire a name without dropping it (Linux 6.5).
    pub(crate) const fn expires_names(&self) -> bool {
        self.capabilities & super::abi::cap::HAS_EXPIRE_ONLY != 0
    }

    /// True if files that bypass the kernel's cache can still be mapped shared.
    pub(crate) const fn maps_shared(&self) -> bool {
        self.capabilities & super::abi::cap::DIRECT_IO_ALLOW_MMAP != 0
    }
}
