//! A program at rest runs from the kernel's pages, which outlive the open. With `-o pagecache`, all that only
//! read a file at rest use them, and the kernel keeps its name and attributes for longer (`kernel/long_ttl`).
//!
//! Holds: an open keeps the pages only if the file has not changed since the kernel last dropped them. A read
//! asks for the attributes when their life is over, and the kernel drops the pages if it sees another size or
//! time. (Decision 0046.)

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::KernelCache;
use crate::client::Client;
use crate::fs::Common;
use crate::fs::convert::flag;
use crate::fs::fence::Fence;
use crate::fs::open_files::{OpenFile, OpenInodes};
use crate::fuse::Notifier;
use crate::runtime::{self, Instant};
use crate::types::{Attr, InodeId, Timestamp, Version};

/// A file is at rest this many nanoseconds after its last write. A cached read beside an append or a
/// truncation may return zeros, so files that change are read directly.
const AT_REST: u64 = 3_000_000_000;
/// Maximum number of remembered files: about 25 MiB. The kernel drops the pages of the others at their open.
const FILES_MAX: usize = 200_000;

/// The last open of a file at which the kernel was to drop its pages.
#[derive(Debug)]
struct LastDrop {
    /// Versions alone may repeat after changes were lost.
    state: (Version, Timestamp),
    /// The handle of that open, until a close proves that the open has returned.
    unproven: Option<u64>,
    /// The latest open that reads these pages.
    used: Instant,
}

fn is_at_rest(changed: Timestamp) -> bool {
    runtime::wall_clock().0.abs_diff(changed.0) >= AT_REST
}

/// Decides which opens use and keep the kernel's pages.
#[derive(Debug)]
pub(in crate::fs) struct PageCache {
    /// True with `-o pagecache` for the whole filesystem.
    is_everywhere: AtomicBool,
    last_drops: Mutex<BTreeMap<InodeId, LastDrop>>,
    client: Client,
    notifier: Notifier,
    kernel: Arc<KernelCache>,
    inodes: Arc<OpenInodes>,
    fence: Arc<Fence>,
}

impl PageCache {
    pub(in crate::fs) fn new(common: &Common, fence: &Arc<Fence>) -> Self {
        Self {
            is_everywhere: AtomicBool::default(),
            last_drops: Mutex::default(),
            client: common.client.clone(),
            notifier: common.notifier.clone(),
            kernel: common.kernel.clone(),
            inodes: common.inodes.clone(),
            fence: fence.clone(),
        }
    }

    /// Notes a `close(2)`, or the end of a program that ran from the file.
    pub(in crate::fs) fn note_close(&self, handle: u64, open: &OpenFile) {
        let mut files = self.last_drops.lock();
        if open.writable {
            // The pages may show writes that are never published.
            files.remove(&open.file.inode());
        } else if let Some(dropped) = files.get_mut(&open.file.inode()) {
            dropped.unproven.take_if(|first| *first == handle);
        }
    }

    /// True if the option covers the file, no opener has written to it, and its reads need no fence.
    pub(in crate::fs) fn is_only_read(&self, inode: InodeId) -> bool {
        self.is_on() && self.inodes.written(inode).is_none() && !self.fence.may_be_fenced(&self.client, inode)
    }

    /// False if an open never reads through the kernel's pages, whatever the state of the file. `client` has
    /// the rights of the opener.
    pub(in crate::fs) async fn may_choose_pages(&self, _: &Client, _: InodeId, flags: u32) -> bool {
        if flags & (flag::ACCESS_MODE | flag::TRUNCATE | flag::DIRECT) != 0 {
            return false;
        }
        flags & flag::TO_RUN != 0 || self.is_on()
    }

    /// Decides whether an open reads through the kernel's pages. The kernel opens a program only to map it,
    /// and a mapping is owed fresh bytes only at an open.
    pub(in crate::fs) fn choose_pages(&self, attr: &Attr, may_choose: bool) -> bool {
        let reads_pages = may_choose && self.inodes.written(attr.inode).is_none() && is_at_rest(attr.mtime);
        if self.is_on() && !reads_pages {
            // The attributes may have the long TTL, and this opener is owed exact ones.
            self.notifier.barrier(self.kernel.number(attr.inode));
        }
        reads_pages
    }

    /// Notes an open that reads through the pages. True if the pages of earlier opens are still right.
    pub(in crate::fs) fn keeps_pages(&self, attr: &Attr, handle: u64) -> bool {
        let state = (attr.version, attr.ctime);
        let mut files = self.last_drops.lock();
        let used = runtime::now();
        match files.get_mut(&attr.inode) {
            Some(last) if last.state == state && last.unproven.is_none() => last.used = used,
            _ => {
                runtime::cache::evict_half(&mut files, FILES_MAX, |last| last.used);
                files.insert(attr.inode, LastDrop { state, unproven: Some(handle), used });
                return false;
            }
        }
        drop(files);
        // No read may reach the mount.
        self.inodes.kernel(attr.inode).unwrap_or_default().page_read();
        true
    }

    pub(super) fn is_on(&self) -> bool {
        self.is_everywhere.load(Ordering::Relaxed)
    }
}
