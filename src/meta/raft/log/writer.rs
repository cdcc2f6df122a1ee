//! The writer of the log: it takes all queued records, writes them, syncs once, and reports to the callers.
//!
//! Records for the next batch queue up while the current batch is synced, so the writer never delays a batch
//! to collect more. A single caller pays for one write and one fsync, and concurrent callers share that cost.
//! If the disk allows threads, the writer is a thread, and a second thread retires purged files. Otherwise
//! the writer is a task, which sleeps for the disk's latency before each batch.
//!
//! Holds: a segment is synced before the next one begins; a new segment gets its final name only when its
//! header and its first record (the marks, `HardState`) are on disk; nothing is written after the writer's
//! task is dropped.
//!
//! The writer treats a full disk like a disk that hangs: callers wait for their result until there is room.
//! Records that were already reported as written stay durable.
//!
//! After a short batch, a file grows by at least [`PAD_LEN`] zeros, and later batches overwrite the zeros.
//! This makes syncs cheaper: syncing overwritten bytes costs one disk write, but syncing a file that has
//! grown costs two more, for the filesystem's journal. A segment that gets the file of a purged one needs no
//! zeros (`spares`). Each write to such a file ends with a whole page, as `old_pages` requires.

use std::io;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak, mpsc};
use std::time::Duration;

use tokio::sync::Notify;

use super::record::Behind;
use super::scan::{SUFFIX_NEW, Segment, note_begun};
use super::{Chunk, Shared, closed, duplicate, spares};
use crate::runtime;
use crate::runtime::disk::{self, Disk, DiskFile};

/// Bytes by which a segment file grows: enough for about a thousand of the small entries that a single caller
/// produces.
const PAD_LEN: u32 = 256 << 10;
/// After a longer batch, such as an inline write, the file grows by room for so many more of them. The
/// maximum keeps the wait of that one batch short.
const PAD_BATCHES: usize = 64;
const PAD_LEN_MAX: u32 = 1 << 20;
/// No zeros follow a batch of this length: writing its bytes twice would cost more than growing the file.
const UNPADDED_MIN: usize = 128 << 10;
/// The length of a disk block, in bytes. The same value is assumed on every machine.
const BLOCK_LEN: u32 = 4096;
/// Pause between two attempts to write to a full disk.
const FULL_PAUSE: Duration = Duration::from_millis(100);

/// Where segments are written, and how long they get.
pub(super) struct SegmentFolder<'a> {
    pub(super) disk: &'a dyn Disk,
    pub(super) dir: &'a Path,
    pub(super) segment_len: u32,
}

/// The writer as a thread: runs until the log is closed and everything is written.
pub(super) fn run(shared: &Arc<Shared>) {
    let (unlink, unlinked) = mpsc::channel::<Arc<Segment>>();
    let unlinker = std::thread::Builder::new().name("raft-log-unlink".into()).spawn({
        let shared = shared.clone();
        move || unlinked.iter().for_each(|segment| spares::retire(&shared, segment))
    });
    if let Err(e) = &unlinker {
        logs::error!(error = %e, "cannot start the thread that unlinks purged raft log files");
    }
    loop {
        {
            let mut state = shared.state.lock();
            while state.queue.is_empty() && !state.closing {
                shared.work.wait(&mut state);
            }
            if state.queue.is_empty() {
                break;
            }
        }
        // If the unlinking thread did not start, purged files stay until the log is opened again.
        if !write_gathered(shared, |segment| drop(unlink.send(segment))) {
            std::thread::sleep(FULL_PAUSE);
        }
    }
    drop(unlink);
    if let Ok(unlinker) = unlinker
        && unlinker.join().is_err()
    {
        logs::error!("the thread that unlinks purged raft log files panicked");
    }
}

/// The writer as a task: runs until the log is dropped, and does not keep the log alive. If the task is
/// dropped between two batches, only records that were not yet reported as written are lost.
pub(super) async fn run_as_task(shared: Weak<Shared>, woken: Arc<Notify>) {
    loop {
        woken.notified().await;
        let Some(latency) = shared.upgrade().map(|shared| shared.disk.latency()) else { return };
        if !latency.is_zero() {
            runtime::sleep(latency).await;
        }
        let Some(shared) = shared.upgrade() else { return };
        if !step(&shared) {
            drop(shared);
            runtime::sleep(FULL_PAUSE).await;
            woken.notify_one();
        }
    }
}

/// Writes the queued records, and retires the segments that they purge. Returns false if the disk is full:
/// then the remaining records must be written again later.
pub(super) fn step(shared: &Shared) -> bool {
    write_gathered(shared, |segment| spares::retire(shared, segment))
}

fn write_gathered(shared: &Shared, mut unlink: impl FnMut(Arc<Segment>)) -> bool {
    // Lock `writing` before taking the queue, so that batches are written in the order in which they are
    // taken.
    let mut unsynced = shared.writing.lock();
    let chunks = {
        let mut state = shared.state.lock();
        state.queued_len = 0;
        std::mem::take(&mut state.queue)
    };
    shared.room.notify_waiters();
    shared.findings.lock().writing.get_or_insert_with(runtime::now);
    let mut chunks = chunks.into_iter();
    while let Some(chunk) = chunks.next() {
        if let Err(chunk) = take(shared, chunk, &mut unsynced, &mut unlink) {
            let mut state = shared.state.lock();
            let left: Vec<Chunk> = std::iter::once(*chunk).chain(chunks).collect();
            state.queued_len += left.iter().map(|chunk| chunk.bytes.len()).sum::<usize>();
            // Put the unwritten chunks before the chunks that were queued meanwhile.
            state.queue.splice(..0, left);
            return false;
        }
    }
    shared.findings.lock().writing = None;
    true
}

/// Writes a chunk, and reports the result to the callers that wait for it. If the disk is full, returns the
/// chunk as the error, so that it can be written again later.
fn take(
    shared: &Shared,
    mut chunk: Chunk,
    unsynced: &mut Option<Arc<Segment>>,
    unlink: &mut impl FnMut(Arc<Segment>),
) -> Result<(), Box<Chunk>> {
    let failed = shared.state.lock().failure.clone();
    let result = match failed {
        Some(failure) => Err(io::Error::other(failure)),
        None => write_in_order(shared, &mut chunk, unsynced),
    };
    let was_full = shared.is_full.load(Ordering::Relaxed);
    match result {
        Ok(()) => {
            if was_full {
                shared.is_full.store(false, Ordering::Relaxed);
                logs::warn!(dir = %shared.dir.display(), "the disk has room again: the raft log is written again");
            }
            for done in chunk.done {
                done(Ok(()));
            }
            chunk.unlink.into_iter().for_each(unlink);
        }
        Err(e) if disk::is_full(&e) && !shared.state.lock().closing => {
            if !was_full {
                shared.is_full.store(true, Ordering::Relaxed);
                logs::error!(
                    segment = %chunk.segment.path.display(), error = %e,
                    "the disk is full: this server accepts no raft log entries until you free some space"
                );
            }
            return Err(Box::new(chunk));
        }
        Err(e) => {
            if !chunk.creates
                && let Ok(file) = chunk.segment.file()
            {
                blank(file, &chunk);
            }
            let text = format!(
                "raft log {}: {e}; check the disk and its free space, then start this server again",
                chunk.segment.path.display()
            );
            logs::error!(segment = %chunk.segment.path.display(), error = %e, "the raft log cannot be written");
            shared.state.lock().failure.get_or_insert_with(|| text.clone());
            shared.room.notify_waiters();
            for done in chunk.done {
                done(Err(io::Error::other(text.clone())));
            }
        }
    }
    Ok(())
}

fn write_in_order(shared: &Shared, chunk: &mut Chunk, unsynced: &mut Option<Arc<Segment>>) -> io::Result<()> {
    if let Some(before) = unsynced.take_if(|segment| segment.number != chunk.segment.number) {
        for_good(before.file()?.sync())?;
    }
    let before = if unsynced.is_none() { Before::Synced } else { Before::Unknown };
    write(&shared.place(), chunk, before)?;
    #[cfg(test)]
    if chunk.sync {
        let delay = shared.sync_delay.load(std::sync::atomic::Ordering::Relaxed);
        std::thread::sleep(std::time::Duration::from_millis(delay));
    }
    *unsynced = (!chunk.sync && !chunk.creates).then(|| chunk.segment.clone());
    let at = (chunk.segment.number, chunk.end);
    let mut state = shared.state.lock();
    state.written = at;
    if unsynced.is_none() {
        state.synced = at;
    }
    state.evict(shared.options.cache_len);
    Ok(())
}

/// Says whether the earlier bytes of a segment are known to be on disk when more bytes are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Before {
    /// All earlier bytes of the segment are on disk.
    Synced,
    Unknown,
}

/// Turns the error of a sync into one that is never retried, even if its cause is a full disk: after a failed
/// sync, bytes that were written earlier may be lost.
fn for_good(synced: io::Result<()>) -> io::Result<()> {
    synced.map_err(|e| io::Error::other(format!("syncing: {e}")))
}

/// Appends the bytes of `chunk` to its segment, and creates the file if the segment is new. If the chunk asks
/// for a sync, all earlier bytes of the segment are synced too. If the call fails because the disk is full,
/// the same chunk may be written again.
pub(super) fn write(to: &SegmentFolder<'_>, chunk: &Chunk, before: Before) -> io::Result<()> {
    let segment = &chunk.segment;
    let len = u32::try_from(chunk.bytes.len()).expect("a chunk is within its segment");
    let offset = u64::from(chunk.end - len);
    if !chunk.creates {
        return write_behind(to, segment.file()?, chunk, offset, before);
    }
    let file = duplicate::open(to.disk, &segment.path, segment.is_duplicated, |path| {
        let spare = chunk.spare.as_ref().map(|spare| spare.open(to.disk, path)).transpose()?;
        let (making, file, room) = match spare.flatten() {
            Some(opened) => opened,
            None => {
                let making = path.with_extension(SUFFIX_NEW);
                let file = to.disk.create(&making)?;
                (making, file, 0)
            }
        };
        write_at(&*file, segment, &chunk.bytes, 0)?;
        // The room of the other copy says nothing about this file.
        segment.room.store(room, Ordering::Relaxed);
        preallocate(to, &*file, chunk);
        file.sync()?;
        to.disk.rename(&making, path).map(|()| file)
    })?;
    to.disk.sync_dir(to.dir)?;
    note_begun(to.disk, to.dir, segment.number)?;
    segment.file.set(file).map_err(|_| io::Error::other("a segment was made twice"))
}

fn write_behind(
    to: &SegmentFolder<'_>,
    file: &dyn DiskFile,
    chunk: &Chunk,
    offset: u64,
    before: Before,
) -> io::Result<()> {
    if chunk.sync && before == Before::Synced && chunk.end <= chunk.segment.room.load(Ordering::Relaxed) {
        return file.write_through(&chunk.bytes, offset);
    }
    write_at(file, &chunk.segment, &chunk.bytes, offset)?;
    preallocate(to, file, chunk);
    if chunk.sync { for_good(file.sync()) } else { Ok(()) }
}

/// Writes to a file of `segment`. In a reused file, the same call clears the rest of the last page.
fn write_at(file: &dyn DiskFile, segment: &Segment, bytes: &[u8], offset: u64) -> io::Result<()> {
    match segment.behind {
        Behind::End | Behind::Room => file.write_at(bytes, offset),
        Behind::OldPages { .. } => file.write_at(&disk::padded(bytes, offset), offset),
    }
}

/// Zeroes the range of a failed write. This is safe, because no caller was told that the write succeeded.
/// Without the zeros, the next start would mistake partial records for damage, and would accept whole records
/// that may not be on disk.
pub(super) fn blank(file: &dyn DiskFile, chunk: &Chunk) {
    let offset = u64::from(chunk.end) - chunk.bytes.len() as u64;
    let zeros = vec![0; chunk.bytes.len()];
    let blanked = write_at(file, &chunk.segment, &zeros, offset).and_then(|()| file.sync());
    if let Err(e) = blanked {
        logs::warn!(
            segment = %chunk.segment.path.display(), offset, error = %e,
            "cannot clear what a failed write left in the raft log; the next start may report it as damage"
        );
    }
}

/// Preallocates zeros after a chunk that made the file longer. Does nothing for a segment of version 1, which
/// must end with its last record.
fn preallocate(to: &SegmentFolder<'_>, file: &dyn DiskFile, chunk: &Chunk) {
    let room = &chunk.segment.room;
    if chunk.segment.behind == Behind::End || chunk.end <= room.load(Ordering::Relaxed) {
        return;
    }
    let wanted = u32::try_from(chunk.bytes.len().saturating_mul(PAD_BATCHES)).unwrap_or(PAD_LEN_MAX);
    let pad_len = if chunk.bytes.len() < UNPADDED_MIN { wanted.clamp(PAD_LEN, PAD_LEN_MAX) } else { 0 };
    // Pad to a whole block of the disk, so that a direct write does not make the file longer.
    let until = chunk.end.saturating_add(pad_len).min(to.segment_len.max(chunk.end));
    let until = until.checked_next_multiple_of(BLOCK_LEN).unwrap_or(until);
    let zeros = vec![0; (until - chunk.end) as usize];
    // Only log an error here. A disk without room for the zeros may still have room for entries, and if it
    // does not, the write of those entries reports the error.
    let until = match file.write_at(&zeros, u64::from(chunk.end)) {
        Ok(()) => until,
        Err(e) => {
            logs::debug!(segment = %chunk.segment.path.display(), error = %e, "cannot preallocate room in the raft log");
            chunk.end
        }
    };
    room.store(until, Ordering::Relaxed);
}

/// Callers whose records are still queued get an error.
impl Drop for Shared {
    fn drop(&mut self) {
        for chunk in std::mem::take(&mut self.state.get_mut().queue) {
            for done in chunk.done {
                done(Err(closed()));
            }
        }
    }
}
