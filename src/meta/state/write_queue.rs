//! Decides when the memtable is flushed into sled, and makes apply wait while it is full (a write stall).
//!
//! The sets of changes are in the memtable; the queue counts them, and makes the applier wait while they have
//! too many bytes. Not here: writing them (`writer`).
//!
//! Batches are large, because a batch costs about as much for one change in a partition as for fifty.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

use super::memtable::Memtable;
use crate::runtime::{self, Instant};

/// A batch takes all sets once the oldest has waited this long. A record that changes again meanwhile
/// (attributes of a busy directory) is written only once, and one that is made and deleted meanwhile (a
/// remembered reply) never.
const HOLD: Duration = Duration::from_millis(2000);
/// After a batch, the writer pauses for the duration of that batch multiplied by this factor, or until the
/// queue is half full. So batches grow when changes are spread over many partitions.
const REST: u32 = 29;
/// The longest pause after a batch. A start replays what was applied meanwhile.
const REST_MAX: Duration = Duration::from_secs(10);
/// A batch that has had so many extents of inline writes is held longer. The destager soon replaces them, and
/// sled would write their bytes several times (decision 0111).
const STAGED_MIN: usize = 16;
/// From this age on, such a batch is written right after a pass of the destager.
const HOLD_DESTAGED: Duration = Duration::from_secs(30);
/// At this age it is written in any case, because the destager may be unable to work.
const HOLD_STAGED: Duration = Duration::from_mins(1);
/// Pause between two checks of a full disk.
const FULL_PAUSE: Duration = Duration::from_millis(100);

#[derive(Default)]
struct Waiting {
    /// When the oldest set was pushed that no batch has taken.
    since: Option<Instant>,
    /// The bytes of the memtable.
    bytes: u64,
    /// The age of the oldest set at which a batch is due.
    hold: Duration,
    /// Number of the newest set pushed.
    pushed: u64,
    /// All change sets up to this number have been written to sled.
    written: u64,
    /// Number of the newest set that a caller waits for. Sets up to this number are not held back.
    wanted: u64,
    /// The end of the pause after the last batch.
    rested: Option<Instant>,
    /// The writer must end: at once, or, if `drain` is set, after it has written the queued sets.
    stop: bool,
    drain: bool,
    /// The writer has ended or failed: nothing more will be written.
    ended: bool,
}

/// Sets on their way into sled.
pub(super) struct WriteQueue {
    /// When this many bytes are queued, callers that apply changes must wait. When half as many are queued,
    /// the writer stops holding change sets back and writes them at once.
    bytes_max: u64,
    waiting: Mutex<Waiting>,
    /// `work` wakes the writer if it is a thread, `woken` if it is a task.
    work: Condvar,
    woken: Option<Arc<Notify>>,
    /// Wakes callers that wait for room, or for a set to be written.
    progress: Condvar,
}

/// What the writer must do.
pub(super) enum Due {
    /// Write a batch.
    Now,
    /// Write a batch at this time, if nothing happens before.
    At(Instant),
    /// Wait.
    Nothing,
    /// End.
    End,
}

/// The writer has ended, so what the caller waits for will not happen.
pub(super) struct Ended;

impl WriteQueue {
    /// An empty queue. Callers that apply wait when `bytes_max` bytes are queued.
    pub(super) fn new(bytes_max: u64, threads: bool) -> Self {
        Self {
            bytes_max,
            waiting: Mutex::default(),
            work: Condvar::new(),
            woken: (!threads).then(Arc::default),
            progress: Condvar::new(),
        }
    }

    /// What wakes the writer if it is a task. None if it is a thread.
    pub(super) fn woken(&self) -> Option<Arc<Notify>> {
        self.woken.clone()
    }

    fn wake(&self) {
        match &self.woken {
            Some(woken) => woken.notify_one(),
            None => {
                self.work.notify_one();
            }
        }
    }

    /// Counts a set that was just added to `memtable`, which is still locked.
    pub(super) fn push(&self, memtable: &Memtable) {
        let mut waiting = self.waiting.lock();
        let was_pressed = self.is_pressed(&waiting);
        waiting.pushed += 1;
        waiting.bytes = memtable.bytes();
        let hold = hold_of(memtable);
        let is_due_sooner = hold < waiting.hold;
        waiting.hold = hold;
        // Wake the writer for the first set, because with an empty queue it sleeps without a timeout. Also
        // wake it when it must stop holding sets back.
        if waiting.since.is_none() || is_due_sooner || (!was_pressed && self.is_pressed(&waiting)) {
            waiting.since.get_or_insert_with(runtime::now);
            self.wake();
        }
    }

    /// Waits until the queue has room for more sets. Returns true if the queue was full.
    pub(super) fn wait_for_room(&self) -> Result<bool, Ended> {
        let mut waiting = self.waiting.lock();
        let mut waited = false;
        while waiting.bytes >= self.bytes_max {
            if waiting.ended {
                return Err(Ended);
            }
            waited = true;
            self.work.notify_one();
            runtime::block_in_place(|| self.progress.wait(&mut waiting));
        }
        Ok(waited)
    }

    /// Waits until all sets pushed before the call are in sled.
    pub(super) fn wait_until_written(&self) -> Result<(), Ended> {
        let mut waiting = self.waiting.lock();
        let target = waiting.pushed;
        waiting.wanted = waiting.wanted.max(target);
        self.work.notify_one();
        while waiting.written < target {
            if waiting.ended {
                return Err(Ended);
            }
            self.progress.wait(&mut waiting);
        }
        Ok(())
    }

    /// Drops all queued sets, because the state that they belong to is being replaced. The caller holds
    /// the disk lock.
    pub(super) fn clear(&self) {
        let mut waiting = self.waiting.lock();
        waiting.since = None;
        waiting.bytes = 0;
        waiting.written = waiting.pushed;
        // The new view has pages to read ahead.
        self.work.notify_one();
        self.progress.notify_all();
    }

    /// Tells the writer to end. If `drain`, it writes what is queued first.
    pub(super) fn stop(&self, drain: bool) {
        let mut waiting = self.waiting.lock();
        waiting.stop = true;
        waiting.drain = drain;
        self.wake();
    }

    /// What the writer must do next. Change sets are written once they are old enough. They are written at
    /// once if a caller waits for them, or if many bytes are queued.
    fn due_in(&self, waiting: &Waiting) -> Due {
        if waiting.ended {
            return Due::End;
        }
        if waiting.stop {
            return if waiting.drain && waiting.since.is_some() { Due::Now } else { Due::End };
        }
        let Some(since) = waiting.since else { return Due::Nothing };
        let ripe = (since + waiting.hold).max(waiting.rested.unwrap_or(since));
        if self.hurries(waiting) || self.is_pressed(waiting) || runtime::now() >= ripe {
            return Due::Now;
        }
        Due::At(ripe)
    }

    /// What the writer must do now.
    pub(super) fn due(&self) -> Due {
        self.due_in(&self.waiting.lock())
    }

    /// Begins the pause after a batch that has taken `took`.
    pub(super) fn rest_after(&self, took: Duration) {
        self.waiting.lock().rested = Some(runtime::now() + (took * REST).min(REST_MAX));
    }

    pub(super) fn is_full(&self) -> bool {
        self.waiting.lock().bytes >= self.bytes_max
    }

    pub(super) fn has_ended(&self) -> bool {
        self.waiting.lock().ended
    }

    /// Stops holding back the sets pushed so far, and returns the number of the last.
    pub(super) fn want_all(&self) -> u64 {
        let mut waiting = self.waiting.lock();
        waiting.wanted = waiting.wanted.max(waiting.pushed);
        waiting.pushed
    }

    pub(super) fn has_written(&self, number: u64) -> bool {
        self.waiting.lock().written >= number
    }

    /// Waits until something may be due.
    pub(super) fn sleep(&self) {
        let mut waiting = self.waiting.lock();
        match self.due_in(&waiting) {
            Due::Now | Due::End => {}
            Due::Nothing => self.work.wait(&mut waiting),
            Due::At(ripe) => {
                // Whether or not the wait timed out, the caller checks again.
                let _timed_out =
                    self.work.wait_for(&mut waiting, ripe.saturating_duration_since(runtime::now()));
            }
        }
    }

    /// True if a caller waits, or if the writer must end.
    fn hurries(&self, waiting: &Waiting) -> bool {
        waiting.wanted > waiting.written || waiting.stop
    }

    /// True if so much is queued that the writer must reduce it.
    fn is_pressed(&self, waiting: &Waiting) -> bool {
        waiting.bytes >= self.bytes_max / 2
    }

    /// Notes that a batch takes all sets, and returns the number of the last. `None` if there is no set.
    pub(super) fn take(&self) -> Option<u64> {
        let mut waiting = self.waiting.lock();
        waiting.since.take().map(|_| waiting.pushed)
    }

    pub(super) fn written(&self, number: u64, memtable: &Memtable) {
        let mut waiting = self.waiting.lock();
        waiting.written = number;
        waiting.bytes = memtable.bytes();
        self.progress.notify_all();
    }

    /// Waits a moment for room on the disk. False if the writer must end.
    pub(super) fn pause(&self) -> bool {
        let mut waiting = self.waiting.lock();
        if !waiting.stop {
            // It does not matter whether the wait timed out: the caller checks for room again in any case.
            let _timed_out = self.work.wait_for(&mut waiting, FULL_PAUSE);
        }
        !waiting.stop
    }

    pub(super) fn end(&self) {
        self.waiting.lock().ended = true;
        self.progress.notify_all();
    }
}

/// How long the next batch of `memtable` is held back.
const fn hold_of(memtable: &Memtable) -> Duration {
    if memtable.awaits_destaging(STAGED_MIN) {
        HOLD_STAGED
    } else if memtable.staged_peak() >= STAGED_MIN {
        HOLD_DESTAGED
    } else {
        HOLD
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::namespace::{Change, Key};

    #[test]
    fn a_batch_waits_for_the_destaging_of_many_inline_writes() {
        let queue = WriteQueue::new(1 << 20, true);
        let mut memtable = Memtable::default();
        let mut hold_after = |indexes: std::ops::Range<u8>, is_staged: bool| {
            let change = |index: u8| Change {
                key: Key::from(&[0x4f, 4, index][..]),
                old: (!is_staged).then(Bytes::new),
                new: is_staged.then(Bytes::new),
            };
            memtable.add(&Vec::from_iter(indexes.map(change)));
            queue.push(&memtable);
            let waiting = queue.waiting.lock();
            let Due::At(ripe) = queue.due_in(&waiting) else { panic!("the batch is not held") };
            ripe.saturating_duration_since(waiting.since.unwrap())
        };
        assert_eq!(hold_after(0..15, true), HOLD);
        assert_eq!(hold_after(15..180, true), HOLD_STAGED);
        assert_eq!(hold_after(0..90, false), HOLD_STAGED, "the pass has not ended");
        assert_eq!(hold_after(90..160, false), HOLD_DESTAGED, "a steady writer leaves some extents");
        assert_eq!(hold_after(180..250, true), HOLD_STAGED);
    }
}
