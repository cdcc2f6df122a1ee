//! Guesses which inodes are worth taking: those that this client changes again and again, and that no other
//! client has needed lately.
//!
//! Taking an inode has a cost: one command in the raft log, and one request for the inode's records.
//! Holds: only speed depends on this file, not correctness. The caller passes the current time to the methods
//! as `now`.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::runtime::Instant;
use crate::types::{Cookie, InodeId, ROOT_INODE};

/// When the client changes an inode several times in a row, it sends this many of the changes to the cluster
/// one by one. At the next change, it takes the inode.
const CHANGES_MIN: u32 = 3;
/// Two changes count as "in a row" if the second follows the first within this time.
const GAP_MAX: Duration = Duration::from_secs(1);
/// After this many removals in a row, a program is probably removing a tree.
const REMOVALS_MIN: u32 = 8;
/// After the client has given an inode up, it does not take the inode again for this long. So if several
/// clients change the same inode in turn, they seldom have to wait for a recall.
const AVOIDED: Duration = Duration::from_secs(5);
/// If a grant ends because of recalls, or because taking inodes failed, the client takes no inode for this
/// long.
const PAUSE: Duration = Duration::from_secs(1);
/// If the client fails to store a shared block, it stops packing files for this long. Meanwhile each file is
/// stored by itself, so the `close` of that file can report a failure.
const UNPACKED: Duration = Duration::from_secs(30);
/// Maximum number of inodes in each table of `Habits`.
const INODES_MAX: usize = 16_384;

#[derive(Clone, Copy, Debug, Default)]
struct Row {
    count: u32,
    last: Option<Instant>,
}

impl Row {
    fn add(&mut self, count: u32, now: Instant) -> u32 {
        let before = if self.last.is_some_and(|last| now < last + GAP_MAX) { self.count } else { 0 };
        *self = Self { count: before.saturating_add(count), last: Some(now) };
        self.count
    }
}

#[derive(Debug, Default)]
pub(super) struct Habits {
    changes: BTreeMap<InodeId, Row>,
    removals: Row,
    /// For each directory that a program is emptying, the last entry that the client has tried to take.
    taken_up_to: BTreeMap<InodeId, Cookie>,
    avoided_until: BTreeMap<InodeId, Instant>,
    paused_until: Option<Instant>,
    unpacked_until: Option<Instant>,
}

impl Habits {
    fn row(&mut self, inode: InodeId) -> &mut Row {
        if self.changes.len() >= INODES_MAX {
            self.changes.clear();
        }
        self.changes.entry(inode).or_default()
    }

    /// Counts a change of an inode. True if the inode is changed again and again.
    pub(super) fn changes(&mut self, inode: InodeId, now: Instant) -> bool {
        self.row(inode).add(1, now) > CHANGES_MIN
    }

    /// Notes a new directory, so that the client takes the directory at the first change in it.
    pub(super) fn made(&mut self, dir: InodeId, now: Instant) {
        self.row(dir).add(CHANGES_MIN, now);
    }

    /// Counts the removals in a row. True while a program seems to remove a tree.
    pub(super) fn removes(&mut self, is_removal: bool, now: Instant) -> bool {
        if !is_removal {
            self.removals = Row::default();
        }
        is_removal && self.removals.add(1, now) > REMOVALS_MIN
    }

    /// The cookie of the last entry of `dir` that the client has tried to take. The next files to take come
    /// after that entry; 0 means the start of the directory.
    pub(super) fn taken_up_to(&self, dir: InodeId) -> Cookie {
        self.taken_up_to.get(&dir).copied().unwrap_or(Cookie(0))
    }

    /// Notes the last entry of `dir` that the client tries to take. `last` is `None` if the client has
    /// reached the end of the directory.
    pub(super) fn takes_up_to(&mut self, dir: InodeId, last: Option<Cookie>) {
        if self.taken_up_to.len() >= INODES_MAX {
            self.taken_up_to.clear();
        }
        match last {
            Some(last) => self.taken_up_to.insert(dir, last),
            None => self.taken_up_to.remove(&dir),
        };
    }

    pub(super) fn avoid(&mut self, inode: InodeId, now: Instant) {
        self.avoid_until(inode, now + AVOIDED);
    }

    /// Notes that this client releases an inode for an update of its own. The client avoids the inode (does
    /// not take it for a while) only after the second release in a row. If one release were enough, the
    /// avoidance would spread. An update that needs an avoided inode releases all its other inodes, which
    /// would then be avoided too. For example, renaming an avoided file releases its directory, and linking a
    /// file into an avoided directory releases that file.
    pub(super) fn gave_up(&mut self, inode: InodeId, now: Instant) {
        let is_repeated = self.avoided_until.get(&inode).is_some_and(|until| now < *until + GAP_MAX);
        self.avoid_until(inode, if is_repeated { now + AVOIDED } else { now });
    }

    fn avoid_until(&mut self, inode: InodeId, until: Instant) {
        if self.avoided_until.len() >= INODES_MAX {
            self.avoided_until.clear();
        }
        self.avoided_until.insert(inode, until);
    }

    pub(super) fn pause(&mut self, now: Instant) {
        self.paused_until = Some(now + PAUSE);
    }

    pub(super) fn may_take(&self, inode: InodeId, now: Instant) -> bool {
        let until = self.paused_until.max(self.avoided_until.get(&inode).copied());
        inode != ROOT_INODE && until.is_none_or(|until| until <= now)
    }

    pub(super) fn stop_packing(&mut self, now: Instant) {
        self.unpacked_until = Some(now + UNPACKED);
    }

    pub(super) const fn resume_packing(&mut self) {
        self.unpacked_until = None;
    }

    pub(super) fn may_pack(&self, now: Instant) -> bool {
        self.unpacked_until.is_none_or(|until| until <= now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_inode_is_taken_again_unless_own_updates_need_it_twice_in_a_row() {
        let (mut habits, inode, now) = (Habits::default(), InodeId(7), crate::runtime::now());
        habits.gave_up(inode, now);
        assert!(habits.may_take(inode, now));
        let later = now + GAP_MAX;
        habits.gave_up(inode, later);
        assert!(habits.may_take(inode, later));
        habits.gave_up(inode, later);
        assert!(!habits.may_take(inode, later + GAP_MAX) && habits.may_take(inode, later + AVOIDED));
    }
}
