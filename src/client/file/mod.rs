//! An open file. Writes are collected into blocks, and reads through the same file see them at once.
//!
//! [`Client::open`] makes one. A write passes through three stages; a read prefers the newest bytes:
//!
//! ```text
//! write_at ──> dirty (up to one block) ──> pending (uploading, then durable) ──> published (namespace)
//!                                 a full block, or flush              flush, close, truncate
//! ```
//!
//! Holds: a flush publishes bytes only after all their blocks are durable. After a failed flush the file is
//! unchanged, and the bytes are kept for the next flush as long as the file exists. Overlapping writes are
//! published in their order, and no publish takes effect twice.
//! Not here: writes that other clients see before a flush (`claimed`, `claimed_ranges`, `range_claims`).
//!
//! Reading order: `extents`, `write_buffer`, `unpublished`, `overlay`, this file, `job`, `blocks`, `sending`,
//! `flush`, `memory_limit`, `after_outage`, `changes`;
//! `by_inode` (open files by inode), `sequential_runs`, `read_ahead`, `reader`;
//! `contents`, `replace`, `put`, `get` (whole files).

mod after_outage;
mod append;
mod block_runs;
mod blocks;
pub(super) mod by_inode;
mod changes;
mod claimed;
mod claimed_ranges;
mod clone_range;
mod conflict_copy;
pub(super) mod contents;
pub(super) mod cursor;
mod dirty_run;
mod discard_blocks;
mod dropped;
pub(super) mod extents;
mod flush;
mod get;
mod job;
pub(super) mod lost_writes;
mod mapped_pages;
mod memory_limit;
pub(super) mod objects;
pub(super) mod overlay;
mod own_changes;
pub(super) mod page_claims;
pub(super) mod page_ranges;
mod peek;
pub(super) mod put;
mod quota_charge;
mod range_claims;
pub(super) mod read_ahead;
pub(super) mod reader;
mod recent_extents;
pub(super) mod replace;
mod sending;
mod sequential_runs;
mod set_mtime;
mod synced_appends;
pub(super) mod truncate_in_steps;
mod unknown_outcome;
mod unpublished;
mod write_back;
mod write_buffer;
mod writing;
mod yielded_claims;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex as Lock;
use tokio::sync::Mutex;

use crate::fencing::LockSet;
use crate::types::{Attr, Cred, FsError, InodeId, Policy, RangeClaim, UpdateReply, Version};

use self::extents::{PieceSource, ReadPiece};
use super::connection::metadata::session::{Handle, Session};
use super::core::Core;
use super::error::At;
use super::options::OpenOptions;
use super::{Client, ClientError};

use self::claimed_ranges::ClaimedRanges;
pub use self::lost_writes::Told;
use self::overlay::Overlay;
use self::own_changes::OwnChanges;
use self::page_claims::PageState;
use self::unpublished::FileState;

/// Largest size of a file.
const SIZE_MAX: u64 = i64::MAX as u64;
/// Maximum number of times that a read starts again because the file was updated meanwhile. After that the
/// read returns its last result, so that a file which is updated all the time stays readable.
pub(super) const LAYER_ROUNDS_MAX: u32 = 16;

/// While all files together have too many dirty bytes, a file uploads its bytes before they fill a block. But
/// the file must have at least this many dirty bytes: storing a smaller block costs more than keeping the
/// bytes in memory.
const EARLY_LEN_MIN: usize = 64 << 10;

/// The attributes in the reply to most updates of a file.
fn attr_of(reply: UpdateReply) -> Result<Attr, ClientError> {
    match reply {
        UpdateReply::Attr(attr) => Ok(attr),
        other => Err(ClientError::Protocol(format!("{other:?} to an update of a file"))),
    }
}

struct Inner {
    client: Client,
    inode: InodeId,
    /// See [`File::is_late`].
    late: bool,
    handle: Lock<Handle>,
    options: OpenOptions,
    /// True if the file has several openers and outlives the session in which it was opened. The openers
    /// learn of losses later, when they flush.
    shared: bool,
    /// The length of a full block under the file's policy. A write updates this value when it fetches the
    /// policy.
    block_len: AtomicUsize,
    state: Mutex<FileState>,
    overlay: Lock<Overlay>,
    /// The ranges of the latest claim.
    claimed_ranges: Lock<ClaimedRanges>,
    pages: Lock<PageState>,
    /// How often locks on the file were lost, and the last session that lost some.
    lost_locks: Lock<Option<(u64, crate::types::SessionId)>>,
    /// See [`File::take_discarded_pages`].
    discarded_pages: Lock<Vec<(u64, Vec<std::ops::Range<u64>>)>>,
    sync_mark: super::SyncMark,
    /// Records how many losses of written-back changes had happened before the file was opened.
    lost_before: u64,
    own_changes: Lock<Option<OwnChanges>>,
    /// How many updates were sent. Changes only while `state` is locked.
    sent_count: AtomicU64,
    /// See [`File::mark_as_scratch`].
    is_scratch: Lock<bool>,
}

/// An open file. Clones share it. Close it with [`File::close`], which tells whether the writes are stored.
/// Dropping the last clone flushes in the background, as for a [`FileCursor`](crate::FileCursor).
#[derive(Clone)]
pub struct File(
    Arc<Inner>,
    /// For a caller that locked the file ([`File::on_lock`]): the value of [`File::locks_lost`] when the
    /// caller took its lock.
    Option<u64>,
    /// For one opener ([`File::aware_of`]): how many losses of bytes that opener knows of.
    Option<u64>,
);

impl std::fmt::Debug for File {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("File").field("inode", &self.inode()).field("options", &self.0.options).finish()
    }
}

impl Client {
    /// Opens the file at `path`, following symlinks.
    ///
    /// # Errors
    /// Those of `open(2)`.
    #[macros::boxed]
    pub async fn open(&self, path: impl AsRef<Path>, options: OpenOptions) -> Result<File, ClientError> {
        let path = path.as_ref();
        if !options.create_new {
            match self.stat(path).await {
                Ok(attr) => return self.open_inode(attr.inode, options).await.at(path),
                Err(e) if e.is_not_found() && options.create => {}
                Err(e) => return Err(e),
            }
        }
        let spot = self.spot(path).await?;
        if spot.must_be_dir {
            return Err(ClientError::from(FsError::IsDir).at(path));
        }
        Ok(self.create_open_at(spot.parent, spot.name, options).await.at(path)?.file)
    }

    /// Makes an open file from a handle. The caller has checked the permissions and has seen the file at
    /// `version`.
    pub(super) fn file(&self, handle: Handle, options: OpenOptions, version: Version) -> File {
        self.new_file(handle, options, false, FileState { version: Some(version), ..FileState::default() })
    }

    /// Opens a file for several openers at once. The caller checks the permissions of each opener; this
    /// function asks the cluster nothing about the inode. The inode is kept until the `File` is dropped, even
    /// if it loses its last name. If the session ends, the `File` goes on in the next session.
    ///
    /// # Errors
    /// When no session can be opened.
    #[macros::boxed]
    #[macros::internal]
    pub async fn share(&self, inode: InodeId) -> Result<File, ClientError> {
        let session = self.core.connection.session(self.core.deadline()).await?;
        Ok(self.shared_file(session.hold(inode), None))
    }

    /// Like [`Client::share`], with an existing handle. `made` is `Some` if the file was just created.
    pub(super) fn shared_file(&self, handle: Handle, made: Option<&Attr>) -> File {
        let mut state = FileState::default();
        if let Some(attr) = made {
            state.builds_on(attr);
        }
        self.new_file(handle, OpenOptions { create: false, ..OpenOptions::writing() }, true, state)
    }

    fn new_file(&self, handle: Handle, options: OpenOptions, shared: bool, state: FileState) -> File {
        let version = state.version;
        let block_len = AtomicUsize::new(self.core.transfers.block_len(Policy::default()));
        let inner = Inner {
            client: self.clone(),
            inode: handle.inode(),
            late: handle.is_late() || handle.is_in_doubt,
            handle: Lock::new(handle),
            options,
            shared,
            block_len,
            state: Mutex::new(state),
            overlay: Lock::new(Overlay::default()),
            claimed_ranges: Lock::new(ClaimedRanges::new(0, RangeClaim::WHOLE)),
            pages: Lock::default(),
            lost_locks: Lock::default(),
            discarded_pages: Lock::default(),
            sync_mark: self.sync_mark(),
            lost_before: self.core.delegations.lost_count(),
            own_changes: Lock::default(),
            sent_count: AtomicU64::new(0),
            is_scratch: Lock::new(false),
        };
        if let Some(version) = version {
            OwnChanges::saw(&mut inner.own_changes.lock(), version);
        }
        File(Arc::new(inner), None, None)
    }
}

impl File {
    /// Says that nobody needs the bytes, so that dropping the file does not flush them.
    #[macros::internal]
    pub fn mark_as_scratch(&self) {
        *self.0.is_scratch.lock() = true;
    }

    /// The inode of the file.
    #[must_use]
    pub fn inode(&self) -> InodeId {
        self.0.inode
    }

    /// True if this open may have come too late to protect the inode. The cluster frees an orphan once no
    /// client has it open. The cluster may already have concluded that this client does not have the inode
    /// open. So if the inode is an orphan, it may be freed at any moment.
    #[must_use]
    #[macros::internal]
    pub fn is_late(&self) -> bool {
        self.0.late
    }

    fn session(&self) -> Arc<Session> {
        self.0.handle.lock().session().clone()
    }

    /// The length of a full block in bytes.
    #[cfg(test)]
    pub(super) fn block_len(&self) -> u64 {
        self.full_len() as u64
    }

    pub(super) fn core(&self) -> &Arc<Core> {
        &self.0.client.core
    }

    /// The attributes, including the effects of writes through this file that are not flushed yet.
    ///
    /// # Errors
    /// Those of [`Client::getattr`].
    #[macros::boxed]
    pub async fn attr(&self) -> Result<Attr, ClientError> {
        self.recover_writes().await?;
        // Read the overlay before the attributes. If a flush publishes the writes in between, they count
        // twice; in the other order they would be missed.
        let overlay = self.overlay();
        let mut attr = self.0.client.getattr(self.inode()).await?;
        overlay.apply(&mut attr);
        Ok(attr)
    }

    /// Records the version from `attr`, which the cluster returned. If the session ends before a later update
    /// is answered, the client uses this version to find out whether that update took effect.
    #[macros::internal]
    pub fn saw(&self, attr: &Attr) {
        OwnChanges::saw(&mut self.0.own_changes.lock(), attr.version);
        // If the state is locked, a write or flush is running, and that call learns the version by itself.
        // Unpublished writes keep their version, so that a change by another client is noticed.
        if let Ok(mut state) = self.0.state.try_lock()
            && state.is_published()
            && state.version <= Some(attr.version)
        {
            state.builds_on(attr);
        }
    }

    /// The effects of unpublished writes on the attributes.
    #[must_use]
    #[macros::internal]
    pub fn overlay(&self) -> Overlay {
        *self.0.overlay.lock()
    }

    /// Returns the number of updates sent so far, the offset at which the unpublished bytes end, and the
    /// unpublished writes within `from..to` (see [`FileState::layers`]).
    ///
    /// The caller then reads the published contents and lays these writes over them. The result is right only
    /// if the number of sent updates is still the same. If a truncate or a later write was sent meanwhile,
    /// the result could show contents that the file never had.
    pub(super) async fn layers(&self, from: u64, to: u64) -> Result<(u64, u64, Vec<ReadPiece>), ClientError> {
        // Without unpublished writes, a read waits for no call that holds the state, such as an append.
        if self.0.overlay.lock().is_empty() {
            return Ok((self.sent_count(), 0, Vec::new()));
        }
        self.recover_writes().await?;
        let state = self.0.state.lock().await;
        let (end, pieces) = state.layers(from, to);
        let is_flushing = !state.outstanding.is_empty() || state.is_behind_flush();
        let is_unclaimed = self.0.shared && is_flushing && !pieces.is_empty() && !state.has_live_claim();
        if !is_unclaimed || self.overlay().lacks_room() || !self.core().records.has_kernel() {
            return Ok((self.sent_count(), end, pieces));
        }
        // Without a claim, other mounts may not see these bytes yet, or may have overwritten them already.
        drop(state);
        let unfenced = Self(self.0.clone(), None, None);
        if Box::pin(LockSet::default().over(unfenced.flush_promptly())).await.is_ok() {
            return Ok((self.sent_count(), 0, Vec::new()));
        }
        // The writer's own flush reports the failure. Bytes that are kept stay readable.
        self.recover_writes().await?;
        let state = self.0.state.lock().await;
        let (end, pieces) = state.layers(from, to);
        Ok((self.sent_count(), end, pieces))
    }

    /// How many updates of the file were sent.
    pub(super) fn sent_count(&self) -> u64 {
        self.0.sent_count.load(Ordering::Relaxed)
    }

    /// Reads `len` bytes from `offset` on: fewer at the end of the file, none after it. All of them are held
    /// in memory.
    ///
    /// # Errors
    /// [`FsError::Invalid`] when the file is not open for reading; [`ClientError::BlockLost`]; those of a
    /// query.
    #[macros::boxed]
    pub async fn read_at(&self, offset: u64, len: usize) -> Result<Bytes, ClientError> {
        if !self.0.options.read {
            return Err(FsError::Invalid.into());
        }
        let len = (len as u64).min(SIZE_MAX.saturating_sub(offset));
        let mut rounds = 0;
        let (own_end, layers, attr, published) = loop {
            // Read the unpublished writes before the published bytes. If a flush publishes the writes in
            // between, they are applied twice, which does no harm; in the other order they would be missed.
            let (sent, own_end, layers) = self.layers(offset, offset + len).await?;
            let cred = self.0.client.cred();
            let (attr, published) = self.core().read_range(cred, self.inode(), offset, len).await?;
            if layers.is_empty() && own_end <= attr.size {
                return Ok(published);
            }
            rounds += 1;
            if self.sent_count() == sent || rounds == LAYER_ROUNDS_MAX {
                break (own_end, layers, attr, published);
            }
        };
        let end = attr.size.max(own_end).min(offset + len).max(offset);
        let mut out = BytesMut::from(&published[..]);
        out.resize(usize::try_from(end - offset).unwrap_or(usize::MAX), 0);
        let deadline = self.core().deadline();
        for piece in layers {
            let at = usize::try_from(piece.offset - offset).unwrap_or(usize::MAX);
            let bytes = match piece.source {
                PieceSource::Here(bytes) => bytes,
                // The block is durable but not published. No file refers to it yet, so no overwrite or
                // truncate can have freed the block. A failed read therefore means that the block is lost.
                PieceSource::Block(block, block_offset) => {
                    let want = u32::try_from(piece.len).unwrap_or(u32::MAX);
                    let read = self.core().transfers.read_block(&block, block_offset, want, deadline).await;
                    read.map_err(|u| ClientError::BlockLost { block: block.id, tried: u.tried })?
                }
                PieceSource::Zeros => continue,
            };
            out[at..at + bytes.len()].copy_from_slice(&bytes);
        }
        Ok(out.freeze())
    }

    /// Checks that the file can be changed: it is open for writing, still exists, and has a live session.
    async fn writable(&self, state: &mut FileState) -> Result<(), ClientError> {
        if !self.0.options.write {
            return Err(FsError::Invalid.into());
        }
        if state.is_freed {
            return Err(FsError::Stale.into());
        }
        self.begin_writing();
        self.alive(state).await
    }

    /// Writes `data` at `offset`. Other clients see it after a flush. Waits while too many blocks are in
    /// flight.
    ///
    /// # Errors
    /// When earlier blocks of this file cannot be made durable: their bytes are kept for the next flush, and
    /// the file accepts no further writes until they are stored.
    pub async fn write_at(&self, offset: u64, data: Bytes) -> Result<(), ClientError> {
        let cred = self.0.client.cred.clone();
        self.write_at_as(&cred, offset, data).await
    }

    /// Like [`File::write_at`], with the rights of `cred`. A write with root's rights does not clear setuid
    /// and setgid.
    ///
    /// # Errors
    /// Those of [`File::write_at`].
    #[macros::boxed]
    pub async fn write_at_as(&self, cred: &Cred, offset: u64, data: Bytes) -> Result<(), ClientError> {
        self.core().connection.bill_write(data.len()).await;
        let range = offset..offset.saturating_add(data.len() as u64);
        let mut state = self.state_for(&range).await?;
        state.may_grow_to(range.end);
        self.end_range_claim_outside(&mut state, &range).await;
        self.write_locked(&mut state, cred, offset, data).await
    }

    async fn write_locked(
        &self,
        state: &mut FileState,
        cred: &Cred,
        offset: u64,
        data: Bytes,
    ) -> Result<(), ClientError> {
        if offset.checked_add(data.len() as u64).is_none_or(|end| end > SIZE_MAX) {
            return Err(FsError::TooBig.into());
        }
        self.writable(state).await?;
        if !self.charge(state, data.len()).await? {
            return Box::pin(self.write_uncharged(state, cred, offset, data)).await;
        }
        self.buffer(state, cred, offset, data).await
    }

    /// Makes `data` dirty, and begins to store the blocks that it fills.
    async fn buffer(
        &self,
        state: &mut FileState,
        cred: &Cred,
        offset: u64,
        data: Bytes,
    ) -> Result<(), ClientError> {
        self.follow_policy(state.dirty.len(), data.len()).await;
        state.note_range(offset, data.len());
        // Write in parts, so that at most one block is dirty, however long `data` is.
        let mut at = offset;
        let mut rest = data;
        while !rest.is_empty() {
            self.make_room(state).await?;
            let room = self.full_len().saturating_sub(state.dirty.len()).max(1);
            let part = rest.split_to(room.min(rest.len()));
            self.make_dirty(state, cred, at, &part);
            at += part.len() as u64;
            while state.dirty.is_full(self.full_len())
                || (state.dirty.len() >= EARLY_LEN_MIN && self.core().transfers.is_dirty_full())
            {
                self.start_upload(state).await;
                if self.0.shared {
                    Box::pin(self.publish_early(state)).await;
                }
            }
        }
        Ok(())
    }

    fn make_dirty(&self, state: &mut FileState, cred: &Cred, offset: u64, data: &[u8]) {
        state.wrote_as(cred);
        state.count_write(LockSet::of_caller());
        let held = state.dirty.len();
        state.dirty.write_for_block(offset, data, self.full_len(), &self.core().transfers.filling);
        let new = state.dirty.len().saturating_sub(held) as u64;
        self.0.overlay.lock().wrote(offset + data.len() as u64, new, !cred.is_root());
        self.count(state);
    }

    /// Like [`File::flush`]. In the write-back mode, also makes all earlier changes durable.
    ///
    /// # Errors
    /// Those of [`File::flush`].
    pub async fn sync(&self) -> Result<(), ClientError> {
        let began = self.core().delegations.log_end();
        self.flush_promptly().await?;
        self.0.client.sync_file(self.inode(), began, &self.0.sync_mark).await
    }

    /// The options with which the file was opened.
    pub(super) fn options(&self) -> &OpenOptions {
        &self.0.options
    }

    /// The rights with which the file was opened.
    pub(super) fn cred(&self) -> &Cred {
        &self.0.client.cred
    }

    /// Flushes, then drops this clone. Other clones stay usable; the last one releases the handle.
    ///
    /// # Errors
    /// Those of [`File::flush`]. Bytes that could not be flushed are lost when the last clone is dropped.
    pub async fn close(self) -> Result<(), ClientError> {
        self.flush().await.inspect(|()| self.closed_by_writer())
    }
}
