//! The persistent work queues of the rewriter, and the records of packs (decision 0075).
//!
//! Commands mark ranges of inode ids as dirty, so that the rewriter visits only the files that have changed.
//! It still needs a *crawl*, which is a scan of all files, after a change such as a new policy.
//!
//! ```text
//! 4e 00                      the policy of packing
//! 4e 01 range:8              range whose small files or packs need a look
//! 4e 02 session:8 index:8    pack, with its range
//! 4f 00                      why and when all files must be crawled
//! 4f 01 range:8              range with changed files
//! 4f 02 session:8 index:8    block of short files that has lost references
//! ```
//!
//! A *pack* is a replicated block that a swap has made, and to which only the first 4 KiB of the files of one
//! range refer. Holds: table 4f begins with the first crawl; a rewriter that does not find it crawls.
//! Not here: what commands add to the tables (`rewrite/follow`).

use serde::{Deserialize, Serialize};

use super::{dump_retention, staged};
use crate::namespace::bounded_check::{Checker, hold};
use crate::namespace::store::keys::{self, CRAWLS, PACKING, Range};
use crate::namespace::store::records::{Record, read, records};
use crate::namespace::store::view::{corrupt, page};
use crate::namespace::txn::{Overlay, Step};
use crate::namespace::{Txn, View, ViewError};
use crate::types::pending::{CrawlSchedule, Dirty, PackingStatus, PendingStep, Queue, Visit};
use crate::types::{BlockId, InodeId, SessionId, Timestamp, UpdateReply};

const PACKING_KEY: &[u8] = &[PACKING, 0];
const PACKS: &[u8] = &[PACKING, 2];
pub(in crate::namespace) const CRAWLS_KEY: &[u8] = &[CRAWLS, 0];
const THINNED: &[u8] = &[CRAWLS, 2];
/// The start of a crawl takes at most this many [`Thinned`] blocks out of their queue.
const DEQUEUED_MAX: usize = 4096;
/// One command queues at most this many ranges, because each may cost a read of the disk.
const ENQUEUED_MAX: usize = if cfg!(test) { 1 } else { 32 };
/// The leader's clock may be this far ahead of the rewriter's.
pub const SKEW_MS: u64 = 60_000;
/// Contents up to this length stay in the metadata: packing would save less than the file's other records.
pub const UNPACKED_LEN_MAX: u64 = 128;

/// The policy of packing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Packing {
    /// False until the policy is set for the first time. Only then can there be packs.
    pub is_chosen: bool,
    pub after_ms: Option<u64>,
    /// The first range that has not been queued since the policy was set.
    pub unqueued: Option<u64>,
}

/// The range of a pack's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Pack(pub(in crate::namespace) u64);

/// The reasons for a crawl that have come up since the last one began.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Crawls {
    /// A directory has got another policy, also by a move.
    pub has_new_policy: bool,
    /// A block that is no pack has lost some of its references, and is not queued as [`Thinned`]. Or
    /// snapshots may have blocks to recode.
    pub is_thinned: bool,
    pub schedule: CrawlSchedule,
}

/// A block has lost the reference of the file `near`. Its other files probably have adjacent numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Thinned {
    pub near: InodeId,
    pub at: Timestamp,
}

records! { Thinned = "thinned block"; Packing = "packing"; Pack = "pack"; Crawls = "crawls"; Dirty = "dirty range"; }

const fn table(queue: Queue) -> [u8; 2] {
    match queue {
        Queue::Files => [CRAWLS, 1],
        Queue::Packs => [PACKING, 1],
    }
}

fn dirty_key(queue: Queue, range: u64) -> Vec<u8> {
    [&table(queue)[..], &range.to_be_bytes()].concat()
}

/// The key of a pack, from that of its block.
pub(in crate::namespace) fn pack_key(block_key: &[u8]) -> Vec<u8> {
    [PACKS, &block_key[1..]].concat()
}

pub(in crate::namespace) fn thinned_key(block_key: &[u8]) -> Vec<u8> {
    [THINNED, &block_key[1..]].concat()
}

/// The first `limit` thinned blocks.
pub fn thinned(view: &dyn View, limit: usize) -> Result<Vec<(BlockId, Thinned)>, ViewError> {
    let id = |key: &[u8]| Some(BlockId { session: SessionId(keys::first(key)?), index: keys::second(key)? });
    let found = page(view, &Range::prefix(THINNED), limit)?;
    found
        .iter()
        .map(|(key, value)| Ok((id(&key[1..]).ok_or_else(|| wrong(key))?, Thinned::decode(value)?)))
        .collect()
}

pub(in crate::namespace) fn is_pack(view: &dyn View, block: BlockId) -> Result<bool, ViewError> {
    Ok(view.get(&pack_key(&keys::block(block)))?.is_some())
}

pub fn has_packs(view: &dyn View) -> Result<bool, ViewError> {
    Ok(!page(view, &Range::prefix(PACKS), 1)?.is_empty())
}

pub fn packing(view: &dyn View) -> Result<Packing, ViewError> {
    Ok(read(view, PACKING_KEY)?.unwrap_or_default())
}

pub fn packing_status(view: &dyn View) -> Result<PackingStatus, ViewError> {
    let Packing { after_ms, unqueued, .. } = packing(view)?;
    let is_pending = unqueued.is_some() || !dirty_ranges(view, Queue::Packs, 0, 1)?.is_empty();
    Ok(PackingStatus { after_ms, is_pending })
}

/// True if [`PendingStep::FirstPacking`] would count.
pub fn takes_first_packing(view: &dyn View) -> Result<bool, ViewError> {
    Ok(view.get(PACKING_KEY)?.is_none() && view.get(keys::LINEAGE)?.is_none())
}

/// Leaves the policy to the operator, whatever the configuration of a later server says.
pub(in crate::namespace) fn note_upgrade(records: &Overlay<'_>) -> Result<(), ViewError> {
    records.put(PACKING_KEY, &Packing::default())
}

pub fn crawls(view: &dyn View) -> Result<Option<Crawls>, ViewError> {
    read(view, CRAWLS_KEY)
}

/// Makes the rewriter crawl all files soon.
pub(in crate::namespace) fn owe_crawl(records: &Overlay<'_>) -> Result<(), ViewError> {
    crawls(records)?.map_or(Ok(()), |old| records.put(CRAWLS_KEY, &Crawls { is_thinned: true, ..old }))
}

/// Up to `limit` ranges of a queue, from the range `from` on.
pub fn dirty_ranges(
    view: &dyn View,
    queue: Queue,
    from: u64,
    limit: usize,
) -> Result<Vec<(u64, Dirty)>, ViewError> {
    let found = page(view, &Range::prefix(&table(queue)).starting(&dirty_key(queue, from)), limit)?;
    let range = |key: &[u8]| keys::first(&key[1..]).ok_or_else(|| wrong(key));
    found.iter().map(|(key, value)| Ok((range(key)?, Dirty::decode(value)?))).collect()
}

/// Sets bits of a range, and asks for a visit by `due`. Most calls find both done, and write nothing.
pub(in crate::namespace) fn enqueue(
    records: &Overlay<'_>,
    queue: Queue,
    range: u64,
    bits: u128,
    due: Timestamp,
) -> Result<(), ViewError> {
    let key = dirty_key(queue, range);
    let old = read(records, &key)?.unwrap_or(Dirty { due, ..Dirty::default() });
    let new = Dirty { due: due.min(old.due), fresh: old.fresh | bits, ..old };
    if new == old { Ok(()) } else { records.put(&key, &new) }
}

pub(in crate::namespace) fn step(txn: &mut Txn<'_>, at: Timestamp, step: &PendingStep) -> Step<UpdateReply> {
    let records = &txn.records;
    let set = |after_ms: Option<u64>| {
        records.put(PACKING_KEY, &Packing { is_chosen: true, after_ms, unqueued: after_ms.map(|_| 0) })
    };
    match *step {
        PendingStep::SetPacking(after_ms) => set(after_ms)?,
        PendingStep::FirstPacking(after_ms) if takes_first_packing(records)? => set(Some(after_ms))?,
        PendingStep::FirstPacking(_) => {}
        PendingStep::Rewind => set(packing(records)?.after_ms)?,
        PendingStep::Enqueue => enqueue_older(records)?,
        PendingStep::Visited(queue, ref visits) => {
            visits.iter().try_for_each(|visit| visited(records, at, queue, visit))?;
        }
        PendingStep::Surveyed(ref blocks) => {
            for &(block, extent_count) in blocks {
                if dump_retention::extent_count(records, block)? == extent_count {
                    records.delete(&thinned_key(&keys::block(block)))?;
                }
            }
        }
        PendingStep::ListStaged(ref places) => {
            places.iter().try_for_each(|(file, end)| staged::list(records, *file, *end))?;
        }
        PendingStep::Backfilled(ref next) => {
            records.put(staged::BACKFILL, &staged::Unlisted(next.clone()))?
        }
        PendingStep::CrawlBegins => {
            records.delete_range(&Range::prefix(THINNED), DEQUEUED_MAX)?;
            let schedule = CrawlSchedule::OWED;
            records.put(CRAWLS_KEY, &Crawls { has_new_policy: false, is_thinned: false, schedule })?;
        }
        PendingStep::Schedule(schedule) => {
            if let Some(old) = crawls(records)? {
                records.put(CRAWLS_KEY, &Crawls { schedule, ..old })?;
            }
        }
    }
    Ok(UpdateReply::Done)
}

fn enqueue_older(records: &Overlay<'_>) -> Result<(), ViewError> {
    let mut packing = packing(records)?;
    for _ in 0..ENQUEUED_MAX {
        let Some(from) = packing.unqueued else { break };
        let first = keys::extent(InodeId(*Queue::Packs.inodes(from).start()), 0);
        let next = page(records, &keys::all_extents().starting(&first), 1)?.pop();
        let range = next.and_then(|(key, _)| keys::subject(&key)).map(|file| Queue::Packs.range_of(file));
        range.iter().try_for_each(|range| enqueue(records, Queue::Packs, *range, 1, Timestamp(0)))?;
        packing.unqueued = range.map(|range| range + 1).filter(|next| *next > from);
        records.put(PACKING_KEY, &packing)?;
    }
    Ok(())
}

fn visited(records: &Overlay<'_>, at: Timestamp, queue: Queue, visit: &Visit) -> Result<(), ViewError> {
    let key = dirty_key(queue, visit.range);
    let old = read::<Dirty>(records, &key)?.unwrap_or_default();
    match visit.kept | old.fresh {
        _ if old.visited != visit.after => Ok(()),
        0 => records.delete(&key),
        older => {
            let visited = at.max(old.visited.plus_millis(1));
            records.put(&key, &Dirty { due: visit.due, visited, fresh: 0, older })
        }
    }
}

fn wrong(key: &[u8]) -> ViewError {
    corrupt(format!("key {key:02x?} does not fit the tables of the rewriter"))
}

/// Fails unless this is a record of table 4e.
pub(in crate::namespace) fn validate(key: &[u8], value: &[u8]) -> Result<(), ViewError> {
    match (key, key.len()) {
        (PACKING_KEY, _) => Packing::decode(value).map(drop),
        ([PACKING, 1, ..], 10) => Dirty::decode(value).map(drop),
        ([PACKING, 2, ..], 18) => Pack::decode(value).map(drop),
        _ => Err(wrong(key)),
    }
}

/// Reports each pack or thinned block that has outlived its block's record.
pub(in crate::namespace) fn verify(check: &Checker<'_>) -> Result<(), ViewError> {
    check.each(&Range::prefix(THINNED), |key, value| {
        let has_block = check.view.get(&[&[keys::BLOCK], &key[THINNED.len()..]].concat())?.is_some();
        hold!(check, has_block, "the thinned block under key {key:02x?} is gone");
        Thinned::decode(value).map(drop)
    })?;
    check.each(&Range::prefix(&[PACKING]), |key, value| {
        if let Some(id) = key.strip_prefix(PACKS) {
            let has_block = check.view.get(&[&[keys::BLOCK], id].concat())?.is_some();
            hold!(check, has_block, "the pack under key {key:02x?} has no block");
        }
        validate(key, value)
    })
}
