//! Tells the open file of a lock from other open files of the same inode, such as those of waiters.
//!
//! `kcmp(2)` shows which descriptors share an open file, but nothing in `/proc` shows its FUSE handle or its
//! locks. So the handles are matched with these groups by the processes that were seen to use them.
//! Holds: a group counts as the lock's unless the evidence speaks for another handle.

use std::collections::{BTreeMap, BTreeSet};

use crate::fs::fence::family::Processes;

/// The processes that share one open file, as `/proc` shows them.
#[derive(Debug)]
pub(super) struct Group {
    pub(super) access: (bool, bool),
    pub(super) members: Processes,
}

/// An open file, as the mount knows it.
#[derive(Debug)]
pub(super) struct KnownOpen {
    pub(super) access: (bool, bool),
    /// The processes that have it for sure: they have used it, and nobody has closed it.
    pub(super) sure: Processes,
    /// Unless it was passed over a socket, one of these processes has it.
    pub(super) traced: Processes,
}

/// The groups that a handle may stand for, and whether no other one can.
type Candidates = (BTreeSet<usize>, bool);

/// For each handle, the processes that may have its open file.
pub(super) fn assign(groups: &[Group], opened: &BTreeMap<u64, KnownOpen>) -> BTreeMap<u64, Processes> {
    let all_traced: Processes = opened.values().flat_map(|open| &open.traced).copied().collect();
    let fitting = |open: &KnownOpen, fits: &dyn Fn(&Processes) -> bool| -> BTreeSet<usize> {
        (0..groups.len())
            .filter(|at| groups[*at].access == open.access && fits(&groups[*at].members))
            .collect()
    };
    let candidates_of = |open: &KnownOpen| -> Candidates {
        let sure = fitting(open, &|members| !members.is_disjoint(&open.sure));
        if !sure.is_empty() {
            return (sure, true);
        }
        (
            fitting(open, &|members| !members.is_disjoint(&open.traced) || members.is_disjoint(&all_traced)),
            false,
        )
    };
    let candidates = Vec::from_iter(opened.values().map(candidates_of));
    let mut claim_counts = BTreeMap::<&Candidates, usize>::new();
    for claim in &candidates {
        *claim_counts.entry(claim).or_default() += 1;
    }
    let mut assigned = BTreeMap::new();
    for ((handle, open), (own, is_sure)) in opened.iter().zip(&candidates) {
        let mut left = fitting(open, &|_| true);
        // If n handles have the same n candidates, no other handle has one of these groups.
        for (claim, count) in &claim_counts {
            let is_contested = !own.is_empty() && own.is_subset(&claim.0) && (*is_sure || !claim.1);
            if *count >= claim.0.len() && !is_contested {
                left = &left - &claim.0;
            }
        }
        if *is_sure && !left.is_disjoint(own) {
            left = &left & own;
        }
        // An open file is out of sight, so its handle may have claimed the wrong group.
        if left.is_empty() || groups.len() < opened.len() {
            left.extend(own);
        }
        assigned.insert(*handle, left.iter().flat_map(|at| &groups[*at].members).copied().collect());
    }
    assigned
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::fence::family::ProcessId;

    /// A letter is a process. Of a handle, capitals have it for sure. The first handle is the lock's.
    #[test]
    fn a_group_counts_unless_another_handle_explains_it() {
        let ids = |text: &str| Processes::from_iter(text.to_lowercase().bytes().map(|c| ProcessId(c.into())));
        for (groups, handles, holders, story) in [
            ("ab w", "A w", "ab", "the locker has its descriptor"),
            ("ab wx", "a w", "ab", "two shells"),
            ("r w", "a W", "r", "passed on"),
            ("r w", "a w", "rw", "either may be passed on"),
            ("a w w", "a w w", "a", "a waiter has two open files"),
            ("w w", "a W", "w", "passed to a waiter"),
            ("r a", "a A", "r", "passed on, and opened again"),
            ("a w w", "a a W", "aw", "the holder has passed one of two"),
            ("a", "a A", "a", "the holder is opening the file again"),
            ("w", "a W", "", "in a socket"),
        ] {
            let access = (true, true);
            let groups = Vec::from_iter(groups.split(' ').map(|text| Group { access, members: ids(text) }));
            let open = |text: &str| KnownOpen {
                access,
                sure: ids(&text.replace(char::is_lowercase, "")),
                traced: ids(text),
            };
            let opened = (0..).zip(handles.split(' ').map(open)).collect();
            assert_eq!(assign(&groups, &opened)[&0], ids(holders), "{story}");
        }
    }
}
