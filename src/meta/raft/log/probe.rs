//! Finds out whether the log would keep its next entry, also while no entries come.
//!
//! An open file takes writes after its name is removed, and a disk that hangs or has turned read-only shows
//! that only when it is written to. Holds: a segment that has lost its name is written out again from the
//! open file; whatever else is found lasts as a trouble until a later look succeeds. Not here: damage within
//! a segment, which a read or the next start finds.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::record::{SEGMENT_HEADER_LEN, check_segment_header};
use super::scan::{SUFFIX_NEW, Segment};
use super::{Log, Shared};
use crate::runtime::disk::{self, DiskFile};
use crate::runtime::{self, Failures, Instant};

/// Time between two looks.
const LOOK: Duration = Duration::from_secs(3);
/// A disk counts as hanging once a write has waited this long. A busy disk may take a second or two.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// The file that is written if the log itself has not been since the last look.
const PROBE: &str = "probe";
/// Bytes of a segment that are copied at a time.
const COPY_LEN: usize = 1 << 20;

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
        let (mut synced, failures) = (self.shared().state.lock().synced, Failures::new());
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

    pub(super) async fn look(&self, is_idle: bool) -> io::Result<()> {
        let shared = self.handle.shared.clone();
        let look = move || {
            shared.findings.lock().looking = Some(runtime::now());
            let found = match nameless(&shared) {
                Ok(lost) if lost.is_empty() && is_idle => probe(&shared).map(|()| lost),
                Ok(lost) if !lost.is_empty() => reopen_directory(&shared).map(|()| lost),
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
            if lost.iter().any(|segment| segment.number == state.tail().number) {
                state.roll(&self.shared().dir);
            }
        }
        self.update_durably(|_| {}).await?;
        let shared = self.handle.shared.clone();
        runtime::blocking("save raft log", move || lost.iter().try_for_each(|lost| save(&shared, lost))).await
    }
}

fn begins_as(segment: &Segment, file: &dyn DiskFile) -> io::Result<bool> {
    Ok(check_segment_header(&file.read_at(0, SEGMENT_HEADER_LEN)?, segment.number).is_ok())
}

fn at(path: &std::path::Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// The segments that a start would not find under their names.
fn nameless(shared: &Shared) -> io::Result<Vec<Arc<Segment>>> {
    let (segments, mut lost) = (shared.state.lock().segments.clone(), Vec::new());
    for segment in segments {
        let Some(open) = segment.file.get() else { continue };
        match shared.disk.open(&segment.path).and_then(|named| begins_as(&segment, &*named)) {
            Ok(true) => continue,
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(at(&segment.path)(error)),
            _ => {}
        }
        if !begins_as(&segment, &**open).map_err(at(&segment.path))? {
            return Err(at(&segment.path)(io::Error::other("it was emptied or overwritten")));
        }
        lost.push(segment);
    }
    // A purge may have removed some meanwhile.
    let oldest = shared.state.lock().segments.front().map_or(0, |segment| segment.number);
    lost.retain(|segment| segment.number >= oldest);
    Ok(lost)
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

/// Copies a complete segment from its open file to its name.
fn save(shared: &Shared, segment: &Segment) -> io::Result<()> {
    let (disk, making) = (&shared.disk, segment.path.with_extension(SUFFIX_NEW));
    let copy = || {
        let (from, to) = (segment.file()?, disk.create(&making)?);
        let len = segment.len.load(Ordering::Relaxed) as usize;
        for offset in (0..len).step_by(COPY_LEN) {
            let mut part = vec![0; COPY_LEN.min(len - offset)];
            from.read_exact_at(&mut part, offset as u64)?;
            to.write_at(&part, offset as u64)?;
        }
        to.sync()?;
        disk.rename(&making, &segment.path)?;
        disk.sync_dir(&shared.dir)
    };
    // A partial copy must not take the room of the log. If it cannot be removed, the next start does that.
    copy().inspect_err(|_| drop(disk.unlink(&making))).map_err(at(&segment.path))?;
    logs::error!(
        segment = %segment.path.display(),
        "a file of the raft log was removed, and is written again: only the server may remove these files"
    );
    Ok(())
}
