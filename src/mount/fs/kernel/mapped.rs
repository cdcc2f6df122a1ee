//! Keeps mappings of files as fresh as reads.
//!
//! A read(2) comes to the mount, which asks the cluster what the file holds now. A page of a mapped file is
//! different: the kernel reads the page once, keeps it, and does not see that another mount has changed the
//! file. Bytes that a program writes into a page also stay in the kernel, for up to half a minute unless the
//! program syncs the mapping. So the mount tells the kernel to drop the pages of a file:
//!
//! ```text
//! a lock is granted; fsync; another open ── drop the pages if another mount has changed the file
//! a lock for writing is given back       ── drop the pages if the lock holder may have written to them
//! ```
//!
//! A mapping also ends at the size that the kernel has, so the mount raises that size at the same moments.
//! Before the kernel drops a page, the kernel writes changed bytes back to the mount. The next use of the
//! page reads it again. The kernel also drops pages without being told: at the first open(2), at mmap(2), and
//! when stat(2) shows a new modification time. sendfile(2) and splice(2) send from the same pages.
//!
//! Holds: a file that only this mount changes causes no notification. The kernel
//! completes a drop only after pending reads, write-backs and truncates of that file are answered. So the
//! handlers of these requests never wait for a drop, and a handler that waits for a drop holds no lock that
//! those handlers need.
//! Not here: a write(2) into a mapped page (`mapped_writes`).

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::dropped_ranges::DroppedRanges;
use super::growth::Growth;
use super::sizes::Sizes;
use super::truncate_guard::TruncateGuard;
use crate::client::File;
use crate::fs::MountFs;
use crate::fs::convert::errno;
use crate::fs::open_files::OpenFile;
use crate::fuse::{Answer, Errno};
use crate::runtime;
use crate::types::{InodeId, LockOwner, Version};

/// How long a call waits for the last byte of a file of which the kernel has no page. Most such files are not
/// mapped, and their locks need no data server.
const UNMAPPED_PATIENCE: Duration = Duration::from_secs(2);

/// What the mount knows about the pages of one file in the kernel's cache. This value is created at the first
/// open of the file.
#[derive(Debug, Default)]
pub(in crate::fs) struct Pages {
    /// The kernel has read at least one page.
    any: AtomicBool,
    /// A program has opened the file for reading and writing, which a writable shared mapping needs.
    writable: AtomicBool,
    /// The oldest version of the file that a page in the kernel may show.
    since: Mutex<Option<Version>>,
    /// Lock owners that have locked the file for writing. Some may have unlocked it since.
    writers: Mutex<BTreeSet<LockOwner>>,
    /// Held while pages are dropped. A second caller waits, and then finds that the pages are fresh and need
    /// no second drop.
    turn: tokio::sync::Mutex<()>,
    /// The ranges of the write(2) calls in progress.
    pub(in crate::fs) writes: Mutex<Vec<Range<u64>>>,
    pub(in crate::fs) dropped: DroppedRanges,
    /// Held while the mount stores pages that the kernel has written back.
    pub(in crate::fs) storing: tokio::sync::Mutex<()>,
    pub(in crate::fs) growth: Growth,
    pub(in crate::fs) sizes: Sizes,
    pub(in crate::fs) truncate_guard: TruncateGuard,
    /// True if the kernel has taken a new modification time without dropping pages, as it does with the
    /// answer to a change of attributes. It would not notice at a later `stat` that the file has changed.
    is_masked: AtomicBool,
}

/// [`Pages`] on their way to the next program.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::fs) struct HandedPages {
    any: bool,
    writable: bool,
    since: Option<Version>,
    writers: BTreeSet<LockOwner>,
    #[serde(default)]
    sizes: BTreeSet<u64>,
}

impl Pages {
    pub(in crate::fs) fn handed(&self) -> HandedPages {
        let (any, writable) = (self.any(), self.writable.load(Ordering::SeqCst));
        let (since, writers) = (*self.since.lock(), self.writers.lock().clone());
        HandedPages { any, writable, since, writers, sizes: self.sizes.all() }
    }

    pub(in crate::fs) fn inherit(&self, handed: HandedPages) {
        self.opened(handed.since, handed.writable);
        self.any.store(handed.any, Ordering::SeqCst);
        *self.writers.lock() = handed.writers;
        handed.sizes.into_iter().for_each(|size| self.sizes.add(size));
        self.truncate_guard.inherited();
        self.mask();
    }

    /// Notes that the kernel takes the attributes of the file without dropping its pages.
    pub(in crate::fs) fn mask(&self) {
        self.is_masked.store(self.any(), Ordering::SeqCst);
    }

    /// True if only this mount has changed the file up to the version `now`, since the last refresh.
    pub(in crate::fs) fn is_current(&self, file: &File, now: Option<Version>) -> bool {
        let since = *self.since.lock();
        since.zip(now).is_some_and(|(since, now)| file.has_changed_alone(since, now))
    }

    /// Notes an open of the file. `version` is the newest version that the cluster has returned.
    pub(in crate::fs) fn opened(&self, version: Option<Version>, writable: bool) {
        let mut since = self.since.lock();
        *since = since.or(version);
        self.writable.fetch_or(writable, Ordering::SeqCst);
    }

    /// Notes that the kernel fills a page. Called before the request is answered.
    pub(in crate::fs) fn read(&self) {
        self.any.store(true, Ordering::SeqCst);
    }

    /// False if the kernel has no page of the file.
    pub(in crate::fs) fn any(&self) -> bool {
        self.any.load(Ordering::SeqCst)
    }

    /// True if the kernel may have bytes that a program wrote through a mapping.
    pub(in crate::fs) fn may_be_dirty(&self) -> bool {
        self.any() && self.writable.load(Ordering::SeqCst)
    }

    /// Notes that `owner` has locked the file for writing. `holds` tells whether an owner still has a lock.
    pub(in crate::fs) fn locked_by(&self, owner: LockOwner, holds: impl Fn(LockOwner) -> bool) {
        let mut writers = self.writers.lock();
        writers.retain(|other| holds(*other));
        writers.insert(owner);
    }

    /// True if the kernel may have bytes that `owner` wrote through a mapping under a lock.
    pub(in crate::fs) fn may_be_written_by(&self, owner: LockOwner) -> bool {
        self.may_be_dirty() && self.writers.lock().contains(&owner)
    }
}

impl MountFs {
    /// Answers a read request that fills the kernel's cache.
    pub(in crate::fs) async fn read_pages(
        &self,
        thread: u32,
        handle: u64,
        offset: u64,
        len: u32,
        flags: u32,
    ) -> Result<Answer, Errno> {
        let open = self.shared.files.get(handle).ok_or(Errno::BADF)?;
        open.pages.read();
        open.pages.dropped.filled(offset..offset.saturating_add(len.into()));
        self.shared.pinned_reads.paged(Some(thread), open.file.inode(), &open.pages);
        let answer = self.read(handle, offset, len, flags).await?;
        if let Answer::Data(parts) = &answer {
            let read_len = parts.iter().map(|part| part.len() as u64).sum::<u64>();
            // The kernel lowers its size to the end of a short read.
            if read_len < len.into() {
                open.pages.sizes.add(offset + read_len);
            }
        }
        Ok(answer)
    }

    /// Drops the pages that the kernel would wrongly keep at a `stat`.
    pub(in crate::fs) async fn unmask(&self, inode: InodeId) -> Result<(), Errno> {
        let inodes = &self.shared.inodes;
        if let Some(pages) = inodes.open_pages(inode).filter(|pages| pages.is_masked.load(Ordering::SeqCst))
            && let Some(file) = inodes.get(inode)
        {
            self.refresh_pages(&file, &pages).await?;
        }
        Ok(())
    }

    /// Makes mappings of a file show everything that was published before this call.
    ///
    /// # Errors
    /// The kernel could not be told to drop the pages.
    pub(in crate::fs) async fn refresh(&self, open: &OpenFile) -> Result<(), Errno> {
        self.refresh_pages(&open.file, &open.pages).await
    }

    /// As [`Self::refresh`], for a file that is being opened.
    pub(in crate::fs) async fn refresh_pages(&self, file: &File, pages: &Pages) -> Result<(), Errno> {
        // The mount does not learn of a mapping before its first page is read.
        if !pages.any() && !pages.growth.has_reader() {
            return Ok(());
        }
        let _turn = pages.turn.lock().await;
        let inode = file.inode();
        // If the cluster does not answer, drop the pages: the file may have changed.
        let attr = self.shared.client.getattr(inode).await.ok().inspect(|attr| file.saw(attr));
        let now = attr.as_ref().map(|attr| attr.version);
        if !pages.is_current(file, now) {
            // In this order: with the new size, the kernel would write the zeros behind the old end back.
            if pages.any() {
                self.shared.notifier.drop_pages(self.number(inode)).await?;
            }
            if let Some(attr) = attr.filter(|attr| pages.sizes.may_be_below(attr.size)) {
                let lengthening = self.lengthen(file, pages, attr.size);
                if pages.any() {
                    lengthening.await?;
                } else if runtime::timeout(UNMAPPED_PATIENCE, lengthening).await.ok() != Some(Ok(())) {
                    return Ok(());
                }
            }
        }
        let mut since = pages.since.lock();
        *since = now.or(*since);
        pages.is_masked.store(false, Ordering::SeqCst);
        Ok(())
    }

    /// Raises the kernel's size of a file to `size`.
    async fn lengthen(&self, file: &File, pages: &Pages, size: u64) -> Result<(), Errno> {
        let last = file.read_at(size - 1, 1).await.map_err(|e| errno(&e))?;
        // No byte: the file is shorter again.
        if let Some(byte) = last.first() {
            pages.sizes.add(size);
            pages.dropped.filled(size - 1..size);
            self.shared.notifier.lengthen(self.number(file.inode()), size - 1, *byte).await?;
            pages.sizes.raise(size);
        }
        Ok(())
    }

    /// Makes the kernel write back the bytes that programs have written through mappings of a file. The bytes
    /// have arrived as write requests when this returns.
    ///
    /// # Errors
    /// The kernel could not be told to write them back.
    pub(in crate::fs) async fn fetch_mapped_writes(&self, open: &OpenFile) -> Result<(), Errno> {
        if !open.pages.may_be_dirty() {
            return Ok(());
        }
        let _turn = open.pages.turn.lock().await;
        self.shared.notifier.drop_pages(self.number(open.file.inode())).await
    }
}
