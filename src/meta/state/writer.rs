//! Flushes the memtable into sled whenever the `write_queue` says so.
//!
//! If the disk has threads, the writer is a thread. Otherwise the writer is a task, and a caller that would
//! have to wait for the writer writes the batch itself.
//! Holds: one batch is a series of whole sets with the stamp of the last one, so sled never holds half a
//! set; sets reach sled in the order in which they were applied.

use std::cell::Cell;
use std::sync::{Arc, Weak};

use tokio::sync::Notify;

use super::batch::Batch;
use super::core::StateCore;
use super::write_queue::{Due, Ended};
use crate::{StoreError, runtime};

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
        let due = core.queue.due();
        let began = runtime::now();
        match due {
            Due::Now if step(core) => core.queue.rest_after(began.elapsed()),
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
            let due = core.queue.due();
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
    if core.config.disk.has_threads() {
        return core.queue.wait_for_room();
    }
    let mut waited = false;
    while core.queue.is_full() {
        waited = true;
        work(core)?;
    }
    Ok(waited)
}

/// Waits until sled has all change sets that were pushed before this call. If the writer is a task, this
/// function does not wait, but writes the sets itself.
pub(super) fn wait_until_written(core: &StateCore) -> Result<(), Ended> {
    if core.config.disk.has_threads() {
        return core.queue.wait_until_written();
    }
    let target = core.queue.want_all();
    while !core.queue.has_written(target) {
        work(core)?;
    }
    Ok(())
}

/// After the writer task has stopped, writes the sets that are still in the queue, but only if the queue's
/// `drain` flag is set.
pub(super) fn finish(core: &StateCore) {
    loop {
        let due = core.queue.due();
        if !matches!(due, Due::Now) || !core.is_usable() || !step(core) {
            break;
        }
    }
    core.queue.end();
}

/// Writes the next batch in the caller's thread, because the caller would otherwise wait for the writer.
fn work(core: &StateCore) -> Result<(), Ended> {
    if core.queue.has_ended() || !core.is_usable() || !step(core) { Err(Ended) } else { Ok(()) }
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
