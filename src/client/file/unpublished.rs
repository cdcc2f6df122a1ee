//! The writes of an open file that are not published yet: dirty, being uploaded, or durable.
//!
//! `file` moves the bytes from state to state. Holds: the pending parts keep the order in which they were
//! written.
//! Not here: sending anything.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;

use crate::fencing::LockSet;
use crate::runtime::{self, Instant};
use crate::types::{
    Attr, BlockRef, Cred, Extent, ExtentSource, INLINE_LEN_MAX, Publish, Timestamp, UpdateReply, Version,
};

use super::extents::{PieceSource, ReadPiece};
use super::job::{End, FileJob};
use super::synced_appends::SyncedAppends;
use super::write_buffer::Dirty;
use crate::ClientError;
use crate::blocks::backlog::Backlog;
use crate::blocks::budget::{CountedBytes, Tally};
use crate::blocks::upload::BlockIds;
use crate::coherence::claims::HeldClaim;
use crate::consumer::Consumer;

/// Maximum number of extents in one publish. Such a publish takes some tens of KiB in the raft log.
pub(super) const PUBLISH_EXTENTS_MAX: usize = 1000;
/// Maximum number of inline bytes in one publish: half of the maximum length of a request.
const PUBLISH_LEN_MAX: usize = 512 << 10;
/// Maximum number of publishes of a file in flight. Each further one would save less waiting, and leave fewer
/// writes to share a commit.
const OUTSTANDING_MAX: usize = 2;
/// Writes are a stream once they have followed each other for this many bytes. The log of a database is
/// none if it writes its last page again.
const STREAM_MIN: u64 = 256 << 10;

/// Bytes that are being uploaded, or are durable but not published yet.
#[derive(Debug)]
pub(super) struct Pending {
    /// (file offset, first byte in the block, length) of each part.
    pub(super) parts: Vec<(u64, u32, u32)>,
    pub(super) state: PendingState,
    /// The block ids of all attempts to store these bytes.
    pub(super) ids: BlockIds,
    /// The bytes of the block, if the file outlives its session. A block that is not published ends with its
    /// session, and is then stored again from here.
    pub(super) copy: Option<CountedBytes>,
    /// None of these bytes comes from a write with a lower number.
    pub(super) first_write: u64,
    /// True if a flush has begun the upload, before the block was full.
    pub(super) is_of_flush: bool,
}

#[derive(Debug)]
pub(super) enum PendingState {
    /// A few bytes, which travel inside the publish.
    Inline(Bytes),
    Uploading(Bytes, FileJob<Result<BlockRef, ClientError>>),
    Failed(CountedBytes),
    Durable(BlockRef),
}

/// An update of this file that has no answer yet. An update of the same bytes waits for that answer: if the
/// older update were applied last, it would overwrite the newer one.
#[derive(Debug)]
pub(super) struct Outstanding {
    /// The indexes of the pending parts that this update publishes.
    pub(super) parts: Range<usize>,
    /// True for an `Update::PublishInline`.
    pub(super) is_inline: bool,
    /// True if it was sent while another one was in flight.
    pub(super) is_beside: bool,
    pub(super) job: FileJob<Result<UpdateReply, ClientError>>,
}

/// The writes that have come since some flush began. A busy file always has unpublished writes, and would
/// otherwise keep the locks and reservations of the earlier ones for ever.
#[derive(Debug)]
pub(super) struct LaterWrites {
    /// The number of the last write before them.
    after: u64,
    since: Instant,
    locks: LockSet,
    /// How many of the oldest reservations cover none of them.
    earlier_reservation_count: usize,
}

/// What a file knows about yielded claims.
#[derive(Debug, Default)]
pub(super) struct YieldedClaims {
    pub(super) own: Option<HeldClaim>,
    /// True once the cluster knows that `own` is yielded.
    pub(super) is_confirmed: bool,
    /// No other client has one while the claim with this number covers the whole file.
    pub(super) none_beside: Option<u64>,
    /// No other client has one while the file has this version.
    pub(super) none_at: Option<Version>,
}

impl YieldedClaims {
    /// Call this after an update from here has raised the file's version to `version`.
    pub(super) fn note_own_change(&mut self, version: Version) {
        if self.none_at.is_some_and(|known| known.0.checked_add(1) == Some(version.0)) {
            self.none_at = Some(version);
        }
    }
}

/// What tells whether the contents of a file have changed. The version also grows with its names and rights.
#[derive(Clone, Copy, Debug)]
pub(super) struct ContentStamp {
    pub(super) size: u64,
    pub(super) mtime: Timestamp,
    pub(super) at: Instant,
}

#[derive(Debug, Default)]
pub(crate) struct FileState {
    pub(super) dirty: Dirty,
    /// The dirty bytes that are already counted in the client's total.
    pub(super) counted: usize,
    /// The rights with which the next publish is sent. These are the rights of the last writer, except that
    /// root never replaces another user here.
    pub(super) writer: Option<Cred>,
    /// The consumer of the last write. Uploads count for it, whoever begins them.
    pub(super) consumer: Consumer,
    pub(super) backlog: Backlog,
    /// The modification time that the next publish sets. `None`: the time of the last write.
    pub(super) mtime: Option<Timestamp>,
    /// The pending parts, the oldest first.
    pub(super) pending: VecDeque<Pending>,
    /// The updates in flight, the oldest first.
    pub(super) outstanding: VecDeque<Outstanding>,
    /// The number of the last write.
    pub(super) write_count: u64,
    /// No dirty byte comes from a write with a lower number.
    pub(super) first_dirty_write: u64,
    /// The range of the latest writes, each of which began at the end of the one before.
    pub(super) sequential: Range<u64>,
    pub(super) later: Option<LaterWrites>,
    pub(super) appends: SyncedAppends,
    pub(super) yielded: YieldedClaims,
    /// The number of the last flush that has begun.
    pub(super) flush_count: u64,
    /// The number of the last flush that could not store the bytes, and the reason.
    pub(super) failure: Option<(u64, ClientError)>,
    /// How many of the oldest pending parts were in a publish whose session or task ended before its answer.
    pub(super) in_doubt: usize,
    /// The mtimes that the latest updates set.
    pub(super) sent_mtimes: [Option<Timestamp>; OUTSTANDING_MAX],
    /// The version of the file on which the unpublished writes build.
    pub(super) version: Option<Version>,
    /// The contents at that version.
    pub(super) seen: Option<ContentStamp>,
    /// The cluster has answered that the file no longer exists.
    pub(super) is_freed: bool,
    /// The claim on the file. While there is one, other clients make this client publish before they use the
    /// file.
    pub(super) claim: Option<HeldClaim>,
    /// How many of the next small writes are each published immediately, without a claim.
    pub(super) unclaimed_writes: u32,
    /// The locks on which the unpublished writes rely.
    pub(super) locks: LockSet,
    /// Set while pages of a mapping are unpublished. The value is the end of all other unpublished writes,
    /// which alone may make the file longer.
    pub(super) end_without_pages: Option<u64>,
    /// The number of the last write that is buffered although no quota has promised room for it.
    pub(super) last_uncharged: u64,
    /// The reservations to which the unpublished writes were charged.
    pub(super) reservations: Vec<std::sync::Arc<crate::reservations::QuotaReservation>>,
}

impl FileState {
    /// Notes a write with the rights of `cred`. See [`FileState::writer`].
    pub(super) fn wrote_as(&mut self, cred: &Cred) {
        self.mtime = None;
        self.consumer = Consumer::current();
        let unprivileged = self.writer.as_ref().is_some_and(|w| !w.is_root());
        if self.writer.as_ref() != Some(cred) && (!unprivileged || !cred.is_root()) {
            self.writer = Some(cred.clone());
        }
    }

    /// Numbers a write that relies on `locks`. Call this before its bytes become dirty.
    pub(super) fn count_write(&mut self, locks: LockSet) {
        self.write_count += 1;
        if self.dirty.len() == 0 {
            self.first_dirty_write = self.write_count;
        }
        if let Some(later) = &mut self.later {
            later.locks.add(locks.clone());
        }
        self.locks.add(locks);
    }

    /// Notes that no reservation covers the last write. It shares its publish with the earlier writes, so
    /// their reservations would only stand in its way.
    pub(super) fn note_uncharged(&mut self) {
        self.last_uncharged = self.write_count;
        self.reservations.clear();
        self.later = None;
    }

    /// True if the next publish must fit into the room that nobody has reserved.
    pub(super) fn has_uncharged(&self) -> bool {
        !self.has_published(self.last_uncharged)
    }

    /// Notes where a write goes.
    pub(super) const fn note_range(&mut self, offset: u64, len: usize) {
        if offset != self.sequential.end {
            self.sequential.start = offset;
        }
        self.sequential.end = offset + len as u64;
    }

    pub(super) const fn is_stream(&self) -> bool {
        self.sequential.end - self.sequential.start >= STREAM_MIN
    }

    /// The end of the oldest upload that is running.
    pub(super) fn running_upload(&self) -> Option<End> {
        self.pending.iter().find_map(Pending::running_upload)
    }

    /// Call this before a flush lets further writes in.
    pub(super) fn expect_later_writes(&mut self) {
        // The next write may be charged to the last reservation too.
        let after = self.write_count;
        let earlier_reservation_count = self.reservations.len().saturating_sub(1);
        self.later.get_or_insert_with(|| LaterWrites {
            after,
            since: runtime::now(),
            locks: LockSet::default(),
            earlier_reservation_count,
        });
    }

    /// If only [`LaterWrites`] are left, drops what the others needed, and returns when the later ones began.
    pub(super) fn forget_earlier_writes(&mut self) -> Option<Instant> {
        let is_due = self.has_published(self.later.as_ref()?.after);
        let later = self.later.take_if(|_| is_due)?;
        self.locks = later.locks;
        self.reservations.drain(..later.earlier_reservation_count);
        Some(later.since)
    }

    /// The locks on which an update relies: one that `publishes` earlier writes, or else one of the caller.
    pub(super) fn locks_of(&self, publishes: bool) -> LockSet {
        if publishes { self.locks.clone() } else { LockSet::of_caller() }
    }

    /// Notes a write that ends at `end`, and does not come from a mapping.
    pub(super) fn may_grow_to(&mut self, end: u64) {
        self.end_without_pages = self.end_without_pages.map(|earlier| earlier.max(end));
    }

    /// Notes the attributes on which the unpublished writes and later ones build.
    pub(super) fn builds_on(&mut self, attr: &Attr) {
        self.version = Some(attr.version);
        self.seen = Some(ContentStamp { size: attr.size, mtime: attr.mtime, at: runtime::now() });
    }

    /// True if the file has a claim whose session is not known to be gone.
    pub(super) fn has_live_claim(&self) -> bool {
        self.claim.as_ref().is_some_and(|claim| claim.live_session().is_some())
    }

    /// True if no write is waiting to be published.
    pub(super) fn is_published(&self) -> bool {
        self.dirty.len() == 0 && self.pending.is_empty()
    }

    /// True if no write up to the number `last` is waiting to be published.
    pub(super) fn has_published(&self, last: u64) -> bool {
        !self.is_dirty_up_to(last) && self.pending.front().is_none_or(|oldest| oldest.first_write > last)
    }

    /// True if a write up to the number `last` may have dirty bytes.
    pub(super) const fn is_dirty_up_to(&self, last: u64) -> bool {
        self.dirty.len() > 0 && self.first_dirty_write <= last
    }

    /// True if the newest block is that of a flush, and has not failed.
    pub(super) fn is_behind_flush(&self) -> bool {
        self.pending.back().is_some_and(|newest| {
            newest.is_of_flush
                && matches!(newest.state, PendingState::Uploading(..) | PendingState::Durable(_))
        })
    }

    /// True if the oldest update in flight has its answer, or is another change than a publish of pending
    /// parts. The caller of such a change was dropped, and every flush must settle it.
    pub(super) fn has_answer_due(&self) -> bool {
        self.outstanding.front().is_some_and(|oldest| oldest.parts.is_empty() || oldest.job.has_ended())
    }

    /// The index of the first pending part behind those in flight.
    pub(super) fn first_unsent(&self) -> usize {
        self.outstanding.back().map_or(0, |newest| newest.parts.end)
    }

    /// How many bytes wait behind those in flight. `None` if some of them are in a block.
    pub(super) fn unsent_len_without_blocks(&self) -> Option<usize> {
        self.pending.range(self.first_unsent()..).try_fold(self.dirty.len(), |len, pending| {
            if let PendingState::Inline(bytes) = &pending.state { Some(len + bytes.len()) } else { None }
        })
    }

    /// True if a flush of the writes up to `last` may publish the dirty bytes while all pending parts are in
    /// flight. The cluster may apply the publishes in any order, or refuse the earlier one. So the dirty
    /// bytes must overlap none in flight, and must not extend the file, which could leave a gap of zeros.
    pub(super) fn may_send_beside(&self, last: u64) -> bool {
        let overlaps =
            |&(offset, _, len): &(u64, u32, u32)| self.dirty.overlaps(offset, offset + u64::from(len));
        self.is_dirty_up_to(last)
            && self.outstanding.len() < OUTSTANDING_MAX
            && self.outstanding.iter().all(|sent| sent.is_inline)
            && self.outstanding.iter().map(|sent| sent.parts.len()).sum::<usize>() == self.pending.len()
            && self.end_without_pages.is_none()
            && self.seen.is_some_and(|seen| self.dirty.end() <= seen.size)
            && !self.pending.iter().flat_map(|pending| &pending.parts).any(overlaps)
    }

    /// Turns the dirty bytes into parts that travel inside their publish.
    pub(super) fn take_inline(&mut self) {
        // No part may look like a full block, or the next write would get the buffer of a stream.
        while let Some(small) = self.dirty.take_block(Publish::INLINE_MAX + 1) {
            self.pending.push_back(Pending {
                parts: small.parts,
                state: PendingState::Inline(small.bytes),
                ids: BlockIds::default(),
                copy: None,
                first_write: self.first_dirty_write,
                is_of_flush: false,
            });
        }
    }

    /// Removes the `parts` of an update that has just left the front of [`FileState::outstanding`].
    pub(super) fn remove_published(&mut self, parts: Range<usize>) {
        for later in &mut self.outstanding {
            later.parts = later.parts.start - parts.len()..later.parts.end - parts.len();
        }
        self.in_doubt -= self.in_doubt.min(parts.end).saturating_sub(parts.start);
        self.pending.drain(parts);
    }

    /// Drops the unpublished bytes from the offset `size` on. Returns the stored blocks that now hold no part
    /// of the file.
    pub(super) fn cut(&mut self, size: u64) -> Vec<BlockRef> {
        self.dirty.cut(size);
        for pending in &mut self.pending {
            pending.parts.retain_mut(|(offset, _, len)| {
                *len = u32::try_from(size.saturating_sub(*offset)).unwrap_or(u32::MAX).min(*len);
                *len > 0
            });
        }
        let cut = self.pending.iter().filter(|pending| pending.parts.is_empty());
        let blocks = cut.filter_map(Pending::block).collect();
        self.pending.retain(|pending| !pending.parts.is_empty());
        self.pending.iter_mut().for_each(Pending::inline_if_short);
        blocks
    }

    /// The blocks that are stored but not published. Empty while an update is in flight, which may be
    /// publishing them.
    pub(super) fn unpublished_blocks(&self) -> Vec<BlockRef> {
        match self.outstanding.front() {
            Some(_) => Vec::new(),
            None => self.pending.iter().filter_map(Pending::block).collect(),
        }
    }

    /// Marks all blocks for another upload, because those that were stored are gone with their session. No
    /// update may be in flight.
    pub(super) fn leave_session(&mut self, failed: &Tally) {
        assert!(self.outstanding.is_empty(), "an update in flight may have published these bytes already");
        for pending in &mut self.pending {
            if let Some(copy) = &pending.copy {
                pending.state = PendingState::Failed(CountedBytes::new(copy.bytes().clone(), failed));
            }
        }
    }

    /// The bytes in the oldest pending parts that could be published now.
    pub(super) fn stored_len(&self) -> u64 {
        self.pending.iter().take_while(|pending| !pending.is_to_be_stored()).map(Pending::written_len).sum()
    }

    /// Bytes that were written but not published.
    pub(super) fn written_len(&self) -> u64 {
        self.pending.iter().map(Pending::written_len).sum::<u64>() + self.dirty.len() as u64
    }

    /// Drops everything that was written but not published, and returns how many bytes that was.
    pub(super) fn forget(&mut self) -> u64 {
        self.outstanding = VecDeque::new();
        self.in_doubt = 0;
        let lost = self.written_len();
        self.pending.clear();
        self.dirty.cut(0);
        lost
    }

    /// Returns the offset at which the file's unpublished bytes end. Also returns the unpublished pieces
    /// within `from..to`, oldest first.
    pub(super) fn layers(&self, from: u64, to: u64) -> (u64, Vec<ReadPiece>) {
        let mut pieces = Vec::new();
        for pending in &self.pending {
            for &(offset, block_offset, len) in &pending.parts {
                let first = offset.max(from);
                let last = (offset + u64::from(len)).min(to);
                if first >= last {
                    continue;
                }
                let skip = u32::try_from(first - offset).unwrap_or(u32::MAX);
                let part_len = u32::try_from(last - first).unwrap_or(u32::MAX);
                let at = block_offset + skip;
                let source = match (pending.bytes(), pending.block()) {
                    (Some(bytes), _) => PieceSource::Here(bytes.slice(at as usize..(at + part_len) as usize)),
                    (None, Some(block)) => PieceSource::Block(block, at),
                    (None, None) => unreachable!("bytes stay in memory until they are durable"),
                };
                pieces.push(ReadPiece { offset: first, len: last - first, source });
            }
        }
        for (first, bytes) in self.dirty.pieces(from, to) {
            pieces.push(ReadPiece {
                offset: first,
                len: bytes.len() as u64,
                source: PieceSource::Here(bytes),
            });
        }
        (self.end(), pieces)
    }

    /// Where the unpublished writes belong in the file.
    pub(super) fn written_ranges(&self) -> Vec<Range<u64>> {
        self.layers(0, u64::MAX).1.iter().map(|piece| piece.offset..piece.offset + piece.len).collect()
    }

    /// The extents for one publish, and how many pending parts they cover. They begin behind the parts in
    /// flight, and end before the first part that is not stored.
    pub(super) fn next_publish(&self) -> (Vec<Extent>, usize) {
        let mut extents = Vec::new();
        let mut count = 0;
        let mut len = 0;
        for pending in
            self.pending.range(self.first_unsent()..).take_while(|pending| !pending.is_to_be_stored())
        {
            let more = pending.extents();
            if let PendingState::Inline(bytes) = &pending.state {
                len += bytes.len();
            }
            if count > 0 && (extents.len() + more.len() > PUBLISH_EXTENTS_MAX || len > PUBLISH_LEN_MAX) {
                break;
            }
            extents.extend(more);
            count += 1;
        }
        (extents, count)
    }

    pub(super) fn end(&self) -> u64 {
        let ends =
            self.pending.iter().flat_map(|p| &p.parts).map(|&(offset, _, len)| offset + u64::from(len));
        ends.max().unwrap_or(0).max(self.dirty.end())
    }
}

impl Pending {
    /// The number of file bytes in this pending part.
    fn written_len(&self) -> u64 {
        self.parts.iter().map(|&(_, _, len)| u64::from(len)).sum()
    }

    /// Lets the few bytes that are left of a failed block travel inside the publish, where they need no room
    /// on data servers.
    fn inline_if_short(&mut self) {
        let PendingState::Failed(failed) = &self.state else { return };
        if self.written_len() > INLINE_LEN_MAX as u64 {
            return;
        }
        let mut left = Vec::new();
        let mut at = 0;
        for (_, from, len) in &mut self.parts {
            left.extend_from_slice(&failed.bytes()[*from as usize..][..*len as usize]);
            *from = at;
            at += *len;
        }
        self.state = PendingState::Inline(left.into());
        self.copy = None;
    }

    /// Marks more than `inline_max` inline bytes for an upload. With `kept`, they outlive their session.
    pub(super) fn block_if_longer(&mut self, inline_max: usize, failed: &Tally, kept: Option<&Tally>) {
        if let PendingState::Inline(bytes) = &self.state
            && self.written_len() > inline_max as u64
        {
            let bytes = bytes.clone();
            self.copy = kept.map(|kept| CountedBytes::new(bytes.clone(), kept));
            self.state = PendingState::Failed(CountedBytes::new(bytes, failed));
        }
    }

    /// The block, if it is durable.
    const fn block(&self) -> Option<BlockRef> {
        match self.state {
            PendingState::Durable(block) => Some(block),
            _ => None,
        }
    }

    /// True if the bytes still have to be stored as a block: their upload is running or has failed.
    pub(super) const fn is_to_be_stored(&self) -> bool {
        matches!(self.state, PendingState::Uploading(..) | PendingState::Failed(_))
    }

    /// The bytes, if they are in memory.
    pub(super) fn bytes(&self) -> Option<&Bytes> {
        match &self.state {
            PendingState::Inline(bytes) | PendingState::Uploading(bytes, _) => Some(bytes),
            PendingState::Failed(failed) => Some(failed.bytes()),
            PendingState::Durable(_) => self.copy.as_ref().map(CountedBytes::bytes),
        }
    }

    /// True if [`Pending::finish`] would not wait.
    pub(super) fn has_ended(&self) -> bool {
        self.running_upload().is_none()
    }

    pub(super) fn running_upload(&self) -> Option<End> {
        match &self.state {
            PendingState::Uploading(_, job) if !job.has_ended() => Some(job.end()),
            _ => None,
        }
    }

    /// Waits until the upload has succeeded or failed.
    pub(super) async fn finish(&mut self, failed: &Tally) -> Result<(), ClientError> {
        let PendingState::Uploading(bytes, job) = &mut self.state else { return Ok(()) };
        // `None`: the runtime of the task is shutting down.
        let result = (&mut job.task).await.unwrap_or(Err(ClientError::Closed));
        let bytes = std::mem::take(bytes);
        match result {
            Ok(block) => {
                self.state = PendingState::Durable(block);
                Ok(())
            }
            Err(e) => {
                self.state = PendingState::Failed(CountedBytes::new(bytes, failed));
                Err(e)
            }
        }
    }

    pub(super) fn extents(&self) -> Vec<Extent> {
        let mut extents = Vec::new();
        for &(offset, from, len) in &self.parts {
            match &self.state {
                PendingState::Durable(block) => {
                    let source = ExtentSource::Block { block: *block, block_offset: from };
                    extents.push(Extent { offset, len: u64::from(len), source });
                }
                PendingState::Inline(bytes) => {
                    extents.extend(inline_extents(offset, bytes.slice(from as usize..(from + len) as usize)));
                }
                // These bytes are not durable, so `next_publish` stops before them.
                PendingState::Uploading(..) | PendingState::Failed(_) => {}
            }
        }
        extents
    }
}

/// Bytes at `offset` as inline extents. If they need several, they are cut between the pages of the file, so
/// that an overwrite of a page replaces one record.
pub(super) fn inline_extents(mut offset: u64, mut rest: Bytes) -> impl Iterator<Item = Extent> {
    std::iter::from_fn(move || {
        let in_page = usize::try_from(offset % INLINE_LEN_MAX as u64).expect("less than a page");
        let len = if rest.len() <= INLINE_LEN_MAX { rest.len() } else { INLINE_LEN_MAX - in_page };
        let extent = Extent { offset, len: len as u64, source: ExtentSource::Inline(rest.split_to(len)) };
        offset = extent.end();
        (len > 0).then_some(extent)
    })
}
