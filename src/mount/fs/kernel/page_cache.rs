//! Decides which opens read through the kernel's pages, and which pages outlive the last close of a file.
//!
//! No lease covers the pages of a closed file, because nothing reads them. The next open compares versions.
//! Holds: when an open is answered, the kernel has no page that is older than the open. So the kernel never
//! needs to drop pages at an open, which would take them from running programs. (Decision 0118.)

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::OnceCell;

use super::KernelCache;
use super::page_covers::PageCovers;
use crate::client::{Client, File};
use crate::fs::Common;
use crate::fs::convert::flag;
use crate::fs::fence::Fence;
use crate::fs::kernel_inode::{Cover, KernelInode};
use crate::fs::open_files::{OpenFile, OpenInodes};
use crate::fuse::{Errno, Notifier, Request};
use crate::runtime::{self, Instant};
use crate::types::{Attr, InodeId, Timestamp, Version};

/// A file is at rest this many nanoseconds after its last write. Each change drops all pages, so files that
/// change are read directly.
const AT_REST: u64 = 3_000_000_000;
/// Maximum number of remembered files: about 15 MiB. The others lose their pages at their next open.
const FILES_MAX: usize = 200_000;

/// The files of which the kernel may have pages from earlier opens.
#[derive(Debug, Default)]
struct Closed {
    files: BTreeMap<InodeId, Kept>,
    /// True if the kernel may also have pages of other files.
    lacks_some: bool,
}

#[derive(Debug)]
struct Kept {
    /// The version that all pages show, if there is one, and the client's count of losses: versions may
    /// repeat after changes were lost.
    shows: Option<(Version, u64)>,
    closed: Instant,
}

fn is_at_rest(changed: Timestamp) -> bool {
    runtime::wall_clock().0.abs_diff(changed.0) >= AT_REST
}

#[derive(Debug)]
pub(in crate::fs) struct PageCache {
    closed: Mutex<Closed>,
    /// Whether the mount can lower the kernel's sizes, without which cached reads are not exact.
    can_probe: OnceCell<bool>,
    /// False with `-o direct_io`.
    is_wanted: bool,
    client: Client,
    notifier: Notifier,
    kernel: Arc<KernelCache>,
    inodes: Arc<OpenInodes>,
    fence: Arc<Fence>,
    covers: Arc<PageCovers>,
}

impl PageCache {
    pub(in crate::fs) fn new(common: &Common, fence: &Arc<Fence>, covers: &Arc<PageCovers>) -> Self {
        Self {
            closed: Mutex::default(),
            can_probe: OnceCell::new(),
            is_wanted: common.options.direct_io != Some(true),
            client: common.client.clone(),
            notifier: common.notifier.clone(),
            kernel: common.kernel.clone(),
            inodes: common.inodes.clone(),
            fence: fence.clone(),
            covers: covers.clone(),
        }
    }

    /// Decides whether an open with these flags reads through the kernel's pages. The kernel opens a program
    /// only to map it. The direct reads of a `thread` without a number could not be kept from losing bytes
    /// (`pinned_reads`).
    pub(in crate::fs) async fn choose_pages(&self, thread: u32, attr: &Attr, flags: u32) -> bool {
        flags & (flag::ACCESS_MODE | flag::TRUNCATE | flag::DIRECT) == 0
            && (thread == 0 || is_at_rest(attr.mtime))
            && self.inodes.written(attr.inode).is_none()
            && (flags & flag::TO_RUN != 0 || (self.is_wanted && self.can_probe().await))
    }

    /// True if the mount can lower the kernel's sizes.
    pub(in crate::fs) async fn can_probe(&self) -> bool {
        let Some(probe) = self.notifier.size_probe() else { return false };
        *self.can_probe.get_or_init(|| Box::pin(async { probe.size(Request::ROOT).await.is_ok() })).await
    }

    /// Makes the kernel's pages fit for a new opener, who has seen `attr`.
    pub(in crate::fs) async fn prepare(
        &self,
        file: &File,
        kernel: &Arc<KernelInode>,
        attr: &Attr,
        reads_pages: bool,
    ) -> Result<(), Errno> {
        self.covers.mappings().attach(file, kernel);
        kernel.began.get_or_try_init(|| self.adopt(file, kernel, attr, reads_pages)).await?;
        if kernel.fills.has_storers() && kernel.fills.leave_lease() {
            Box::pin(kernel.fills.revoke()).await;
        }
        if kernel.has_pages() && !kernel.shows(file, Some(attr.version)) {
            Box::pin(self.covers.mappings().refresh_pages(file, kernel)).await?;
        }
        Ok(())
    }

    /// Keeps the pages from before the first open if they are current and of use. Otherwise drops them.
    async fn adopt(
        &self,
        file: &File,
        kernel: &Arc<KernelInode>,
        attr: &Attr,
        reads_pages: bool,
    ) -> Result<(), Errno> {
        let current = (attr.version, self.client.lost_count());
        let (may_have_pages, are_current) = {
            let closed = self.closed.lock();
            let kept = closed.files.get(&attr.inode);
            (kept.is_some() || closed.lacks_some, kept.is_some_and(|kept| kept.shows == Some(current)))
        };
        kernel.opened(Some(attr.version), false);
        self.kernel.opened(attr.inode, kernel);
        if are_current && reads_pages {
            self.covers.adopt(file, kernel).await?;
        } else if may_have_pages {
            self.notifier.drop_pages(self.kernel.number(attr.inode)).await?;
        }
        Ok(())
    }

    /// Notes the end of an opener, which may be the last one.
    pub(in crate::fs) fn note_release(&self, open: &OpenFile) {
        let inode = open.file.inode();
        // The pages may show writes that are never published.
        let is_written = self.inodes.written(inode).is_some();
        let lost_count = self.client.lost_count();
        let mut closed = self.closed.lock();
        let Some(cover) = open.kernel.fills.cover() else {
            closed.files.remove(&inode);
            return;
        };
        let version = if cover == Cover::Lease && !is_written { *open.kernel.since.lock() } else { None };
        closed.lacks_some |= closed.files.len() >= FILES_MAX;
        runtime::cache::evict_half(&mut closed.files, FILES_MAX, |kept| kept.closed);
        let shows = version.map(|version| (version, lost_count));
        closed.files.insert(inode, Kept { shows, closed: runtime::now() });
    }

    /// Notes that the kernel may have pages of any file, from the previous program of the mount.
    pub(in crate::fs) fn forget_closed_files(&self) {
        self.closed.lock().lacks_some = true;
    }

    /// True if nothing on this mount changes an open file, and its reads need no fence.
    pub(in crate::fs) fn is_only_read(&self, inode: InodeId) -> bool {
        self.inodes.kernel(inode).is_none_or(|kernel| !kernel.fills.has_storers())
            && self.inodes.written(inode).is_none()
            && !self.fence.may_be_fenced(&self.client, inode)
    }

    /// True if reads of an open file may use the kernel's pages without a request, while `attr` holds.
    pub(in crate::fs) fn shows(&self, attr: &Attr) -> bool {
        let open = self.inodes.get(attr.inode).zip(self.inodes.kernel(attr.inode));
        self.is_only_read(attr.inode)
            && open.is_none_or(|(file, kernel)| kernel.shows(&file, Some(attr.version)))
    }
}
