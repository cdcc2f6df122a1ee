//! What the kernel has of one open file: its size, its pages, and the calls that change them.
//!
//! Operations report events here, and the trackers draw the consequences.
//! Holds: outside this folder, only the workarounds of `kernel` use a tracker.

mod append_flags;
mod fills;
mod growth;
mod mapped_writes;
mod owner;
mod page_basis;
mod refused_pages;
mod sizes;
mod truncate_guard;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use self::append_flags::AppendFlags;
pub(super) use self::fills::{Cover, Fills, Storer, Turn};
use self::growth::Growth;
use self::mapped_writes::MappedWrites;
pub(super) use self::owner::Owner;
use self::page_basis::PageBasis;
use self::refused_pages::RefusedPages;
use self::sizes::{AppendPiece, Sizes};
use self::truncate_guard::TruncateGuard;
use crate::client::fencing::LockSet;
use crate::client::{File, Pages};
use crate::fs::convert::flag;
use crate::fuse::{Caller, Errno, MappedPages, SetAttr};
use crate::runtime::Instant;
use crate::types::{Attr, LockOwner, Version};

/// Lives from the first open of a file to its last close.
#[derive(Debug, Default)]
pub(super) struct KernelInode {
    /// The kernel has read at least one page.
    has_pages: AtomicBool,
    /// A program has opened the file for reading, which a mapping needs.
    pub(super) has_reader: AtomicBool,
    /// A program has opened the file for reading and writing, which a writable shared mapping needs.
    writable: AtomicBool,
    /// Set once the pages from before the first open are adopted or dropped.
    pub(super) began: tokio::sync::OnceCell<()>,
    pub(super) fills: Arc<Fills>,
    /// Set once the pages may be dirty. From then on, the transport answers direct reads aside.
    mapped_pages: OnceLock<MappedPages>,
    /// The oldest version of the file that a page in the kernel may show.
    pub(super) since: Mutex<Option<Version>>,
    /// Lock owners that have locked the file for writing. Some may have unlocked it since.
    writers: Mutex<BTreeSet<LockOwner>>,
    /// How many locks for writing were granted. It changes under the mutex of `writers`.
    write_lock_count: AtomicU64,
    /// Held while pages are dropped. A second caller waits, and then needs no second drop.
    pub(super) turn: tokio::sync::Mutex<()>,
    pub(super) mapped_writes: MappedWrites,
    pub(super) basis: PageBasis,
    pub(super) refused: Mutex<RefusedPages>,
    pub(super) growth: Growth,
    pub(super) sizes: Sizes,
    append_flags: AppendFlags,
    pub(super) truncate_guard: TruncateGuard,
}

/// A [`KernelInode`] on its way to the next program.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct HandedKernelInode {
    any: bool,
    writable: bool,
    since: Option<Version>,
    writers: BTreeSet<LockOwner>,
    sizes: BTreeSet<u64>,
    #[serde(default, skip_serializing_if = "RefusedPages::is_empty")]
    refused: RefusedPages,
    /// The [`File::page_claim`], which is on the whole file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) claim: Option<u64>,
}

/// Bytes to write through the opener `handle`, which has these `flags` now.
pub(super) struct Write {
    pub caller: Caller,
    pub handle: u64,
    pub offset: u64,
    pub data: Bytes,
    pub flags: u32,
}

impl Write {
    pub(super) fn range(&self) -> Range<u64> {
        self.offset..self.offset.saturating_add(self.data.len() as u64)
    }
}

/// A write(2) in progress. Drop it right before the answer.
pub(super) struct BegunWrite<'k> {
    inode: &'k KernelInode,
    request: u64,
    end: u64,
    piece: Option<AppendPiece<'k>>,
}

impl KernelInode {
    pub(super) fn handed(&self, file: &File) -> HandedKernelInode {
        let any = self.has_pages();
        let writable = self.writable.load(Ordering::SeqCst);
        let since = *self.since.lock();
        let writers = self.writers.lock().clone();
        let refused = self.refused.lock().clone();
        HandedKernelInode {
            any,
            writable,
            since,
            writers,
            sizes: self.sizes.all(),
            refused,
            claim: file.page_claim(),
        }
    }

    pub(super) fn inherit(&self, handed: HandedKernelInode) {
        self.opened(handed.since, handed.writable);
        self.has_pages.store(handed.any, Ordering::SeqCst);
        self.tell_transport();
        *self.writers.lock() = handed.writers;
        handed.sizes.into_iter().for_each(|size| self.sizes.add(size));
        *self.refused.lock() = handed.refused;
        self.truncate_guard.inherited();
        if handed.any {
            self.fills.adopt(if handed.writable { Cover::Inherited } else { Cover::Lease });
        }
        // No request has run yet, so nothing else has set this.
        let _ = self.began.set(());
    }

    /// `version` is the newest one that the cluster has returned.
    pub(super) fn opened(&self, version: Option<Version>, writable: bool) {
        let mut since = self.since.lock();
        *since = since.or(version);
        self.writable.fetch_or(writable, Ordering::SeqCst);
        self.tell_transport();
    }

    /// Call this whenever [`Self::may_be_dirty`] may have become true, before the answer to the kernel.
    fn tell_transport(&self) {
        if self.may_be_dirty() {
            self.mapped_pages.get_or_init(MappedPages::default);
        }
    }

    /// An open has emptied the file.
    pub(super) fn emptied(&self) {
        self.sizes.add(0);
        self.refused.lock().cut(0);
    }

    /// The kernel fills a page. Call this before the request is answered.
    pub(super) fn page_read(&self) {
        self.has_pages.store(true, Ordering::SeqCst);
        self.tell_transport();
    }

    /// Call this first for a direct write; see [`AppendFlags::apply`].
    pub(super) async fn write_arrived(&self, file: &File, write: &mut Write) {
        self.append_flags.apply(&self.sizes, file, write).await;
    }

    /// Returns when the write may be stored; see [`Sizes::turn`].
    pub(super) async fn write_begun(&self, request: u64, write: &Write) -> Result<BegunWrite<'_>, Errno> {
        self.change_begun(write.caller.pid);
        let end = write.range().end;
        let is_append = write.flags & flag::APPEND != 0;
        let piece = if is_append { Some(self.sizes.turn(write.range()).await?) } else { None };
        self.growth.begin(request, write.caller.pid, end);
        Ok(BegunWrite { inode: self, request, end, piece })
    }

    /// `thread` writes, allocates or copies.
    pub(super) fn change_begun(&self, thread: u32) {
        self.truncate_guard.changes(thread);
    }

    /// Such a change has succeeded, so the kernel raises a smaller size to `end`.
    pub(super) fn change_ended(&self, end: u64) {
        self.sizes.raise(end);
    }

    /// `thread` asks for the capabilities of the file.
    pub(super) fn capabilities_asked(&self, thread: u32) {
        self.truncate_guard.asks(thread);
    }

    /// `opened` is the file if the request names an opener. For the result see [`TruncateGuard::check`].
    pub(super) async fn setattr_begun(
        &self,
        thread: u32,
        set: &SetAttr,
        opened: Option<&File>,
    ) -> Result<Option<Attr>, Errno> {
        if let (Some(size), Some(file)) = (set.size, opened) {
            return self.truncate_guard.check(file, &self.sizes, thread, size).await;
        }
        if set.size.is_some() || set.uid.is_some() || set.gid.is_some() {
            self.truncate_guard.sign(thread);
        }
        Ok(None)
    }

    /// Call this before a change of attributes is answered.
    pub(super) fn setattr_ended(&self, attr: &Attr) {
        self.sizes.set(attr.size);
        self.refused.lock().cut(attr.size);
        self.truncate_guard.synced(attr.version);
    }

    /// An answer has this size. Its request arrived at `asked`.
    pub(super) fn attrs_answered(&self, size: u64, asked: Instant) {
        self.sizes.tell(size, asked);
    }

    /// The kernel takes attributes with this size in any case, and keeps its pages.
    pub(super) fn attrs_forced(&self, size: u64) {
        self.sizes.set(size);
    }

    /// Returns when a `stat` by `thread` may be answered with `size`.
    pub(super) async fn stat_answered(&self, thread: u32, size: u64) {
        self.growth.returned(thread);
        if self.has_reader.load(Ordering::Relaxed) {
            self.growth.reaches(size).await;
        }
    }

    /// `owner` has locked the file for writing. `holds` tells whether an owner still has a lock.
    pub(super) fn locked_by(&self, owner: LockOwner, holds: impl Fn(LockOwner) -> bool) {
        let mut writers = self.writers.lock();
        writers.retain(|other| holds(*other));
        writers.insert(owner);
        self.write_lock_count.fetch_add(1, Ordering::SeqCst);
    }

    pub(super) fn write_lock_count(&self) -> u64 {
        self.write_lock_count.load(Ordering::SeqCst)
    }

    /// `owner` had no write lock at this [`Self::write_lock_count`], and its pages were fetched since.
    pub(super) fn writes_fetched(&self, owner: LockOwner, count: u64) {
        let mut writers = self.writers.lock();
        if self.write_lock_count() == count {
            writers.remove(&owner);
        }
    }

    pub(super) fn has_pages(&self) -> bool {
        self.has_pages.load(Ordering::SeqCst)
    }

    /// True if the file needs no settling for the version `now`. Own writes advance the settled version.
    pub(super) fn shows(&self, file: &File, now: Option<Version>) -> bool {
        let mut since = self.since.lock();
        let Some((settled, now)) = since.zip(now) else { return false };
        // Answers overtake each other.
        let latest = settled.max(now);
        let shows = file.has_changed_alone(settled, latest);
        if shows {
            *since = Some(latest);
        }
        drop(since);
        shows && !self.basis.is_lost(file)
    }

    /// True if a later version than that of `attr` is settled.
    pub(super) fn is_beyond(&self, attr: &Attr) -> bool {
        *self.since.lock() > Some(attr.version)
    }

    /// True if a claim certainly covers all pages, so that no other client has changed the file.
    pub(super) fn is_claimed(&self, file: &File) -> bool {
        file.sure_page_claim().is_some_and(|claim| self.fills.cover() == Some(Cover::Claim(claim)))
    }

    /// Notes that all changes so far are this mount's, if a claim proves that.
    pub(super) fn follow_claim(&self, file: &File) {
        let version = file.version();
        if self.is_claimed(file) {
            let mut since = self.since.lock();
            *since = version.max(*since);
        }
    }

    /// The locks on which written-back pages rely, besides those that the fence knows.
    pub(super) fn page_locks(&self) -> LockSet {
        self.basis.locks()
    }

    /// A sync through `handle` has failed, or that opener is gone.
    pub(super) fn opener_told(&self, handle: u64) {
        self.refused.lock().dismiss(handle);
    }

    /// Makes `file` refuse written-back pages that could bring lost bytes back.
    pub(super) fn guard_pages(&self, file: File) -> File {
        let loss = self.basis.in_use(&file);
        file.unless_lost_since(loss)
    }

    /// True if the kernel may have bytes that a program wrote through a mapping.
    pub(super) fn may_be_dirty(&self) -> bool {
        self.has_pages() && self.writable.load(Ordering::SeqCst)
    }

    /// True if the kernel may have bytes that `owner` wrote through a mapping under a lock.
    pub(super) fn may_be_written_by(&self, owner: LockOwner) -> bool {
        self.may_be_dirty() && self.writers.lock().contains(&owner)
    }

    /// Notes the answer to a read of `len` bytes that fills pages.
    pub(super) fn fill_ended(&self, offset: u64, len: u32, parts: &[Bytes]) {
        self.fills.filled();
        let read_len = parts.iter().map(|part| part.len() as u64).sum::<u64>();
        // The kernel lowers its size to the end of a short read.
        if read_len < len.into() {
            self.sizes.add(offset + read_len);
        }
    }
}

impl Pages for KernelInode {
    fn revoke(self: Arc<Self>) -> BoxFuture<'static, Box<dyn Send>> {
        Box::pin(async move {
            self.fills.await_turn().await;
            Box::new(self.fills.revoke().await) as Box<dyn Send>
        })
    }

    fn write_back(self: Arc<Self>) -> BoxFuture<'static, bool> {
        Box::pin(async move { self.fills.write_back().await.is_ok() })
    }

    fn are_current(&self, file: &File, claim: u64, now: Version) -> bool {
        let since = *self.since.lock();
        self.fills.cover().is_some_and(|cover| cover == Cover::Claim(claim) || cover == Cover::Inherited)
            || since.is_none_or(|since| file.has_changed_alone(since, now))
    }
}

impl BegunWrite<'_> {
    pub(super) fn ended(mut self, error: Option<Errno>) {
        match self.piece.take() {
            Some(piece) => piece.end(error),
            None if error.is_none() => self.inode.change_ended(self.end),
            None => {}
        }
    }
}

impl Drop for BegunWrite<'_> {
    fn drop(&mut self) {
        self.inode.growth.answered(self.request);
    }
}
