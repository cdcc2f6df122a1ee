//! Turns at the processors for the hashing of objects.
//!
//! The runtime runs its tasks in the order in which they become ready. With little CPU time, a keep-alive
//! would wait several times for a slice of each upload, and the session would end.
//! Holds: only a few tasks are ready to hash at a time, and each lets all other ready tasks go first. Access
//! keys take turns.

use std::sync::OnceLock;

use crate::client::{Consumer, FairSemaphore};
use crate::runtime::{self, Handle};

/// The bytes of one turn. Their hashes take far longer than the turn costs, and less than a millisecond.
pub(crate) const SLICE_LEN: usize = 128 << 10;
/// With one turn for each thread, a thread could rest while the holders wait on others.
const TURNS_OF_THREAD: usize = 2;

/// Call this once for every [`SLICE_LEN`] bytes that are hashed.
pub(crate) async fn take_turn() {
    // All gateways of a process share its processors.
    static TURNS: OnceLock<FairSemaphore> = OnceLock::new();
    let turns = TURNS.get_or_init(|| {
        let thread_count = Handle::current().metrics().num_workers();
        FairSemaphore::new((TURNS_OF_THREAD * thread_count * SLICE_LEN) as u64)
    });
    let _turn = turns.take(Consumer::current(), SLICE_LEN as u64).await;
    runtime::yield_now().await;
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test]
    async fn another_task_waits_for_few_slices_of_a_hundred_uploads() {
        let slice_count = Arc::new(AtomicUsize::new(0));
        let upload = |_| {
            let slice_count = slice_count.clone();
            runtime::spawn("upload", async move {
                for _ in 0..20 {
                    take_turn().await;
                    slice_count.fetch_add(1, Ordering::Relaxed);
                }
            })
        };
        let _uploads = Vec::from_iter((0..100).map(upload));
        while slice_count.load(Ordering::Relaxed) < 200 {
            runtime::yield_now().await;
        }
        let before = slice_count.load(Ordering::Relaxed);
        let other = runtime::spawn("keep-alive", async move { slice_count.load(Ordering::Relaxed) });
        assert!(other.await.unwrap() - before < 10);
    }
}
