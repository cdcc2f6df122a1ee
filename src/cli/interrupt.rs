//! Ctrl-C for commands that have something to clean up: a directory in the cluster, a half-written file.
//!
//! Such a command does its work within [`unless_interrupted`] and cleans up afterwards, whether the work
//! succeeded or not. A command that does not use this module is simply killed by the signal. Holds: the exit
//! code is the one that a shell reports for the signal.

use tokio::signal::unix::{SignalKind, signal};

use super::Failure;

/// Runs `work` and returns its result. If SIGINT or SIGTERM comes first, drops `work` and returns a failure
/// without a message.
pub(super) async fn unless_interrupted<T>(work: impl Future<Output = T>) -> Result<T, Failure> {
    let on = |kind| signal(kind).map_err(|e| Failure::new(format!("cannot listen for signals: {e}")));
    let (mut int, mut term) = (on(SignalKind::interrupt())?, on(SignalKind::terminate())?);
    // A signal drops `work` unfinished. The caller then cleans up what `work` has left behind.
    tokio::select! {
        done = work => Ok(done),
        _ = int.recv() => Err(Failure::by_signal(SignalKind::interrupt())),
        _ = term.recv() => Err(Failure::by_signal(SignalKind::terminate())),
    }
}
