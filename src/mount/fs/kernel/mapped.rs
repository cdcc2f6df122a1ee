//! Brings the kernel's pages and size of an open file up to a version: it *settles* the file.
//!
//! ```text
//! a cached read, `stat`, open, lock or fsync ── if another mount has changed the file: drop the pages,
//!                                               then raise or lower the size
//! a lock for writing is given back ──────────── drop the pages if the lock holder may have written to them
//! ```
//!
//! The kernel discards an answer if it has learnt anything about the inode since it asked, and reads on with
//! what it has. So the mount makes the kernel right before it answers.
//! Holds: a file that only this mount writes to causes no notification. The kernel completes a drop only
//! after pending reads, write-backs and truncates of that file are answered. So the handlers of these
//! requests never wait for a drop, and a handler that waits for a drop holds no lock that those handlers
//! need. (Decision 0118.)
//! Not here: which bytes of a written-back page a write(2) has replaced (`mapped_writes`).

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt;

use super::KernelCache;
use crate::client::File;
use crate::fs::Common;
use crate::fs::kernel_inode::{KernelInode, Write};
use crate::fs::open_files::writer::Writer;
use crate::fs::open_files::{OpenFile, OpenInodes};
use crate::fuse::{self, Answer, Errno, Notifier};
use crate::runtime;
use crate::types::{Attr, InodeId};

/// Pause between two looks at a size that the kernel is about to change.
const LOOK_PERIOD: Duration = Duration::from_millis(1);
/// A fill waits for at most so many looks at a rising size. A mount without a probe sees nothing in them.
const RAISE_LOOKS_MAX: usize = 20;

/// Drops and refreshes the kernel's pages of open files.
#[derive(Debug)]
pub(in crate::fs) struct Mappings {
    notifier: Notifier,
    kernel: Arc<KernelCache>,
    inodes: Arc<OpenInodes>,
    writer: Arc<Writer>,
}

impl Mappings {
    pub(in crate::fs) fn new(common: &Common, writer: &Arc<Writer>) -> Self {
        Self {
            notifier: common.notifier.clone(),
            kernel: common.kernel.clone(),
            inodes: common.inodes.clone(),
            writer: writer.clone(),
        }
    }

    /// Lets the claims of `file` take the kernel's pages away.
    pub(super) fn attach(&self, file: &File, kernel: &Arc<KernelInode>) {
        kernel.fills.attach(&self.notifier, self.kernel.number(file.inode()));
        file.attach_pages(Arc::<KernelInode>::downgrade(kernel));
    }

    /// Makes the kernel show everything that was published before this call.
    pub(in crate::fs) async fn refresh_pages(&self, file: &File, kernel: &KernelInode) -> Result<(), Errno> {
        // The mount does not learn of a mapping before its first page is read.
        if !kernel.has_pages() && !kernel.has_reader.load(Ordering::Relaxed) {
            return Ok(());
        }
        // If the cluster does not answer, the pages are dropped: the file may have changed.
        let attr = file.attr().await.ok();
        self.settle(file, kernel, attr.as_ref()).await
    }

    /// Settles a file before `attr` answers a request that is no gate, if it has pages or the caller `seeks`.
    pub(in crate::fs) async fn before_stat(&self, attr: &Attr, seeks: bool) -> Result<(), Errno> {
        let Some(kernel) = self.inodes.kernel(attr.inode).filter(|kernel| seeks || kernel.has_pages()) else {
            return Ok(());
        };
        // Settling voids the answer. But the kernel must take new rights, and the size for which it is asked.
        let has_new_rights = self.has_new_rights(attr.inode, [attr.mode, attr.uid, attr.gid]);
        if !seeks && (kernel.fills.is_probed() || has_new_rights) {
            return Ok(());
        }
        match self.inodes.get(attr.inode) {
            Some(file) => self.settle_for(&file, &kernel, Some(attr), seeks).await,
            None => Ok(()),
        }
    }

    fn has_new_rights(&self, inode: InodeId, rights: [u32; 3]) -> bool {
        let last = self.kernel.last_attr(self.kernel.number(inode));
        last.is_none_or(|last| [last.mode, last.uid, last.gid] != rights)
    }

    /// Makes the kernel show no older state than `attr`, which includes this mount's unpublished writes.
    /// `None` stands for an unknown state.
    pub(in crate::fs) async fn settle(
        &self,
        file: &File,
        kernel: &KernelInode,
        attr: Option<&Attr>,
    ) -> Result<(), Errno> {
        self.settle_for(file, kernel, attr, false).await
    }

    /// As [`Mappings::settle`]. A caller that `seeks` the end gets the kernel's size, even without pages.
    async fn settle_for(
        &self,
        file: &File,
        kernel: &KernelInode,
        attr: Option<&Attr>,
        seeks: bool,
    ) -> Result<(), Errno> {
        attr.inspect(|attr| file.saw(attr));
        let now = attr.map(|attr| attr.version);
        // The kernel raises its size for this mount's writes by itself.
        let is_written = self.inodes.written(file.inode()).is_some();
        let is_settled = || {
            kernel.shows(file, now)
                && attr.is_some_and(|attr| {
                    is_written || !kernel.sizes.may_be_below(attr.size) || kernel.is_beyond(attr)
                })
        };
        let needs_size = seeks || kernel.has_pages();
        let may_be_longer =
            |attr: &Attr| needs_size && kernel.sizes.bound() > attr.size && !kernel.is_beyond(attr);
        if is_settled() && !attr.is_some_and(may_be_longer) {
            return Ok(());
        }
        let _turn = kernel.turn.lock().await;
        if is_settled() {
            if let Some(attr) = attr.filter(|attr| may_be_longer(attr)) {
                self.correct_attrs(kernel, attr).await;
            }
            return Ok(());
        }
        let node = self.kernel.number(file.inode());
        // In this order: with the new size, the kernel would show the zeros behind the old end.
        if kernel.has_pages() && (!kernel.is_claimed(file) || kernel.basis.is_lost(file)) {
            let revoking = async {
                kernel.fills.revoke().await;
                Ok(())
            };
            kernel.basis.renew(file, revoking).await?;
        }
        let Some(attr) = attr else { return Ok(()) };
        // No answer with an older size may be stored afterwards.
        self.notifier.barrier(node);
        if kernel.sizes.may_be_below(attr.size) {
            kernel.sizes.add(attr.size);
            self.notifier.lengthen(node, attr.size).await?;
            kernel.sizes.raise(attr.size);
        }
        let may_be_wrong = kernel.sizes.bound() > attr.size
            || self.has_new_rights(attr.inode, [attr.mode, attr.uid, attr.gid]);
        if may_be_wrong && (seeks || kernel.has_pages()) {
            self.correct_attrs(kernel, attr).await;
        }
        *kernel.since.lock() = now;
        Ok(())
    }

    /// Makes the kernel take attributes that are no older than `attr`.
    async fn correct_attrs(&self, kernel: &KernelInode, attr: &Attr) {
        let bound = kernel.sizes.bound();
        let size = self.refresh_attrs(self.kernel.number(attr.inode), kernel).await;
        kernel.sizes.lowered(bound, size.unwrap_or(attr.size));
    }

    /// Settles a file whose pages have just been claimed for a fill. The kernel writes no byte back that lies
    /// behind its size.
    pub(super) async fn begin_claim(&self, file: &File, kernel: &KernelInode, attr: &Attr) {
        file.saw(attr);
        let is_outdated = kernel.fills.cover().is_none() && !kernel.shows(file, Some(attr.version));
        if is_outdated {
            self.notifier.barrier(self.kernel.number(attr.inode));
        }
        if is_outdated || file.has_partial_page_claim() {
            self.raise_size(kernel, attr).await;
        }
        if is_outdated {
            let mut since = kernel.since.lock();
            *since = since.max(Some(attr.version));
        }
    }

    /// Call this before a fill under the lease. A program that learns of new bytes from the first page may
    /// use them at once, and would get SIGBUS behind the kernel's size.
    pub(super) async fn begin_lease(&self, file: &File, kernel: &KernelInode) {
        if kernel.fills.cover().is_none()
            && let Ok(attr) = file.attr().await
            && !kernel.shows(file, Some(attr.version))
            && kernel.fills.cover().is_none()
        {
            self.raise_size(kernel, &attr).await;
        }
    }

    /// Raises the kernel's size of a file that other machines extend beside its claimed pages.
    pub(super) async fn follow_growth(&self, file: &File, kernel: &KernelInode) {
        if file.has_partial_page_claim()
            && let Ok(attr) = file.attr_beside_claims().await
            && kernel.is_claimed(file)
        {
            self.raise_size(kernel, &attr).await;
        }
    }

    /// Returns when the kernel has at least the size of `attr`. It must have no page with an older end. The
    /// notification raises the size, and may then wait for the caller's page, so a probe can end the wait.
    async fn raise_size(&self, kernel: &KernelInode, attr: &Attr) {
        if !kernel.sizes.may_be_below(attr.size) {
            return;
        }
        kernel.sizes.add(attr.size);
        let node = self.kernel.number(attr.inode);
        let mut raising = pin!(self.notifier.lengthen(node, attr.size));
        for _ in 0..RAISE_LOOKS_MAX {
            let is_raised =
                match (runtime::timeout(LOOK_PERIOD, &mut raising).await, self.notifier.size_probe()) {
                    (Ok(Err(_)), _) => return,
                    (Ok(Ok(())), _) => true,
                    (Err(_), Some(probe)) => probe.size(node).await.is_ok_and(|size| size >= attr.size),
                    (Err(_), None) => false,
                };
            if is_raised {
                return kernel.sizes.raise(attr.size);
            }
        }
    }

    /// Makes the kernel take the current attributes. Returns its size then, if the mount can do that.
    fn refresh_attrs(&self, node: u64, kernel: &KernelInode) -> impl Future<Output = Option<u64>> + use<> {
        let probe = self.notifier.size_probe();
        let probed = kernel.fills.probed();
        async move { probe?.refresh(node, probed).await.ok() }
    }

    /// True if the kernel may get pages in which the file ends at `end`. With a larger size, it would show
    /// zeros behind that end: it lowers its size only if it has learnt nothing since it sent the read.
    /// Otherwise the mount begins to correct the size, and the caller must read again.
    pub(in crate::fs) async fn may_end_at(&self, open: &OpenFile, end: u64) -> bool {
        let kernel = &open.kernel;
        let bound = kernel.sizes.bound();
        if bound <= end {
            return true;
        }
        let node = self.kernel.number(open.file.inode());
        let Some(probe) = self.notifier.size_probe() else { return true };
        let size = probe.size(node).await.unwrap_or(end);
        if size <= end {
            kernel.sizes.lowered(bound, end);
            return true;
        }
        if !kernel.fills.is_probed() {
            // The kernel stores the size, and then waits for the pages of this read.
            let refreshing = self.refresh_attrs(node, kernel);
            runtime::spawn("mount-refresh-size", refreshing.map(drop)).detach();
        }
        runtime::sleep(LOOK_PERIOD).await;
        false
    }

    /// Makes the kernel discard an answer about a file with pages, if taking it would do harm. The caller
    /// of `stat` still gets the answer. True if it is discarded.
    /// - With a larger size, readers would see the zeros behind the old end.
    /// - With a new time, the kernel would drop claimed pages, even those that a read is filling.
    pub(super) fn void_if_harmful(&self, kernel: &KernelInode, attr: &fuse::Attr) -> bool {
        let inode = self.kernel.inode(attr.inode);
        if kernel.fills.cover().is_none() || self.has_new_rights(inode, [attr.mode, attr.uid, attr.gid]) {
            return false;
        }
        let is_claimed = self.inodes.get(inode).is_some_and(|file| kernel.is_claimed(&file));
        let is_harmful =
            if is_claimed { kernel.sizes.is_only(attr.size) } else { attr.size > kernel.sizes.bound() };
        if is_harmful {
            self.notifier.barrier(attr.inode);
        }
        is_harmful
    }

    /// Makes the kernel write back the bytes that programs have written through mappings of a file. The bytes
    /// have arrived as write requests when this returns.
    pub(in crate::fs) async fn fetch_mapped_writes(&self, open: &OpenFile) -> Result<(), Errno> {
        if !open.kernel.may_be_dirty() {
            return Ok(());
        }
        let _turn = open.kernel.turn.lock().await;
        self.drop_pages(&open.file, &open.kernel).await
    }

    /// Drops the pages of a file. The caller must hold `kernel.turn`.
    async fn drop_pages(&self, file: &File, kernel: &KernelInode) -> Result<(), Errno> {
        let began = runtime::now();
        kernel.basis.renew(file, self.notifier.drop_pages(self.kernel.number(file.inode()))).await?;
        kernel.mapped_writes.forget_reads(began);
        Ok(())
    }

    /// Stores the bytes of a write(2), and leaves no page that lacks them. The kernel has put those of a
    /// write that `is_cached` into its pages.
    pub(super) async fn write(
        &self,
        open: &OpenFile,
        write: Write,
        is_cached: bool,
    ) -> Result<Answer, Errno> {
        let kernel = &open.kernel;
        let inode = open.file.inode();
        let len = write.data.len() as u64;
        let writing = kernel.mapped_writes.begin(write.range());
        if kernel.has_pages() {
            // Written-back pages that are being stored right now do not skip this range yet.
            drop(kernel.mapped_writes.storing.lock().await);
        }
        let Write { caller, handle, offset, data, flags } = write;
        let thread = caller.pid;
        let written = self.writer.write(caller, handle, offset, data, flags, false).await?;
        if kernel.fills.cover().is_some() && len > 0 {
            let dropping = self.notifier.drop_range(self.kernel.number(inode), (offset, len));
            if is_cached {
                writing.end_cached(thread, dropping).await;
            } else {
                writing.end(inode, dropping).await;
            }
        }
        Ok(written)
    }
}
