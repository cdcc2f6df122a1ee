//! Decides who may add to the holder's log while its window is full.
//!
//! A user whose steps cost less than an equal share of the window goes on. The other callers wait, and take
//! turns by user, and then by directory or file.
//! Holds: a caller waits without any lock of this module. It may be dropped at any time, and room that it
//! does not use soon goes to others. Only speed depends on this file.
//! Not here: the length of the window (`window`), and the limits that hold for every change (`log`).

use std::time::Duration;

use tokio::sync::oneshot;

use super::log::ChangeLog;
use super::window::{LEN_MIN, LogWindow};
use crate::runtime::{FairQueue, Instant, QueueTicket};
use crate::types::InodeId;

/// Room is kept this long for a caller that was woken.
const PROMISED_FOR: Duration = Duration::from_millis(100);
/// Longest pause for a create that has no answer yet.
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// With a longer target, the log would need too long to get going again after a pause.
const PAUSED_TARGET_MAX: Duration = Duration::from_millis(200);
/// After a pause, the log stays open for this many times as long.
const OPEN_FACTOR: u32 = 2;

/// A caller's place in the queue, and afterwards its claim to the room.
#[derive(Clone, Copy, Debug)]
pub(super) struct RoomTicket {
    number: u64,
    queued: QueueTicket<u32, InodeId>,
}

#[derive(Debug)]
struct Waiter {
    number: u64,
    user: u32,
    cost: usize,
    /// The caller wakes up when this is dropped.
    _waker: oneshot::Sender<()>,
}

/// Room for a caller that was woken. Without it, all callers would be woken for the same room.
#[derive(Debug)]
struct Promise {
    number: u64,
    cost: usize,
    until: Instant,
}

/// A save outside the delegation waits for the log twice: to create its file, and to publish the bytes. So
/// the log takes no change from the create until the publish, and the second wait is short.
#[derive(Clone, Copy, Debug)]
struct Pause {
    since: Instant,
    until: Instant,
    is_created: bool,
}

#[derive(Debug, Default)]
pub(super) struct Room {
    waiting: FairQueue<u32, InodeId, Waiter>,
    waiter_count: u64,
    promises: Vec<Promise>,
    /// The latest pause.
    pause: Option<Pause>,
}

impl Room {
    /// True if `user` may log a change while the window has the length `window`.
    pub(super) fn is_open_to(&self, user: u32, log: &ChangeLog, window: usize, now: Instant) -> bool {
        if !log.has_room() || self.paused_until(now).is_some() {
            return false;
        }
        let promises = self.promises.iter().filter(|promise| now < promise.until);
        let promised: usize = promises.map(|promise| promise.cost).sum();
        // The least window has no shares, because it must lead to lone batches.
        log.cost() + promised < window
            || (window > LEN_MIN && log.cost_of(user) + promised < window / log.user_count_with(user))
    }

    /// Queues a caller that wants to change `inode`. The channel closes when it is the caller's turn.
    pub(super) fn enter(
        &mut self,
        user: u32,
        inode: InodeId,
        cost: usize,
    ) -> (RoomTicket, oneshot::Receiver<()>) {
        let (waker, woken) = oneshot::channel();
        self.waiter_count += 1;
        let number = self.waiter_count;
        let queued =
            self.waiting.push(user, inode, cost as u64, Waiter { number, user, cost, _waker: waker });
        (RoomTicket { number, queued }, woken)
    }

    /// Call this when a caller has logged its change, or has given up.
    pub(super) fn leave(&mut self, ticket: RoomTicket) {
        self.waiting.cancel(&ticket.queued);
        self.promises.retain(|promise| promise.number != ticket.number);
    }

    /// Wakes the callers for which there is room.
    pub(super) fn admit(&mut self, log: &ChangeLog, window: usize, now: Instant) {
        self.promises.retain(|promise| now < promise.until);
        while self.waiting.peek().is_some_and(|next| self.is_open_to(next.user, log, window, now))
            && let Some(waiter) = self.waiting.pop()
        {
            self.promises.push(Promise {
                number: waiter.number,
                cost: waiter.cost,
                until: now + PROMISED_FOR,
            });
        }
    }

    pub(super) const fn has_waiters(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// True if callers wait, and none is about to add to the log.
    pub(super) fn is_stalled(&self) -> bool {
        self.has_waiters() && self.promises.is_empty()
    }

    /// When a waiting caller may get room although the log has not advanced.
    pub(super) fn next_opening(&self, now: Instant) -> Option<Instant> {
        if !self.has_waiters() {
            return None;
        }
        self.paused_until(now).or_else(|| self.promises.first().map(|promise| promise.until))
    }

    /// Begins a pause for a create that has to wait for a congested log. False if that would not pay.
    pub(super) fn begin_pause(&mut self, window: &LogWindow, now: Instant) -> bool {
        let is_over = |last: Pause| now >= last.until + (last.until - last.since) * OPEN_FACTOR;
        let pays = window.is_congested(now) && window.target(now) <= PAUSED_TARGET_MAX;
        let begins = pays && self.pause.is_none_or(is_over);
        if begins {
            self.pause = Some(Pause { since: now, until: now + PAUSE_MAX, is_created: false });
        }
        begins
    }

    /// Leaves the new file `span` for its bytes. If nobody waits, its own program has filled the log.
    pub(super) fn note_created(&mut self, span: Duration, now: Instant) {
        if let Some(pause) = self.pause.as_mut().filter(|pause| now < pause.until) {
            pause.is_created = true;
            pause.until = if self.waiting.is_empty() { now } else { now + span };
        }
    }

    /// Ends a pause whose file is made: a caller has begun to wait for the log, so later steps do no harm.
    pub(super) fn note_flush(&mut self, now: Instant) {
        if let Some(pause) = self.pause.as_mut().filter(|pause| pause.is_created) {
            pause.until = pause.until.min(now);
        }
    }

    pub(super) const fn forget_pause(&mut self) {
        self.pause = None;
    }

    fn paused_until(&self, now: Instant) -> Option<Instant> {
        self.pause.map(|pause| pause.until).filter(|until| now < *until)
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::super::log::LogEntry;
    use super::super::window::Sample;
    use super::*;
    use crate::runtime;
    use crate::types::{Cred, Logged, Timestamp};

    const FILE: usize = 300_000;
    const WINDOW: usize = 4 * FILE;
    const DIR: InodeId = InodeId(7);

    fn log_of(users: &[u32]) -> ChangeLog {
        let mut log = ChangeLog::default();
        for uid in users {
            let cred = Cred::vouched(*uid, *uid, Vec::new());
            let step = Logged::Change { at: Timestamp(0), cred, update: bytes::Bytes::new() };
            log.push(LogEntry { packed_len: FILE / 3, ..step.into() });
        }
        log
    }

    fn is_woken(woken: &mut oneshot::Receiver<()>) -> bool {
        woken.try_recv() == Err(TryRecvError::Closed)
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_window_stays_open_to_a_user_below_an_equal_share() {
        let room = Room::default();
        let now = runtime::now();
        let is_open = |users: &[u32], user| room.is_open_to(user, &log_of(users), WINDOW, now);
        assert!(is_open(&[1, 1, 1], 1) && !is_open(&[1, 1, 1, 1], 1));
        assert!(is_open(&[1, 1, 1, 1], 2) && is_open(&[1, 1, 1, 2], 2) && !is_open(&[1, 1, 2, 2], 2));
    }

    #[tokio::test(start_paused = true)]
    async fn users_take_turns_and_room_that_is_not_used_goes_to_the_next() {
        let mut room = Room::default();
        let now = runtime::now();
        let log = log_of(&[]);
        let mut callers = [1, 1, 1, 2].map(|user| room.enter(user, DIR, FILE));
        let tickets = callers.each_ref().map(|(ticket, _)| *ticket);
        let mut woken = || callers.each_mut().map(|(_, woken)| is_woken(woken));
        room.admit(&log, 2 * FILE, now);
        assert_eq!(woken(), [true, false, false, true]);
        room.leave(tickets[3]);
        room.admit(&log, 2 * FILE, now);
        assert_eq!(woken(), [true, true, false, true]);
        assert_eq!(room.next_opening(now), Some(now + PROMISED_FOR));
        room.admit(&log, 2 * FILE, now + PROMISED_FOR);
        assert_eq!(woken(), [true; 4]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_lasts_from_a_create_to_the_next_flush_and_is_not_repeated_at_once() {
        let mut room = Room::default();
        let mut window = LogWindow::default();
        let log = log_of(&[]);
        let start = runtime::now();
        let ms = Duration::from_millis;
        window.note_awaited(WINDOW, start);
        assert!(!room.begin_pause(&window, start), "the log is not congested");
        let sample =
            Sample { ahead: WINDOW, cost: FILE, took: ms(99), upload: None, steps_len: 9, commit: ms(1) };
        window.note_batch(sample, start);
        assert!(room.begin_pause(&window, start));
        let (_, mut woken) = room.enter(1, DIR, FILE);
        room.note_flush(start);
        room.note_created(ms(80), start + ms(70));
        room.admit(&log, WINDOW, start + ms(90));
        assert!(!is_woken(&mut woken));
        assert_eq!(room.next_opening(start + ms(90)), Some(start + ms(150)));
        room.note_flush(start + ms(100));
        room.admit(&log, WINDOW, start + ms(100));
        assert!(is_woken(&mut woken));
        assert!(!room.begin_pause(&window, start + ms(299)) && room.begin_pause(&window, start + ms(300)));
        room.note_created(ms(80), start + ms(310));
        assert!(room.is_open_to(1, &log, WINDOW, start + ms(310)), "nobody else waits");
    }
}
