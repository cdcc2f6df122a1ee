//! The writer that moves applied change sets from memory into sled, and the bounded queue before it.
//!
//! If the disk has threads, the writer is a thread. Otherwise the writer is a task, and a caller that would
//! have to wait for the writer writes the batch itself. The applier pushes sets, and waits while too many
//! bytes are queued.
//! Holds: one sled batch is a run of whole sets with the stamp of the last one, so sled never holds half a
//! set; sets reach sled in the order in which they were applied.
//!
//! Batches stay small, because sled answers no reads while it applies a batch (its lock is for the whole
//! process). A read that misses the cache must not wait longer than a few milliseconds.
//! docs/decisions/0005-view.md explains why one change set is never split over several batches.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

use super::core::Core;
use super::record::{Merged, Stamp};
use crate::namespace::{ChangeSet, Key};
use crate::runtime::{self, Instant};

/// Maximum number of records in one batch, unless a single set has more. Such a batch occupies sled's lock
/// and one processor for about 5 ms.
///
/// Smaller batches would write more in total. Many records, such as remembered replies, are deleted again
/// within a few thousand creates, and a record that is made and deleted within one batch is never written.
/// Batches of a few hundred records write twice as much as batches of a thousand.
const BATCH_RECORDS: usize = 1024;
/// Maximum number of records in one batch when the writer must hurry, because throughput then matters more
/// than latency.
const BATCH_RECORDS_HURRY: usize = 2048;
/// Maximum number of keys that a batch touches, including those that come and go within it. Limits memory,
/// and the time of merging.
const BATCH_KEYS: usize = 8192;
/// Maximum number of change sets merged into one batch. Limits the time of merging when all of them change
/// the same records.
const BATCH_SETS: usize = 1024;
/// A set waits this long before it goes to sled. A record that changes again meanwhile (attributes of a busy
/// directory, counters) is written only once. A record that is made and deleted meanwhile (a remembered
/// reply) is never written. So of the five records that a create changes, only two need a write.
const HOLD: Duration = Duration::from_millis(2000);
/// After a batch, the writer pauses for the duration of that batch multiplied by this factor. Once the queue
/// is more than half full, the pause shrinks, down to zero for a full queue. So under a steady load, callers
/// and writer settle at a rate that both can keep, and the writer does not occupy a whole processor.
///
/// sled needs about 10 µs for a record. Without the pause, three servers on a small machine spend half of its
/// processor time on a view that no caller waits for. With the pause, a burst of half a million records costs
/// its callers a thirtieth of a core, and reaches sled in the following minutes.
const REST: f64 = 29.0;
/// The longest pause after a batch. The pause grows with the time that the batch took (see [`REST`]). Without
/// this limit, one batch on a slow disk would stop the writer for a long time.
const REST_MAX: Duration = Duration::from_millis(200);
/// When the writer wakes, it takes all sets that are at least this old. So it wakes once a second, and
/// not for each set.
const TAKE: Duration = Duration::from_millis(1000);
/// Pause between two checks of a full disk.
const FULL_PAUSE: Duration = Duration::from_millis(100);
/// Bytes that one queued change takes besides key and values: the change itself, its slot in the
/// overlay, heap headers.
const CHANGE_OVERHEAD: u64 = 320;

/// One applied change set.
struct Set {
    number: u64,
    stamp: Stamp,
    changes: ChangeSet,
    bytes: u64,
    pushed_at: Instant,
}

#[derive(Default)]
struct Waiting {
    sets: VecDeque<Set>,
    records: usize,
    bytes: u64,
    /// Number of the newest set pushed.
    pushed: u64,
    /// All change sets up to this number have been written to sled.
    written: u64,
    /// Number of the newest set that a caller waits for. Sets up to this number are not held back.
    wanted: u64,
    /// The writer must end: at once, or, if `drain` is set, after it has written the queued sets.
    stop: bool,
    drain: bool,
    /// The writer has ended or failed: nothing more will be written.
    ended: bool,
}

/// Sets on their way into sled.
pub(super) struct Queue {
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

/// Sets taken for one batch.
struct Taken {
    /// Number of the last set.
    number: u64,
    /// The stamp of the state after the last set.
    stamp: Stamp,
    /// Bytes that the sets took in the queue.
    bytes: u64,
    merged: BTreeMap<Key, Merged>,
}

/// The writer has ended, so what the caller waits for will not happen.
pub(super) struct Ended;

impl Queue {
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

    /// Queues a set, which must be in the overlay already.
    pub(super) fn push(&self, stamp: Stamp, changes: ChangeSet) {
        let mut waiting = self.waiting.lock();
        let bytes = changes.iter().map(|c| {
            let values = c.old.as_ref().map_or(0, Bytes::len) + c.new.as_ref().map_or(0, Bytes::len);
            CHANGE_OVERHEAD + (c.key.len() + values) as u64
        });
        let bytes = CHANGE_OVERHEAD + bytes.sum::<u64>();
        let was_pressed = self.is_pressed(&waiting);
        waiting.pushed += 1;
        waiting.records += changes.len();
        waiting.bytes += bytes;
        let number = waiting.pushed;
        waiting.sets.push_back(Set { number, stamp, changes, bytes, pushed_at: runtime::now() });
        // Wake the writer for the first set, because with an empty queue it sleeps without a timeout. Also
        // wake it when it must stop holding sets back.
        if waiting.sets.len() == 1 || (!was_pressed && self.is_pressed(&waiting)) {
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
            waiting.wanted = waiting.wanted.max(waiting.sets.front().map_or(0, |set| set.number));
            self.work.notify_one();
            self.progress.wait(&mut waiting);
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
        waiting.sets.clear();
        waiting.records = 0;
        waiting.bytes = 0;
        waiting.written = waiting.pushed;
        self.progress.notify_all();
    }

    /// Tells the writer to end. If `drain`, it writes what is queued first.
    pub(super) fn stop(&self, drain: bool) {
        let mut waiting = self.waiting.lock();
        waiting.stop = true;
        waiting.drain = drain;
        self.wake();
    }

    /// The queued bytes and the records in them, for the status page.
    pub(super) fn size(&self) -> (u64, u64) {
        let waiting = self.waiting.lock();
        (waiting.bytes, waiting.records as u64)
    }

    /// What the writer must do next. Change sets are written once they are old enough. They are written at
    /// once if a caller waits for them, or if many bytes are queued.
    fn due(&self, waiting: &Waiting) -> Due {
        if waiting.stop {
            return if waiting.drain && !waiting.sets.is_empty() { Due::Now } else { Due::End };
        }
        let Some(front) = waiting.sets.front() else { return Due::Nothing };
        let ripe = front.pushed_at + HOLD;
        if self.hurries(waiting) || self.is_pressed(waiting) || runtime::now() >= ripe {
            return Due::Now;
        }
        Due::At(ripe)
    }

    /// Waits until a batch is due. False if the writer must end.
    fn gather(&self) -> bool {
        let mut waiting = self.waiting.lock();
        loop {
            match self.due(&waiting) {
                Due::Now => return true,
                Due::End => return false,
                Due::Nothing => self.work.wait(&mut waiting),
                Due::At(ripe) => {
                    // Whether or not the wait timed out, the loop checks again.
                    let _timed_out = self.work.wait_for(&mut waiting, ripe - runtime::now());
                }
            }
        }
    }

    /// Pauses after a batch, to leave the processor to other threads. `began` is when that batch began. The
    /// pause ends early if a caller waits for the writer.
    fn rest(&self, began: Instant) {
        let mut waiting = self.waiting.lock();
        let room = self.bytes_max.saturating_sub(waiting.bytes);
        let part = (room as f64 / (self.bytes_max / 2).max(1) as f64).min(1.0);
        let now = runtime::now();
        let end = now + (now - began).mul_f64(REST * part).min(REST_MAX);
        while !self.hurries(&waiting) && runtime::now() < end {
            // Whether or not the wait timed out, the loop checks again.
            let _timed_out = self.work.wait_for(&mut waiting, end - runtime::now());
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

    /// Takes whole sets for one batch, and merges them.
    fn take(&self) -> Option<Taken> {
        let mut waiting = self.waiting.lock();
        let (ripe, records_max) = if self.hurries(&waiting) || self.is_pressed(&waiting) {
            (None, BATCH_RECORDS_HURRY)
        } else {
            (Some(runtime::now()), BATCH_RECORDS)
        };
        let mut taken: Option<Taken> = None;
        // `count`: sets taken. `live`: keys that this batch must write to sled so far.
        let (mut count, mut live) = (0, 0_usize);
        while let Some(set) = waiting.sets.front() {
            let keys = taken.as_ref().map_or(0, |t| t.merged.len());
            let full = live + set.changes.len() > records_max || keys > BATCH_KEYS || count >= BATCH_SETS;
            let young = ripe.is_some_and(|now| now.saturating_duration_since(set.pushed_at) < TAKE);
            if count > 0 && (full || young) {
                break;
            }
            let Some(set) = waiting.sets.pop_front() else { break };
            count += 1;
            waiting.records -= set.changes.len();
            let taken = taken.get_or_insert_with(|| Taken {
                number: 0,
                stamp: set.stamp.clone(),
                bytes: 0,
                merged: BTreeMap::new(),
            });
            (taken.number, taken.stamp) = (set.number, set.stamp);
            taken.bytes += set.bytes;
            for change in set.changes {
                match taken.merged.entry(change.key) {
                    Entry::Occupied(earlier) => {
                        let earlier = earlier.into_mut();
                        live -= usize::from(earlier.counts());
                        earlier.new = change.new;
                        live += usize::from(earlier.counts());
                    }
                    Entry::Vacant(free) => {
                        live += 1;
                        free.insert(Merged { old: change.old, new: change.new });
                    }
                }
            }
        }
        taken
    }

    fn written(&self, number: u64, bytes: u64) {
        let mut waiting = self.waiting.lock();
        waiting.bytes = waiting.bytes.saturating_sub(bytes);
        waiting.written = waiting.written.max(number);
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

/// The writer as a thread: runs until it is stopped, or until sled fails. After a failure of sled, the node
/// stops at its next apply.
pub(super) fn run(core: &Arc<Core>) {
    /// Releases the waiting callers, even if the writer panics.
    struct End<'a>(&'a Core);
    impl Drop for End<'_> {
        fn drop(&mut self) {
            self.0.queue.end();
        }
    }
    let _end = End(core);
    while core.queue.gather() {
        if !wait_for_disk(core) {
            return;
        }
        let began = runtime::now();
        if !step(core) {
            return;
        }
        core.queue.rest(began);
    }
}

/// Waits until the disk has room for a batch. Returns false if the writer must end first. The unwritten
/// changes are then still in the log.
fn wait_for_disk(core: &Core) -> bool {
    let has_room = || {
        // Release the `memory` lock before asking the disk for room.
        let engine = core.memory.read().engine.clone();
        engine.is_none_or(|engine| engine.has_room())
    };
    if has_room() {
        return true;
    }
    logs::warn!(dir = %core.config.dir.display(), "the disk is full: database writes wait for room");
    while core.queue.pause() {
        if has_room() {
            return true;
        }
    }
    false
}

/// The writer as a task: runs until it is stopped, until the view fails, or until the state is dropped. The
/// task does not keep the state alive. If the task is dropped, the log still has the unwritten changes.
pub(super) async fn run_as_task(core: Weak<Core>, woken: Arc<Notify>) {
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
fn step(core: &Core) -> bool {
    if let Err(e) = write_batch(core) {
        core.damaged(&e.to_string());
        core.queue.end();
        return false;
    }
    true
}

/// Waits until the queue has room for more. If the writer is a task, writes batches instead of waiting.
/// Returns true if the queue was full.
pub(super) fn wait_for_room(core: &Core) -> Result<bool, Ended> {
    if core.queue.woken.is_none() {
        return core.queue.wait_for_room();
    }
    let mut waited = false;
    while core.queue.size().0 >= core.queue.bytes_max {
        waited = true;
        work(core)?;
    }
    Ok(waited)
}

/// Waits until sled has all change sets that were pushed before this call. If the writer is a task, this
/// function does not wait, but writes the sets itself.
pub(super) fn wait_until_written(core: &Core) -> Result<(), Ended> {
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
pub(super) fn finish(core: &Core) {
    loop {
        let due = core.queue.due(&core.queue.waiting.lock());
        if !matches!(due, Due::Now) || !core.is_usable() || !step(core) {
            break;
        }
    }
    core.queue.end();
}

/// Writes the next batch in the caller's thread, because the caller would otherwise wait for the writer.
fn work(core: &Core) -> Result<(), Ended> {
    let ended = core.queue.waiting.lock().ended;
    if ended || !core.is_usable() || !step(core) { Err(Ended) } else { Ok(()) }
}

fn write_batch(core: &Core) -> Result<(), super::super::StoreError> {
    // Lock before taking the sets, so that whoever holds the disk lock finds every set either in the queue or
    // in sled.
    let mut disk = core.disk.lock();
    let Some(Taken { number, stamp, bytes, mut merged }) = core.queue.take() else { return Ok(()) };
    let touched: Vec<Key> = merged.keys().cloned().collect();
    // Records that came and went within the batch were never in sled.
    merged.retain(|_, m| m.counts());
    while !disk.keep_pre_images(&merged, core.config.overlay_bytes_max / 2) {
        core.cut_progress.wait(&mut disk);
    }
    let Some(engine) = core.memory.read().engine.clone() else { return Ok(()) };
    engine.write(merged.iter().map(|(key, m)| (&key[..], m.new.as_ref())), Some(&stamp))?;
    disk.stamp = stamp;
    engine.remember(&merged);
    core.memory.write().retire(number, touched.iter());
    // Keep the disk lock for this call too. Installing a snapshot clears the queue under that lock, and must
    // not happen between the write above and this call.
    core.queue.written(number, bytes);
    Ok(())
}
