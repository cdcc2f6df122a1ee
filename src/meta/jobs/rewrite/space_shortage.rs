//! Decides whether space on the data servers is short, and whether a writer that lacks room should wait.
//! Blocks may hold dead bytes that a rewrite frees, so a full cluster need not stay full.
//!
//! Holds: a writer is told to give up only after a search has lately found nothing to free, and no blocks are
//! being deleted. Not here: clocks; methods take `now`.

use std::time::Duration;

use crate::namespace::{self, rewrite::Waste};
use crate::runtime::Instant;
use crate::types::sites::Sites;
use crate::types::{BlockId, DataNode, Layout};

/// Space is short when less than this part is free. The trash gives way at half of that.
const SHORT_PARTS: u64 = 10;
/// The time that data servers need to delete a freed block and to report their room.
const DELETING: Duration = Duration::from_secs(3);
/// How long the result of a search counts.
const SEARCH_HOLDS: Duration = Duration::from_secs(2);

/// The least waste for which blocks are shrunk at once; `None` while there is enough room.
pub(super) fn worthwhile(servers: Vec<DataNode>, layout: Layout, sites: Option<&Sites>) -> Option<Waste> {
    let (total, free) = namespace::room_for_files(servers, layout, sites);
    (free < total / SHORT_PARTS).then_some(if free == 0 { Waste::Little } else { Waste::Much })
}

/// What waiting writers and the rewriter tell each other.
#[derive(Debug, Default)]
pub(crate) struct SpaceShortage {
    /// A writer has asked since the last search began.
    pub(super) is_asked: bool,
    /// When a search for a writer has last found nothing.
    pub(super) exhausted_at: Option<Instant>,
    /// When a block was last freed, or was about to be.
    pub(super) freed_at: Option<Instant>,
    /// The first block of the reclaim queue at the last question.
    next_deleted: Option<BlockId>,
}

impl SpaceShortage {
    /// Notes a writer's question. True if room may come. A reclaim queue that stands still promises none.
    pub(super) fn ask(&mut self, next_deleted: Option<BlockId>, now: Instant) -> bool {
        self.is_asked = true;
        if std::mem::replace(&mut self.next_deleted, next_deleted) != next_deleted && next_deleted.is_some() {
            self.freed_at = Some(now);
        }
        self.freed_at.is_some_and(|at| now < at + DELETING)
            || self.exhausted_at.is_none_or(|at| now >= at + SEARCH_HOLDS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::SessionId;

    #[test]
    fn a_writer_waits_for_a_search_and_for_deletions_that_advance() {
        let mut shortage = SpaceShortage::default();
        let start = crate::runtime::now();
        assert!(shortage.ask(None, start));
        let answers =
            [(0, None), (1, Some(1)), (3, Some(1)), (4, Some(1)), (5, Some(2))].map(|(second, index)| {
                let now = start + Duration::from_secs(second);
                shortage.exhausted_at = Some(now);
                shortage.ask(index.map(|index| BlockId { session: SessionId(1), index }), now)
            });
        assert_eq!(answers, [false, true, true, false, true]);
        assert!(shortage.ask(None, start + Duration::from_mins(1)), "the search is out of date");
    }
}
