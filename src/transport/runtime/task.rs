//! Tasks: each has a name, an owner that awaits its end, and a stop signal.
//!
//! Each part of a server owns one [`Tasks`]; the owner of a single task holds a [`Task`].
//! Holds: a panic is logged with the name of its task and ends only that task; after [`Tasks::stop`] no task
//! of the group runs any more.
//!
//! Work and its result are boxed before tokio gets them. Otherwise the compiler would copy all of tokio's
//! code for tasks for each type of future or result.

use std::any::Any;
use std::collections::BTreeMap;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::{AbortHandle, JoinHandle};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// How long [`Tasks::stop`] waits for tasks to end by themselves before it aborts them. This is enough for a
/// connection to finish its requests, and for a small cluster to write its last snapshot. It is less than the
/// ten seconds after which `docker stop` kills a container.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(8);

/// In a simulation, blocking work takes 0 to 7 times this long.
#[cfg(feature = "simulation")]
const BLOCKING_TIME: Duration = Duration::from_micros(250);

/// How long [`Tasks::stop`] waits for aborted tasks to reach their next await.
const ABORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The future of a function with the attribute `macros::boxed`. It is `Sync`, so that boxing takes no auto
/// trait from a released future.
pub type Boxed<'a, T> = sync_wrapper::SyncFuture<BoxFuture<'a, T>>;

/// The result of a task, with its type erased.
type Outcome = Box<dyn Any + Send>;

fn erase<T: Send + 'static>(value: T) -> Outcome {
    Box::new(value)
}

fn unbox<T: 'static>(outcome: Outcome) -> T {
    *outcome.downcast().expect("a task returns the type with which it was spawned")
}

/// Tells a task that its group is stopping. Cheap to clone.
#[derive(Clone, Debug)]
pub struct StopSignal(CancellationToken);

impl StopSignal {
    /// Returns when the group stops; at once if it is stopping already. Dropping the future loses nothing.
    pub async fn stopped(&self) {
        self.0.cancelled().await;
    }

    /// The outcome of `work`, or `None` if the group stops first. `work` is then dropped where it waits.
    pub async fn until<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.stopped() => None,
            outcome = work => Some(outcome),
        }
    }

    /// True once the group is stopping.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.0.is_cancelled()
    }
}

/// A group of named tasks with one stop signal. Clones share the group.
#[derive(Clone, Debug, Default)]
pub struct Tasks {
    group: Arc<GroupState>,
}

#[derive(Debug, Default)]
struct GroupState {
    stop: CancellationToken,
    tracker: TaskTracker,
    next: AtomicU64,
    running: Mutex<BTreeMap<u64, (&'static str, Option<AbortHandle>)>>,
}

/// A guard that takes its task off the list of running tasks when the task returns, panics or is aborted.
struct Listed {
    group: Arc<GroupState>,
    id: u64,
}

impl Drop for Listed {
    fn drop(&mut self) {
        self.group.running.lock().remove(&self.id);
    }
}

impl Tasks {
    /// An empty group.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Starts a task of this group. The task should end soon after [`Tasks::stopping`] signals the stop. If
    /// the group has stopped already, `future` is dropped and never runs.
    pub fn spawn(&self, name: &'static str, future: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(name, Box::pin(future));
    }

    /// Starts a task that the stop signal cancels, wherever it waits.
    pub fn spawn_until_stop(&self, name: &'static str, future: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed_until_stop(name, Box::pin(future));
    }

    fn spawn_boxed_until_stop(&self, name: &'static str, future: BoxFuture<'static, ()>) {
        let stop = self.stopping();
        self.spawn(name, async move { stop.until(future).await.unwrap_or_default() });
    }

    fn spawn_boxed(&self, name: &'static str, future: BoxFuture<'static, ()>) {
        if self.group.tracker.is_closed() && self.group.stop.is_cancelled() {
            logs::debug!(task = name, "task not started: its group has stopped");
            return;
        }
        let id = self.group.next.fetch_add(1, Ordering::Relaxed);
        self.group.running.lock().insert(id, (name, None));
        let listed = Listed { group: self.group.clone(), id };
        let task = self.group.tracker.spawn(async move {
            let _listed = listed;
            guarded(name, future).await;
        });
        // The task may have ended already; then there is nothing to abort.
        if let Some(entry) = self.group.running.lock().get_mut(&id) {
            entry.1 = Some(task.abort_handle());
        }
    }

    /// The stop signal, for the group's tasks to wait on.
    #[must_use]
    pub fn stopping(&self) -> StopSignal {
        StopSignal(self.group.stop.clone())
    }

    /// Gives the stop signal and returns at once. The owner still has to call [`Tasks::stop`].
    pub fn signal_stop(&self) {
        self.group.stop.cancel();
    }

    /// Number of running tasks.
    #[must_use]
    pub fn running_count(&self) -> usize {
        self.group.running.lock().len()
    }

    /// Gives the stop signal and waits up to [`STOP_TIMEOUT`] for all tasks to end. Logs the names of those
    /// that still run, and aborts them.
    pub async fn stop(&self) {
        self.stop_within(STOP_TIMEOUT).await;
    }

    /// Like [`Tasks::stop`], but waits up to `bound`.
    #[macros::boxed]
    pub async fn stop_within(&self, bound: Duration) {
        self.group.stop.cancel();
        self.group.tracker.close();
        if super::timeout(bound, self.group.tracker.wait()).await.is_ok() {
            return;
        }
        let left: Vec<_> = self.group.running.lock().values().cloned().collect();
        for (name, abort) in left {
            logs::warn!(task = name, waited = ?bound, "task does not end: aborted");
            if let Some(abort) = abort {
                abort.abort();
            }
        }
        // An aborted task ends at its next await. The timeout keeps a task that never awaits from delaying
        // the stop.
        if super::timeout(ABORT_TIMEOUT, self.group.tracker.wait()).await.is_err() {
            logs::error!(left = self.running_count(), "tasks still run although they were aborted");
        }
    }
}

/// A single task. Aborted when dropped, unless [detached](Task::detach).
///
/// Awaiting it gives the return value of the task, or `None` if the task panicked (which was logged) or was
/// aborted.
#[derive(Debug)]
#[must_use = "a task that is dropped is aborted"]
pub struct Task<T> {
    handle: JoinHandle<Option<Outcome>>,
    unbox: fn(Outcome) -> T,
    detached: bool,
}

/// Starts a task whose owner is the caller.
pub fn spawn<T: Send + 'static>(
    name: &'static str,
    future: impl Future<Output = T> + Send + 'static,
) -> Task<T> {
    let future = Box::pin(future) as BoxFuture<'static, T>;
    Task { handle: spawn_erased(name, Box::pin(future.map(erase))), unbox, detached: false }
}

fn spawn_erased(name: &'static str, future: BoxFuture<'static, Outcome>) -> JoinHandle<Option<Outcome>> {
    tokio::spawn(guarded(name, future))
}

impl<T> Task<T> {
    /// Lets the task run on without an owner. Meant for work that ends by itself.
    pub fn detach(mut self) {
        self.detached = true;
    }

    /// Ends the task at its next await.
    pub fn abort(&self) {
        self.handle.abort();
    }

    /// Ends the task and waits for its end. Gives its return value if it finished before the abort.
    pub async fn cancel(&mut self) -> Option<T> {
        self.abort();
        self.await
    }

    /// True once the task has ended.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.handle.is_finished()
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        if !self.detached {
            self.handle.abort();
        }
    }
}

impl<T> Future for Task<T> {
    type Output = Option<T>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.handle).poll(cx).map(|joined| joined.ok().flatten().map(self.unbox))
    }
}

/// Runs `f` on a thread for blocking work (disk) and gives its return value. A panic of `f` is logged with
/// `name` and then continues in the caller. If the caller is dropped, `f` still runs to its end.
pub async fn blocking<T: Send + 'static>(name: &'static str, f: impl FnOnce() -> T + Send + 'static) -> T {
    unbox(blocking_erased(name, Box::new(|| erase(f()))).await)
}

#[macros::boxed]
async fn blocking_erased(name: &'static str, f: Box<dyn FnOnce() -> Outcome + Send>) -> Outcome {
    #[cfg(feature = "simulation")]
    if super::simulated::is_simulated() {
        super::sleep(BLOCKING_TIME * u32::try_from(super::random_below(8)).unwrap_or(0)).await;
        // A wait that was asked for outside such a call may be by the clock of another host.
        super::simulated::take_blocked();
        let value = f();
        if let Some(until) = super::simulated::take_blocked() {
            super::sleep_until(until).await;
        }
        return value;
    }
    let job = move || {
        let value = f();
        #[cfg(feature = "server")]
        super::trim_heap();
        value
    };
    match tokio::task::spawn_blocking(job).await {
        Ok(value) => value,
        Err(e) => match e.try_into_panic() {
            Ok(panic) => {
                log_panic(name, &*panic);
                std::panic::resume_unwind(panic)
            }
            // Cancelled before `f` began: the runtime is shutting down and will drop this future too.
            Err(_) => std::future::pending().await,
        },
    }
}

/// Runs `f`, which waits for a disk, while another thread takes over the other tasks of this one. The calling
/// task stands still, so prefer [`blocking`]. A runtime of one thread, as in a simulation, only calls `f`.
pub fn block_in_place<T>(f: impl FnOnce() -> T) -> T {
    if Handle::try_current().is_ok_and(|handle| handle.runtime_flavor() == RuntimeFlavor::MultiThread) {
        tokio::task::block_in_place(f)
    } else {
        f()
    }
}

/// Lets every other runnable task run first.
pub async fn yield_now() {
    tokio::task::yield_now().await;
}

async fn guarded<T: 'static>(name: &'static str, future: BoxFuture<'static, T>) -> Option<T> {
    #[cfg(feature = "server")]
    let future = super::task_time::timed(name, future);
    // Unwind safety: the future's own data is dropped with it. Shared data is behind locks, which are never
    // held over an await, so no half-done change is left there.
    match AssertUnwindSafe(future).catch_unwind().await {
        Ok(value) => Some(value),
        Err(panic) => {
            log_panic(name, &*panic);
            None
        }
    }
}

fn log_panic(name: &'static str, panic: &(dyn Any + Send)) {
    let text = panic
        .downcast_ref::<&str>()
        .copied()
        .or_else(|| panic.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("(no message)");
    logs::error!(task = name, panic = text, "task panicked");
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicUsize};

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_while_one_blocks_in_place() {
        let waiter = spawn("waiter", async {
            let (sender, receiver) = std::sync::mpsc::channel();
            let _other = spawn("other", async move { sender.send(7).unwrap() });
            block_in_place(|| receiver.recv_timeout(Duration::from_secs(50)))
        });
        assert_eq!(waiter.await, Some(Ok(7)));
    }

    #[tokio::test]
    async fn a_stop_reaches_all_tasks_and_waits_for_their_end() {
        let tasks = Tasks::new();
        let ended = Arc::new(AtomicUsize::new(0));
        for _ in 0..10 {
            let stopping = tasks.stopping();
            let ended = ended.clone();
            tasks.spawn("good", async move {
                stopping.stopped().await;
                yield_now().await;
                ended.fetch_add(1, Ordering::SeqCst);
            });
        }
        tasks.spawn("bad", async { panic!("ends itself only") });
        tasks.stop().await;
        assert_eq!(ended.load(Ordering::SeqCst), 10);
        assert_eq!(tasks.running_count(), 0);
    }

    struct SetOnDrop(Arc<AtomicBool>);

    impl Drop for SetOnDrop {
        fn drop(&mut self) {
            self.0.store(true, Ordering::SeqCst);
        }
    }

    #[tokio::test]
    async fn a_task_that_does_not_end_is_aborted_and_none_starts_after_the_stop() {
        let tasks = Tasks::new();
        let dropped = Arc::new(AtomicBool::new(false));
        let held = SetOnDrop(dropped.clone());
        tasks.spawn("stuck", async move {
            let _held = held;
            std::future::pending::<()>().await;
        });
        tasks.stop_within(Duration::from_millis(1)).await;
        assert!(dropped.load(Ordering::SeqCst));
        let late = SetOnDrop(Arc::new(AtomicBool::new(false)));
        let late_dropped = late.0.clone();
        tasks.spawn("late", async move {
            let _late = late;
            std::future::pending::<()>().await;
        });
        assert!(late_dropped.load(Ordering::SeqCst));
        assert_eq!(tasks.running_count(), 0);
    }

    #[tokio::test]
    async fn a_single_task_ends_with_its_owner_unless_detached() {
        let (done, gone) = tokio::sync::oneshot::channel::<()>();
        drop(spawn("owned", async move {
            let _done = done;
            std::future::pending::<()>().await;
        }));
        assert!(gone.await.is_err());
        let (done, came) = tokio::sync::oneshot::channel();
        spawn("detached", async move { done.send(7) }).detach();
        assert_eq!(came.await, Ok(7));
        assert_eq!(spawn("value", async { 8 }).await, Some(8));
        assert_eq!(spawn("panics", async { panic!("as asked") }).await, None::<()>);
        assert_eq!(blocking("disk", || 9).await, 9);
    }
}
