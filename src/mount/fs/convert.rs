//! Translates attributes, entries and errors of the cluster for the kernel.

use super::super::fuse::{Attr as KernelAttr, Entry, Errno};
use super::known::Owner;
use super::{MountFs, TTL};
use crate::client::ClientError;
use crate::runtime::Failures;
use crate::types::{Attr, FileKind};

/// The I/O size that `st_blksize` advises: the length of the kernel's longest request.
pub(super) const IO_LEN: u32 = 1 << 20;

/// Length of a memory page. A write through a mapping fills at least one page.
const PAGE_LEN: u64 = 4096;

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
        self.tell_owner(Owner::of(attr));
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
