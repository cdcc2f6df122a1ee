//! The record locks that a program believes to hold. They differ from the cluster's after a lost session.

use serde::{Deserialize, Serialize};

use crate::types::{Lock, LockRange};

/// The shortest range that covers both.
pub(in crate::fs) fn around(a: LockRange, b: LockRange) -> LockRange {
    LockRange { first: a.first.min(b.first), last: a.last.max(b.last) }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Piece {
    range: LockRange,
    write: bool,
    /// The file's count of lost locks when this one was taken. It is lost once the count is higher.
    losses: u64,
}

/// What one owner has locked in one file, and has not unlocked. `losses` is always the file's current count.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct HeldLocks(Vec<Piece>);

impl HeldLocks {
    fn lost(&self, losses: u64) -> impl Iterator<Item = &Piece> {
        self.0.iter().filter(move |piece| piece.losses < losses)
    }

    pub(super) fn add(&mut self, lock: Lock, losses: u64) {
        let Lock { mut range, write, .. } = lock;
        // A downgrade is atomic, so it carries a loss on.
        let converted = self.lost(losses).find(|old| old.range.overlaps(range) && old.write != write);
        let losses = converted.map_or(losses, |old| old.losses);
        self.remove(range);
        let near = LockRange { first: range.first.saturating_sub(1), last: range.last.saturating_add(1) };
        self.0.retain(|old| {
            let joins = (old.write, old.losses) == (write, losses) && old.range.overlaps(near);
            if joins {
                range = around(range, old.range);
            }
            !joins
        });
        self.0.push(Piece { range, write, losses });
    }

    pub(super) fn remove(&mut self, gone: LockRange) {
        let rest = |old: Piece| old.range.without(gone).map(move |range| Piece { range, ..old });
        self.0 = self.0.iter().copied().flat_map(rest).collect();
    }

    /// True if the owner has lost locks and asks for more than one of them, so that it still relies on them.
    pub(super) fn builds_on_lost(&self, lock: Lock, losses: u64) -> bool {
        let includes = |old: &Piece| old.range.covers(lock.range) && (old.write || !lock.write);
        self.lost(losses).next().is_some() && !self.lost(losses).any(includes)
    }

    /// True if a lost lock conflicts with `lock` of another owner.
    pub(super) fn lost_excludes(&self, lock: Lock, losses: u64) -> bool {
        self.lost(losses).any(|old| old.range.overlaps(lock.range) && (old.write || lock.write))
    }
}
