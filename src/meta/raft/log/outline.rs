//! The outline of a log: a few facts by which another server finds out whether its own log has the same
//! history.
//!
//! `divergence` exchanges outlines, and both servers look for a contradiction. Holds: logs that only raft has
//! changed never contradict each other, however old the outline is; nothing here reads the disk.

use serde::{Deserialize, Serialize};

use super::record::EntryId;
use super::scan::{EntrySlot, next};
use super::{Log, State};

/// An outline names at most this many terms, the newest ones. That keeps it below a kilobyte.
const TERMS_MAX: usize = 32;

/// What a server tells another one about its log.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in super::super) struct Outline {
    /// The newest term that the server has seen.
    pub(in super::super) term: u64,
    /// The last entry that the server knows to be committed.
    pub(in super::super) committed: Option<EntryId>,
    /// The last entry of each term, with the checksum of its data. If two logs have entries of the same term,
    /// then one of them has the index at which that term ends in the other.
    pub(in super::super) ends: Vec<(EntryId, u32)>,
}

impl Log {
    /// The outline of this log. `applied` is the last entry in the state.
    pub(in super::super) fn outline(&self, applied: Option<EntryId>) -> Outline {
        let state = self.shared().state.lock();
        let mut ends = Vec::new();
        let mut count = state.slots.len();
        // Term 0 has no leader: each founder writes its entry from its own configuration.
        while count > 0 && ends.len() < TERMS_MAX && state.slots[count - 1].term > 0 {
            let EntrySlot { term, crc, .. } = state.slots[count - 1];
            ends.push((EntryId { term, index: state.first + count as u64 - 1 }, crc));
            count = state.slots.partition_point(|slot| slot.term < term);
        }
        let term = state.hard.vote.map_or(0, |vote| vote.term);
        Outline { term, committed: state.committed(applied), ends }
    }

    /// True if the log has this committed entry, or has purged it.
    pub(in super::super) fn leads_through(&self, id: EntryId) -> bool {
        let state = self.shared().state.lock();
        Some(id) <= state.hard.purged || state.has(id)
    }

    /// The index of an entry at which `theirs` contradicts this log. `leads` is the term in which this
    /// process leads, if it does.
    pub(in super::super) fn contradiction(
        &self,
        theirs: &Outline,
        applied: Option<EntryId>,
        leads: Option<u64>,
    ) -> Option<u64> {
        let state = self.shared().state.lock();
        let leads = leads.filter(|term| state.hard.vote.is_some_and(|vote| vote.term == *term));
        let end = next(state.hard.last);
        let differs = |(id, crc): &&(EntryId, u32)| match state.slot(id.index) {
            Some(slot) => slot.term == id.term && slot.crc != *crc,
            // A leader has made all entries of its term.
            None => leads == Some(id.term) && id.index >= end,
        };
        if let Some((id, _)) = theirs.ends.iter().find(differs) {
            return Some(id.index);
        }
        let id = theirs.committed?;
        // A leader has every entry that was committed up to its term.
        let must_have = leads >= Some(theirs.term) || id.index < next(state.committed(applied));
        let may_have = match state.hard.purged {
            Some(purged) if id.index < purged.index => id.term <= purged.term,
            _ => state.has(id),
        };
        (must_have && !may_have).then_some(id.index)
    }
}

impl State {
    fn slot(&self, index: u64) -> Option<&EntrySlot> {
        self.slots.get(usize::try_from(index.checked_sub(self.first)?).ok()?)
    }

    fn has(&self, id: EntryId) -> bool {
        self.hard.purged == Some(id) || self.slot(id.index).is_some_and(|slot| slot.term == id.term)
    }

    /// The last entry of this log that is known to be committed. While a snapshot is installed, the state
    /// has entries that the log lacks; these say nothing about the log.
    fn committed(&self, applied: Option<EntryId>) -> Option<EntryId> {
        [self.hard.purged, self.hard.committed, applied]
            .into_iter()
            .flatten()
            .filter(|id| self.has(*id))
            .max()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use super::*;
    use crate::raft::log::{EntryKind, LogOptions, StoredEntry, StoredVote};
    use crate::runtime::disk::MemoryDisk;

    /// A log from words such as `2b`: an entry of term 2 with the data `b`. A `!` marks the last committed
    /// entry, and a `/` the last purged one.
    fn log(words: &str) -> Log {
        let disk = MemoryDisk::new();
        disk.set_threads(false);
        let options = LogOptions { cache_len: 1 << 20, segment_len: 1 << 20 };
        let log = Log::open(Arc::new(disk), Path::new("/log"), options).unwrap();
        for (word, index) in words.split(' ').zip(0..) {
            let id = EntryId { term: word[..1].parse().unwrap(), index };
            let entry = StoredEntry { id, kind: EntryKind::Normal, data: word[1..2].to_owned().into() };
            log.append(vec![entry], Box::new(|_| ())).unwrap();
            let vote = StoredVote { term: id.term, node: 1, committed: true };
            log.update(|hard| hard.vote = Some(vote), None).unwrap();
            match &word[2..] {
                "!" => log.update(|hard| hard.committed = Some(id), None).unwrap(),
                "/" => log.purge(id).unwrap(),
                _ => {}
            }
        }
        log
    }

    #[tokio::test]
    async fn logs_contradict_each_other_only_if_raft_cannot_have_made_both() {
        for (one, leads, other, conflicts, why) in [
            ("1a 1b 2c!", Some(2), "1a!", false, "a follower that is behind"),
            ("1a 2c!", Some(2), "1a! 1b 1x", false, "entries that were never committed"),
            ("1a! 2c", Some(2), "1a 1b! 3d", false, "a leader that was replaced"),
            ("1a 1b 2c/ 2d!", Some(2), "1a 1b!", false, "a follower that needs a snapshot"),
            ("0a 1b!", Some(1), "0x 1b!", false, "founders with different addresses"),
            ("1a 2c!", None, "1a 1b!", true, "committed entries of different terms"),
            ("1a! 2c", Some(2), "1a 1b 1x!", true, "a leader that lacks committed entries"),
            ("1a! 2c", Some(2), "1a! 2c 2d", true, "a term that is led a second time"),
            ("1a! 2b 3c", None, "1a! 2x 2y", true, "equal ids with other contents"),
            ("1a 1b 1c/ 4d!", None, "1a 3x!", true, "a later term before the snapshot"),
        ] {
            let one = log(one);
            let other = log(other);
            let found = one.contradiction(&other.outline(None), None, leads);
            let found = found.or(other.contradiction(&one.outline(None), None, None));
            assert_eq!(found.is_some(), conflicts, "{why}");
        }
    }
}
