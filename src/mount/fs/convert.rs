//! Translates between the kernel and the cluster: flags, attributes, entries and errors.

use super::{MountFs, TTL};
use crate::client::ClientError;
use crate::fuse::{Attr as KernelAttr, Entry, Errno};
use crate::runtime::Failures;
use crate::types::{Attr, FileKind};

/// The I/O size that `st_blksize` advises: the length of the kernel's longest request.
pub(super) const IO_LEN: u32 = 1 << 20;

/// Length of a memory page. A write through a mapping fills at least one page.
const PAGE_LEN: u64 = 4096;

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

/// The errno for an error. Errors of connections and servers also go to the log, because the errno says too
/// little about them.
pub(super) fn errno(error: &ClientError) -> Errno {
    // Programs may repeat a failing call without end, so not every failure is logged.
    static FAILURES: Failures = Failures::new();
    if error.fs().is_none()
        && let Some(failures) = FAILURES.failed(error)
    {
        logs::warn!(%error, failures, "operation failed");
    }
    Errno::from_raw_os_error(error.errno())
}

impl MountFs {
    /// Attributes for the kernel.
    pub(super) fn attr_out(&self, attr: &Attr) -> KernelAttr {
        self.tell_owner(attr);
        // Programs that copy sparse files treat a file with `st_blocks` of 0 as one large hole. Bytes written
        // through a mapping may not have reached the mount yet. So if a file may have such bytes, report at
        // least one page as used.
        let is_empty = attr.kind == FileKind::File && attr.used == 0 && attr.size > 0;
        let used = if is_empty && self.shared.inodes.may_be_dirty(attr.inode) { PAGE_LEN } else { attr.used };
        KernelAttr {
            inode: self.number(attr.inode),
            kind: attr.kind,
            mode: attr.mode,
            nlink: attr.nlink,
            uid: attr.uid,
            gid: attr.gid,
            rdev: attr.rdev,
            size: attr.size,
            blocks: used.div_ceil(512),
            block_size: if attr.kind == FileKind::File { IO_LEN } else { 4096 },
            atime: self.shared.accesses.of(attr),
            mtime: attr.mtime,
            ctime: attr.ctime,
            btime: attr.btime,
        }
    }

    /// An entry for the kernel.
    pub(super) fn entry(&self, attr: &Attr) -> Entry {
        Entry {
            inode: self.number(attr.inode),
            generation: 0,
            attr: self.attr_out(attr),
            entry_ttl: TTL,
            attr_ttl: TTL,
        }
    }
}
