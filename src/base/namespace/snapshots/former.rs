//! Checks the tables of snapshots, for `check` and before a restore.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use super::super::backrefs::{self, NameCount};
use super::super::store::keys::{self, Range};
use super::super::store::records::{Inode, Record, Slot};
use super::super::store::view::scan;
use super::super::{View, ViewError};
use super::records::{
    ENTRY, Era, HEAD, Head, List, OLD, Old, REBUILDS, REMOVED, Rebuilds, SCHEDULE, SNAPSHOT, STATE, Settings,
    State, TIES, Ties, old_key, saved_for, snapshot_key, split_old, wrong,
};
use crate::types::BlockRef;
use crate::types::snapshots::{Schedule, Snapshot};

/// Fails unless the record can be read.
pub(crate) fn validate(key: &[u8], value: &[u8]) -> Result<(), ViewError> {
    let fits = match key.first().copied() {
        Some(STATE) if key == REBUILDS => Rebuilds::decode(value).map(|_| true)?,
        Some(STATE) => State::decode(value).map(|_| key.len() == 1)?,
        Some(SNAPSHOT) => key == snapshot_key(Snapshot::decode(value)?.number),
        Some(HEAD) => Head::decode(value).and_then(|_| List::split(key))?.1.is_empty(),
        Some(ENTRY) => saved_for(Era::decode(value).and_then(|_| List::split(key))?.1).is_some(),
        Some(OLD) => {
            let ((of, era), old) = (split_old(key)?, Old::decode(value)?);
            match (of.first().copied(), &old.value) {
                (Some(keys::INODE), Some(value)) => Inode::decode(value).map(drop)?,
                (Some(keys::DENTRY), Some(value)) => Slot::decode(value).map(drop)?,
                (Some(STATE), Some(value)) => Settings::decode(value).map(drop)?,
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
        _ => false,
    };
    if fits { Ok(()) } else { Err(wrong(key)) }
}

/// The block of each old extent.
pub(crate) fn old_blocks(view: &dyn View) -> Result<Vec<BlockRef>, ViewError> {
    let mut blocks = Vec::new();
    scan(view, &Range::prefix(&[OLD, keys::EXTENT]), |key, value| {
        blocks.extend(Old::decode(value)?.contents(&split_old(key)?.0)?.1);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(blocks)
}

/// A line for each contradiction among snapshots, lists and old records.
pub(crate) fn verify(view: &dyn View) -> Result<Vec<String>, ViewError> {
    let (state, mut bad) = (State::of(view)?, Vec::new());
    let (mut lists, mut heads, mut entries) = (BTreeSet::new(), BTreeMap::new(), BTreeMap::new());
    let mut counted = BTreeMap::<List, (u64, u64)>::new();
    scan(view, &Range { from: vec![SNAPSHOT], to: vec![SCHEDULE + 1] }, |key, value| {
        validate(key, value)?;
        match key[0] {
            SNAPSHOT => lists.extend(List::both(&Snapshot::decode(value)?)),
            HEAD => heads.extend([(List::split(key)?.0, Head::decode(value)?)]),
            ENTRY => entries.extend([(key.to_vec(), Era::decode(value)?.0)]),
            OLD => {
                let ((of, era), old) = (split_old(key)?, Old::decode(value)?);
                for list in &old.lists {
                    if entries.remove(&list.entry(&of)) != Some(era)
                        || !(list.number..=state.era).contains(&era)
                    {
                        bad.push(format!("the old record {key:02x?} has no fitting entry in {list:?}"));
                    }
                    let sums = counted.entry(*list).or_default();
                    *sums = (sums.0 + 1, sums.1.saturating_add(old.contents(&of)?.0));
                }
            }
            REMOVED => _ = counted.remove(&List::decode(value)?),
            _ => {}
        }
        Ok(ControlFlow::Continue(()))
    })?;
    if !heads.keys().eq(&lists) || lists.len() != 2 * state.count as usize {
        bad.push(format!(
            "{} snapshots are counted, but {} exist, with {} lists",
            state.count,
            lists.len() / 2,
            heads.len()
        ));
    }
    for (list, Head { entry_count, bytes, .. }) in heads {
        let found = counted.remove(&list).unwrap_or_default();
        if found != (entry_count, bytes) {
            bad.push(format!("{list:?} counts {entry_count} entries and {bytes} bytes, but has {found:?}"));
        }
    }
    bad.extend(
        counted
            .iter()
            .map(|(list, sums)| format!("snapshot {} is gone, but keeps {} records", list.number, sums.0)),
    );
    bad.extend(entries.keys().map(|key| format!("the entry {key:02x?} has no old record")));
    Ok(bad)
}
