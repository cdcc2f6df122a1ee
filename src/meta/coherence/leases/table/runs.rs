//! Finds removals of numbered names in order, so that the leases on the next files are recalled in one batch.
//!
//! Holds: only speed depends on this file. A recall ahead is a recall like any other, and the update that
//! reaches its file waits until it is confirmed. (Decision 0077.)

use std::time::Duration;

use super::{LeaseTable, Marks};
use crate::namespace::Touched;
use crate::runtime::Instant;
use crate::types::{InodeId, Name};

/// Each batch of a run is this many times as long as the one before.
const GROWTH: usize = 4;
/// Most names in one batch.
const BATCH_MAX: usize = 64;
/// A run is remembered for at least this long.
const RUN_LIFE: Duration = Duration::from_secs(5);

impl LeaseTable {
    /// Call this after [`LeaseTable::recall`]. Returns the names whose files are worth a recall now, if any.
    pub(in crate::coherence::leases) fn names_ahead(
        &mut self,
        touched: &Touched,
        marks: &Marks,
        now: Instant,
    ) -> Option<Touched> {
        let ([place], true) = (touched.names.as_slice(), touched.targets) else { return None };
        let file = marks.inodes.get(marks.parent_count)?;
        self.unconfirmed.get(file).filter(|waits| !waits.is_empty())?;
        let hash = self.hash(place);
        let count = self.runs.remove(&hash).map_or(0, |(count, _)| count);
        let next = std::iter::successors(place.1.successor(), Name::successor).take(count + 1);
        let mut names: Vec<(InodeId, Name)> = next.map(|name| (place.0, name)).collect();
        let after = self.hash(&names.pop()?);
        let longer = (GROWTH * count).clamp(GROWTH, BATCH_MAX);
        self.runs.entry(after).or_insert((longer, now + RUN_LIFE));
        (count > 0).then_some(Touched { inodes: Vec::new(), names, targets: true })
    }

    /// Recalls `files` from all but `client`. Anybody may lease them again, because the guess may be wrong.
    pub(in crate::coherence::leases) fn recall_ahead(
        &mut self,
        files: &[InodeId],
        client: u64,
        now: Instant,
    ) {
        self.recall(&Marks { inodes: files.to_vec(), ..Marks::default() }, Some((client, files)), now);
        self.skip_cooling(files);
    }
}
