//! Schedules the background jobs of a data server (decision 0067).
//!
//! A job implements one *pass* over its work. The runner repeats the pass, waits in between, and handles its
//! errors. It also has the functions with which a pass keeps all disks busy.
//!
//! ```text
//! rest -> pass: count the work, then do it with `each` or `on_each_disk` -> rest
//! ```
//!
//! Holds: a paused job begins nothing new; work that has begun is dropped only when the server stops.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;

use super::core::DataCore;
use super::store::BlockStore;
use super::worker::{Woken, Worker};
use crate::runtime::StopSignal;
use crate::types::BlockId;
use crate::wire::RpcError;

/// A job compares its blocks with the metadata this often, unless an event wakes it earlier.
pub(super) const PERIOD: Duration = Duration::from_mins(10);
/// A comparison that had to list many records is repeated later: after this time for each of them, which
/// makes a day for a large server.
const PERIOD_PER_RECORD: Duration = Duration::from_millis(3);
const PERIOD_MAX: Duration = Duration::from_hours(24);
/// A pass that has achieved nothing is retried after this time for each listed record. That is about ten
/// times as long as the listing took.
const RETRY_PER_RECORD: Duration = Duration::from_micros(50);

pub(super) trait DataJob: Send {
    /// The job waits this long before its first pass, and while it is not ready.
    const REST: Duration = PERIOD;
    /// The job waits this long after a pass that has failed.
    const RETRY: Duration = Self::REST;

    fn worker(core: &DataCore) -> &Worker;

    /// False while the job must not begin a pass.
    fn is_ready(_core: &DataCore) -> bool {
        true
    }

    /// Makes one pass, and returns the delay before the next. The pass must be cancel-safe.
    fn pass(
        &mut self,
        core: &DataCore,
        woken: Woken,
    ) -> impl Future<Output = Result<Duration, RpcError>> + Send;
}

/// Runs `job` until the server stops.
pub(super) async fn run<J: DataJob>(core: Arc<DataCore>, stop: StopSignal, mut job: J) {
    let worker = J::worker(&core);
    let mut rest = J::REST;
    loop {
        rest = match worker.rest(rest, &stop).await {
            Woken::Stop => return,
            _ if !J::is_ready(&core) => J::REST,
            woken => match stop.until(Box::pin(job.pass(&core, woken))).await {
                None => return,
                Some(Ok(rest)) => rest,
                Some(Err(error)) => {
                    worker.failed(error);
                    J::RETRY
                }
            },
        };
    }
}

/// True if `worker` may delete blocks on the word of the metadata servers.
pub(super) fn may_delete(core: &DataCore, worker: &Worker) -> bool {
    core.standing.lock().registered_with.is_some() && worker.may_begin() && !core.went_back()
}

/// Returns the delay after a pass of `worker` that has left nothing to do.
pub(super) fn period(worker: &Worker) -> Duration {
    (PERIOD_PER_RECORD * worker.listed_in_vain()).clamp(PERIOD, PERIOD_MAX)
}

/// Returns the delay after a pass of `worker` that has left work: at least `least`.
pub(super) fn retry(worker: &Worker, least: Duration) -> Duration {
    (RETRY_PER_RECORD * worker.listed_in_vain()).max(least)
}

/// Awaits the futures of `next`, `width()` at a time, until there is none or `worker` is paused. Asks for
/// each only when it can begin, so `next` may change its mind until then.
pub(super) async fn each<F: Future<Output = ()>>(
    worker: &Worker,
    width: impl Fn() -> usize,
    mut next: impl FnMut() -> Option<F>,
) {
    let mut running = FuturesUnordered::new();
    loop {
        while running.len() < width() && !worker.is_paused() {
            let Some(work) = next() else { break };
            running.push(work);
        }
        if running.next().await.is_none() {
            return;
        }
    }
}

/// Calls `work` for each of `items`, on all disks at once, and returns the results in the order of `items`.
/// Other work has its turn on a disk after each `batch_len` items.
pub(super) async fn on_each_disk<T: Copy + Send + Sync + 'static, R: Send + 'static>(
    core: &DataCore,
    (name, batch_len): (&'static str, usize),
    items: &[T],
    id_of: impl Fn(&T) -> BlockId,
    work: impl Fn(&BlockStore, T) -> R + Copy + Send + 'static,
) -> Vec<R> {
    let mut queues: BTreeMap<Option<usize>, Vec<(usize, T)>> = BTreeMap::new();
    for (place, item) in items.iter().enumerate() {
        queues.entry(core.store.directory_of(id_of(item))).or_default().push((place, *item));
    }
    let disks = queues.into_iter().map(move |(directory, queue)| async move {
        let mut results = Vec::with_capacity(queue.len());
        for batch in queue.chunks(batch_len) {
            let batch = batch.to_vec();
            let call = move |store: &BlockStore| {
                Vec::from_iter(batch.into_iter().map(|(place, item)| (place, work(store, item))))
            };
            results.extend(core.on_disk(directory, name, call).await);
        }
        results
    });
    let mut results = Vec::from_iter(join_all(disks).await.into_iter().flatten());
    results.sort_unstable_by_key(|(place, _)| *place);
    results.into_iter().map(|(_, result)| result).collect()
}
