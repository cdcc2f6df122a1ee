//! The record of losses in the JSON of a handover, which other releases read too.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Entry, LossCause, LossRecord};
use crate::types::{InodeId, ROOT_INODE, SessionId};

/// The losses that no sync has reported.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct HandedRecord {
    count: u64,
    is_untold_at_root: bool,
    #[serde(rename = "is_untold_below")]
    has_unplaced: bool,
    untold: BTreeSet<InodeId>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    incomplete: BTreeSet<InodeId>,
}

impl HandedRecord {
    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0 && self.untold.is_empty()
    }
}

/// The losses of an open file.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Losses {
    /// The number of its last loss, and of the last reported one.
    count: u64,
    told: u64,
    /// How often locks were lost.
    pub(crate) locks: u64,
    pub(crate) last: Option<SessionId>,
    refusal: Option<i32>,
    /// The distance from the last loss that left a gap.
    refused: u64,
}

/// The session in which a file has lost bytes that no sync has reported.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Untold(SessionId);

impl LossRecord {
    fn unreported(&self) -> impl Iterator<Item = (InodeId, LossCause)> {
        self.inodes
            .iter()
            .filter(|(_, entry)| entry.is_unreported)
            .map(|(inode, entry)| (*inode, entry.cause))
    }

    fn inherit_entry(&mut self, inode: InodeId, entry: Entry) {
        self.last = self.last.max(entry.last);
        self.inodes.insert(inode, entry);
    }

    fn inherit_unreported(&mut self, inode: InodeId, cause: LossCause) {
        self.inherit_entry(inode, Entry { last: 1, last_gap: 0, is_unreported: true, cause });
    }

    pub(crate) fn handed(&self) -> HandedRecord {
        let mut untold = BTreeSet::from_iter(self.unreported().map(|(inode, _)| inode));
        HandedRecord {
            count: self.count,
            is_untold_at_root: untold.remove(&ROOT_INODE),
            has_unplaced: self.has_unplaced,
            untold,
            incomplete: self.incomplete.clone(),
        }
    }

    pub(crate) fn inherit(&mut self, handed: HandedRecord) {
        self.count = handed.count;
        self.has_unplaced = handed.has_unplaced;
        self.incomplete = handed.incomplete;
        for inode in handed.untold.into_iter().chain(handed.is_untold_at_root.then_some(ROOT_INODE)) {
            self.inherit_unreported(inode, LossCause::Logged);
        }
    }

    pub(crate) fn handed_files(&self) -> BTreeMap<InodeId, Untold> {
        let of_file = |(inode, cause)| match cause {
            LossCause::Unpublished(session) => Some((inode, Untold(session))),
            _ => None,
        };
        self.unreported().filter_map(of_file).collect()
    }

    pub(crate) fn inherit_files(&mut self, files: BTreeMap<InodeId, Untold>) {
        for (inode, Untold(session)) in files {
            self.inherit_unreported(inode, LossCause::Unpublished(session));
        }
    }

    pub(crate) fn handed_open(&self, inode: InodeId, locks: u64, session: SessionId) -> Losses {
        let entry = self.entry(inode);
        Losses {
            count: entry.last,
            told: self.mark_for(inode).number(),
            locks,
            last: Some(session),
            refusal: if let LossCause::Refused(errno) = entry.cause { Some(errno) } else { None },
            refused: entry.last - entry.last_gap,
        }
    }

    pub(crate) fn inherit_open(&mut self, inode: InodeId, losses: &Losses) {
        let Losses { count: last, told, refusal, refused, .. } = *losses;
        if let Some(session) = losses.last
            && last > 0
        {
            let cause = refusal.map_or(LossCause::Unpublished(session), LossCause::Refused);
            let last_gap = last.saturating_sub(refused);
            self.inherit_entry(inode, Entry { last, last_gap, is_unreported: told < last, cause });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::losses::Loss;

    #[test]
    fn the_next_program_reports_each_loss_that_this_one_has_not() {
        let mut old = LossRecord::default();
        let mut new = LossRecord::default();
        let [dir, closed, open, other] = [5, 6, 7, 8].map(InodeId);
        let first = old.mark_for(open);
        let second = old.mark_for(open);
        old.add(closed, Loss { bars_rename: true, ..Loss::default() });
        old.add_below(&[dir], 2);
        old.add(open, Loss { leaves_gap: true, ..Loss::default() });
        old.report(open, &first).unwrap_err();

        new.inherit(old.handed());
        new.inherit_open(open, &old.handed_open(open, 0, SessionId(1)));
        new.check_rename(closed).unwrap_err();
        new.check_write(open, second.number()).unwrap_err();
        assert_eq!([first, second].map(|mark| new.report(open, &mark).is_ok()), [true, false]);
        let syncs =
            [ROOT_INODE, dir, closed, other].map(|inode| new.report(inode, &new.mark_for(inode)).is_ok());
        assert_eq!((syncs, new.count()), ([false, false, false, true], 2));
    }
}
