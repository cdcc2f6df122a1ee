//! [`IoPool`]: the threads that do all disk work of one directory, so that no other thread can hang in its
//! filesystem.
//!
//! `directory` and `open` run all work that touches the disk on these threads. One piece of such work is a
//! *call*. Holds: each call has a time limit. If a call takes longer, its caller stops waiting and is told
//! that the directory is [`Silent`]. New calls are then refused until every hanging call has returned and
//! [`IoPool::resume`] was called. So a dead disk, or a mount whose program has stopped, blocks only a few
//! threads of its directory. All other work goes on. A hanging thread cannot be stopped, because the kernel
//! does not interrupt its system call (decision 0024). If the disk allows no threads (in a simulation), the
//! caller does the work itself.
//!
//! Short calls go to the disk at once, and take turns only if their threads are all busy. Quick reads add
//! threads while calls wait. Long calls and background work wait in the `bulk_queue`, and have threads of
//! their own. The time limit begins when a call leaves its queue, and anew with each piece, up to
//! [`WHOLE_CALL_FACTOR`] times in all.
//! Not here: the work itself, and what happens to the blocks of a silent directory.

use std::collections::VecDeque;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::bulk_queue::{BulkQueue, NextPiece};
use super::demand::{DiskDemand, DiskUser};
use super::disk_times::DiskTimes;
use super::identity::LOCK;
use super::pieces::Gate;
use crate::runtime::disk::Watchdog;
use crate::runtime::{FairQueue, Instant, SeenTime, now, trim_heap};

/// A thread without work ends after this time.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// A waiting caller checks this often whether a call has taken too long.
const LOOK_PERIOD: Duration = Duration::from_millis(250);
/// A call that runs or waits this long marks its directory as slow. The store then prefers other directories.
const SLOW_AFTER: Duration = Duration::from_secs(1);
/// All pieces of a call together may take this multiple of its time limit. A disk that only trickles would
/// otherwise stay in use, and its queue would take all threads of the store.
const WHOLE_CALL_FACTOR: u32 = 6;
/// A disk that answers a read within this time has no queue in which other users would wait long.
const QUICK_MAX: Duration = Duration::from_millis(1);
/// Such a disk gets up to this multiple of the configured number of short calls at a time.
const GROWTH_MAX: usize = 8;

/// The directory has not answered in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Silent;

/// The threads of a directory. A thread that hangs in a call lives on after this struct is dropped.
#[derive(Debug)]
pub(super) struct IoPool {
    /// The state that the threads share. `None` if there are no threads: callers then do the work themselves.
    shared: Option<Arc<Shared>>,
    /// The process that watches the directory from outside, if one was started.
    watchdog: Mutex<Option<Arc<Watchdog>>>,
}

#[derive(Debug)]
struct Shared {
    /// The short calls that may always run at a time, and the most calls of the bulk queue.
    size: usize,
    state: Mutex<State>,
    /// Wakes the calls that wait for their next piece.
    moved: Condvar,
}

struct State {
    short: FairQueue<DiskUser, (), Queued>,
    /// The calls that have passed the bulk queue, and are ready or running.
    short_count: usize,
    bulk: BulkQueue<Queued>,
    /// The calls whose turn has come. A thread is on its way for each.
    ready: VecDeque<Queued>,
    times: DiskTimes,
    running: Vec<Running>,
    next: u64,
    thread_count: usize,
    /// Wakes each idle thread. The last one gets the next call (LIFO): its stack and heap are still in the
    /// processor's cache, and surplus threads can end.
    idle: Vec<Arc<Condvar>>,
    time: SeenTime,
    is_silent: bool,
    is_closed: bool,
}

impl std::fmt::Debug for State {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("State")
            .field("ready", &self.ready.len())
            .field("running", &self.running.len())
            .field("is_silent", &self.is_silent)
            .finish_non_exhaustive()
    }
}

/// A call that no thread has taken yet.
struct Queued {
    number: u64,
    demand: DiskDemand,
    since: Instant,
    job: Arc<dyn Job>,
}

/// A call that a thread is working on.
struct Running {
    number: u64,
    began: Duration,
    /// When it began, or last asked for a piece.
    moved: Duration,
    job: Arc<dyn Job>,
}

/// A call, whatever its result type.
trait Job: Send + Sync {
    fn patience(&self) -> Duration;
    fn run(&self, gate: Option<&dyn Gate>);
    /// Tells the caller that the directory is silent. If the call still finishes, its result is dropped.
    fn give_up(&self);
}

type Work<T> = Box<dyn FnOnce(Option<&dyn Gate>) -> T + Send>;

struct Call<T> {
    patience: Duration,
    work: Mutex<Option<Work<T>>>,
    answer: Mutex<Answer<T>>,
    came: Condvar,
}

enum Answer<T> {
    Awaited(Option<Waker>),
    /// The result of the work (which may have panicked), or the news that the directory is silent.
    Here(Result<thread::Result<T>, Silent>),
    Taken,
}

impl<T> Call<T> {
    fn set_result(&self, result: Result<thread::Result<T>, Silent>) {
        let mut answer = self.answer.lock();
        let Answer::Awaited(waker) = &mut *answer else { return };
        let waker = waker.take();
        *answer = Answer::Here(result);
        self.came.notify_one();
        drop(answer);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Takes the answer, if it has come.
    fn take(answer: &mut Answer<T>) -> Option<Result<T, Silent>> {
        if let Answer::Awaited(_) = answer {
            return None;
        }
        match std::mem::replace(answer, Answer::Taken) {
            Answer::Here(Ok(Ok(value))) => Some(Ok(value)),
            Answer::Here(Ok(Err(panic))) => resume_unwind(panic),
            Answer::Here(Err(silent)) => Some(Err(silent)),
            Answer::Awaited(_) | Answer::Taken => None,
        }
    }
}

impl<T: Send> Job for Call<T> {
    fn patience(&self) -> Duration {
        self.patience
    }

    fn run(&self, gate: Option<&dyn Gate>) {
        // `self.work` is `None` if `give_up` was called before a thread started this call.
        let Some(work) = self.work.lock().take() else { return };
        self.set_result(Ok(catch_unwind(AssertUnwindSafe(|| work(gate)))));
    }

    fn give_up(&self) {
        drop(self.work.lock().take());
        self.set_result(Err(Silent));
    }
}

/// A call that has begun. To get its result, a thread calls [`IoPool::wait`], and an async task awaits this
/// value. Dropping it ends a read in the bulk queue. All other calls go on.
pub(super) struct IoTicket<T> {
    begun: Begun<T>,
    _place: Option<ReadPlace>,
}

/// Cancels a call of the bulk queue when it is dropped.
struct ReadPlace {
    shared: Arc<Shared>,
    number: u64,
}

impl Drop for ReadPlace {
    fn drop(&mut self) {
        let mut state = self.shared.state.lock();
        let cancelled = state.bulk.cancel(self.number);
        self.shared.admit(&mut state);
        drop(state);
        drop(cancelled);
    }
}

enum Begun<T> {
    Done(Option<Result<T, Silent>>),
    Called(Arc<Call<T>>),
}

impl<T> IoTicket<T> {
    /// Waits for the answer. Meanwhile calls `look` once per [`LOOK_PERIOD`], to check for hanging calls.
    fn wait_with(self, look: impl Fn()) -> Result<T, Silent> {
        let call = match self.begun {
            Begun::Done(result) => return result.unwrap_or(Err(Silent)),
            Begun::Called(call) => call,
        };
        loop {
            let mut answer = call.answer.lock();
            if matches!(*answer, Answer::Awaited(_)) {
                call.came.wait_for(&mut answer, LOOK_PERIOD);
            }
            if let Some(result) = Call::take(&mut answer) {
                return result;
            }
            drop(answer);
            look();
        }
    }
}

/// If a call hangs, its [`IoTicket`] becomes ready only when [`IoPool::look`] notices the hang. A waiting
/// thread calls `look` itself, but a task that awaits the ticket does not. The task relies on other callers:
/// if the directory has a watchdog, each heartbeat calls `look`, through `Directory::space`.
impl<T> Future for IoTicket<T> {
    type Output = Result<T, Silent>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let call = match &mut self.begun {
            Begun::Done(result) => return Poll::Ready(result.take().unwrap_or(Err(Silent))),
            Begun::Called(call) => call,
        };
        let mut answer = call.answer.lock();
        if let Answer::Awaited(waker) = &mut *answer {
            *waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Call::take(&mut answer).unwrap_or(Err(Silent)))
    }
}

// It is safe to move a ticket between polls: a running call keeps its state in an `Arc`, not in the ticket.
impl<T> Unpin for IoTicket<T> {}

impl IoPool {
    /// Makes up to `size` threads for short calls and as many for the others, each when it is needed. If
    /// `size` is 0, callers do the work themselves.
    pub(super) fn new(size: usize, watchdog: Option<Watchdog>) -> Self {
        let state = State {
            short: FairQueue::default(),
            short_count: 0,
            bulk: BulkQueue::new(size),
            ready: VecDeque::new(),
            times: DiskTimes::default(),
            running: Vec::new(),
            next: 0,
            thread_count: 0,
            idle: Vec::new(),
            time: SeenTime::begin(),
            is_silent: false,
            is_closed: false,
        };
        let shared = Shared { size, state: Mutex::new(state), moved: Condvar::new() };
        Self { shared: (size > 0).then(|| Arc::new(shared)), watchdog: Mutex::new(watchdog.map(Arc::new)) }
    }

    /// The process that watches the directory from outside.
    pub(super) fn watchdog(&self) -> Option<Arc<Watchdog>> {
        self.watchdog.lock().clone()
    }

    /// Replaces the watchdog. If the old watchdog holds the directory's lock, the lock is released.
    pub(super) fn set_watchdog(&self, watchdog: Option<Watchdog>) {
        let old = std::mem::replace(&mut *self.watchdog.lock(), watchdog.map(Arc::new));
        drop(old);
    }

    /// Hands `work` to a thread of the directory, and returns without waiting. The work may take up to
    /// `patience`, counted from the moment when a thread starts it. It does not wait for bulk work.
    pub(super) fn begin<T: Send + 'static>(
        &self,
        patience: Duration,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> IoTicket<T> {
        self.begin_for(DiskDemand::RECOVERY, patience, move |_| work())
    }

    /// As [`IoPool::begin`], but the call waits for its turn as its `demand` says. A long call gets a gate,
    /// through which it must move its bytes.
    pub(super) fn begin_for<T: Send + 'static>(
        &self,
        demand: DiskDemand,
        patience: Duration,
        work: impl FnOnce(Option<&dyn Gate>) -> T + Send + 'static,
    ) -> IoTicket<T> {
        let Some(shared) = &self.shared else {
            return IoTicket { begun: Begun::Done(Some(Ok(work(None)))), _place: None };
        };
        let call = Arc::new(Call {
            patience,
            work: Mutex::new(Some(Box::new(work) as Work<T>)),
            answer: Mutex::new(Answer::Awaited(None)),
            came: Condvar::new(),
        });
        let number = shared.add(demand, call.clone());
        let is_bulk_read = demand.access.is_read() && !demand.passes();
        let place = is_bulk_read.then(|| ReadPlace { shared: shared.clone(), number });
        IoTicket { begun: Begun::Called(call), _place: place }
    }

    /// Waits for a call that has begun.
    pub(super) fn wait<T>(&self, ticket: IoTicket<T>) -> Result<T, Silent> {
        ticket.wait_with(|| self.look())
    }

    /// Runs `work` on a thread of the directory, and waits for it.
    pub(super) fn run<T: Send + 'static>(
        &self,
        patience: Duration,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Silent> {
        self.wait(self.begin(patience, work))
    }

    /// Marks the directory as silent in two cases: a call has taken too long, or the watchdog has had no
    /// answer from the directory for a while.
    pub(super) fn look(&self) {
        let Some(shared) = &self.shared else { return };
        let is_unseen = self.watchdog().is_some_and(|watchdog| watchdog.is_silent());
        let mut state = shared.state.lock();
        let now = state.time.passed();
        let is_late = |running: &Running| {
            let patience = running.job.patience();
            now.saturating_sub(running.moved) > patience
                || now.saturating_sub(running.began) > patience.saturating_mul(WHOLE_CALL_FACTOR)
        };
        if state.is_silent || !(is_unseen || state.running.iter().any(is_late)) {
            // A call may have stalled, and no longer hold up the others.
            return shared.admit(&mut state);
        }
        let given_up = state.fall_silent();
        drop(state);
        for job in given_up {
            job.give_up();
        }
    }

    /// True once [`IoPool::look`] has marked the directory as silent. Stays true until [`IoPool::resume`]
    /// succeeds.
    pub(super) fn is_silent(&self) -> bool {
        self.shared.as_ref().is_some_and(|shared| shared.state.lock().is_silent)
    }

    /// True while some call has been running or waiting for longer than [`SLOW_AFTER`].
    pub(super) fn is_slow(&self) -> bool {
        let Some(shared) = &self.shared else { return false };
        let mut state = shared.state.lock();
        let passed = state.time.passed();
        state.running.iter().any(|running| passed.saturating_sub(running.began) > SLOW_AFTER)
            || state.bulk.longest_wait(now()) > SLOW_AFTER
    }

    /// See [`BulkQueue::is_serving`].
    pub(super) fn is_serving(&self, user: DiskUser) -> bool {
        self.shared.as_ref().is_some_and(|shared| shared.state.lock().bulk.is_serving(user, now()))
    }

    /// `None` if there are no threads.
    pub(super) fn times(&self) -> Option<DiskTimes> {
        self.shared.as_ref().map(|shared| shared.state.lock().times)
    }

    /// The number of threads that are in a call.
    pub(super) fn running_count(&self) -> usize {
        self.shared.as_ref().map_or(0, |shared| shared.state.lock().running.len())
    }

    /// Allows calls again, unless a call still hangs or the watchdog gets no answer from the directory.
    /// Returns true if calls are allowed.
    pub(super) fn resume(&self) -> bool {
        if self.watchdog().is_some_and(|watchdog| watchdog.is_silent()) {
            return false;
        }
        let Some(shared) = &self.shared else { return true };
        let mut state = shared.state.lock();
        if state.is_silent && state.running.is_empty() {
            state.is_silent = false;
        }
        !state.is_silent
    }

    /// Refuses all further calls, and ends the watchdog, which then no longer holds the directory's lock.
    pub(super) fn close(&self) {
        if let Some(shared) = &self.shared {
            let mut state = shared.state.lock();
            state.is_closed = true;
            let given_up = state.fall_silent();
            for idle in state.idle.drain(..) {
                idle.notify_one();
            }
            drop(state);
            for job in given_up {
                job.give_up();
            }
        }
        self.set_watchdog(None);
    }
}

impl Drop for IoPool {
    fn drop(&mut self) {
        self.close();
    }
}

impl State {
    /// Refuses new calls. Returns all calls, which the caller must give up outside the lock.
    fn fall_silent(&mut self) -> Vec<Arc<dyn Job>> {
        self.is_silent = true;
        let mut jobs = Vec::from_iter(self.running.iter().map(|running| running.job.clone()));
        // The threads still take these, find no work in them, and free their places.
        jobs.extend(self.ready.iter().map(|queued| queued.job.clone()));
        jobs.extend(std::iter::from_fn(|| self.short.pop()).map(|queued| queued.job));
        jobs.extend(self.bulk.drain().into_iter().map(|queued| queued.job));
        jobs
    }
}

impl Shared {
    /// Queues a call, and returns its number.
    fn add(self: &Arc<Self>, demand: DiskDemand, job: Arc<dyn Job>) -> u64 {
        let since = now();
        let mut state = self.state.lock();
        let number = state.next;
        state.next += 1;
        if state.is_silent {
            drop(state);
            job.give_up();
            return number;
        }
        let queued = Queued { number, demand, since, job };
        if !demand.passes() {
            state.bulk.push(number, demand, queued, since);
            self.admit(&mut state);
        } else if state.short_count >= self.size {
            state.short.push(demand.user, (), demand.cost(), queued);
        } else {
            state.short_count += 1;
            state.ready.push_back(queued);
            if let Some(idle) = state.idle.pop() {
                // Most calls end here, and their thread should find the lock free.
                drop(state);
                idle.notify_one();
                return number;
            }
            self.start_thread(&mut state);
        }
        // If no thread at all could be started, the caller does the work itself.
        while state.thread_count == 0 && self.run_next(&mut state) {}
        number
    }

    /// Hands the calls of the bulk queue whose turn has come to threads. Call this after each change there.
    fn admit(self: &Arc<Self>, state: &mut State) {
        while let Some(queued) = state.bulk.pop(now()) {
            state.ready.push_back(queued);
            self.call_thread(state);
        }
        self.moved.notify_all();
    }

    /// Gives the place of a short call that has ended to waiting ones. The calling thread takes the first.
    fn pass_on(self: &Arc<Self>, state: &mut State, was_quick_read: bool) {
        let successor_count = successor_count(state.short_count, self.size, was_quick_read);
        state.short_count -= 1;
        for index in 0..successor_count {
            let Some(next) = state.short.pop() else { break };
            state.short_count += 1;
            state.ready.push_back(next);
            if index > 0 {
                self.call_thread(state);
            }
        }
    }

    /// Finds a thread for a call that has become ready.
    fn call_thread(self: &Arc<Self>, state: &mut State) {
        if let Some(idle) = state.idle.pop() {
            idle.notify_one();
        } else {
            self.start_thread(state);
        }
    }

    /// Call this if no thread is idle. If no new thread starts, the call waits for an existing one.
    fn start_thread(self: &Arc<Self>, state: &mut State) {
        // A thread that is in no call is about to take one.
        if state.thread_count >= state.running.len() + state.ready.len() {
            return;
        }
        let shared = self.clone();
        match thread::Builder::new().name("directory".to_owned()).spawn(move || shared.serve()) {
            Ok(_) => state.thread_count += 1,
            Err(error) => logs::warn!(%error, "cannot start a thread for a data directory"),
        }
    }

    /// The loop of one thread.
    fn serve(self: &Arc<Self>) {
        let wake = Arc::new(Condvar::new());
        let mut state = self.state.lock();
        loop {
            if self.run_next(&mut state) {
                continue;
            }
            if state.is_closed {
                break;
            }
            state.idle.push(wake.clone());
            let waited = wake.wait_for(&mut state, IDLE_MAX);
            state.idle.retain(|idle| !Arc::ptr_eq(idle, &wake));
            if waited.timed_out() && state.ready.is_empty() {
                break;
            }
        }
        state.thread_count -= 1;
    }

    /// Runs a call that is ready; false if there is none. The caller must then look for a further one.
    fn run_next(self: &Arc<Self>, state: &mut MutexGuard<'_, State>) -> bool {
        let Some(Queued { number, demand, since, job }) = state.ready.pop_front() else { return false };
        let passed = state.time.passed();
        state.running.push(Running { number, began: passed, moved: passed, job: job.clone() });
        let (began, ended) = MutexGuard::unlocked(state, || {
            let gate = PoolGate { shared: self, number };
            let began = now();
            job.run(if demand.is_short() { None } else { Some(&gate) });
            let ended = now();
            drop(job);
            trim_heap();
            (began, ended)
        });
        state.running.retain(|running| running.number != number);
        state.times.note(demand, since, began, ended);
        if !demand.passes() {
            state.bulk.finish(number, ended);
            self.admit(state);
        } else {
            let is_quick = ended.saturating_duration_since(began) <= QUICK_MAX;
            self.pass_on(state, is_quick && demand.access.is_read());
        }
        true
    }
}

/// How many waiting calls may follow a short call that has ended. With it, `count` short calls had a place.
/// A quick read adds a place, and any other call gives up a place beyond the configured `size`.
pub(super) const fn successor_count(count: usize, size: usize, was_quick_read: bool) -> usize {
    match was_quick_read {
        true if count < size * GROWTH_MAX => 2,
        false if count > size => 0,
        _ => 1,
    }
}

/// The gate of one long call.
struct PoolGate<'a> {
    shared: &'a Arc<Shared>,
    number: u64,
}

impl Gate for PoolGate<'_> {
    fn next_piece(&self, left: usize) -> io::Result<usize> {
        let mut state = self.shared.state.lock();
        state.bulk.end_piece(self.number, left, now());
        self.shared.admit(&mut state);
        while !state.is_silent {
            let passed = state.time.passed();
            if let Some(running) = state.running.iter_mut().find(|running| running.number == self.number) {
                running.moved = passed;
            }
            match state.bulk.next_piece(self.number, now()) {
                NextPiece::Move(len) => return Ok(len),
                NextPiece::Stop => break,
                NextPiece::Wait => {
                    self.shared.moved.wait_for(&mut state, LOOK_PERIOD);
                }
            }
        }
        Err(io::ErrorKind::TimedOut.into())
    }

    fn leave(&self) {
        let mut state = self.shared.state.lock();
        state.bulk.take_back_piece(self.number);
        self.shared.admit(&mut state);
    }
}

/// Starts a process that watches a directory. If that fails, the directory is used without a watchdog.
pub(super) fn start_watchdog(program: &Path, dir: &Path) -> Option<Watchdog> {
    let started = Watchdog::start(program, dir, &dir.join(LOCK));
    started
        .inspect_err(
            |error| logs::warn!(dir = %dir.display(), %error, "cannot start the process that watches a data directory"),
        )
        .ok()
}
