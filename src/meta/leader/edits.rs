//! Chooses the next steps of long edits (`namespace/edits`).

use std::time::Duration;

use crate::namespace::Op;
use crate::namespace::edits::Phase;
use crate::runtime::Instant;
use crate::types::InodeId;

/// A count whose client stays away for a whole period is given up. A client comes back within milliseconds.
const COUNT_PERIOD: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct EditTurns {
    /// The file that had the last turn.
    last: Option<InodeId>,
    counts_due: Option<Instant>,
}

impl EditTurns {
    /// A step for one of the files, in turn. So other updates wait no longer for many edits than for one.
    pub(super) fn next(&mut self, files: &[(InodeId, Phase)]) -> Option<Op> {
        let all = || in_phase(files, Phase::Rewriting);
        self.last = all().find(|file| Some(*file) > self.last).or_else(|| all().next());
        self.last.map(Op::ContinueEdit)
    }

    /// The steps that end abandoned counts.
    pub(super) fn expire_counts(&mut self, files: &[(InodeId, Phase)], now: Instant) -> Vec<Op> {
        if self.counts_due.is_some_and(|due| now < due) {
            return Vec::new();
        }
        self.counts_due = Some(now + COUNT_PERIOD);
        in_phase(files, Phase::Counting).map(Op::ContinueEdit).collect()
    }
}

fn in_phase(files: &[(InodeId, Phase)], wanted: Phase) -> impl Iterator<Item = InodeId> {
    files.iter().filter(move |(_, phase)| *phase == wanted).map(|(file, _)| *file)
}
