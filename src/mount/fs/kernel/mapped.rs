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
//! Not here: sizes beside a fill (`cached_sizes`); which bytes of a written-back page a write(2) has replaced
//! (`mapped_writes`).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::KernelCache;
use super::cached_sizes::CachedSizes;
use crate::client::File;
use crate::fs::Common;
use crate::fs::kernel_inode::{KernelInode, Write};
use crate::fs::open_files::writer::Writer;
use crate::fs::open_files::{OpenFile, OpenInodes};
use crate::fuse::{self, Answer, Errno, Notifier};
use crate::runtime;
use crate::types::{Attr, InodeId};

/// What a call takes from the kernel's cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Use {
    /// Pages, up to the size.
    Pages,
    /// The size, even without pages.
    Size,
}

/// How a write(2) has reached the mount.
#[derive(Clone, Copy, Debug)]
pub(super) enum Way {
    Direct,
    /// The kernel has put the bytes into its pages.
    Cached,
}

/// Drops and refreshes the kernel's pages of open files.
#[derive(Debug)]
pub(in crate::fs) struct Mappings {
    pub(in crate::fs) sizes: CachedSizes,
    notifier: Notifier,
    kernel: Arc<KernelCache>,
    inodes: Arc<OpenInodes>,
    writer: Arc<Writer>,
}

impl Mappings {
    pub(in crate::fs) fn new(common: &Common, writer: &Arc<Writer>) -> Self {
        Self {
            sizes: CachedSizes::new(common),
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

    /// Settles a file that has pages, before `attr` answers a request that is no gate.
    pub(in crate::fs) async fn before_stat(&self, attr: &Attr) -> Result<(), Errno> {
        let Some((file, kernel)) = self.open_inode(attr.inode).filter(|(_, kernel)| kernel.has_pages())
        else {
            return Ok(());
        };
        // Settling voids the answer. But the kernel must take new rights, and the size for which it is asked.
        if kernel.fills.is_probed() || self.has_new_rights(attr.inode, [attr.mode, attr.uid, attr.gid]) {
            return Ok(());
        }
        self.settle(&file, &kernel, Some(attr)).await
    }

    /// Settles a file before `attr` answers a seek to its end.
    pub(in crate::fs) async fn before_seek(&self, attr: &Attr) -> Result<(), Errno> {
        let Some((file, kernel)) = self.open_inode(attr.inode) else { return Ok(()) };
        self.settle_for(Use::Size, &file, &kernel, Some(attr)).await
    }

    fn open_inode(&self, inode: InodeId) -> Option<(File, Arc<KernelInode>)> {
        self.inodes.get(inode).zip(self.inodes.kernel(inode))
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
        self.settle_for(Use::Pages, file, kernel, attr).await
    }

    async fn settle_for(
        &self,
        used: Use,
        file: &File,
        kernel: &KernelInode,
        attr: Option<&Attr>,
    ) -> Result<(), Errno> {
        attr.inspect(|attr| file.saw(attr));
        let now = attr.map(|attr| attr.version);
        let is_long_enough = |attr: &Attr| {
            !kernel.sizes.may_be_below(attr.size)
                || kernel.growth.ends_at(attr.size)
                || kernel.is_beyond(attr)
        };
        let is_settled = || kernel.shows(file, now) && attr.is_some_and(is_long_enough);
        let needs_size = || used == Use::Size || kernel.has_pages();
        let may_be_longer =
            |attr: &Attr| needs_size() && kernel.sizes.bound() > attr.size && !kernel.is_beyond(attr);
        if is_settled() && !attr.is_some_and(may_be_longer) {
            return Ok(());
        }
        let _turn = kernel.turn.lock().await;
        if is_settled() {
            if let Some(attr) = attr.filter(|attr| may_be_longer(attr)) {
                self.sizes.correct_attrs(kernel, attr).await;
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
        if may_be_wrong && needs_size() {
            self.sizes.correct_attrs(kernel, attr).await;
        }
        *kernel.since.lock() = now;
        Ok(())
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

    /// Stores the bytes of a write(2), and leaves no page that lacks them.
    pub(super) async fn write(&self, open: &OpenFile, write: Write, way: Way) -> Result<Answer, Errno> {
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
            match way {
                Way::Direct => writing.end(inode, dropping).await,
                Way::Cached => writing.end_cached(thread, dropping).await,
            }
        }
        Ok(written)
    }
}
