//! When the rewriter looks at a changed file, and when it crawls all files.
//!
//! Holds: changes that do not fit into memory, or that an earlier rewriter has seen, are found in the
//! namespace's queue of files. Where that is missing, they are left to a crawl.
//! Not here: clocks; methods take `now`.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::config::resources;
use crate::runtime::Instant;
use crate::types::InodeId;

/// Maximum number of changed files that are remembered: about 10 MiB.
const CHANGED_MAX: usize = 200_000;
/// A file that keeps changing is due anyway once `delay` times this factor has passed since its first change.
const RESTLESS: u32 = 10;
/// It is due sooner if its scan is cheap: after this time, or `delay`, or the same pause as a crawl.
const RESTLESS_MIN: Duration = Duration::from_mins(1);
/// The pause after a crawl is the time that the crawl spent reading the state, multiplied by this factor.
const CRAWL_REST: u32 = 100;
/// While space is short, a crawl waits no longer than this after the last one, apart from its rest.
const CRAWL_PAUSE: Duration = Duration::from_secs(5);

pub(super) struct ScanQueue {
    /// How long a file must be unchanged before it is looked at.
    pub(super) delay: Duration,
    /// The namespace queues changed files too.
    pub(super) is_backed: bool,
    /// The first and the last change of each file since it was looked at.
    changed: BTreeMap<InodeId, (Instant, Instant)>,
    /// The end of the pause for files whose scan was long.
    resting: BTreeMap<InodeId, Instant>,
    crawl_at: Option<Instant>,
    rests_until: Instant,
    crawled_at: Option<Instant>,
}

impl ScanQueue {
    pub(super) fn begin(delay: Duration, now: Instant) -> Self {
        Self {
            delay,
            is_backed: false,
            changed: BTreeMap::new(),
            resting: BTreeMap::new(),
            crawl_at: Some(now + delay),
            rests_until: now,
            crawled_at: None,
        }
    }

    pub(super) fn note_change(&mut self, file: InodeId, now: Instant) {
        if self.changed.len() < resources::fit(CHANGED_MAX) || self.is_changing(file) {
            self.changed.entry(file).or_insert((now, now)).1 = now;
        } else if !self.is_backed {
            self.want_crawl(now);
        }
    }

    /// When the next crawl is due, and the end of the rest before it.
    pub(super) const fn schedule(&self) -> (Option<Instant>, Instant) {
        (self.crawl_at, self.rests_until)
    }

    /// Takes over the schedule of another rewriter. The first one replaces the crawl at the start.
    pub(super) fn inherit(&mut self, due: Option<Instant>, rests_until: Instant, now: Instant) {
        let own = if self.is_backed { self.crawl_at } else { None };
        self.crawl_at = own.into_iter().chain(due.map(|at| at.max(now + self.delay))).min();
        self.rests_until = rests_until;
        self.is_backed = true;
    }

    pub(super) fn is_changing(&self, file: InodeId) -> bool {
        self.changed.contains_key(&file)
    }

    /// Takes out at most `limit` files that are due.
    pub(super) fn due_files(&mut self, limit: usize, now: Instant) -> Vec<InodeId> {
        let delay = self.delay;
        self.resting.retain(|_, until| now < *until);
        let resting = &self.resting;
        let due = self.changed.extract_if(.., |file, (first, last)| {
            now >= (*last + delay).min(*first + delay * RESTLESS)
                || (now >= *first + delay.max(RESTLESS_MIN) && !resting.contains_key(file))
        });
        due.take(limit).map(|(file, _)| file).collect()
    }

    /// Notes that the scan of `file` has read the state for the time `busy`.
    pub(super) fn scanned(&mut self, file: InodeId, busy: Duration, now: Instant) {
        if busy * CRAWL_REST > RESTLESS_MIN {
            self.resting.insert(file, now + busy * CRAWL_REST);
        }
    }

    /// Schedules a crawl because of an event that happened at `at`. The crawl is due `delay` after the event.
    /// If an earlier crawl is already scheduled, the event shares that crawl.
    pub(super) fn want_crawl(&mut self, at: Instant) {
        let at = at + self.delay;
        self.crawl_at = Some(self.crawl_at.map_or(at, |known| known.min(at)));
    }

    /// Makes a scheduled crawl due without the delay, because space is short.
    pub(super) fn hurry(&mut self, now: Instant) {
        if self.crawled_at.is_none_or(|at| now >= at + CRAWL_PAUSE) {
            self.crawl_at = self.crawl_at.map(|at| if at <= now + self.delay { at.min(now) } else { at });
        }
    }

    /// Makes a crawl due without the delay and the rest.
    pub(super) fn crawl_now(&mut self, now: Instant) {
        self.crawl_at = Some(now);
        self.end_rest(now);
    }

    pub(super) const fn cancel_crawl(&mut self) {
        self.crawl_at = None;
    }

    pub(super) fn end_rest(&mut self, now: Instant) {
        self.rests_until = self.rests_until.min(now);
    }

    /// True if a crawl is to begin now.
    pub(super) fn begins_crawl(&mut self, now: Instant) -> bool {
        self.crawl_at.take_if(|at| now >= (*at).max(self.rests_until)).is_some()
    }

    /// Notes that a crawl has ended. `busy` is the time that the crawl spent reading the state.
    pub(super) fn crawled(&mut self, busy: Duration, now: Instant) {
        self.rests_until = now + busy * CRAWL_REST;
        self.crawled_at = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_file_is_due_when_its_changes_stop_or_after_a_long_wait() {
        let start = crate::runtime::now();
        let mut scan_queue = ScanQueue::begin(2 * SECOND, start);
        scan_queue.note_change(InodeId(1), start);
        let mut due = Vec::new();
        for second in 0..30 {
            scan_queue.note_change(InodeId(2), start + second * SECOND);
            due.extend(scan_queue.due_files(9, start + second * SECOND).iter().map(|file| (second, file.0)));
        }
        assert_eq!(due, [(2, 1), (20, 2)]);
    }

    #[test]
    fn a_busy_file_is_due_each_minute_unless_its_scan_is_long() {
        let start = crate::runtime::now();
        let mut scan_queue = ScanQueue::begin(60 * SECOND, start);
        scan_queue.scanned(InodeId(2), SECOND, start);
        let mut due = Vec::new();
        for second in 0..130 {
            let now = start + second * SECOND;
            (1..=2).for_each(|file| scan_queue.note_change(InodeId(file), now));
            due.extend(scan_queue.due_files(9, now).iter().map(|file| (second, file.0)));
        }
        assert_eq!(due, [(60, 1), (100, 2), (121, 1)]);
    }

    #[test]
    fn an_idle_cluster_is_crawled_once_and_a_busy_one_after_a_rest() {
        let start = crate::runtime::now();
        let mut scan_queue = ScanQueue::begin(SECOND, start);
        let begins = |scan_queue: &mut ScanQueue| {
            Vec::from_iter((0..999).filter(|s| scan_queue.begins_crawl(start + *s * SECOND)))
        };
        assert_eq!(begins(&mut scan_queue), [1_u32]);
        scan_queue.crawled(3 * SECOND, start);
        scan_queue.want_crawl(start);
        assert_eq!(begins(&mut scan_queue), [300]);
        scan_queue.crawl_now(start);
        assert_eq!(begins(&mut scan_queue), [0]);
    }
}
