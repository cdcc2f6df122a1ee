//! Follows programs through directories, and decides how far the client works ahead of them.
//!
//! A client has three prefetchers: for names, for small contents, and for the inodes that it takes. A *miss*
//! is a call that has to wait for the cluster. After a few misses in a row, each miss also fetches the next
//! entries of its directory, and in a walk those of the next directories. Fetching costs credit, which
//! misses and the use of fetched entries earn. So the effort for wrong guesses is bounded by the real work.
//!
//! Holds: only speed depends on this file. Methods take `now`. (Decision 0046.)
//! Not here: requests (`core/prefetch`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;

use crate::runtime::{Instant, cache};
use crate::types::{Cookie, InodeId};

/// A run ends after this time without a miss or a use.
const GAP_MAX: Duration = Duration::from_secs(2);
/// The first misses of a run fetch only what they need.
const MISSES_MIN: u64 = 3;
/// A directory that no program has listed needs two misses, and one more for this many names.
const NAMES_PER_MISS: u64 = 256;
/// git and rsync go through a tree by a list of their own. So a directory counts as listed, with all below
/// it, after misses in this many of its subdirectories.
const BRANCHES_MIN: u32 = 4;
/// That holds for misses in directories of at most this many names. A larger one fills a request by itself,
/// and its neighbours may belong to the workers of other machines.
const SMALL_DIR_MAX: u64 = 64;
/// Most credit that one miss spends; an entry costs at least 1. With the inodes that an update needs itself,
/// this many fit into one take.
const WINDOW_MAX: i64 = 500;
/// Less credit than this is not worth a request.
const WINDOW_MIN: i64 = 8;
/// What a miss or a use earns for the directory of a miss, and for other directories.
const NEAR_GAIN: i64 = 32;
const FAR_GAIN: i64 = 3;
/// A run stops working ahead when it has spent this much on entries that nobody has used.
const WASTE_MAX: i64 = 8192;
/// After this time, a finished directory may be fetched again.
const FINISHED: Duration = Duration::from_secs(10);
/// The pause after another client has needed an entry that was fetched in vain.
const PAUSE: Duration = Duration::from_secs(5);
/// Maximum number of inodes in each table.
pub(crate) const INODES_MAX: usize = 16_384;

/// A call that has to wait for the cluster.
pub(crate) struct Miss {
    /// The directory of the call, followed by the directories above it.
    pub(crate) path: Vec<InodeId>,
    /// How many directories at the start of `path` were listed lately.
    pub(crate) listed_count: usize,
    /// The number of names in the directory.
    pub(crate) size: u64,
    /// How long the last miss may have waited for slow servers. That time does not end a run.
    pub(crate) delay: Duration,
}

/// What a miss may fetch.
#[derive(Debug)]
pub(crate) struct PrefetchWindow {
    dir: InodeId,
    /// The directories of the miss's path that a program seems to walk through; empty if it is no walk.
    walked: Vec<InodeId>,
    is_listed: bool,
    left: i64,
}

impl PrefetchWindow {
    pub(crate) const fn is_walk(&self) -> bool {
        !self.walked.is_empty()
    }

    pub(crate) const fn is_spent(&self) -> bool {
        self.left <= 0
    }
}

/// A directory, the cookie before a page, and the number of entries.
pub(crate) type PrefetchPage = (InodeId, Cookie, u32);

#[derive(Debug, Default)]
pub(crate) struct Prefetcher {
    run: Mutex<Run>,
    /// Held while a window is fetched.
    pub(crate) turn: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct Run {
    /// The last miss or use. A pause is a run that does nothing, with this moment in the future.
    last: Option<Instant>,
    is_paused: bool,
    miss_count: u64,
    use_count: u64,
    near_credit: i64,
    far_credit: i64,
    waste: i64,
    /// The directories that are in the paths of all misses.
    common: Vec<InodeId>,
    dirs: BTreeMap<InodeId, Progress>,
    /// The directories that a walk will reach, with their sizes; the next one first.
    coming: VecDeque<(InodeId, u64)>,
    /// Fetched entries, with their cost.
    unused: BTreeMap<InodeId, i64>,
    /// Entries that the client has lost before their use. The run is past their pages.
    lost: Vec<InodeId>,
}

#[derive(Debug, Default)]
struct Progress {
    /// The last miss or page.
    seen: Option<Instant>,
    miss_count: u64,
    /// True after a miss in or below the directory.
    is_entered: bool,
    /// The number of subdirectories that are entered.
    branch_count: u32,
    after: u64,
    finished: Option<Instant>,
    /// Whether the entries so far were fetched with the subdirectories among them.
    with_dirs: Option<bool>,
}

impl Run {
    fn earn(&mut self, worth: i64, now: Instant) {
        self.last = Some(now);
        self.near_credit = (self.near_credit + NEAR_GAIN * worth).min(WASTE_MAX);
        self.far_credit = (self.far_credit + FAR_GAIN * worth).min(2 * WINDOW_MAX);
    }

    /// Notes a miss in a small directory. Returns how many directories of its path count as listed.
    fn enter(&mut self, path: &[InodeId]) -> usize {
        let mut is_new = false;
        let mut listed_count = 0;
        for (count, dir) in (1..).zip(path) {
            let progress = self.dirs.entry(*dir).or_default();
            progress.branch_count += u32::from(is_new);
            is_new = !std::mem::replace(&mut progress.is_entered, true);
            if progress.branch_count >= BRANCHES_MIN {
                listed_count = count;
            }
        }
        listed_count
    }

    /// Where the next page of a directory begins.
    fn rest_of(&self, dir: InodeId, now: Instant) -> Option<Cookie> {
        let Some(progress) = self.dirs.get(&dir) else { return Some(Cookie(0)) };
        progress.finished.is_none_or(|at| now >= at + FINISHED).then_some(Cookie(progress.after))
    }
}

impl Prefetcher {
    /// Counts a miss. `None`: it should fetch nothing more.
    pub(crate) fn miss(
        &self,
        Miss { mut path, listed_count, size, delay }: Miss,
        now: Instant,
    ) -> Option<PrefetchWindow> {
        let mut run = self.run.lock();
        let dir = *path.first()?;
        if run.last.is_none_or(|last| now >= last + GAP_MAX + delay) {
            *run = Run { common: path.clone(), ..Run::default() };
        }
        if run.is_paused {
            return None;
        }
        cache::evict_half(&mut run.dirs, INODES_MAX, |dir| dir.seen);
        run.earn(1, now);
        run.miss_count += 1;
        // Misses slowly make up for waste, so that a later program of an endless run gets its chance.
        run.waste = (run.waste - i64::from(run.miss_count.is_multiple_of(16))).max(0);
        run.common.retain(|above| path.contains(above));
        let listed_count = listed_count.max(if size <= SMALL_DIR_MAX { run.enter(&path) } else { 0 });
        let progress = run.dirs.entry(dir).or_default();
        progress.miss_count += 1;
        progress.seen = Some(now);
        let here = progress.miss_count;
        let is_listed = listed_count > 0;
        if run.miss_count <= MISSES_MIN || !(is_listed || here >= 2 + size / NAMES_PER_MISS) {
            return None;
        }
        // A walk has misses in several directories, and stays below the directory that contains them all.
        let top = path.iter().position(|above| run.common.contains(above)).unwrap_or(0);
        path.truncate(if here < run.miss_count { listed_count.min(top + 1) } else { 0 });
        let left = run.near_credit.min(WASTE_MAX - run.waste).min(WINDOW_MAX);
        (left >= WINDOW_MIN).then_some(PrefetchWindow { dir, walked: path, is_listed, left })
    }

    /// True if the window should include subdirectories: in a walk, and from the first miss on one. If they
    /// were passed over until then, the directory begins again.
    pub(crate) fn includes_dirs(&self, window: &PrefetchWindow, misses_dir: bool) -> bool {
        let mut run = self.run.lock();
        let progress = run.dirs.entry(window.dir).or_default();
        if misses_dir && progress.with_dirs.replace(true) == Some(false) {
            progress.after = 0;
            progress.finished = None;
        }
        window.is_walk() || *progress.with_dirs.get_or_insert(false)
    }

    /// The pages to look at next: the rest of the miss's directory, then the directories that were seen
    /// below and beside it, then the rest of those above it.
    pub(crate) fn pages(&self, window: &mut PrefetchWindow, now: Instant) -> Vec<PrefetchPage> {
        let run = &mut *self.run.lock();
        let own = run.rest_of(window.dir, now);
        if own.is_none() {
            window.left = if window.is_walk() { window.left.min(run.far_credit) } else { 0 };
        }
        let Ok(mut room) = u32::try_from(window.left) else { return Vec::new() };
        if window.left < WINDOW_MIN {
            return Vec::new();
        }
        if let Some(after) = own {
            return vec![(window.dir, after, room)];
        }
        let mut pages = Vec::new();
        let mut seen = BTreeSet::new();
        while room > 0
            && let Some((dir, size)) = run.coming.pop_front()
        {
            if let Some(after) = run.rest_of(dir, now)
                && seen.insert(dir)
            {
                let limit = u32::try_from(size).unwrap_or(room).clamp(1, room);
                room -= limit;
                pages.push((dir, after, limit));
            }
        }
        if pages.is_empty() {
            pages.extend(window.walked.iter().find_map(|dir| Some((*dir, run.rest_of(*dir, now)?, room))));
        }
        pages
    }

    /// Pays for an entry, or for work that no use will pay back.
    pub(crate) fn spend(&self, window: &mut PrefetchWindow, entry: Option<InodeId>, cost: u64) {
        let mut run = self.run.lock();
        let cost = i64::try_from(cost).unwrap_or(WINDOW_MAX).min(WINDOW_MAX);
        window.left -= cost;
        run.near_credit -= cost;
        run.far_credit = (run.far_credit - cost).max(-WASTE_MAX);
        run.waste += cost;
        cache::evict_half(&mut run.unused, INODES_MAX, |cost| *cost);
        run.unused.extend(entry.map(|entry| (entry, cost)));
    }

    /// Notes that a directory is done up to a cookie, or with `None` to its end.
    pub(crate) fn passed(&self, dir: InodeId, after: Option<Cookie>, now: Instant) {
        let mut run = self.run.lock();
        let progress = run.dirs.entry(dir).or_default();
        progress.seen = Some(now);
        (progress.after, progress.finished) = after.map_or((0, Some(now)), |after| (after.0, None));
    }

    /// Notes that the client no longer has the fetched entries.
    pub(crate) fn lose_unused(&self) {
        let run = &mut *self.run.lock();
        run.lost = run.unused.keys().copied().collect();
    }

    /// The lost entries that fit into the window. They cost no credit, because they are paid for.
    pub(crate) fn take_lost(&self, window: &mut PrefetchWindow) -> Vec<InodeId> {
        let mut run = self.run.lock();
        let mut entries = Vec::new();
        while !window.is_spent()
            && let Some(entry) = run.lost.pop()
        {
            if let Some(cost) = run.unused.get(&entry) {
                window.left -= cost;
                entries.push(entry);
            }
        }
        entries
    }

    /// Notes the directories that a walk would enter next, with their sizes.
    pub(crate) fn expect(&self, window: &PrefetchWindow, dirs: Vec<(InodeId, u64)>) {
        if window.is_listed {
            let coming = &mut self.run.lock().coming;
            dirs.into_iter().rev().for_each(|dir| coming.push_front(dir));
            coming.truncate(INODES_MAX);
        }
    }

    /// Notes that a program uses these inodes.
    pub(crate) fn used(&self, inodes: impl IntoIterator<Item = InodeId>, now: Instant) {
        let mut run = self.run.lock();
        for inode in inodes {
            if let Some(cost) = run.unused.remove(&inode) {
                run.earn(cost, now);
                run.use_count += 1;
                run.waste = (run.waste - FAR_GAIN * cost).max(0);
            }
        }
    }

    /// True during a run in which most calls have found their entries fetched.
    pub(crate) fn pays(&self, now: Instant) -> bool {
        let run = self.run.lock();
        run.use_count > run.miss_count && run.last.is_some_and(|last| now < last + GAP_MAX)
    }

    /// Notes that another client needs an inode. If the inode was fetched in vain, the prefetcher pauses.
    pub(crate) fn disturbed(&self, inode: InodeId, now: Instant) {
        let mut run = self.run.lock();
        if run.unused.contains_key(&inode) {
            *run = Run { last: Some(now + (PAUSE - GAP_MAX)), is_paused: true, ..Run::default() };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn miss(
        prefetcher: &Prefetcher,
        path: &[u64],
        listed_count: usize,
        size: u64,
        now: Instant,
    ) -> Option<PrefetchWindow> {
        prefetcher.miss(
            Miss {
                path: path.iter().copied().map(InodeId).collect(),
                listed_count,
                size,
                delay: Duration::ZERO,
            },
            now,
        )
    }

    #[test]
    fn a_thousand_files_of_a_million_pay_for_themselves_alone() {
        let prefetcher = Prefetcher::default();
        let now = crate::runtime::now();
        assert!((0..1000).all(|_| miss(&prefetcher, &[2], 0, 1_000_000, now).is_none()));
    }

    #[test]
    fn misses_in_several_small_directories_are_a_walk_without_a_listing() {
        for (size, walked) in
            [(SMALL_DIR_MAX, Some(vec![InodeId(13), InodeId(3)])), (SMALL_DIR_MAX + 1, None)]
        {
            let prefetcher = Prefetcher::default();
            let now = crate::runtime::now();
            assert!((10..13).all(|dir| miss(&prefetcher, &[dir, 3, 2], 0, size, now).is_none()));
            assert_eq!(miss(&prefetcher, &[13, 3, 2], 0, size, now).map(|window| window.walked), walked);
        }
    }

    #[test]
    fn wrong_guesses_are_bounded() {
        let prefetcher = Prefetcher::default();
        let now = crate::runtime::now();
        let mut spent = 0;
        for _ in 0..16_000 {
            if let Some(mut window) = miss(&prefetcher, &[2], 1, 1_000_000, now) {
                let cost = window.left;
                prefetcher.spend(&mut window, None, cost.unsigned_abs());
                spent += cost;
            }
        }
        assert!((WASTE_MAX..=WASTE_MAX + 1000).contains(&spent), "{spent}");
    }

    #[test]
    fn a_walk_stays_in_its_tree_and_pauses_for_other_clients() {
        let prefetcher = Prefetcher::default();
        let now = crate::runtime::now();
        assert!(
            (0..9).filter_map(|_| miss(&prefetcher, &[4, 3, 2], 3, 9, now)).all(|window| !window.is_walk())
        );
        let mut window = miss(&prefetcher, &[5, 3, 2], 3, 9, now).unwrap();
        assert_eq!(window.walked, [InodeId(5), InodeId(3)]);
        prefetcher.spend(&mut window, Some(InodeId(7)), 1);
        prefetcher.disturbed(InodeId(7), now);
        assert!((0..9).all(|_| miss(&prefetcher, &[5], 1, 9, now + GAP_MAX).is_none()));
        assert!((0..9).any(|_| miss(&prefetcher, &[5], 1, 9, now + PAUSE).is_some()));
    }
}
