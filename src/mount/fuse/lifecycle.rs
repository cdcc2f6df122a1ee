//! The threads of a mount, and the phases in which they end.

use std::thread;
use std::time::Duration;

use tokio::sync::watch;

use super::error::MountError;

/// Longest time for threads and handlers to end after the mount is gone.
pub(super) const END_TIMEOUT: Duration = Duration::from_secs(8);

/// The phases in the life of a mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    Mounted,
    /// No more requests arrive.
    Gone,
    /// No thread and no handler is running.
    Ended,
}

/// Moves the mount into `phase` when this value is dropped. If several threads share the value, the last of
/// them drops it.
pub struct Until {
    pub(super) phase: Phase,
    pub(super) phases: watch::Sender<Phase>,
    /// An extra action to run on the drop.
    pub(super) then: Option<Box<dyn FnOnce() + Send + Sync>>,
}

impl Drop for Until {
    fn drop(&mut self) {
        if let Some(then) = self.then.take() {
            then();
        }
        self.phases.send_modify(|phase| *phase = self.phase.max(*phase));
    }
}

/// Starts a thread of a mount.
pub(super) fn spawn(name: String, body: impl FnOnce() + Send + 'static) -> Result<(), MountError> {
    let spawned = thread::Builder::new().name(name).spawn(body);
    spawned.map(drop).map_err(|e| MountError::system("start a thread", e))
}
