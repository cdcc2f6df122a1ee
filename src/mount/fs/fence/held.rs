//! The ranges that one owner believes to have locked in one file.

use serde::{Deserialize, Serialize};

use crate::types::LockRange;

/// The shortest range that covers both.
pub(in crate::fs) fn around(a: LockRange, b: LockRange) -> LockRange {
    LockRange { first: a.first.min(b.first), last: a.last.max(b.last) }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Piece {
    range: LockRange,
    write: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::fs) struct HeldLocks(Vec<Piece>);

impl HeldLocks {
    pub(in crate::fs) fn add(&mut self, mut range: LockRange, write: bool) {
        self.remove(range);
        let near = LockRange { first: range.first.saturating_sub(1), last: range.last.saturating_add(1) };
        self.0.retain(|old| {
            let joins = old.write == write && old.range.overlaps(near);
            if joins {
                range = around(range, old.range);
            }
            !joins
        });
        self.0.push(Piece { range, write });
    }

    pub(in crate::fs) fn remove(&mut self, gone: LockRange) {
        let rest = |old: Piece| old.range.without(gone).map(move |range| Piece { range, ..old });
        self.0 = self.0.iter().copied().flat_map(rest).collect();
    }

    pub(in crate::fs) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The shortest range that covers all.
    pub(in crate::fs) fn span(&self) -> Option<LockRange> {
        self.0.iter().map(|piece| piece.range).reduce(around)
    }

    pub(in crate::fs) fn has_exclusive(&self) -> bool {
        self.0.iter().any(|piece| piece.write)
    }

    /// True if a lock of this mode would change the mode of some bytes.
    pub(in crate::fs) fn converts(&self, range: LockRange, write: bool) -> bool {
        self.0.iter().any(|old| old.range.overlaps(range) && old.write != write)
    }

    /// True if one of these locks permits as much as the given one.
    pub(in crate::fs) fn includes(&self, range: LockRange, write: bool) -> bool {
        self.0.iter().any(|old| old.range.covers(range) && (old.write || !write))
    }

    /// True if these locks conflict with the given one of another owner.
    pub(in crate::fs) fn excludes(&self, range: LockRange, write: bool) -> bool {
        self.0.iter().any(|old| old.range.overlaps(range) && (old.write || write))
    }
}
