//! `-o pagecache`: programs that only read a file at rest use the kernel's pages, which outlive the open.
//!
//! Holds: an open keeps the pages only if the file has not changed since the kernel last dropped them. While
//! the file is open, its attributes have the short, leased life of all attributes. A read asks for them when
//! that life is over, and the kernel drops the pages if it sees another size or time. (Decision 0046.)

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::MountFs;
use super::open_files::OpenFile;
use super::opening::flag;
use crate::runtime;
use crate::types::{Attr, InodeId, Timestamp, Version};

/// A file is at rest this many nanoseconds after its last write. A cached read beside an append or a
/// truncation may return zeros, so files that change are read directly.
const AT_REST: u64 = 3_000_000_000;
/// Maximum number of remembered files: about 13 MiB. The kernel drops the pages of the others at their open.
const FILES_MAX: usize = 200_000;

#[derive(Debug, Default)]
pub(super) struct PageCache {
    is_on: AtomicBool,
    files: Mutex<HashMap<InodeId, Dropped>>,
}

/// The last open of a file at which the kernel was to drop its pages.
#[derive(Debug, PartialEq, Eq)]
struct Dropped {
    /// Versions alone may repeat after changes were lost.
    state: (Version, Timestamp),
    /// The handle of that open, until a close proves that the open has returned.
    unproven: Option<u64>,
}

impl PageCache {
    /// Notes a `close(2)`.
    pub(super) fn closed(&self, handle: u64, open: &OpenFile) {
        let mut files = self.files.lock();
        if open.writable {
            // The pages may show writes that are never published.
            files.remove(&open.file.inode());
        } else if let Some(dropped) = files.get_mut(&open.file.inode()) {
            dropped.unproven.take_if(|first| *first == handle);
        }
    }
}

impl MountFs {
    pub(crate) fn keep_pages(&self, is_on: bool) {
        self.shared.page_cache.is_on.store(is_on, Ordering::Relaxed);
    }

    /// True if the option is on, and no opener of the file has written to it.
    pub(super) fn is_only_read(&self, inode: InodeId) -> bool {
        self.shared.page_cache.is_on.load(Ordering::Relaxed) && self.shared.inodes.written(inode).is_none()
    }

    /// True if an open reads through the kernel's pages.
    pub(super) fn reads_pages(&self, attr: &Attr, flags: u32) -> bool {
        flags & (flag::ACCESS_MODE | flag::TRUNCATE | flag::DIRECT) == 0
            && self.is_only_read(attr.inode)
            && runtime::wall_clock().0.abs_diff(attr.mtime.0) >= AT_REST
    }

    /// Notes such an open. True if the pages of earlier opens are still right.
    pub(super) fn keeps_pages(&self, attr: &Attr, flags: u32, handle: u64) -> bool {
        let (state, mut files) = ((attr.version, attr.ctime), self.shared.page_cache.files.lock());
        if files.get(&attr.inode) != Some(&Dropped { state, unproven: None }) {
            if files.len() >= FILES_MAX {
                files.clear();
            }
            files.insert(attr.inode, Dropped { state, unproven: Some(handle) });
            return false;
        }
        drop(files);
        // No read may reach the mount.
        self.shared.inodes.pages(attr.inode).read();
        if flags & flag::NO_ATIME == 0 {
            self.note_read(attr);
        }
        true
    }
}
