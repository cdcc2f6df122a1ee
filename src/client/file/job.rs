//! [`FileJob`]: a task in the state of a file, whose end can be awaited without the mutex of that state.

use std::sync::Arc;

use tokio::sync::Semaphore;

use crate::runtime::{self, Task};

/// An upload or an update. Dropping it aborts the task.
#[derive(Debug)]
pub(super) struct FileJob<T> {
    pub(super) task: Task<T>,
    end: End,
}

/// The end of a job, however it comes. The semaphore has no permits, and is closed at the end.
#[derive(Clone, Debug)]
pub(super) struct End(Arc<Semaphore>);

/// Lives as long as the work of a job.
struct Running(Arc<Semaphore>);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.close();
    }
}

impl<T: Send + 'static> FileJob<T> {
    pub(super) fn spawn(name: &'static str, work: impl Future<Output = T> + Send + 'static) -> Self {
        let end = Arc::new(Semaphore::new(0));
        let running = Running(end.clone());
        // Otherwise the future below would hold the work twice.
        let work = Box::pin(work);
        let task = runtime::spawn(name, async move {
            let _running = running;
            work.await
        });
        Self { task, end: End(end) }
    }

    /// True if awaiting the task waits for no server.
    pub(super) fn has_ended(&self) -> bool {
        self.end.0.is_closed()
    }

    pub(super) fn end(&self) -> End {
        self.end.clone()
    }
}

impl End {
    pub(super) async fn reached(self) {
        drop(self.0.acquire().await);
    }
}
