//! The names that the table of nodes has lately forgotten for lack of room. The kernel may still have them.
//!
//! Holds: a wrong answer is always a false alarm.

use std::collections::VecDeque;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::time::Duration;

use crate::runtime::Instant;

/// Longer than a mount takes for a full queue of echoes.
const LATELY: Duration = Duration::from_mins(5);
/// Maximum number of evictions whose names are kept, at about 200 KiB each.
const EVICTIONS_MAX: usize = 16;

#[derive(Debug, Default)]
pub(super) struct EvictedNames {
    /// The sorted hashes of each eviction.
    evictions: VecDeque<(Instant, Vec<u32>)>,
    /// The last eviction whose names are not kept.
    pub(super) unknown_at: Option<Instant>,
}

pub(super) fn hash(name: impl Hash) -> u32 {
    (BuildHasherDefault::<DefaultHasher>::default().hash_one(name) >> 32) as u32
}

impl EvictedNames {
    pub(super) fn add(&mut self, mut hashes: Vec<u32>, now: Instant) {
        if self.evictions.len() == EVICTIONS_MAX {
            self.unknown_at = self.evictions.pop_front().map(|(at, _)| at);
        }
        hashes.sort_unstable();
        self.evictions.push_back((now, hashes));
    }

    pub(super) fn may_have(&self, name: impl Hash, now: Instant) -> bool {
        let hash = hash(name);
        self.unknown_at.is_some_and(|at| now < at + LATELY)
            || self.evictions.iter().any(|(_, hashes)| hashes.binary_search(&hash).is_ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubt_covers_only_forgotten_names_until_they_are_too_many() {
        let mut names = EvictedNames::default();
        let now = crate::runtime::now();
        names.add(vec![hash("old")], now);
        assert!(names.may_have("old", now) && !names.may_have("new", now));
        (0..EVICTIONS_MAX).for_each(|_| names.add(Vec::new(), now));
        assert!(names.may_have("old", now) && !names.may_have("new", now + LATELY));
    }
}
