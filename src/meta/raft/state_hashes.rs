//! The last applied entry, and the state hashes at some recent log indexes.
//!
//! `machine` notes them, and `divergence` sends them to the other servers. Busy servers are seldom at the
//! same index, so all of them remember their hashes at the multiples of [`STEP`]. Holds: a reader never waits
//! for the state or its disk.

use std::sync::Arc;

use parking_lot::Mutex;

use super::log::EntryId;
use super::types::log_index;
use crate::types::{LogIndex, StateHash};

/// A batch of applied entries ends at each multiple of this index. That also bounds how long the proposer of
/// the first entry waits for the last entry.
pub(super) const STEP: u64 = 512;
/// The number of hashes that are kept: those of a second or two under full load.
const KEPT: usize = 8;

/// Clones share the trail.
#[derive(Clone, Default)]
pub(super) struct StateHashes(Arc<Mutex<Passed>>);

#[derive(Default)]
struct Passed {
    applied: Option<EntryId>,
    /// The state hashes with their log indexes, oldest first.
    hashes: Vec<(LogIndex, StateHash)>,
}

impl StateHashes {
    /// Notes that the state has `hash` after the entry `applied`.
    pub(super) fn note(&self, applied: EntryId, hash: StateHash) {
        let mut passed = self.0.lock();
        passed.applied = Some(applied);
        passed.hashes.pop_if(|(index, _)| !index.0.is_multiple_of(STEP));
        if passed.hashes.len() == KEPT {
            passed.hashes.remove(0);
        }
        passed.hashes.push((log_index(applied.index), hash));
    }

    pub(super) fn applied(&self) -> Option<EntryId> {
        self.0.lock().applied
    }

    pub(super) fn hashes(&self) -> Vec<(LogIndex, StateHash)> {
        self.0.lock().hashes.clone()
    }

    /// An index at which this server had another hash than `theirs` names.
    pub(super) fn contradiction(&self, theirs: &[(LogIndex, StateHash)]) -> Option<LogIndex> {
        let differs =
            |own: &(LogIndex, StateHash)| theirs.iter().any(|(at, hash)| *at == own.0 && *hash != own.1);
        self.hashes().into_iter().find(differs).map(|(index, _)| index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_are_compared_although_they_are_at_different_indexes() {
        let state_hashes = |count: u64, salt: u64| {
            let state_hashes = StateHashes::default();
            (0..count).for_each(|index| {
                state_hashes.note(EntryId { term: 1, index }, StateHash((index + salt).into()))
            });
            state_hashes
        };
        let own = state_hashes(20 * STEP + 7, 0);
        assert_eq!(own.hashes().len(), KEPT);
        assert_eq!(own.contradiction(&state_hashes(18 * STEP + 3, 0).hashes()), None);
        assert_eq!(own.contradiction(&state_hashes(18 * STEP + 3, 1).hashes()), Some(LogIndex(14 * STEP)));
    }
}
