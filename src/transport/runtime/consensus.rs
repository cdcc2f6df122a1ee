//! The runtime of one thread on which a metadata server runs Raft's tasks (decision 0116).
//!
//! The program names that runtime once, before it starts the server. Holds: in a process that names none,
//! such as a simulation, each task stays in the runtime that starts it.

use std::sync::OnceLock;

use tokio::runtime::Handle;

static RUNTIME: OnceLock<Handle> = OnceLock::new();

/// Makes `handle` the runtime for consensus, unless the process has one already.
pub fn set_consensus_runtime(handle: Handle) {
    RUNTIME.get_or_init(|| handle);
}

/// The runtime for consensus, if the process has one.
#[must_use]
pub fn consensus_runtime() -> Option<&'static Handle> {
    RUNTIME.get()
}

/// Calls `start`. The tasks and channels that it starts belong to the runtime for consensus.
pub fn for_consensus<T>(start: impl FnOnce() -> T) -> T {
    let _entered = consensus_runtime().map(Handle::enter);
    start()
}
