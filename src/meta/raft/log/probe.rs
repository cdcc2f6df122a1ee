//! Finds out whether the log would keep its next entry, also while no entries come.
//!
//! An open file takes writes after its name is removed, and a disk that hangs or has turned read-only shows
//! that only when it is written to. Holds: a copy of a segment that is missing or damaged is written again
//! from the open file or the other copy; whatever else is found lasts as a trouble until a later look
//! succeeds. A look reads only the headers, except in suspect segments.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;

use super::duplicate::{self, is_loss};
use super::record::{SEGMENT_HEADER_LEN, check_segment_header, whole_len};
use super::scan::{SUFFIX_NEW, Segment};
use super::{Log, Shared};
use crate::runtime::disk::{self, DiskFile};
use crate::runtime::{self, Failures, Instant};
use crate::wire::probe::{Flushes, Probed};

/// Time between two looks.
const LOOK: Duration = Duration::from_secs(3);
/// A disk counts as hanging once a write has waited this long. A busy disk may take a second or two.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// The file that is written if the log itself has not been since the last look.
const PROBE: &str = "probe";

/// What the disk of the log has lately done.
#[derive(Default)]
pub(super) struct Findings {
    /// Since when the writer has been at its batch.
    pub(super) writing: Option<Instant>,
    /// Since when a look has waited for the disk.
    looking: Option<Instant>,
    /// Why the last look has failed.
    failure: Option<String>,
}

impl Log {
    /// Looks at the files and the disk again and again.
    pub(in super::super) async fn watch(self) {
        let mut synced = self.shared().state.lock().synced;
        let failures = Failures::new();
        loop {
            runtime::sleep(LOOK).await;
            let before = std::mem::replace(&mut synced, self.shared().state.lock().synced);
            let failure = self.look(before == synced).await.err().map(|error| error.to_string());
            if let Some(error) = failure.as_ref().filter(|error| failures.failed(error).is_some()) {
                logs::error!(%error, "the raft log may not survive a restart");
            }
            self.shared().findings.lock().failure = failure;
        }
    }

    /// Why the log cannot be relied on now, as words that follow "the raft log".
    pub(in super::super) fn flaw(&self) -> Option<String> {
        let findings = self.shared().findings.lock();
        let waited = findings.writing.into_iter().chain(findings.looking).min().map(|since| since.elapsed());
        match waited.filter(|waited| *waited >= WAIT_MAX) {
            Some(waited) => Some(format!("has waited {} s for its disk", waited.as_secs())),
            None => findings.failure.as_ref().map(|failure| format!("is not safe on its disk: {failure}")),
        }
    }

    /// Times flushes beside the log, for `pohmelfs bench`.
    pub(in super::super) async fn time_flushes(&self) -> Probed {
        let shared = self.handle.shared.clone();
        let dir = shared.dir.display().to_string();
        let timed = runtime::blocking("time flushes", move || time_flushes(&shared)).await;
        Probed::Disks(vec![(dir, timed.map_err(|error| error.to_string()))])
    }

    /// Lets the next looks read all records from the disk.
    pub(in super::super) fn verify_soon(&self) {
        for segment in &self.shared().state.lock().segments {
            segment.is_suspect.store(true, Ordering::Relaxed);
        }
    }

    pub(super) async fn look(&self, is_idle: bool) -> io::Result<()> {
        let shared = self.handle.shared.clone();
        let look = move || {
            shared.findings.lock().looking = Some(runtime::now());
            let found = match lost_copies(&shared) {
                Ok(lost) if lost.is_empty() && is_idle => probe(&shared).map(|()| lost),
                // On a disk that takes no writes, a repair would end the log.
                Ok(lost) if !lost.is_empty() => {
                    reopen_directory(&shared).and_then(|()| probe(&shared)).map(|()| lost)
                }
                found => found,
            };
            shared.findings.lock().looking = None;
            found
        };
        let lost = runtime::blocking("look at raft log", look).await?;
        if lost.is_empty() {
            return Ok(());
        }
        // A segment can be copied only when it no longer changes.
        {
            let mut state = self.shared().state.lock();
            if lost.iter().any(|(segment, _)| segment.number == state.tail().number) {
                state.roll(&self.shared().dir);
            }
        }
        self.update_durably(|_| {}).await?;
        let shared = self.handle.shared.clone();
        // A segment that cannot be saved does not keep the others from it.
        let save_all = move || lost.iter().map(|(segment, path)| save(&shared, segment, path)).collect();
        let saved: Vec<io::Result<()>> = runtime::blocking("save raft log", save_all).await;
        saved.into_iter().collect()
    }
}

fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// The copies of segments that a start could not use.
fn lost_copies(shared: &Shared) -> io::Result<Vec<(Arc<Segment>, PathBuf)>> {
    let (segments, synced, copy_count) = {
        let state = shared.state.lock();
        (state.segments.clone(), state.synced, 1 + usize::from(state.is_duplicated))
    };
    let mut lost = Vec::new();
    for segment in segments.iter().filter(|segment| segment.number <= synced.0) {
        shared.findings.lock().looking = Some(runtime::now());
        let len = if segment.number == synced.0 { synced.1 } else { segment.len.load(Ordering::Relaxed) };
        let is_suspect = segment.is_suspect.load(Ordering::Relaxed);
        let before = lost.len();
        let is_whole = |file: Box<dyn DiskFile>| -> io::Result<bool> {
            Ok(if is_suspect {
                whole_len(&file.read_uncached_at(0, len as usize)?.into(), segment.number) == len as usize
            } else {
                check_segment_header(&file.read_at(0, SEGMENT_HEADER_LEN)?, segment.number).is_ok()
            })
        };
        for path in duplicate::copies(&segment.path).into_iter().take(copy_count) {
            match shared.disk.open(&path).and_then(is_whole) {
                Ok(true) => {}
                Err(error) if !is_loss(&error) => return Err(at(&path)(error)),
                _ => lost.push((segment.clone(), path)),
            }
        }
        if is_suspect && lost.len() == before {
            segment.is_suspect.store(false, Ordering::Relaxed);
        }
    }
    // A purge may have removed some meanwhile.
    let oldest = shared.state.lock().segments.front().map_or(0, |segment| segment.number);
    lost.retain(|(segment, _)| segment.number >= oldest);
    Ok(lost)
}

/// After a crash, the next start removes the file because of its suffix.
fn time_flushes(shared: &Shared) -> io::Result<Flushes> {
    let path = shared.dir.join(format!("flushes-{:x}.{SUFFIX_NEW}", runtime::random_u64()));
    let device = shared.disk.space(&shared.dir)?.device;
    let timed = crate::net::probe::flushes(&*shared.disk.create(&path)?, device);
    shared.disk.unlink(&path).and(timed)
}

/// A full disk is no failure here: the status knows the free space.
fn probe(shared: &Shared) -> io::Result<()> {
    let path = shared.dir.join(PROBE);
    let write = |file: Box<dyn DiskFile>| {
        file.write_at(b"\n", 0).and_then(|()| file.sync()).and_then(|()| file.set_len(0))
    };
    match shared.disk.create(&path).and_then(write) {
        Err(error) if !disk::is_full(&error) => Err(at(&path)(error)),
        _ => Ok(()),
    }
}

/// Makes the directory and its lock file again. Makes no directory above it: that disk may be unmounted.
fn reopen_directory(shared: &Shared) -> io::Result<()> {
    match shared.disk.make_dir(&shared.dir) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        made => made.and_then(|()| shared.disk.sync_parent(&shared.dir)).map_err(at(&shared.dir))?,
    }
    match shared.disk.lock(&shared.dir.join("lock")) {
        // The lock file is still the one that this process holds.
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
        taken => {
            let taken = taken.map_err(at(&shared.dir))?;
            // A log that was closed meanwhile holds no lock.
            if let Some(held) = &mut *shared.lock.lock() {
                *held = taken;
            }
        }
    }
    Ok(())
}

/// Writes a complete segment to `path`, from its open file or from a whole copy.
fn save(shared: &Shared, segment: &Segment, path: &Path) -> io::Result<()> {
    let disk = &shared.disk;
    let making = path.with_extension(SUFFIX_NEW);
    let len = segment.len.load(Ordering::Relaxed) as usize;
    let read = |file: &dyn DiskFile| -> io::Result<Bytes> {
        let bytes = Bytes::from(file.read_at(0, len)?);
        let is_whole = whole_len(&bytes, segment.number) == len;
        is_whole.then_some(bytes).ok_or_else(|| io::Error::other("it was damaged, emptied or overwritten"))
    };
    let bytes = read(segment.file()?).or_else(|error| {
        let copies = duplicate::copies(&segment.path);
        copies.iter().find_map(|copy| read(&*disk.open(copy).ok()?).ok()).ok_or(error)
    });
    let saved = disk.replace(path, &making, &bytes.map_err(at(&segment.path))?);
    // A partial copy must not take the room of the log. If it cannot be removed, the next start does that.
    saved.inspect_err(|_| drop(disk.unlink(&making))).map_err(at(path))?;
    if segment.is_duplicated || path == segment.path {
        logs::error!(
            segment = %path.display(),
            "a file of the raft log was removed or damaged, and is written again: check this disk, and let only the server remove these files"
        );
    }
    Ok(())
}
