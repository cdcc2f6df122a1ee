//! Listens for SIGTERM and SIGINT, which ask a server, or the parent of servers, to stop.

use tokio::signal::unix::{Signal, SignalKind, signal};

use super::Failure;

/// The signals that ask the server to stop.
pub(super) struct Stop {
    term: Signal,
    int: Signal,
}

impl Stop {
    pub(super) fn listen() -> Result<Self, Failure> {
        let on = |kind| signal(kind).map_err(|e| Failure::new(format!("cannot listen for signals: {e}")));
        Ok(Self { term: on(SignalKind::terminate())?, int: on(SignalKind::interrupt())? })
    }

    /// Returns at the next signal. Dropping the future loses no signal.
    pub(super) async fn asked(&mut self) {
        let name = tokio::select! {
            _ = self.term.recv() => "SIGTERM",
            _ = self.int.recv() => "SIGINT",
        };
        logs::info!(signal = name, "asked to stop");
    }
}
