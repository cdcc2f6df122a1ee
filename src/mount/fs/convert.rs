//! Translates between the kernel and the cluster: flags, names of attributes, and errors.

use crate::client::{ClientError, outages};
use crate::fuse::Errno;
use crate::runtime::Failures;
use crate::types::FileKind;

/// The I/O size that `st_blksize` advises. Programs size their buffers by it when they open a file.
pub(super) const fn advised_io_len(kind: FileKind, size: u64) -> u32 {
    match kind {
        // The file is about to be written, and each write is a request. This is the kernel's longest one.
        FileKind::File if size == 0 => 1 << 20,
        // Python fills its whole buffer after each seek. `cp` and `cat` take at least 128 KiB in any case.
        FileKind::File => 16 << 10,
        _ => 4096,
    }
}

/// The attribute that holds the access list of an inode.
pub(super) const ACCESS_LIST: &[u8] = b"system.posix_acl_access";
/// The attribute that holds the access list which new files in a directory inherit.
pub(super) const DEFAULT_LIST: &[u8] = b"system.posix_acl_default";

/// Flags of `open(2)`. All but `O_DIRECTORY` and `O_DIRECT` are the same on every supported architecture.
pub(super) mod flag {
    pub(in crate::fs) const ACCESS_MODE: u32 = 0o3;
    pub(in crate::fs) const WRITE_ONLY: u32 = 0o1;
    /// `__FMODE_EXEC`: the kernel opens a program to run it.
    pub(in crate::fs) const TO_RUN: u32 = 0o40;
    pub(in crate::fs) const EXCLUSIVE: u32 = 0o200;
    pub(in crate::fs) const TRUNCATE: u32 = 0o1000;
    pub(in crate::fs) const APPEND: u32 = 0o2000;
    /// `O_DSYNC`; `O_SYNC` has this bit too.
    pub(in crate::fs) const DATA_SYNC: u32 = 0o10_000;
    pub(in crate::fs) const NO_ATIME: u32 = 0o1_000_000;
    pub(in crate::fs) const DIRECTORY: u32 = rustix::fs::OFlags::DIRECTORY.bits();
    pub(in crate::fs) const DIRECT: u32 = rustix::fs::OFlags::DIRECT.bits();
    /// With any of these flags, a write is published before it returns.
    pub(in crate::fs) const UNBUFFERED: u32 = APPEND | DATA_SYNC | DIRECT;
}

/// The errno for an error. Errors of connections, servers and seals also go to the log, because the errno
/// says too little about them.
pub(super) fn errno(error: &ClientError) -> Errno {
    // Programs may repeat a failing call without end, so not every failure is logged.
    static FAILURES: Failures = Failures::new();
    if (error.fs().is_none() || error.is_sealed())
        && let Some(failures) = FAILURES.failed(error)
    {
        logs::warn!(%error, failures, "operation failed");
    }
    outages::note_error(error);
    Errno::from_raw_os_error(error.errno())
}
