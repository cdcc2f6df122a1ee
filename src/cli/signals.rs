//! Listens for SIGTERM and SIGINT, which ask a server, or the parent of servers, to stop.

use rustix::process::{self, parent_process_death_signal};
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::Failure;

/// The signal that a child gets when its parent ends. The kernel may send it once for each thread of the
/// parent, so it is not SIGTERM: a second one of those ends a server at once.
pub(super) const PARENT_ENDED: process::Signal = process::Signal::USR2;

/// The signals that ask the server to stop.
pub(super) struct Stop {
    term: Signal,
    int: Signal,
    /// Only in a child, and only until it is first asked to stop.
    parent: Option<Signal>,
}

impl Stop {
    pub(super) fn listen() -> Result<Self, Failure> {
        let on = |kind| signal(kind).map_err(|e| Failure::new(format!("cannot listen for signals: {e}")));
        let is_child = parent_process_death_signal() == Ok(Some(PARENT_ENDED));
        let parent = is_child.then(|| on(SignalKind::from_raw(PARENT_ENDED.as_raw()))).transpose()?;
        Ok(Self { term: on(SignalKind::terminate())?, int: on(SignalKind::interrupt())?, parent })
    }

    /// Returns at the next signal. Dropping the future loses no signal.
    pub(super) async fn asked(&mut self) {
        let name = tokio::select! {
            _ = self.term.recv() => "SIGTERM",
            _ = self.int.recv() => "SIGINT",
            Some(()) = async { self.parent.as_mut()?.recv().await } => "the end of its parent",
        };
        self.parent = None;
        logs::info!(signal = name, "asked to stop");
    }
}
