//! Guesses which inodes are worth taking: those that this client changes again and again, and that no other
//! client has needed lately.
//!
//! Taking an inode has a cost: one command in the raft log, and one request for the inode's records.
//! Holds: only speed depends on this file, not correctness. The caller passes the current time to the methods
//! as `now`.
//! Not here: the inodes that are taken ahead of a program (`crate::prefetch`).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use crate::runtime::{Backoff, Instant};
use crate::types::{InodeId, ROOT_INODE, Version};

/// When the client changes an inode several times in a row, it sends this many of the changes to the cluster
/// one by one. At the next change, it takes the inode.
const CHANGES_MIN: u32 = 3;
/// Two changes count as "in a row" if the second follows the first within this time.
const GAP_MAX: Duration = Duration::from_secs(1);
/// Holding an inode was worth a recall if the client has logged this many changes of it, over this time.
const WORTH_RECALL: (u32, Duration) = (8, Duration::from_millis(100));
/// After such a recall, the client leaves the inode to others for this long: enough for one look.
const AVOIDED_MIN: Duration = Duration::from_millis(25);
/// After any other recall, it waits twice as long as the last time, or at first this long. So if several
/// clients change the same inode in turn, they seldom have to wait for a recall.
const AVOIDED_FIRST: Duration = Duration::from_millis(1250);
/// The longest of these waits.
const AVOIDED: Duration = Duration::from_secs(5);
/// If a delegation ends because of recalls, or because taking inodes failed, the client takes no inode for
/// this long.
const PAUSE: Duration = Duration::from_secs(1);
/// If the client fails to store a shared block, it stops packing files for this long. Meanwhile each file is
/// stored by itself, so the `close` of that file can report a failure.
const UNPACKED: Duration = Duration::from_secs(30);
/// Maximum number of inodes in each table of `Heuristics`.
const INODES_MAX: usize = 16_384;

#[derive(Clone, Copy, Debug, Default)]
struct Streak {
    count: u32,
    last: Option<Instant>,
}

impl Streak {
    fn add(&mut self, count: u32, now: Instant) -> u32 {
        let before = if self.last.is_some_and(|last| now < last + GAP_MAX) { self.count } else { 0 };
        *self = Self { count: before.saturating_add(count), last: Some(now) };
        self.count
    }
}

#[derive(Debug, Default)]
pub(super) struct Heuristics {
    changes: BTreeMap<InodeId, Streak>,
    misses: BTreeMap<InodeId, Streak>,
    /// For delegated inodes: the number of logged changes, and the time of the first.
    logged: BTreeMap<InodeId, (u32, Instant)>,
    /// When an inode was given up, and for how long.
    avoided: BTreeMap<InodeId, (Instant, Duration)>,
    /// For directories with piggyback creates: the last known version, and the count of own changes then.
    versions: BTreeMap<InodeId, (Version, u32)>,
    /// When this client last noticed that others change a directory between its own creates.
    shared: BTreeMap<InodeId, Instant>,
    paused_until: Option<Instant>,
    unpacked_until: Option<Instant>,
}

/// The entry of an inode. A full table begins anew.
fn slot<T>(table: &mut BTreeMap<InodeId, T>, inode: InodeId) -> Entry<'_, InodeId, T> {
    if table.len() >= INODES_MAX {
        table.clear();
    }
    table.entry(inode)
}

impl Heuristics {
    fn streak(&mut self, inode: InodeId) -> &mut Streak {
        slot(&mut self.changes, inode).or_default()
    }

    /// Counts a change of an inode. True if the inode is changed again and again.
    pub(super) fn changes(&mut self, inode: InodeId, now: Instant) -> bool {
        self.streak(inode).add(1, now) > CHANGES_MIN
    }

    /// True if the inode is changed again and again, and the client may have a delegation.
    pub(super) fn is_busy(&self, inode: InodeId, now: Instant) -> bool {
        self.changes.get(&inode).is_some_and(|streak| streak.count > CHANGES_MIN)
            && self.paused_until.is_none_or(|until| until <= now)
    }

    /// Notes the version of a directory after a create. While others change it too, a take would only be
    /// recalled.
    pub(super) fn saw_version(&mut self, dir: InodeId, version: Version, now: Instant) {
        let new = (version, self.streak(dir).count);
        let (before, count) = std::mem::replace(slot(&mut self.versions, dir).or_insert(new), new);
        if new.1.wrapping_sub(count) == 1 && version.0.saturating_sub(before.0) > 1 {
            *slot(&mut self.shared, dir).or_insert(now) = now;
        }
    }

    /// Notes a new directory, so that the client takes the directory at the first change in it.
    pub(super) fn made(&mut self, dir: InodeId, now: Instant) {
        self.streak(dir).add(CHANGES_MIN, now);
    }

    /// Counts a change of an inode that is not delegated. True for the first in a row.
    pub(super) fn misses_first(&mut self, inode: InodeId, now: Instant) -> bool {
        slot(&mut self.misses, inode).or_default().add(1, now) == 1
    }

    /// Counts a change of a delegated inode.
    pub(super) fn logged(&mut self, inode: InodeId, now: Instant) {
        let (count, _) = slot(&mut self.logged, inode).or_insert((0, now));
        *count = count.saturating_add(1);
    }

    /// Notes that another client needs a delegated inode. True if holding it was worth the recall.
    pub(super) fn recalled(&mut self, inode: InodeId, now: Instant) -> bool {
        let was_worth = self
            .logged
            .get(&inode)
            .is_some_and(|(count, since)| *count >= WORTH_RECALL.0 && now >= *since + WORTH_RECALL.1);
        let longer = self
            .avoided
            .get(&inode)
            .map_or(AVOIDED_FIRST, |(_, span)| Backoff::new(AVOIDED_MIN, AVOIDED).after(*span));
        self.avoid_for(inode, now, if was_worth { AVOIDED_MIN } else { longer });
        was_worth
    }

    /// Notes that a release is durable. Only now does the time of the other clients begin.
    pub(super) fn released(&mut self, inode: InodeId, now: Instant) {
        self.avoided.entry(inode).and_modify(|(since, _)| *since = now);
    }

    pub(super) fn has_given_up(&self, inode: InodeId, now: Instant) -> bool {
        self.avoided.get(&inode).is_some_and(|(since, _)| now < *since + AVOIDED)
    }

    pub(super) fn avoid(&mut self, inode: InodeId, now: Instant) {
        self.avoid_for(inode, now, AVOIDED);
    }

    /// Notes that this client releases an inode for an update of its own. The client avoids the inode (does
    /// not take it for a while) only after the second release in a row. If one release were enough, the
    /// avoidance would spread. An update that needs an avoided inode releases all its other inodes, which
    /// would then be avoided too. For example, renaming an avoided file releases its directory, and linking a
    /// file into an avoided directory releases that file.
    pub(super) fn gave_up(&mut self, inode: InodeId, now: Instant) {
        let is_repeated = self.avoided_until(inode).is_some_and(|until| now < until + GAP_MAX);
        self.avoid_for(inode, now, if is_repeated { AVOIDED } else { Duration::ZERO });
    }

    fn avoid_for(&mut self, inode: InodeId, now: Instant, span: Duration) {
        self.logged.remove(&inode);
        *slot(&mut self.avoided, inode).or_insert((now, span)) = (now, span);
    }

    fn avoided_until(&self, inode: InodeId) -> Option<Instant> {
        self.avoided.get(&inode).map(|(since, span)| *since + *span)
    }

    pub(super) fn pause(&mut self, now: Instant) {
        self.paused_until = Some(now + PAUSE);
    }

    pub(super) fn may_take(&self, inode: InodeId, now: Instant) -> bool {
        let shared_until = self.shared.get(&inode).map(|at| *at + WORTH_RECALL.1);
        let until = self.paused_until.max(self.avoided_until(inode)).max(shared_until);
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
    fn a_look_costs_a_moment_and_a_rival_gets_more_and_more_time() {
        let (mut heuristics, inode, start) = (Heuristics::default(), InodeId(7), crate::runtime::now());
        (0..WORTH_RECALL.0).for_each(|_| heuristics.logged(inode, start));
        let now = start + WORTH_RECALL.1;
        assert!(heuristics.recalled(inode, now) && heuristics.may_take(inode, now + AVOIDED_MIN));
        assert!((0..9).all(|_| !heuristics.recalled(inode, now)));
        assert_eq!(heuristics.avoided_until(inode), Some(now + AVOIDED));
    }

    #[test]
    fn an_inode_is_taken_again_unless_own_updates_need_it_twice_in_a_row() {
        let (mut heuristics, inode, now) = (Heuristics::default(), InodeId(7), crate::runtime::now());
        heuristics.gave_up(inode, now);
        assert!(heuristics.may_take(inode, now));
        let later = now + GAP_MAX;
        heuristics.gave_up(inode, later);
        assert!(heuristics.may_take(inode, later));
        heuristics.gave_up(inode, later);
        assert!(!heuristics.may_take(inode, later + GAP_MAX) && heuristics.may_take(inode, later + AVOIDED));
    }
}
