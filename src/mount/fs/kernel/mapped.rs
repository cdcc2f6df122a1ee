//! Keeps mappings of files as fresh as reads.
//!
//! ```text
//! a lock is granted; fsync; another open ── drop the pages if another mount has changed the file
//! a lock for writing is given back       ── drop the pages if the lock holder may have written to them
//! ```
//!
//! At the first three moments, the mount also raises the size at which mappings end.
//! Holds: a file that only this mount changes causes no notification. The kernel completes a drop only after
//! pending reads, write-backs and truncates of that file are answered. So the handlers of these requests
//! never wait for a drop, and a handler that waits for a drop holds no lock that those handlers need.
//! Not here: which bytes of a written-back page a write(2) has replaced (`mapped_writes`).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::KernelCache;
use crate::client::{Client, File};
use crate::fs::Common;
use crate::fs::convert::errno;
use crate::fs::kernel_inode::{KernelInode, Write};
use crate::fs::open_files::writer::Writer;
use crate::fs::open_files::{OpenFile, OpenInodes};
use crate::fuse::{Answer, Errno, Notifier};
use crate::runtime;
use crate::types::{Attr, InodeId};

/// How long a call waits for the last byte of a file of which the kernel has no page. Most such files are not
/// mapped, and their locks need no data server.
const UNMAPPED_PATIENCE: Duration = Duration::from_secs(2);

/// Drops and refreshes the kernel's pages of open files.
#[derive(Debug)]
pub(in crate::fs) struct Mappings {
    client: Client,
    notifier: Notifier,
    kernel: Arc<KernelCache>,
    inodes: Arc<OpenInodes>,
    writer: Arc<Writer>,
}

impl Mappings {
    pub(in crate::fs) fn new(common: &Common, writer: &Arc<Writer>) -> Self {
        Self {
            client: common.client.clone(),
            notifier: common.notifier.clone(),
            kernel: common.kernel.clone(),
            inodes: common.inodes.clone(),
            writer: writer.clone(),
        }
    }

    /// Call this before a change of attributes is answered. A failure to drop pages leaves that to `stat`.
    pub(in crate::fs) async fn setattr_ended(
        &self,
        kernel: &KernelInode,
        attr: &Attr,
        truncates: bool,
    ) -> Result<(), Errno> {
        kernel.mask();
        // During a truncate the kernel cannot drop pages.
        let dropped = if truncates { Ok(()) } else { self.unmask(attr.inode).await };
        kernel.sizes.set(attr.size);
        kernel.refused.lock().cut(attr.size);
        kernel.truncate_guard.synced(attr.version);
        dropped
    }

    /// Drops the pages that the kernel would wrongly keep at a `stat`.
    pub(in crate::fs) async fn unmask(&self, inode: InodeId) -> Result<(), Errno> {
        let inodes = &self.inodes;
        if let Some(kernel) = inodes.kernel(inode).filter(|kernel| kernel.is_masked.load(Ordering::SeqCst))
            && let Some(file) = inodes.get(inode)
        {
            self.refresh_pages(&file, &kernel).await?;
        }
        Ok(())
    }

    /// Makes mappings of a file show everything that was published before this call.
    pub(in crate::fs) async fn refresh_pages(&self, file: &File, kernel: &KernelInode) -> Result<(), Errno> {
        // The mount does not learn of a mapping before its first page is read.
        if !kernel.has_pages() && !kernel.has_reader.load(Ordering::Relaxed) {
            return Ok(());
        }
        let _turn = kernel.turn.lock().await;
        let inode = file.inode();
        // If the cluster does not answer, drop the pages: the file may have changed.
        let attr = self.client.getattr(inode).await.ok().inspect(|attr| file.saw(attr));
        let now = attr.as_ref().map(|attr| attr.version);
        if !kernel.is_current(file, now) {
            // In this order: with the new size, the kernel would write the zeros behind the old end back.
            if kernel.has_pages() {
                self.drop_pages(file, kernel).await?;
            }
            if let Some(attr) = attr.filter(|attr| kernel.sizes.may_be_below(attr.size)) {
                let lengthening = self.lengthen(file, kernel, attr.size);
                if kernel.has_pages() {
                    lengthening.await?;
                } else if runtime::timeout(UNMAPPED_PATIENCE, lengthening).await.ok() != Some(Ok(())) {
                    return Ok(());
                }
            }
        }
        let mut since = kernel.since.lock();
        *since = now.or(*since);
        kernel.is_masked.store(false, Ordering::SeqCst);
        Ok(())
    }

    /// Raises the kernel's size of a file to `size`.
    async fn lengthen(&self, file: &File, kernel: &KernelInode, size: u64) -> Result<(), Errno> {
        let last = file.read_at(size - 1, 1).await.map_err(|e| errno(&e))?;
        // No byte: the file is shorter again.
        if let Some(byte) = last.first() {
            kernel.sizes.add(size);
            kernel.mapped_writes.filled(size - 1..size);
            self.notifier.lengthen(self.kernel.number(file.inode()), size - 1, *byte).await?;
            kernel.sizes.raise(size);
        }
        Ok(())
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
        kernel.basis.renew(file, self.notifier.drop_pages(self.kernel.number(file.inode()))).await
    }

    /// Stores bytes that bypass the kernel's pages.
    pub(super) async fn write_direct(&self, open: &OpenFile, write: Write) -> Result<Answer, Errno> {
        let kernel = &open.kernel;
        let inode = open.file.inode();
        let len = write.data.len() as u64;
        let writing = kernel.mapped_writes.begin(write.range());
        if kernel.has_pages() {
            // Written-back pages that are being stored right now do not skip this range yet.
            drop(kernel.mapped_writes.storing.lock().await);
        }
        let Write { caller, handle, offset, data, flags } = write;
        let written = self.writer.write(caller, handle, offset, data, flags, false).await?;
        if kernel.has_pages() && len > 0 {
            writing.end(inode, self.notifier.drop_range(self.kernel.number(inode), (offset, len))).await;
        }
        Ok(written)
    }
}
