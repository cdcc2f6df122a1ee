//! A runtime of one thread: its tasks run while that thread waits for a result.
//!
//! Several runtimes live in one process. `cli` makes the shared one. Besides, each thread that serves a queue
//! of a mount has its own, so that it can answer requests without waking another thread.
//!
//! Holds: the tasks of a [`Local`] never leave its thread, and end with it.

use std::future::Future;
use std::io;

use tokio::runtime::{Builder, Handle, Id, Runtime};

/// Tells apart the runtimes that exist at the same time.
pub type RuntimeId = Id;

/// The runtime of the calling task or thread.
///
/// # Panics
/// Outside of any runtime.
#[must_use]
pub fn current_runtime() -> RuntimeId {
    Handle::current().id()
}

/// A runtime whose tasks run only on the thread that drives it.
#[derive(Debug)]
pub struct Local(Runtime);

impl Local {
    /// A runtime with its own timers and sockets.
    ///
    /// # Errors
    /// The system refuses a file descriptor.
    pub fn new() -> io::Result<Self> {
        Builder::new_current_thread().enable_all().build().map(Self)
    }

    /// Runs `future` until it ends. The tasks that are [spawned](super::spawn) on this runtime run during
    /// that time too.
    pub fn run<T>(&self, future: impl Future<Output = T>) -> T {
        self.0.block_on(future)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::{sleep, spawn};

    #[test]
    fn tasks_run_on_the_thread_of_their_runtime_and_end_with_it() {
        let local = Local::new().unwrap();
        let here = std::thread::current().id();
        let (there, inner, left) = local.run(async {
            let task = spawn("there", async { (std::thread::current().id(), current_runtime()) });
            let (there, inner) = task.await.unwrap();
            let left = spawn("left", sleep(std::time::Duration::from_hours(1)));
            (there, inner, left)
        });
        assert_eq!(there, here);
        assert_ne!(inner, Local::new().unwrap().run(async { current_runtime() }));
        assert!(!left.is_finished());
        drop(local);
        assert!(left.is_finished());
    }
}
