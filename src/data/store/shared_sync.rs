//! Group commit: the writers of one folder or file share its fsyncs.
//!
//! Holds: a writer that arrives during an fsync waits for the next one. After a failed fsync all writers
//! fail: earlier changes may be lost, even if a later fsync succeeds.

use std::io;

use parking_lot::{Condvar, Mutex};
use rustix::io::Errno;

#[derive(Debug, Default)]
pub(super) struct SharedSync {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// The number of changes so far, and how many of them are durable.
    made: u64,
    synced: u64,
    running: bool,
    /// The errno of an fsync that failed.
    failed: Option<i32>,
}

impl SharedSync {
    /// Makes the caller's change durable: by `fsync`, or by that of another writer.
    pub(super) fn sync(&self, fsync: impl Fn() -> io::Result<()>) -> io::Result<()> {
        let mut state = self.state.lock();
        state.made += 1;
        let mine = state.made;
        loop {
            if let Some(errno) = state.failed {
                return Err(io::Error::from_raw_os_error(errno));
            }
            if state.synced >= mine {
                return Ok(());
            }
            if state.running {
                self.changed.wait(&mut state);
                continue;
            }
            state.running = true;
            let covered = state.made;
            drop(state);
            let result = fsync();
            state = self.state.lock();
            state.running = false;
            match result {
                Ok(()) => state.synced = covered,
                Err(e) => state.failed = Some(e.raw_os_error().unwrap_or(Errno::IO.raw_os_error())),
            }
            self.changed.notify_all();
        }
    }

    /// Call this once it is known again what is on the disk.
    pub(super) fn forget_failure(&self) {
        self.state.lock().failed = None;
    }
}
