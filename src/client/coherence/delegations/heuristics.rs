//! Guesses which inodes are worth taking: those that this client changes again and again, and that no other
//! client has needed lately.
//!
//! Taking an inode has a cost: one command in the raft log, and one request for the inode's records. And if
//! the holder dies, the inode is blocked until the session ends, a directory with all paths through it. So
//! the client holds a directory that it has not just made only while changes of it come quickly.
//! Holds: only speed depends on this file, not correctness. The caller passes the current time to the methods
//! as `now`.
//! Not here: the inodes that are taken ahead of a program (`crate::prefetch`).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use crate::runtime::{Backoff, Instant, cache};
use crate::types::{FileKind, InodeId, ROOT_INODE, Version};

/// When the client changes an inode several times in a row, it sends this many of the changes to the cluster
/// one by one. At the next change, it takes the inode.
const CHANGES_MIN: u32 = 3;
/// Two changes count as "in a row" if the second follows the first within this time.
const GAP_MAX: Duration = Duration::from_secs(1);
/// A change comes "quickly" if it follows the last one within this time, plus that of [`UPDATES_PER_FILE`]
/// updates. A slower program hardly waits for the cluster, so write-back would not speed it up.
const QUICK_GAP: Duration = Duration::from_millis(100);
/// How many updates a program may send for one file, between two changes of its directory.
const UPDATES_PER_FILE: u32 = 6;
/// An old directory stays while it has this many changes in the time of as many quick ones.
const KEPT_CHANGES: u32 = 10;
/// Replaces [`CHANGES_MIN`] for a directory that was taken in vain. An editor makes fewer to save a file.
const WARY_CHANGES_MIN: u32 = 16;
/// A directory counts as new for this long after the client has made it.
const NEW_FOR: Duration = Duration::from_secs(10);
/// Time between two searches for taken inodes that are not worth holding.
const REVIEW_PERIOD: Duration = Duration::from_millis(250);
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
    fn add(&mut self, count: u32, gap_max: Duration, now: Instant) -> u32 {
        let before = if self.last.is_some_and(|last| now < last + gap_max) { self.count } else { 0 };
        *self = Self { count: before.saturating_add(count), last: Some(now) };
        self.count
    }
}

/// A period in which a taken inode must prove that it is worth holding.
#[derive(Clone, Copy, Debug)]
struct Trial {
    since: Instant,
    change_count: u32,
    /// True if the inode has passed an earlier trial.
    has_paid: bool,
}

#[derive(Debug, Default)]
pub(super) struct Heuristics {
    changes: BTreeMap<InodeId, Streak>,
    quick_changes: BTreeMap<InodeId, Streak>,
    misses: BTreeMap<InodeId, Streak>,
    /// The misses of all inodes that came quickly.
    quick_misses: Streak,
    /// How long the latest updates took that were sent by themselves.
    update_times: [Option<Duration>; 3],
    /// When the client made a directory.
    made: BTreeMap<InodeId, Instant>,
    trials: BTreeMap<InodeId, Trial>,
    next_review: Option<Instant>,
    /// Directories that were taken after quick changes, and had hardly any more.
    taken_in_vain: BTreeMap<InodeId, Instant>,
    /// For delegated inodes: the number of logged changes, and the time of the first.
    logged: BTreeMap<InodeId, (u32, Instant)>,
    /// When an inode was given up, and for how long.
    avoided: BTreeMap<InodeId, (Instant, Duration)>,
    /// For directories with piggyback creates: the last known version, and the count of own changes then.
    versions: BTreeMap<InodeId, (Version, u32)>,
    /// When this client last noticed that others change a directory between its own creates.
    shared: BTreeMap<InodeId, Instant>,
    paused_until: Option<Instant>,
    /// True once the client has left the write-back mode for good.
    pub(super) has_stopped: bool,
    unpacked_until: Option<Instant>,
}

/// The entry of an inode. A full table keeps the entries with the highest `rank`.
fn slot<T, R: Ord>(
    table: &mut BTreeMap<InodeId, T>,
    inode: InodeId,
    rank: impl Fn(&T) -> R,
) -> Entry<'_, InodeId, T> {
    cache::evict_half(table, INODES_MAX, rank);
    table.entry(inode)
}

impl Heuristics {
    fn streak(&mut self, inode: InodeId) -> &mut Streak {
        slot(&mut self.changes, inode, |streak| streak.last).or_default()
    }

    /// See [`QUICK_GAP`]. The shortest update counts, because the others may have waited for a recall.
    fn quick_gap(&self) -> Duration {
        let update_time = self.update_times.into_iter().flatten().min().unwrap_or_default();
        GAP_MAX.min(QUICK_GAP + update_time * UPDATES_PER_FILE)
    }

    fn is_new(&self, dir: InodeId, now: Instant) -> bool {
        self.made.get(&dir).is_some_and(|at| now < *at + NEW_FOR)
    }

    /// Notes how long an update took that was sent by itself.
    pub(super) fn sent(&mut self, took: Duration) {
        self.update_times.rotate_right(1);
        self.update_times[0] = Some(took);
    }

    /// Counts an append to a file. True if the file is worth taking.
    pub(super) fn appends(&mut self, file: InodeId, now: Instant) -> bool {
        self.streak(file).add(1, GAP_MAX, now) > CHANGES_MIN
    }

    /// Counts a change of a name. True if the directory is worth taking.
    pub(super) fn changes(&mut self, dir: InodeId, now: Instant) -> bool {
        let is_repeated = self.streak(dir).add(1, GAP_MAX, now) > CHANGES_MIN;
        let gap = self.quick_gap();
        let needed = if self.taken_in_vain.contains_key(&dir) { WARY_CHANGES_MIN } else { CHANGES_MIN };
        let is_quick =
            slot(&mut self.quick_changes, dir, |streak| streak.last).or_default().add(1, gap, now) > needed;
        is_quick || (is_repeated && self.is_new(dir, now))
    }

    /// Notes that an inode has joined the delegation.
    pub(super) fn took(&mut self, inode: InodeId, now: Instant) {
        if !self.is_new(inode, now) {
            let trial = Trial { since: now, change_count: 0, has_paid: false };
            *slot(&mut self.trials, inode, |trial| trial.since).or_insert(trial) = trial;
        }
    }

    /// The taken inodes that are not worth holding: old directories that change only now and then, and files
    /// that have not changed at all. `kind_of` knows the inodes that are still delegated.
    pub(super) fn review(
        &mut self,
        kind_of: impl Fn(InodeId) -> Option<FileKind>,
        now: Instant,
    ) -> Vec<InodeId> {
        let mut idle = Vec::new();
        let period = self.quick_gap() * KEPT_CHANGES;
        if self.next_review.is_some_and(|next| now < next) {
            return idle;
        }
        self.next_review = Some(now + REVIEW_PERIOD);
        // While an old directory is busy, its entries may be needed in any order.
        let is_running =
            self.trials.values().any(|trial| trial.has_paid || trial.change_count >= KEPT_CHANGES);
        self.trials.retain(|inode, trial| {
            if now < trial.since + period {
                return true;
            }
            match kind_of(*inode) {
                Some(FileKind::Dir) if trial.change_count >= KEPT_CHANGES => {
                    *trial = Trial { since: now, change_count: 0, has_paid: true };
                    self.taken_in_vain.remove(inode);
                    return true;
                }
                Some(FileKind::Dir) => {
                    let streak = self.quick_changes.remove(inode).unwrap_or_default();
                    if !trial.has_paid && streak.count > CHANGES_MIN {
                        slot(&mut self.taken_in_vain, *inode, |at| *at).or_insert(now);
                    }
                    idle.push(*inode);
                }
                Some(_) if trial.change_count == 0 && is_running => return true,
                Some(_) if trial.change_count == 0 => idle.push(*inode),
                Some(_) | None => {}
            }
            false
        });
        idle
    }

    /// True if the inode is changed again and again, and the client may have a delegation.
    pub(super) fn is_busy(&self, inode: InodeId, now: Instant) -> bool {
        self.changes.get(&inode).is_some_and(|streak| streak.count > CHANGES_MIN)
            && !self.has_stopped
            && self.paused_until.is_none_or(|until| until <= now)
    }

    /// Notes the version of a directory after a create. While others change it too, a take would only be
    /// recalled.
    pub(super) fn saw_version(&mut self, dir: InodeId, version: Version, now: Instant) {
        let new = (version, self.streak(dir).count);
        let (before, count) =
            std::mem::replace(slot(&mut self.versions, dir, |(_, count)| *count).or_insert(new), new);
        if new.1.wrapping_sub(count) == 1 && version.0.saturating_sub(before.0) > 1 {
            *slot(&mut self.shared, dir, |at| *at).or_insert(now) = now;
        }
    }

    /// Notes a new directory, so that the client takes the directory at the first change in it.
    pub(super) fn made(&mut self, dir: InodeId, now: Instant) {
        self.streak(dir).add(CHANGES_MIN, GAP_MAX, now);
        slot(&mut self.made, dir, |at| *at).or_insert(now);
    }

    /// Counts a change of an inode that is not delegated. True for the first in a row.
    pub(super) fn misses_first(&mut self, inode: InodeId, now: Instant) -> bool {
        slot(&mut self.misses, inode, |streak| streak.last).or_default().add(1, GAP_MAX, now) == 1
    }

    /// Counts a miss of any inode. True if the latest misses came quickly.
    pub(super) fn misses_quickly(&mut self, now: Instant) -> bool {
        let gap = self.quick_gap();
        self.quick_misses.add(1, gap, now) > CHANGES_MIN
    }

    /// Counts a change of a delegated inode.
    pub(super) fn logged(&mut self, inode: InodeId, now: Instant) {
        let (count, _) = slot(&mut self.logged, inode, |logged| *logged).or_insert((0, now));
        *count = count.saturating_add(1);
        if let Some(trial) = self.trials.get_mut(&inode) {
            trial.change_count = trial.change_count.saturating_add(1);
        }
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
        *slot(&mut self.avoided, inode, |(since, _)| *since).or_insert((now, span)) = (now, span);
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
        inode != ROOT_INODE && !self.has_stopped && until.is_none_or(|until| until <= now)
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
    fn an_old_directory_needs_changes_that_are_quick_for_the_link() {
        let ms = Duration::from_millis;
        let dir = InodeId(7);
        let start = crate::runtime::now();
        for (update_ms, gap_ms, is_new, is_taken) in
            [(2, 20, false, true), (2, 500, false, false), (2, 500, true, true), (100, 500, false, true)]
        {
            let mut heuristics = Heuristics::default();
            [update_ms, 900].into_iter().for_each(|took| heuristics.sent(ms(took)));
            if is_new {
                heuristics.made(dir, start);
            }
            let taken = (0..9).any(|n| heuristics.changes(dir, start + ms(gap_ms * n)));
            assert_eq!(taken, is_taken, "{update_ms} {gap_ms} {is_new}");
        }
    }

    #[test]
    fn a_look_costs_a_moment_and_a_rival_gets_more_and_more_time() {
        let mut heuristics = Heuristics::default();
        let inode = InodeId(7);
        let start = crate::runtime::now();
        (0..WORTH_RECALL.0).for_each(|_| heuristics.logged(inode, start));
        let now = start + WORTH_RECALL.1;
        assert!(heuristics.recalled(inode, now) && heuristics.may_take(inode, now + AVOIDED_MIN));
        assert!((0..9).all(|_| !heuristics.recalled(inode, now)));
        assert_eq!(heuristics.avoided_until(inode), Some(now + AVOIDED));
    }

    #[test]
    fn an_inode_is_taken_again_unless_own_updates_need_it_twice_in_a_row() {
        let mut heuristics = Heuristics::default();
        let inode = InodeId(7);
        let now = crate::runtime::now();
        heuristics.gave_up(inode, now);
        assert!(heuristics.may_take(inode, now));
        let later = now + GAP_MAX;
        heuristics.gave_up(inode, later);
        assert!(heuristics.may_take(inode, later));
        heuristics.gave_up(inode, later);
        assert!(!heuristics.may_take(inode, later + GAP_MAX) && heuristics.may_take(inode, later + AVOIDED));
    }
}
