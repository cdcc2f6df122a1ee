//! What covers the kernel's pages of one file, and how they are taken away while programs go on using them.
//!
//! A drop waits for pages that are being filled, and programs fill dropped pages again at once. So a
//! *revocation* holds new fills back, and drops in passes:
//!
//! ```text
//! drop all ── stands still? ── let the held fills in its way pass, under the old cover ── drop these too
//! ```
//!
//! A held read proves that its pages are gone, so the next pass leaves them out.
//! Holds: when a revocation returns, the kernel has no page with contents, and gets none until the result is
//! dropped. (Decision 0118.)
//! Not here: getting a lease or a claim (`kernel/page_covers`).

use std::ops::Range;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, oneshot};

use super::mapped_writes::around;
use crate::fuse::{Errno, Notifier};
use crate::runtime::{self, Backoff, Instant};

/// How long a drop may stand still before fills pass. It grows, so that a long drop is not chased by them.
const GRACE: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(64));
/// Claimed pages stay at least this long after the first fill, so that its program gets to use them.
const TURN: Duration = Duration::from_millis(10);
/// Longest wait for that fill.
const FIRST_FILL_MAX: Duration = Duration::from_secs(5);
const WHOLE: Range<u64> = 0..u64::MAX;

/// What keeps other clients from changing a file behind the kernel's pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::fs) enum Cover {
    /// The lease of the file, as far as the client has it. No program can change these pages.
    Lease,
    /// The claim with this number.
    Claim(u64),
    /// Nothing covers all pages, and programs may have changed some.
    Mixed,
    /// As `Mixed`, for pages from the previous program of the mount. What they show is unknown.
    Inherited,
}

/// How a fill goes on.
#[derive(Debug)]
pub(in crate::fs) enum Turn {
    /// It needs a cover, and then [`Fills::admit`] with this number.
    Open(u64),
    /// A revocation lets it pass.
    Passes,
    /// It reads ahead beyond the claim that is being revoked.
    Refused,
}

#[derive(Debug, Default)]
pub(in crate::fs) struct Fills {
    /// The way to the kernel, and the node of the file.
    kernel: OnceLock<(Notifier, u64)>,
    state: Mutex<State>,
    revocation: Arc<tokio::sync::Mutex<()>>,
    storer_count: AtomicUsize,
    fill_count: AtomicUsize,
    write_back_count: AtomicUsize,
    probe_count: AtomicUsize,
}

#[derive(Debug, Default)]
struct State {
    /// `None` if the kernel has no pages.
    cover: Option<Cover>,
    /// Where the pages are: the ranges of their claim, or else the whole file.
    scope: Vec<Range<u64>>,
    /// Rises whenever a cover ends, so that a fill notices if its own is outdated.
    epoch: u64,
    /// When the first of the pages was filled.
    filled: Option<Instant>,
    is_revoking: bool,
    held: Vec<Held>,
    /// What was filled since the current pass began.
    refilled: Vec<Range<u64>>,
    /// How many write-backs have arrived.
    written_back: u64,
}

#[derive(Debug)]
struct Held {
    range: Range<u64>,
    is_read: bool,
    pass: oneshot::Sender<Turn>,
}

/// A revocation. Fills go on when it is dropped.
pub(in crate::fs) struct Revoked {
    fills: Arc<Fills>,
    _alone: OwnedMutexGuard<()>,
}

/// Counts as one in a counter of [`Fills`], until it is dropped.
#[derive(Debug)]
pub(in crate::fs) struct Counted {
    fills: Arc<Fills>,
    counter: fn(&Fills) -> &AtomicUsize,
}

/// An opener that can change the pages through a mapping.
pub(in crate::fs) type Storer = Counted;

impl Fills {
    pub(in crate::fs) fn attach(&self, notifier: &Notifier, node: u64) {
        self.kernel.get_or_init(|| (notifier.clone(), node));
    }

    pub(in crate::fs) fn cover(&self) -> Option<Cover> {
        self.state.lock().cover
    }

    /// Notes pages that the kernel has from before.
    pub(in crate::fs) fn adopt(&self, cover: Cover) {
        let mut state = self.state.lock();
        state.cover.get_or_insert(cover);
        state.scope = vec![WHOLE];
    }

    /// Waits until no revocation holds back a fill of `range`. A write has filled its pages already.
    pub(in crate::fs) async fn turn(&self, range: &Range<u64>, is_read: bool) -> Turn {
        loop {
            let passed = {
                let mut state = self.state.lock();
                if !state.is_revoking {
                    return Turn::Open(state.epoch);
                }
                let (pass, passed) = oneshot::channel();
                state.held.push(Held { range: range.clone(), is_read, pass });
                passed
            };
            if let Ok(turn) = passed.await {
                return turn;
            }
        }
    }

    /// Notes a fill under `cover`, which reaches over `scope`. False if that may have ended since the
    /// [`Turn::Open`] with `epoch`.
    pub(in crate::fs) fn admit(&self, epoch: u64, cover: Cover, scope: &Range<u64>) -> bool {
        let mut state = self.state.lock();
        if state.epoch != epoch {
            return false;
        }
        let scope = if *scope == WHOLE { WHOLE } else { whole_pages(scope) };
        if !state.has_in_scope(&scope) {
            state.scope = state.scope.iter().flat_map(|old| around(old, &scope)).collect();
            state.scope.push(scope);
        }
        state.cover = Some(match state.cover {
            Some(Cover::Inherited) => Cover::Inherited,
            Some(other) if other != cover => Cover::Mixed,
            _ => cover,
        });
        true
    }

    /// Call this when pages begin to need a claim. True if some were filled under the lease.
    pub(in crate::fs) fn leave_lease(&self) -> bool {
        let mut state = self.state.lock();
        let has_leased = state.cover == Some(Cover::Lease);
        state.epoch += u64::from(has_leased || state.cover.is_none());
        has_leased
    }

    /// Notes that the lease ends. True if pages rest on it.
    pub(in crate::fs) fn end_lease(&self) -> bool {
        let mut state = self.state.lock();
        if matches!(state.cover, Some(Cover::Claim(_))) {
            return false;
        }
        state.epoch += 1;
        state.cover.is_some()
    }

    /// Notes a fill, which lasts until the result is dropped.
    pub(in crate::fs) fn filling(self: &Arc<Self>) -> Counted {
        self.count(|fills| &fills.fill_count)
    }

    /// Call this before a fill is answered.
    pub(in crate::fs) fn filled(&self) {
        self.state.lock().filled.get_or_insert_with(runtime::now);
    }

    /// Returns when the pages for which a claim was taken have had their turn. Without that, two machines
    /// could pass the claim to and fro, and never use a page.
    pub(in crate::fs) async fn await_turn(&self) {
        let began = runtime::now();
        while began.elapsed() < FIRST_FILL_MAX {
            let filled = self.state.lock().filled;
            if let Some(filled) = filled {
                return runtime::sleep_until(filled + TURN).await;
            }
            if self.fill_count.load(Ordering::SeqCst) == 0 {
                return;
            }
            runtime::sleep(GRACE.min).await;
        }
    }

    /// Returns when the kernel has written all pages back, and dropped them.
    pub(in crate::fs) async fn revoke(self: &Arc<Self>) -> Revoked {
        let revoked = Revoked { _alone: self.revocation.clone().lock_owned().await, fills: self.clone() };
        let mut ranges = self.state.lock().begin_revocation();
        while !ranges.is_empty() {
            for range in &ranges {
                self.drop_beside_fills(range).await;
            }
            ranges = self.state.lock().next_pass();
        }
        // Before Linux 6.16, a drop does not wait for a write-back that had begun earlier.
        while self.write_back_count.load(Ordering::SeqCst) > 0 {
            runtime::sleep(GRACE.min).await;
        }
        let mut state = self.state.lock();
        state.cover = None;
        state.filled = None;
        state.scope.clear();
        revoked
    }

    async fn drop_beside_fills(&self, range: &Range<u64>) {
        let mut dropping = pin!(async {
            while self.drop_range(range).await.is_err() {
                runtime::sleep(GRACE.max).await;
            }
        });
        let mut grace = GRACE.min;
        loop {
            let written_back = self.state.lock().written_back;
            if runtime::timeout(grace, &mut dropping).await.is_ok() {
                return;
            }
            let mut state = self.state.lock();
            if state.written_back == written_back && self.write_back_count.load(Ordering::SeqCst) == 0 {
                // Any held read may also keep the kernel from sending a write-back.
                state.let_pass(if grace == GRACE.max { &WHOLE } else { range });
                grace = GRACE.after(grace);
            }
        }
    }

    async fn drop_range(&self, range: &Range<u64>) -> Result<(), Errno> {
        let Some((notifier, node)) = self.kernel.get() else { return Ok(()) };
        let len = if range.end >= i64::MAX.cast_unsigned() { 0 } else { range.end - range.start };
        notifier.drop_range(*node, (range.start, len)).await
    }

    /// Returns when the kernel has written back what programs have stored so far.
    pub(in crate::fs) async fn write_back(&self) -> Result<(), Errno> {
        self.drop_range(&WHOLE).await
    }

    /// Notes a write-back, which lasts until the result is dropped.
    pub(in crate::fs) fn writing_back(self: &Arc<Self>) -> Counted {
        self.state.lock().written_back += 1;
        self.count(|fills| &fills.write_back_count)
    }

    pub(in crate::fs) fn storer(self: &Arc<Self>) -> Storer {
        self.count(|fills| &fills.storer_count)
    }

    pub(in crate::fs) fn has_storers(&self) -> bool {
        self.storer_count.load(Ordering::SeqCst) > 0
    }

    /// Notes that the mount makes the kernel ask for the attributes, until the result is dropped.
    pub(in crate::fs) fn probed(self: &Arc<Self>) -> Counted {
        self.count(|fills| &fills.probe_count)
    }

    pub(in crate::fs) fn is_probed(&self) -> bool {
        self.probe_count.load(Ordering::SeqCst) > 0
    }

    fn count(self: &Arc<Self>, counter: fn(&Self) -> &AtomicUsize) -> Counted {
        counter(self).fetch_add(1, Ordering::SeqCst);
        Counted { fills: self.clone(), counter }
    }
}

impl State {
    /// Returns the ranges of the first pass.
    fn begin_revocation(&mut self) -> Vec<Range<u64>> {
        self.is_revoking = true;
        self.epoch += 1;
        self.scope.clone()
    }

    fn has_in_scope(&self, range: &Range<u64>) -> bool {
        let outside = |parts: Vec<_>, own| parts.iter().flat_map(|part| around(part, own)).collect();
        self.scope.iter().fold(vec![range.clone()], outside).is_empty()
    }

    /// A single page outside the scope blocks no drop, so its fill waits on.
    fn let_pass(&mut self, blocked: &Range<u64>) {
        let page_len = rustix::param::page_size() as u64;
        for held in std::mem::take(&mut self.held) {
            let Held { range, is_read, .. } = &held;
            let is_in_the_way =
                range.start - range.start % page_len < blocked.end && blocked.start < range.end;
            let turn = if is_in_the_way && self.has_in_scope(range) {
                // A write gives contents only to the pages that it covers completely.
                let filled = if *is_read { range.clone() } else { whole_pages(range) };
                self.refilled.extend(Some(filled).filter(|filled| !filled.is_empty()));
                Turn::Passes
            } else if is_in_the_way && range.end - range.start > page_len {
                Turn::Refused
            } else {
                self.held.push(held);
                continue;
            };
            // The request may have been given up.
            let _ = held.pass.send(turn);
        }
    }

    fn next_pass(&mut self) -> Vec<Range<u64>> {
        let absent = self.held.iter().filter(|held| held.is_read);
        absent.fold(std::mem::take(&mut self.refilled), |ranges, held| {
            ranges.iter().flat_map(|range| around(range, &held.range)).collect()
        })
    }
}

/// The pages that lie completely within `range`.
fn whole_pages(range: &Range<u64>) -> Range<u64> {
    let page_len = rustix::param::page_size() as u64;
    range.start.next_multiple_of(page_len)..range.end - range.end % page_len
}

impl Drop for Revoked {
    fn drop(&mut self) {
        let mut state = self.fills.state.lock();
        state.is_revoking = false;
        state.held.clear();
        state.refilled.clear();
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        (self.counter)(&self.fills).fetch_sub(1, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_covers_what_has_passed_unless_a_held_read_proves_it_gone() {
        let page = rustix::param::page_size() as u64;
        let mut state = State { scope: vec![WHOLE], ..State::default() };
        assert_eq!(state.begin_revocation(), [WHOLE]);
        let hold = |state: &mut State, range, is_read| {
            state.held.push(Held { range, is_read, pass: oneshot::channel().0 });
        };
        hold(&mut state, 0..3 * page, true);
        hold(&mut state, 4 * page + 1..7 * page + 1, false);
        hold(&mut state, 9 * page..10 * page, true);
        state.let_pass(&(0..8 * page));
        hold(&mut state, page..2 * page, true);
        hold(&mut state, 5 * page..6 * page, false);
        assert_eq!(state.next_pass(), [0..page, 2 * page..3 * page, 5 * page..7 * page]);
        assert_eq!((state.next_pass(), state.held.len()), (Vec::new(), 3));
    }

    #[test]
    fn no_fill_passes_outside_the_claimed_ranges() {
        let page = rustix::param::page_size() as u64;
        let fills = Fills::default();
        for scope in [page + 1..4 * page, 3 * page..6 * page + 1] {
            assert!(fills.admit(0, Cover::Claim(1), &scope));
        }
        let mut state = fills.state.lock();
        assert_eq!(state.begin_revocation(), [2 * page..3 * page, 3 * page..6 * page]);
        let mut turns = [2..5, 5..7, 6..7].map(|pages| {
            let (pass, turn) = oneshot::channel();
            state.held.push(Held { range: pages.start * page..pages.end * page, is_read: true, pass });
            turn
        });
        state.let_pass(&WHOLE);
        let turns = turns.each_mut().map(|turn| turn.try_recv().ok());
        assert!(matches!(turns, [Some(Turn::Passes), Some(Turn::Refused), None]));
    }

    #[tokio::test]
    async fn a_fill_is_admitted_only_under_a_cover_that_has_not_ended() {
        let fills = Arc::<Fills>::default();
        let epoch = async || match fills.turn(&(0..1), true).await {
            Turn::Open(epoch) => epoch,
            Turn::Passes | Turn::Refused => panic!("no revocation runs"),
        };
        let early = epoch().await;
        assert!(!fills.end_lease() && !fills.admit(early, Cover::Lease, &WHOLE));
        assert!(fills.admit(epoch().await, Cover::Claim(1), &WHOLE) && !fills.end_lease());
        assert!(fills.admit(epoch().await, Cover::Claim(2), &WHOLE));
        assert_eq!(fills.cover(), Some(Cover::Mixed));
        let early = epoch().await;
        drop(fills.revoke().await);
        assert!(!fills.admit(early, Cover::Claim(2), &WHOLE) && fills.cover().is_none());
    }
}
