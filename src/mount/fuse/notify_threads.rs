//! The threads that write queued notifications, as a leader/followers pool.
//!
//! The thread that takes a drop of pages from the queue also carries it out, so a drop wakes one thread and
//! usually starts none.
//! Holds: one thread is always free for the queue, however many drops wait for the kernel.

use std::sync::Arc;

use parking_lot::Mutex;

use super::error::MountError;
use super::lifecycle::spawn;
use super::notify::{Next, Notifier};

/// A thread ends after its drop if so many are free. Two callers can then drop pages without a new thread.
const FREE_MAX: usize = 3;

struct Pool {
    notifier: Notifier,
    write: Box<dyn Fn(&Next) + Send + Sync>,
    /// The threads that are not in a drop.
    free_count: Mutex<usize>,
}

/// Passes all that `notifier` queues to `write`, until it is closed. The last thread drops `write`.
pub fn start(notifier: Notifier, write: impl Fn(&Next) + Send + Sync + 'static) -> Result<(), MountError> {
    Arc::new(Pool { notifier, write: Box::new(write), free_count: Mutex::new(1) }).add_thread()
}

impl Pool {
    fn add_thread(self: &Arc<Self>) -> Result<(), MountError> {
        let pool = self.clone();
        spawn("fuse-notify".to_owned(), move || pool.serve())
    }

    fn serve(self: &Arc<Self>) {
        while let Some(next) = self.notifier.next() {
            if matches!(next, Next::DropPages(_))
                && let Err(error) = self.leave()
            {
                logs::warn!(%error, "cannot start a thread to drop the pages of a mapped file");
                continue;
            }
            (self.write)(&next);
            if let Next::DropPages(pages) = next {
                // In this order, the caller's next drop finds this thread free.
                let stays = self.rejoin();
                pages.done();
                if !stays {
                    return;
                }
            }
        }
    }

    /// Takes this thread out of the free ones. If it is the last, a new thread takes its place.
    fn leave(self: &Arc<Self>) -> Result<(), MountError> {
        let mut free_count = self.free_count.lock();
        if *free_count == 1 {
            return self.add_thread();
        }
        *free_count -= 1;
        Ok(())
    }

    /// False if enough other threads are free.
    fn rejoin(&self) -> bool {
        let mut free_count = self.free_count.lock();
        let stays = *free_count < FREE_MAX;
        *free_count += usize::from(stays);
        stays
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::sync::Barrier;

    use super::*;

    #[tokio::test]
    async fn drops_reuse_threads_and_never_wait_for_each_other() {
        let notifier = Notifier::default();
        let threads = Arc::new(Mutex::new(HashSet::new()));
        let seen = threads.clone();
        let together = Barrier::new(8);
        let write = move |next: &Next| {
            seen.lock().insert(std::thread::current().id());
            if matches!(next, Next::DropPages(pages) if pages.inode == 2) {
                together.wait();
            }
        };
        start(notifier.clone(), write).unwrap();
        for _ in 0..20 {
            notifier.drop_pages(1).await.unwrap();
        }
        assert!(threads.lock().len() <= 2);
        futures::future::try_join_all((0..8).map(|_| notifier.drop_pages(2))).await.unwrap();
        notifier.close();
    }
}
