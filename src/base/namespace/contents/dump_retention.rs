//! Decides how long the blocks of a dump are kept after a rewrite has replaced them, and when they are freed.
//!
//! A dump holds the extents as they were when the dump was taken. If a rewrite freed the blocks of these
//! extents, a restore would lose bytes that nobody has overwritten. So such a block gets one more reference
//! here, and data servers treat it like any other block.
//! Holds: a dump keeps its blocks until two later dumps are complete, or until it expires (`dump_history`).

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use serde::{Deserialize, Serialize};

use super::dump_history::{Backups, expired_at};
use super::extents;
use crate::namespace::store::keys;
use crate::namespace::store::records::{Block, Inode, Record, Superblock, read, records};
use crate::namespace::store::view::scan;
use crate::namespace::txn::Overlay;
use crate::namespace::{Txn, View, ViewError};
use crate::types::{BlockId, BlockRef, RewriteStep, SessionId, Timestamp};

/// A dump has copied the state this long after it began, or has failed.
const COPY_MS_MAX: u64 = 600_000;
/// Maximum number of open sessions that [`note_dump`] records. The limit exists because each session costs
/// `apply` up to 65 scans, in the binary search of [`next_index`]. All blocks of further open sessions count
/// as old: a rewrite may then retain too many blocks, but never too few.
const SESSIONS_MAX: usize = 1024;

/// When a dump last began or ended, and which blocks existed then.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Dumps {
    pub(in crate::namespace) last: Timestamp,
    /// The previous value of `last`. Nothing reads it, but it is part of the stored record.
    pub(in crate::namespace) before: Timestamp,
    /// The id of the first session that was opened after the last dump began. All blocks of a session with a
    /// lower id count as older than the dump, unless `next_indexes` lists the session.
    pub(in crate::namespace) next_session: SessionId,
    /// For the first [`SESSIONS_MAX`] sessions that were open at the last dump: the index after the last
    /// block that the session had published.
    pub(in crate::namespace) next_indexes: BTreeMap<SessionId, u64>,
}

records! { Dumps = "dumps"; }

records! { BlockRef = "retained block"; }

/// When a rewrite last retained a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct RetainedAt(pub(in crate::namespace) Timestamp);

records! { RetainedAt = "time of a retained block"; }

impl Dumps {
    pub(in crate::namespace) fn read(view: &dyn View) -> Result<Self, ViewError> {
        Ok(read(view, keys::DUMPS)?.unwrap_or_default())
    }

    /// True if a dump may refer to the block `id` of `file`. Only dumps that are still recent at `now` count.
    pub(in crate::namespace) fn need(
        &self,
        file: &Inode,
        id: BlockId,
        now: Timestamp,
        backups: Option<&Backups>,
    ) -> bool {
        let is_older = id.session < self.next_session
            && self.next_indexes.get(&id.session).is_none_or(|next| id.index < *next);
        // `note_dump` records which blocks exist, but the dump copies the state a moment later. So the dump
        // may also refer to a block that was published in between. To be safe, count every block of a file
        // that has not changed since the dump began, and all blocks while the dump is known to be under way.
        let is_unchanged = file.mtime.min(file.ctime).max(file.btime) <= self.last;
        let is_under_way = backups.is_some_and(|b| b.is_dumping) && now < self.last.plus_millis(COPY_MS_MAX);
        (is_older || is_unchanged || is_under_way) && self.is_recent(now, backups)
    }

    /// True if the last dump has not expired at `now`.
    pub(in crate::namespace) fn is_recent(&self, now: Timestamp, backups: Option<&Backups>) -> bool {
        self.last > expired(backups, now)
    }
}

/// Dumps that began at this time or earlier have expired: by the clock, which says `now`, and by the running
/// time, if the cluster counts it.
fn expired(backups: Option<&Backups>, now: Timestamp) -> Timestamp {
    backups.map_or(now, |backups| backups.expired).min(expired_at(now))
}

/// Makes the cluster count its running time, if it was dumped. This needs format level 4.
pub(in crate::namespace) fn begin_to_count(records: &Overlay<'_>, at: Timestamp) -> Result<(), ViewError> {
    if records.get(keys::DUMPS)?.is_some() && records.get(keys::BACKUPS)?.is_none() {
        records.put(keys::BACKUPS, &Backups::begin(at))?;
    }
    Ok(())
}

/// Notes that a dump may refer to the blocks that exist now.
pub(in crate::namespace) fn note_dump(txn: &mut Txn<'_>, at: Timestamp) -> Result<(), ViewError> {
    // Note nothing in an unused cluster: it must stay empty, so that a dump can still be restored into it.
    if txn.founded()?.inode_count <= 1 {
        return Ok(());
    }
    let next_session = txn.founded()?.next_session;
    let mut open = Vec::new();
    scan(&txn.records, &keys::all_sessions(), |key, _| {
        open.extend(keys::first(key).map(SessionId));
        Ok(if open.len() < SESSIONS_MAX { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    let noted = open.into_iter().map(|id| Ok((id, next_index(&txn.records, id)?)));
    let next_indexes = noted.collect::<Result<_, ViewError>>()?;
    let before = Dumps::read(&txn.records)?.last;
    txn.records.put(keys::DUMPS, &Dumps { last: at, before, next_session, next_indexes })
}

/// The index after the last published block of `session`. A view cannot scan backward from the end, so this
/// function finds that block by a binary search.
fn next_index(view: &dyn View, session: SessionId) -> Result<u64, ViewError> {
    let key = |index| keys::block(BlockId { session, index });
    let mut low = 0;
    let mut high = u64::MAX;
    let mut probe = 0;
    while low < high {
        let mut found = None;
        scan(view, &keys::all_blocks().starting(&key(probe)).until(&key(high)), |key, _| {
            found = keys::second(key);
            Ok(ControlFlow::Break(()))
        })?;
        match found {
            Some(index) => low = index + 1,
            None => high = probe,
        }
        probe = low.midpoint(high);
    }
    Ok(low)
}

/// Retains `block` for the dumps by giving it one extra reference. If it is retained already, only renews the
/// time. This is needed even if files still use a part of the block, because these files may be removed
/// later.
pub(in crate::namespace) fn retain(
    records: &Overlay<'_>,
    block: &BlockRef,
    at: Timestamp,
) -> Result<(), ViewError> {
    match read(records, &keys::retained_at(block.id))? {
        Some(RetainedAt(earlier)) => records.delete(&keys::retained(earlier, block.id))?,
        None => extents::count_references(records, *block, 1, 0)?,
    }
    records.put(&keys::retained_at(block.id), &RetainedAt(at))?;
    records.put(&keys::retained(at, block.id), block)
}

/// The number of extents that refer to a block.
pub(in crate::namespace) fn extent_count(view: &dyn View, id: BlockId) -> Result<u64, ViewError> {
    let refs = read::<Block>(view, &keys::block(id))?.map_or(0, |block| block.refs);
    Ok(refs.saturating_sub(view.get(&keys::retained_at(id))?.is_some().into()))
}

/// True if the block is retained, and no file refers to it.
pub fn is_only_retained(view: &dyn View, id: BlockId) -> Result<bool, ViewError> {
    Ok(view.get(&keys::retained_at(id))?.is_some() && extent_count(view, id)? == 0)
}

/// The first `limit` blocks that were retained before `until`, with their keys.
pub(in crate::namespace) fn oldest(
    view: &dyn View,
    until: Timestamp,
    limit: usize,
) -> Result<Vec<(Vec<u8>, BlockRef)>, ViewError> {
    let mut found = Vec::new();
    scan(view, &keys::retained_before(until), |key, value| {
        found.push((key.to_vec(), BlockRef::decode(value)?));
        Ok(if found.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    Ok(found)
}

/// Releases some of the blocks that were retained before `until`. Each of them loses the reference that kept
/// it for the dumps. Blocks of the sessions below `kept_below` stay out of the reclaim queue.
pub(in crate::namespace) fn release(
    records: &Overlay<'_>,
    until: Timestamp,
    kept_below: SessionId,
) -> Result<(), ViewError> {
    for (key, block) in oldest(records, until, RewriteStep::ITEMS_MAX)? {
        records.delete(&key)?;
        records.delete(&keys::retained_at(block.id))?;
        extents::count_references(records, block, 0, 1)?;
        if block.id.session < kept_below {
            records.delete(&keys::reclaim(block.id))?;
        }
    }
    Ok(())
}

/// True if blocks are retained for dumps.
///
/// # Errors
/// When the view cannot be read.
pub fn retains_blocks(view: &dyn View) -> Result<bool, ViewError> {
    Ok(!oldest(view, Timestamp(i64::MAX), 1)?.is_empty())
}

/// No dump needs the blocks that were retained before the returned time; `None` if there are no such blocks.
pub fn releasable(view: &dyn View, now: Timestamp) -> Result<Option<Timestamp>, ViewError> {
    let Some(superblock) = read::<Superblock>(view, keys::SUPERBLOCK)? else { return Ok(None) };
    let backups = Backups::read(view)?;
    let expired = expired(backups.as_ref(), now);
    let until = if Dumps::read(view)?.last <= expired {
        // All blocks, but none that is retained for a new dump before the release is applied.
        Timestamp(superblock.newest.0.saturating_add(1))
    } else {
        expired.max(backups.unwrap_or_default().completed.before)
    };
    Ok((!oldest(view, until, 1)?.is_empty()).then_some(until))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::ops::fixture::{Bench, T0};
    use crate::types::{OpenSession, Update};

    /// A dump needs the blocks of all sessions that were open when it began, even of those that the record
    /// has no room for.
    #[test]
    fn blocks_of_sessions_beyond_the_limit_count_as_old() {
        let mut bench = Bench::new();
        let inode = bench.make_file("f");
        for _ in 0..=SESSIONS_MAX {
            let open = OpenSession { ttl_ms: 9_000, label: String::new() };
            bench.update(Update::OpenSession(open)).unwrap();
        }
        // The file is newer than the dump, so only the id of a block decides.
        let at = Timestamp(T0);
        let mut txn = Txn::new(&bench.view);
        note_dump(&mut txn, at).unwrap();
        let dumps = Dumps::read(&txn.records).unwrap();
        let file = txn.inode(inode).unwrap();
        let need = |session| dumps.need(&file, BlockId { session: SessionId(session), index: 0 }, at, None);
        let last_listed = SESSIONS_MAX as u64;
        assert_eq!(dumps.next_indexes.len(), SESSIONS_MAX);
        assert!(!need(last_listed), "this session is listed, and had published no block");
        assert!(need(last_listed + 1) && need(last_listed + 2), "these sessions are left out");
        assert!(!need(last_listed + 3), "this session is newer than the dump");
    }
}
