//! Checks the tables of snapshots, for `check` and before a restore.

use std::collections::{BTreeMap, BTreeSet};

use super::records::{
    DirSettings, ENTRY, Era, HEAD, HISTORIES, List, ListHead, MIRROR, OLD, Old, REBUILDS, REMOVED, Rebuilds,
    SCHEDULE, SNAPSHOT, STATE, SnapshotsState, TIES, Ties, old_key, saved_for, snapshot_key, split_old,
    wrong,
};
use super::{mirror_ends, old_extents};
use crate::namespace::ViewError;
use crate::namespace::bounded_check::{Checker, hold};
use crate::namespace::contents::staged::{self, Weight};
use crate::namespace::inodes::backrefs::{self, NameCount};
use crate::namespace::store::keys::{self, Range};
use crate::namespace::store::records::{DirSlot, Inode, Record};
use crate::namespace::store::version_records;
use crate::types::BlockRef;
use crate::types::mirrors::MirrorEnd;
use crate::types::snapshots::{Schedule, Snapshot};

/// Fails unless the record can be read.
pub(crate) fn validate(key: &[u8], value: &[u8]) -> Result<(), ViewError> {
    let fits = match key.first().copied() {
        Some(STATE) if key == REBUILDS => Rebuilds::decode(value).map(|_| true)?,
        Some(STATE) if key == HISTORIES => Era::decode(value).map(|_| true)?,
        Some(STATE) => SnapshotsState::decode(value).map(|_| key.len() == 1)?,
        Some(SNAPSHOT) => key == snapshot_key(Snapshot::decode(value)?.number),
        Some(HEAD) => ListHead::decode(value).and_then(|_| List::split(key))?.1.is_empty(),
        Some(ENTRY) => saved_for(Era::decode(value).and_then(|_| List::split(key))?.1).is_some(),
        Some(OLD) => {
            let (of, era) = split_old(key)?;
            let old = Old::decode(value)?;
            match (of.first().copied(), &old.value) {
                (Some(keys::INODE), Some(value)) => Inode::decode(value).map(drop)?,
                (Some(keys::DENTRY), Some(value)) => DirSlot::decode(value).map(drop)?,
                (Some(STATE), Some(value)) => DirSettings::decode(value).map(drop)?,
                (Some(keys::VERSIONS), Some(value)) => version_records::validate(&of, value)?,
                (Some(keys::BACKREF), Some(value)) => {
                    backrefs::backref_in(&of).and_then(|_| NameCount::decode(value)).map(drop)?
                }
                _ => old.contents(&of).map(drop)?,
            }
            saved_for(&of).is_some() && key == old_key(&of, era) && !old.lists.is_empty()
        }
        Some(TIES) => Ties::decode(value).map(|_| key.len() == 9)?,
        Some(REMOVED) => key == List::decode(value)?.key(REMOVED),
        Some(SCHEDULE) => key == keys::one(SCHEDULE, Schedule::decode(value)?.dir.0),
        Some(MIRROR) => key == keys::one(MIRROR, MirrorEnd::decode(value)?.dir.0),
        _ => false,
    };
    if fits { Ok(()) } else { Err(wrong(key)) }
}

/// Visits the block of each old extent.
pub(crate) fn old_blocks(
    check: &Checker<'_>,
    mut visit: impl FnMut(BlockRef) -> Result<(), ViewError>,
) -> Result<(), ViewError> {
    check.each(&old_extents::all(), |key, value| {
        Old::decode(value)?.contents(&split_old(key)?.0)?.1.map_or(Ok(()), &mut visit)
    })
}

/// Reports each contradiction among snapshots, lists and old records. The number of snapshots has a limit, so
/// the heads of their lists are kept in memory.
pub(crate) fn verify(check: &Checker<'_>) -> Result<(), ViewError> {
    let state = SnapshotsState::of(check.view)?;
    let mut lists = BTreeSet::new();
    let mut heads = BTreeMap::new();
    let mut entries = check.sorter();
    let mut counted = BTreeMap::<List, (u64, u64)>::new();
    check.each(&Range { from: vec![SNAPSHOT], to: vec![MIRROR + 1] }, |key, value| {
        validate(key, value)?;
        match key[0] {
            SNAPSHOT => lists.extend(List::both(&Snapshot::decode(value)?)),
            HEAD => heads.extend([(List::split(key)?.0, ListHead::decode(value)?)]),
            OLD => {
                let (of, era) = split_old(key)?;
                let old = Old::decode(value)?;
                for list in &old.lists {
                    entries.push(list.entry(&of), era)?;
                    let sums = counted.entry(*list).or_default();
                    *sums = (sums.0 + 1, sums.1.saturating_add(old.contents(&of)?.0));
                }
            }
            REMOVED => _ = counted.remove(&List::decode(value)?),
            _ => {}
        }
        Ok(())
    })?;
    check.join(entries, &Range::prefix(&[ENTRY]), |key, era, stored| {
        let Some(era) = era else {
            check.report(format_args!("the entry {key:02x?} has no old record"));
            return Ok(());
        };
        let (list, of) = List::split(key)?;
        let stored = stored.map(|era| Era::decode(era)).transpose()?;
        let fits = stored == Some(Era(era)) && (list.number..=state.era).contains(&era);
        hold!(check, fits, "the old record {:02x?} has no fitting entry in {list:?}", old_key(of, era));
        Ok(())
    })?;
    hold!(
        check,
        heads.keys().eq(&lists) && lists.len() == 2 * state.count as usize,
        "{} snapshots are counted, but {} exist, with {} lists",
        state.count,
        lists.len() / 2,
        heads.len()
    );
    for (list, ListHead { entry_count, bytes, .. }) in heads {
        let found = counted.remove(&list).unwrap_or_default();
        let is_exact = found == (entry_count, bytes);
        hold!(check, is_exact, "{list:?} counts {entry_count} entries and {bytes} bytes, but has {found:?}");
    }
    for (list, (count, _)) in counted {
        check.report(format_args!("snapshot {} is gone, but keeps {count} records", list.number));
    }
    mirror_ends::verify(check)?;
    check.each(&Range::prefix(staged::OLD_INDEX), |key, value| {
        let place = staged::old_place(key)?;
        let Weight(listed) = Weight::decode(value)?;
        let agrees = old_extents::staged_weight(check.view, place)? == listed;
        hold!(check, agrees, "no snapshot has a staged extent of weight {listed} at {place:?}");
        Ok(())
    })
}
