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
    let mut int = on(SignalKind::interrupt())?;
    let mut term = on(SignalKind::terminate())?;
    // A signal drops `work` unfinished. The caller then cleans up what `work` has left behind.
    tokio::select! {
        done = work => Ok(done),
        _ = int.recv() => Err(Failure::by_signal(SignalKind::interrupt())),
        _ = term.recv() => Err(Failure::by_signal(SignalKind::terminate())),
    }
}

/// Ends the process by the signal that has caused `failure`, if any. A service manager takes that for an
/// orderly stop, but not an exit code. The first process of a container outlives this call.
#[allow(unsafe_code, reason = "rustix has no safe way to handle signals")]
pub(super) fn raise_again(failure: &Failure) {
    for kind in [SignalKind::interrupt(), SignalKind::terminate()] {
        if failure.code == Failure::by_signal(kind).code {
            // SAFETY: both calls take only numbers, and the default action runs no code of this program.
            unsafe {
                libc::signal(kind.as_raw_value(), libc::SIG_DFL);
                libc::raise(kind.as_raw_value());
            }
        }
    }
}

/// Lets the usual signals end the first process of a container, as they end any other. The kernel drops its
/// signals unless it has a handler. A copy would then take the death of its producer for the end of its
/// input.
#[allow(unsafe_code, reason = "rustix has no safe way to handle signals")]
pub(super) fn obey_as_first_process() {
    fn handler_of(signal: libc::c_int) -> libc::sighandler_t {
        // SAFETY: zeros are a valid `sigaction`. The call only fills it in, and a handler may make it.
        unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            libc::sigaction(signal, std::ptr::null(), &raw mut action);
            action.sa_sigaction
        }
    }
    extern "C" fn end(signal: libc::c_int) {
        // Once a command listens for the signal, tokio's handler has taken this one's place, but calls it.
        if handler_of(signal) == end as extern "C" fn(libc::c_int) as libc::sighandler_t {
            // SAFETY: a handler may call `_exit`.
            unsafe { libc::_exit(128 + signal) }
        }
    }
    if std::process::id() != 1 {
        return;
    }
    for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT, libc::SIGTERM] {
        if handler_of(signal) == libc::SIG_DFL {
            // SAFETY: `end` makes only calls that a handler may make.
            unsafe { libc::signal(signal, end as extern "C" fn(libc::c_int) as libc::sighandler_t) };
        }
    }
}
