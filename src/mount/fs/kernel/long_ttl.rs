//! Files whose name and attributes the kernel keeps for longer than a recall waits (`-o pagecache`).
//!
//! When the lease on such a file ends, the mount withholds the attributes of the file's directory until the
//! name has expired. The other client does not wait.
//! Holds: the table is bounded, and each wait ends by itself. Methods take `now`. (Decision 0046.)
//! Not here: which files get a long TTL (`page_cache`).

use std::collections::HashMap;
use std::time::Duration;

use crate::runtime::Instant;

/// The long TTL. It is also what a change by another machine can cost the calls in one directory.
pub(super) const LIFE: Duration = Duration::from_secs(1);
/// The life begins only when the caller wakes. It counts as over this long after the answer.
const KEPT: Duration = LIFE.saturating_add(Duration::from_millis(200));
/// Maximum number of files: fewer than an eviction leaves in `nodes`, which knows their names.
const FILES_MAX: usize = 49_152;

#[derive(Debug, Default)]
pub(super) struct LongTtls {
    /// By node.
    files: HashMap<u64, Name>,
    /// Directories with names that may be wrong, and when the last of those expires.
    outdated: HashMap<u64, Instant>,
    /// When the last of all names expires.
    until: Option<Instant>,
    pruned: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Name {
    dir: u64,
    until: Instant,
}

impl LongTtls {
    /// Notes that a file in `dir` gets the long TTL. False if it must not.
    pub(super) fn give(&mut self, dir: u64, file: u64, now: Instant) -> bool {
        if self.pruned.is_none_or(|at| now >= at + LIFE / 4) {
            self.files.retain(|_, name| now < name.until);
            self.outdated.retain(|_, until| now < *until);
            self.pruned = Some(now);
        }
        let may = self.files.len() < FILES_MAX && self.outdated_until(dir, now).is_none();
        if may {
            self.files.insert(file, Name { dir, until: now + KEPT });
            self.until = Some(now + KEPT);
        }
        may
    }

    /// Notes a rename on this mount: the new name has the life of the old one. True if it may be wrong.
    pub(super) fn moved(&mut self, file: u64, [from, to]: [u64; 2], now: Instant) -> bool {
        self.files.entry(file).and_modify(|name| name.dir = if name.dir == from { to } else { name.dir });
        let until = self.outdated_until(from, now);
        until.map(|until| self.outdate(Name { dir: to, until })).is_some()
    }

    /// Notes the end of the lease on one file, or on all. Returns the directories that must now be asked for.
    pub(super) fn end_lease(&mut self, file: Option<u64>, now: Instant) -> Vec<u64> {
        let names = match file {
            Some(file) => Vec::from_iter(self.files.remove(&file)),
            None => std::mem::take(&mut self.files).into_values().collect(),
        };
        names.into_iter().filter(|name| now < name.until).map(|name| self.outdate(name)).collect()
    }

    fn outdate(&mut self, Name { dir, until }: Name) -> u64 {
        self.outdated.entry(dir).and_modify(|last| *last = until.max(*last)).or_insert(until);
        dir
    }

    /// Until when the kernel may have wrong names in a directory.
    pub(super) fn outdated_until(&self, dir: u64, now: Instant) -> Option<Instant> {
        self.outdated.get(&dir).copied().filter(|until| now < *until)
    }

    /// Until when the kernel may have any name with the long TTL.
    pub(super) fn until(&self, now: Instant) -> Option<Instant> {
        self.until.filter(|until| now < *until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_directory_that_has_a_changed_file_waits_and_only_for_that_file() {
        let mut long_ttls = LongTtls::default();
        let start = crate::runtime::now();
        let now = start + LIFE / 2;
        assert!(long_ttls.give(2, 7, start) && long_ttls.give(3, 8, now) && long_ttls.give(2, 9, now));
        assert!(!long_ttls.moved(7, [2, 3], now));
        assert_eq!(long_ttls.end_lease(Some(7), now), [3]);
        assert_eq!([2, 3].map(|dir| long_ttls.outdated_until(dir, now)), [None, Some(start + KEPT)]);
        assert!(!long_ttls.give(3, 10, now), "a new name could prolong the wait");
        assert_eq!(long_ttls.end_lease(None, start + KEPT).len(), 2);
        assert_eq!((long_ttls.outdated_until(2, now + KEPT), long_ttls.until(now + KEPT)), (None, None));
    }

    #[test]
    fn a_full_table_gives_the_long_life_again_when_names_have_expired() {
        let mut long_ttls = LongTtls::default();
        let now = crate::runtime::now();
        assert_eq!((3..).take_while(|file| long_ttls.give(2, *file, now)).count(), FILES_MAX);
        assert!(long_ttls.give(2, 3, now + KEPT) && long_ttls.files.len() == 1);
    }
}
