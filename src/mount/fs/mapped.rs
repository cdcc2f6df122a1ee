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
//! Before the kernel drops a page, the kernel writes changed bytes back to the mount. The next use of the
//! page reads it again. The kernel also drops pages without being told: at the first open(2), at mmap(2), and
//! when stat(2) shows a new modification time. sendfile(2) and splice(2) send from the same pages.
//!
//! Holds: for a file without pages in the kernel, all this costs only the check of a flag. The kernel
//! completes a drop only after pending reads, write-backs and truncates of that file are answered. So the
//! handlers of these requests never wait for a drop, and a handler that waits for a drop holds no lock that
//! those handlers need.
//! Not here: a write(2) into a mapped page (`mapped_writes`).

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::super::fuse::{Answer, Caller, Errno};
use super::MountFs;
use super::growth::Growth;
use super::open_files::OpenFile;
use crate::client::File;
use crate::types::{LockOwner, Version};

/// What the mount knows about the pages of one file in the kernel's cache. This value is created at the first
/// open of the file.
#[derive(Debug, Default)]
pub(super) struct Pages {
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
    pub(super) writes: Mutex<Vec<Range<u64>>>,
    /// Held while the mount stores pages that the kernel has written back.
    pub(super) storing: tokio::sync::Mutex<()>,
    pub(super) growth: Growth,
}

/// [`Pages`] on their way to the next program.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct HandedPages {
    any: bool,
    writable: bool,
    since: Option<Version>,
    writers: BTreeSet<LockOwner>,
}

impl Pages {
    pub(super) fn handed(&self) -> HandedPages {
        let (any, writable) = (self.any(), self.writable.load(Ordering::SeqCst));
        HandedPages { any, writable, since: *self.since.lock(), writers: self.writers.lock().clone() }
    }

    pub(super) fn inherit(&self, handed: HandedPages) {
        self.opened(handed.since, handed.writable);
        self.any.store(handed.any, Ordering::SeqCst);
        *self.writers.lock() = handed.writers;
    }

    /// Notes an open of the file. `version` is the newest version that the cluster has returned.
    pub(super) fn opened(&self, version: Option<Version>, writable: bool) {
        let mut since = self.since.lock();
        *since = since.or(version);
        self.writable.fetch_or(writable, Ordering::SeqCst);
    }

    /// Notes that the kernel fills a page. Called before the request is answered.
    pub(super) fn read(&self) {
        self.any.store(true, Ordering::SeqCst);
    }

    /// False if the kernel has no page of the file.
    pub(super) fn any(&self) -> bool {
        self.any.load(Ordering::SeqCst)
    }

    /// True if the kernel may have bytes that a program wrote through a mapping.
    pub(super) fn may_be_dirty(&self) -> bool {
        self.any() && self.writable.load(Ordering::SeqCst)
    }

    /// Notes that `owner` has locked the file for writing. `holds` tells whether an owner still has a lock.
    pub(super) fn locked_by(&self, owner: LockOwner, holds: impl Fn(LockOwner) -> bool) {
        let mut writers = self.writers.lock();
        writers.retain(|other| holds(*other));
        writers.insert(owner);
    }

    /// True if the kernel may have bytes that `owner` wrote through a mapping under a lock.
    pub(super) fn may_be_written_by(&self, owner: LockOwner) -> bool {
        self.may_be_dirty() && self.writers.lock().contains(&owner)
    }
}

impl MountFs {
    /// Notes a read request that fills the kernel's cache. Only a request from read(2) has a lock owner.
    pub(super) fn note_page_read(&self, handle: u64, lock_owner: Option<u64>) {
        if lock_owner.is_none()
            && let Some(open) = self.shared.files.get(handle)
        {
            open.pages.read();
        }
    }

    /// Answers the request with the number `unique`, which comes from write(2).
    pub(super) async fn write_call(
        &self,
        unique: u64,
        caller: Caller,
        handle: u64,
        offset: u64,
        data: Bytes,
        flags: u32,
    ) -> Result<Answer, Errno> {
        let open = self.shared.files.get(handle).ok_or(Errno::BADF)?;
        let _growing = open.pages.growth.begin(unique, caller.pid, offset.saturating_add(data.len() as u64));
        if !open.is_cached {
            return self.write_beside_pages(caller, handle, offset, data, flags, false).await;
        }
        // The kernel has put the bytes into its pages, and may keep one of them locked until the answer.
        open.pages.read();
        self.write(caller, handle, offset, data, flags, false).await
    }

    /// Makes mappings of a file show everything that was published before this call.
    ///
    /// # Errors
    /// The kernel could not be told to drop the pages.
    pub(super) async fn refresh(&self, open: &OpenFile) -> Result<(), Errno> {
        self.refresh_pages(&open.file, &open.pages).await
    }

    /// As [`Self::refresh`], for a file that is being opened.
    pub(super) async fn refresh_pages(&self, file: &File, pages: &Pages) -> Result<(), Errno> {
        if !pages.any() {
            return Ok(());
        }
        let _turn = pages.turn.lock().await;
        let inode = file.inode();
        // If the cluster does not answer, drop the pages: the file may have changed.
        let now = self.shared.client.getattr(inode).await.ok().map(|attr| {
            file.saw(&attr);
            attr.version
        });
        let since = *pages.since.lock();
        let fresh = since.zip(now).is_some_and(|(since, now)| file.has_changed_alone(since, now));
        if !fresh {
            self.shared.notifier.drop_pages(self.number(inode)).await?;
        }
        *pages.since.lock() = now.or(since);
        Ok(())
    }

    /// Makes the kernel write back the bytes that programs have written through mappings of a file. The bytes
    /// have arrived as write requests when this returns.
    ///
    /// # Errors
    /// The kernel could not be told to write them back.
    pub(super) async fn fetch_mapped_writes(&self, open: &OpenFile) -> Result<(), Errno> {
        if !open.pages.may_be_dirty() {
            return Ok(());
        }
        let _turn = open.pages.turn.lock().await;
        self.shared.notifier.drop_pages(self.number(open.file.inode())).await
    }
}
