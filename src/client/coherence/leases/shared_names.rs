//! The names of files in shared directories, whose dentries no lease covers.
//!
//! A file that loses a name gets a new version. So a name still leads to its file if the file's leased
//! record has the version with which the name was seen. A program that removes numbered names in order gets
//! the next ones fetched ahead.
//!
//! Holds: an entry is a fact about one past state, so it needs no recall. (Decision 0077.)

use std::collections::BTreeMap;

use super::RecordCache;
use crate::runtime::{self, Instant, cache};
use crate::types::{InodeId, Name, Version};

/// Maximum number of names, and of runs.
const NAMES_MAX: usize = 4096;
/// A run fetches ahead after this many removals, and this many names for each removal so far.
const RUN_MIN: usize = 3;
/// Most names in one request. Another client that removes one of them has to wait for a recall.
const AHEAD_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct SharedNames {
    files: BTreeMap<(InodeId, Name), (InodeId, Version, Instant)>,
    /// By the name that would continue the run.
    runs: BTreeMap<(InodeId, Name), Run>,
}

/// Removals of names whose numbers follow each other.
#[derive(Debug)]
struct Run {
    removed_count: usize,
    /// How many of the next names were fetched.
    ahead_count: usize,
    at: Instant,
}

impl SharedNames {
    pub(super) fn learn(&mut self, place: (InodeId, Name), file: InodeId, version: Version) {
        cache::evict_half(&mut self.files, NAMES_MAX, |known| known.2);
        self.files.insert(place, (file, version, runtime::now()));
    }

    /// The file that had this name, and its version at that time.
    pub(super) fn file(&self, dir: InodeId, name: &Name) -> Option<(InodeId, Version)> {
        self.files.get(&(dir, name.clone())).map(|(file, version, _)| (*file, *version))
    }

    /// Notes that this client removes a name.
    pub(super) fn remove(&mut self, dir: InodeId, name: &Name) {
        let place = (dir, name.clone());
        self.files.remove(&place);
        let (removed, ahead) = self.runs.remove(&place).map_or((0, 0), |r| (r.removed_count, r.ahead_count));
        let run =
            Run { removed_count: removed + 1, ahead_count: ahead.saturating_sub(1), at: runtime::now() };
        cache::evict_half(&mut self.runs, NAMES_MAX, |run| run.at);
        self.runs.extend(name.successor().map(|next| ((dir, next), run)));
    }
}

impl RecordCache {
    /// See [`SharedNames::file`].
    pub(crate) fn shared_file(&self, dir: InodeId, name: &Name) -> Option<(InodeId, Version)> {
        self.state.read().shared.names.file(dir, name)
    }

    /// The names to fetch ahead at a lookup of `name`, beginning with that one. They count as fetched.
    pub(crate) fn next_removals(&self, dir: InodeId, name: &Name) -> Vec<Name> {
        let mut state = self.state.write();
        match state.shared.names.runs.get_mut(&(dir, name.clone())) {
            Some(run) if run.removed_count >= RUN_MIN && run.ahead_count == 0 => {
                run.ahead_count = (RUN_MIN * run.removed_count).min(AHEAD_MAX);
                std::iter::successors(Some(name.clone()), Name::successor).take(run.ahead_count).collect()
            }
            _ => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_number_of_a_name_counts_up() {
        let name = |text: &str| Name::new(text).unwrap();
        for (old, new) in [("f.2.7", "f.2.8"), ("99", "100"), ("a9", "a10"), ("p-0099.csv", "p-0100.csv")] {
            assert_eq!(name(old).successor(), Some(name(new)));
        }
        assert_eq!([name("none"), name(&"9".repeat(255))].map(|old| old.successor()), [None, None]);
    }
}
