//! Decides when the memtable is flushed into sled, and makes apply wait while it is full (a write stall).
//!
//! If the disk has threads, the writer is a thread. Otherwise the writer is a task, and a caller that would
//! have to wait for the writer writes the batch itself. The sets themselves are in the memtable; the queue
//! counts them, and makes the applier wait while they have too many bytes.
//! Holds: one batch is a series of whole sets with the stamp of the last one, so sled never holds half a
//! set; sets reach sled in the order in which they were applied.
//!
//! Batches are large, because a batch costs about as much for one change in a partition as for fifty.

use std::cell::Cell;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

use super::batch::Batch;
use super::core::StateCore;
use super::memtable::Memtable;
use crate::StoreError;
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
enum Due {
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

    /// The number that the next set gets.
    pub(super) fn next_number(&self) -> u64 {
        self.waiting.lock().pushed + 1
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
    fn wait_for_room(&self) -> Result<bool, Ended> {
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
    fn wait_until_written(&self) -> Result<(), Ended> {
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
    fn due(&self, waiting: &Waiting) -> Due {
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

    /// Waits until something may be due.
    fn sleep(&self) {
        let mut waiting = self.waiting.lock();
        match self.due(&waiting) {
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
    fn take(&self) -> Option<u64> {
        let mut waiting = self.waiting.lock();
        waiting.since.take().map(|_| waiting.pushed)
    }

    fn written(&self, number: u64, memtable: &Memtable) {
        let mut waiting = self.waiting.lock();
        waiting.written = number;
        waiting.bytes = memtable.bytes();
        self.progress.notify_all();
    }

    /// Waits a moment for room on the disk. False if the writer must end.
    fn pause(&self) -> bool {
        let mut waiting = self.waiting.lock();
        if !waiting.stop {
            // It does not matter whether the wait timed out: the caller checks for room again in any case.
            let _timed_out = self.work.wait_for(&mut waiting, FULL_PAUSE);
        }
        !waiting.stop
    }

    fn end(&self) {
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

/// The writer as a thread: runs until it is stopped, or until sled fails. After a failure of sled, the node
/// stops at its next apply.
pub(super) fn run(core: &Arc<StateCore>) {
    /// Releases the waiting callers, even if the writer panics.
    struct End<'a>(&'a StateCore);
    impl Drop for End<'_> {
        fn drop(&mut self) {
            self.0.queue.end();
        }
    }
    let _end = End(core);
    loop {
        let due = core.queue.due(&core.queue.waiting.lock());
        let began = runtime::now();
        match due {
            Due::Now if step(core) => {
                let rest = (began.elapsed() * REST).min(REST_MAX);
                core.queue.waiting.lock().rested = Some(runtime::now() + rest);
            }
            Due::Now | Due::End => return,
            Due::Nothing | Due::At(_) => match read_ahead(core) {
                Ok(true) => {}
                Ok(false) => core.queue.sleep(),
                Err(e) => return core.damaged(&e.to_string()),
            },
        }
    }
}

/// Reads one more partition of a view that was just opened. False if none is left.
fn read_ahead(core: &StateCore) -> Result<bool, StoreError> {
    // With this lock, no snapshot replaces the view and removes its files meanwhile.
    let _disk = core.disk.lock();
    let engine = core.memory.read().engine.clone();
    engine.map_or(Ok(false), |engine| engine.read_ahead())
}

/// The writer as a task: runs until it is stopped, until the view fails, or until the state is dropped. The
/// task does not keep the state alive. If the task is dropped, the log still has the unwritten changes.
pub(super) async fn run_as_task(core: Weak<StateCore>, woken: Arc<Notify>) {
    loop {
        let due = {
            let Some(core) = core.upgrade() else { return };
            let due = core.queue.due(&core.queue.waiting.lock());
            if matches!(due, Due::Now) && !step(&core) {
                return;
            }
            due
        };
        match due {
            Due::Now => runtime::yield_now().await,
            Due::End => return,
            Due::Nothing => woken.notified().await,
            Due::At(ripe) => {
                // Whether or not the wait timed out, the loop checks again.
                let _over = runtime::timeout_at(ripe, woken.notified()).await;
            }
        }
    }
}

/// Writes one batch. Returns false if the write failed: then no further batch may be written.
fn step(core: &StateCore) -> bool {
    if let Err(e) = write_batch(core) {
        // If the server stops while its disk is full, the view stays whole at its last root.
        if !e.is_full {
            core.damaged(&e.to_string());
        }
        core.queue.end();
        return false;
    }
    true
}

/// Waits until the queue has room for more. If the writer is a task, writes batches instead of waiting.
/// Returns true if the queue was full.
pub(super) fn wait_for_room(core: &StateCore) -> Result<bool, Ended> {
    if core.queue.woken.is_none() {
        return core.queue.wait_for_room();
    }
    let mut waited = false;
    while core.queue.waiting.lock().bytes >= core.queue.bytes_max {
        waited = true;
        work(core)?;
    }
    Ok(waited)
}

/// Waits until sled has all change sets that were pushed before this call. If the writer is a task, this
/// function does not wait, but writes the sets itself.
pub(super) fn wait_until_written(core: &StateCore) -> Result<(), Ended> {
    if core.queue.woken.is_none() {
        return core.queue.wait_until_written();
    }
    let target = {
        let mut waiting = core.queue.waiting.lock();
        waiting.wanted = waiting.wanted.max(waiting.pushed);
        waiting.pushed
    };
    while core.queue.waiting.lock().written < target {
        work(core)?;
    }
    Ok(())
}

/// After the writer task has stopped, writes the sets that are still in the queue, but only if the queue's
/// `drain` flag is set.
pub(super) fn finish(core: &StateCore) {
    loop {
        let due = core.queue.due(&core.queue.waiting.lock());
        if !matches!(due, Due::Now) || !core.is_usable() || !step(core) {
            break;
        }
    }
    core.queue.end();
}

/// Writes the next batch in the caller's thread, because the caller would otherwise wait for the writer.
fn work(core: &StateCore) -> Result<(), Ended> {
    let ended = core.queue.waiting.lock().ended;
    if ended || !core.is_usable() || !step(core) { Err(Ended) } else { Ok(()) }
}

fn write_batch(core: &StateCore) -> Result<(), StoreError> {
    // Lock before taking the sets, so that whoever holds the disk lock finds every set either in the queue or
    // in sled.
    let mut disk = core.disk.lock();
    let mut memory = core.memory.write();
    let (Some(number), Some(engine)) = (core.queue.take(), memory.engine.clone()) else { return Ok(()) };
    let changes = memory.memtable.begin_batch();
    let stamp = memory.stamp.clone();
    drop(memory);
    let has_warned = Cell::new(false);
    let wait = || {
        if !has_warned.replace(true) {
            logs::warn!(dir = %core.config.dir.display(), "the disk is full: database writes wait for room");
        }
        core.queue.pause()
    };
    let mut batch = Batch::begin(&engine, &wait);
    batch.change(&changes.records())?;
    batch.end(&stamp)?;
    *disk = stamp;
    let mut memory = core.memory.write();
    memory.memtable.end_batch();
    core.queue.written(number, &memory.memtable);
    // Readers do not wait while the changes are freed.
    drop(memory);
    Ok(())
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
            let Due::At(ripe) = queue.due(&waiting) else { panic!("the batch is not held") };
            ripe.saturating_duration_since(waiting.since.unwrap())
        };
        assert_eq!(hold_after(0..15, true), HOLD);
        assert_eq!(hold_after(15..180, true), HOLD_STAGED);
        assert_eq!(hold_after(0..90, false), HOLD_STAGED, "the pass has not ended");
        assert_eq!(hold_after(90..160, false), HOLD_DESTAGED, "a steady writer leaves some extents");
        assert_eq!(hold_after(180..250, true), HOLD_STAGED);
    }
}
