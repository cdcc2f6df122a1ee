//! Blocks that a rewrite has replaced, and that a dump still needs.
//!
//! A dump holds the extents as they were when the dump was taken. If a rewrite freed the blocks of these
//! extents, a restore would lose bytes that nobody has overwritten. So such a block gets one more reference
//! here, and data servers treat it like any other block.
//! Holds: the last two dumps that were begun keep their blocks, each for [`RETAINED_MS`].

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use serde::{Deserialize, Serialize};

use super::records::{Block, Inode, Record, read};
use super::txn::Overlay;
use super::view::scan;
use super::{Txn, View, ViewError, extents, keys};
use crate::types::{BlockId, BlockRef, RewriteStep, SessionId, Timestamp};

/// How long the blocks of a dump are retained: eight days, enough for weekly dumps.
const RETAINED_MS: u64 = 8 * 24 * 3_600_000;
/// Maximum number of open sessions that [`note_dump`] records. The limit exists because each session costs
/// `apply` up to 65 scans, in the binary search of [`next_index`]. All blocks of further open sessions count
/// as old: a rewrite may then retain too many blocks, but never too few.
const SESSIONS_MAX: usize = 1024;

/// When the last two dumps began, and which blocks existed at the last dump. The time of the dump before the
/// last is kept too, because the last dump may have failed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Dumps {
    pub(super) last: Timestamp,
    pub(super) before: Timestamp,
    /// The id of the first session that was opened after the last dump began. All blocks of a session with a
    /// lower id count as older than the dump, unless `next_indexes` lists the session.
    pub(super) next_session: SessionId,
    /// For the first [`SESSIONS_MAX`] sessions that were open at the last dump: the index after the last
    /// block that the session had published.
    pub(super) next_indexes: BTreeMap<SessionId, u64>,
}

impl Record for Dumps {
    const NAME: &'static str = "dumps";
}

impl Record for BlockRef {
    const NAME: &'static str = "retained block";
}

/// When a rewrite last retained a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RetainedAt(pub(super) Timestamp);

impl Record for RetainedAt {
    const NAME: &'static str = "time of a retained block";
}

impl Dumps {
    pub(super) fn read(view: &dyn View) -> Result<Self, ViewError> {
        Ok(read(view, keys::DUMPS)?.unwrap_or_default())
    }

    /// True if a dump may refer to the block `id` of `file`. Only dumps that are still recent at `now` count.
    pub(super) fn need(&self, file: &Inode, id: BlockId, now: Timestamp) -> bool {
        let is_older = id.session < self.next_session
            && self.next_indexes.get(&id.session).is_none_or(|next| id.index < *next);
        // `note_dump` records which blocks exist, but the dump copies the state a moment later. So the dump
        // may also refer to a block that was published in between. To be safe, count every block of a file
        // that has not changed since the dump began.
        let is_unchanged = file.mtime.min(file.ctime).max(file.btime) <= self.last;
        (is_older || is_unchanged) && now < self.last.plus_millis(RETAINED_MS)
    }
}

/// Notes that a dump begins.
pub(super) fn note_dump(txn: &mut Txn<'_>, at: Timestamp) -> Result<(), ViewError> {
    // Note nothing in an unused cluster: it must stay empty, so that a dump can still be restored into it.
    if txn.founded()?.inode_count <= 1 {
        return Ok(());
    }
    let (next_session, mut open) = (txn.founded()?.next_session, Vec::new());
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
    let (mut low, mut high, mut probe) = (0, u64::MAX, 0);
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
pub(super) fn retain(records: &Overlay<'_>, block: &BlockRef, at: Timestamp) -> Result<(), ViewError> {
    match read(records, &keys::retained_at(block.id))? {
        Some(RetainedAt(earlier)) => records.delete(&keys::retained(earlier, block.id))?,
        None => extents::count_references(records, *block, 1, 0)?,
    }
    records.put(&keys::retained_at(block.id), &RetainedAt(at))?;
    records.put(&keys::retained(at, block.id), block)
}

/// The number of extents that refer to a block.
pub(super) fn extent_count(view: &dyn View, id: BlockId) -> Result<u64, ViewError> {
    let refs = read::<Block>(view, &keys::block(id))?.map_or(0, |block| block.refs);
    Ok(refs.saturating_sub(view.get(&keys::retained_at(id))?.is_some().into()))
}

/// The first `limit` blocks that were retained before `until`, with their keys.
pub(super) fn oldest(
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
/// it for the dumps.
pub(super) fn release(records: &Overlay<'_>, until: Timestamp) -> Result<(), ViewError> {
    for (key, block) in oldest(records, until, RewriteStep::ITEMS_MAX)? {
        records.delete(&key)?;
        records.delete(&keys::retained_at(block.id))?;
        extents::count_references(records, block, 0, 1)?;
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

/// The step that frees retained blocks; none if the dumps still need all of them at `now`.
///
/// # Errors
/// When the view cannot be read.
pub fn release_due(view: &dyn View, now: Timestamp) -> Result<Option<RewriteStep>, ViewError> {
    let Dumps { last, before, .. } = Dumps::read(view)?;
    let until = [before, last].into_iter().find(|dump| now < dump.plus_millis(RETAINED_MS)).unwrap_or(now);
    Ok((!oldest(view, until, 1)?.is_empty()).then_some(RewriteStep::Release(until)))
}

#[cfg(test)]
mod tests {
    use super::super::ops::fixture::{Bench, T0};
    use super::*;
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
        let (dumps, file) = (Dumps::read(&txn.records).unwrap(), txn.inode(inode).unwrap());
        let need = |session| dumps.need(&file, BlockId { session: SessionId(session), index: 0 }, at);
        let last_listed = SESSIONS_MAX as u64;
        assert_eq!(dumps.next_indexes.len(), SESSIONS_MAX);
        assert!(!need(last_listed), "this session is listed, and had published no block");
        assert!(need(last_listed + 1) && need(last_listed + 2), "these sessions are left out");
        assert!(!need(last_listed + 3), "this session is newer than the dump");
    }
}
