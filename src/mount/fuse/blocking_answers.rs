//! Answers that may put their thread to sleep in the kernel, and threads that send them *aside*.
//!
//! The thread that answers an asynchronous direct read locks each page of the buffer, to mark it dirty. If
//! the buffer is a shared mapping, the holder of such a lock may be waiting for a write-back by this mount.
//! A request does not tell whether it is asynchronous, nor where its buffer is.
//!
//! Holds: while [`MappedPages`] exist, no direct read is answered by a thread that serves requests, and none
//! waits for the thread of another answer. Without them, a page's lock waits for no answer of this program.
//! Not here: rings, which leave such answers to workers of the kernel (`ring/aside`).

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use super::lifecycle::spawn;

/// A thread ends after this time without work. A steady reader then needs no new threads.
const IDLE_MAX: Duration = Duration::from_secs(1);

/// One count for all mounts of the program, because they may share threads.
static MAPPED_COUNT: AtomicUsize = AtomicUsize::new(0);

/// Says that programs may have writable shared mappings of a file's pages. A filesystem makes this value
/// before it gives the kernel such a page, and keeps it until the file is released.
#[derive(Debug)]
pub struct MappedPages(());

impl Default for MappedPages {
    fn default() -> Self {
        MAPPED_COUNT.fetch_add(1, Ordering::SeqCst);
        Self(())
    }
}

impl Drop for MappedPages {
    fn drop(&mut self) {
        MAPPED_COUNT.fetch_sub(1, Ordering::SeqCst);
    }
}

impl MappedPages {
    pub(super) fn exist() -> bool {
        MAPPED_COUNT.load(Ordering::SeqCst) > 0
    }
}

type Answering = Box<dyn FnOnce() + Send>;

/// The threads that write answers to `/dev/fuse` aside. Their number has no bound of its own: an answer that
/// waited here would keep one of the kernel's few places for background requests from a write-back.
#[derive(Default)]
pub struct AnswerThreads {
    state: Mutex<State>,
    added: Condvar,
}

#[derive(Default)]
struct State {
    answers: VecDeque<Answering>,
    /// The threads that wait for an answer.
    idle_count: usize,
}

impl AnswerThreads {
    /// Runs `answering` on a thread that has nothing else to do.
    pub fn run(self: &Arc<Self>, answering: impl FnOnce() + Send + 'static) {
        let mut state = self.state.lock();
        state.answers.push_back(Box::new(answering));
        let has_thread = state.answers.len() <= state.idle_count;
        drop(state);
        if has_thread {
            self.added.notify_one();
            return;
        }
        let threads = self.clone();
        if let Err(error) = spawn("fuse-answer".to_owned(), move || threads.serve()) {
            // This thread may sleep now, but without an answer the caller would wait for certain.
            logs::debug!(%error, "cannot answer a read aside");
            let answering = self.state.lock().answers.pop_back();
            answering.into_iter().for_each(|answering| answering());
        }
    }

    fn serve(&self) {
        while let Some(answering) = self.next() {
            answering();
        }
    }

    fn next(&self) -> Option<Answering> {
        let mut state = self.state.lock();
        state.idle_count += 1;
        self.added.wait_while_for(&mut state, |state| state.answers.is_empty(), IDLE_MAX);
        state.idle_count -= 1;
        state.answers.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Barrier, mpsc};

    use super::*;

    #[test]
    fn no_answer_waits_for_another() {
        let threads = Arc::<AnswerThreads>::default();
        let together = Arc::new(Barrier::new(8));
        let (tell, told) = mpsc::channel();
        for _round in 0..3 {
            for _ in 0..8 {
                let together = together.clone();
                let tell = tell.clone();
                threads.run(move || {
                    together.wait();
                    tell.send(()).unwrap();
                });
            }
            (0..8).for_each(|_| told.recv_timeout(Duration::from_mins(1)).unwrap());
        }
    }
}
