//! What a background worker shares with other tasks: its status, and the means to wake or pause it.
//!
//! Each worker owns one `Worker`. It contains the status line (what the worker does now, in words), the
//! progress of the current pass, and the errors. The module `status` reads it.
//! Holds: the status line is always replaced as a whole.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::runtime::{self, Failures, Instant, StopSignal};
use crate::types::Job;
use crate::wire::recovery::Progress;
use crate::wire::status::WorkerStatus;

/// After [`Worker::call_repeatedly`], the worker rests at most `ECHO_FIRST` before its next pass. Each
/// further rest may be `ECHO_GROWTH` times as long as the one before.
const ECHO_FIRST: Duration = Duration::from_secs(2);
const ECHO_GROWTH: u32 = 4;

/// The part of a worker that other tasks share: they read its status here, and wake it.
#[derive(Debug)]
pub(super) struct Worker {
    job: Job,
    line: Mutex<String>,
    /// When the last pass began, and how far that pass has come.
    progress: Mutex<(Instant, Progress)>,
    /// The longest time that the worker may rest before its next pass; see [`Worker::call_repeatedly`].
    echo: Mutex<Duration>,
    /// Summaries and records that were compared with the metadata: since the start, and before this pass.
    listed: AtomicU64,
    listed_before: AtomicU64,
    /// The moment when all work so far would end if it ran exactly at the rate limit.
    due: Mutex<Instant>,
    failures: Failures,
    wake: Notify,
    /// True if [`Worker::call`] was called, and the worker has not yet woken up for that call.
    called: AtomicBool,
    resting: AtomicBool,
    /// Whether an operator has paused this worker. `None` until the leader says which workers are paused.
    paused: Mutex<Option<bool>>,
}

/// Why a worker's rest ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Woken {
    Stop,
    Called,
    Time,
}

/// True if the worker for `job` deletes blocks. A deletion cannot be undone, so such a worker begins only
/// after the leader has said which workers are paused.
const fn deletes(job: Job) -> bool {
    matches!(job, Job::HandOver | Job::Reclaim)
}

impl Worker {
    pub(super) fn new(job: Job) -> Self {
        let line = Mutex::new("waits until the server is registered".to_owned());
        Self {
            job,
            line,
            progress: Mutex::new((
                runtime::now(),
                Progress { name: job.name().into(), ..Progress::default() },
            )),
            echo: Mutex::new(Duration::MAX),
            listed: AtomicU64::new(0),
            listed_before: AtomicU64::new(0),
            due: Mutex::new(runtime::now()),
            failures: Failures::default(),
            wake: Notify::new(),
            called: AtomicBool::new(false),
            resting: AtomicBool::new(false),
            paused: Mutex::new((!deletes(job)).then_some(false)),
        }
    }

    /// True while an operator has paused this worker.
    pub(super) fn is_paused(&self) -> bool {
        *self.paused.lock() == Some(true)
    }

    /// False if this worker is paused, or still waits to hear from the leader which workers are paused.
    pub(super) fn may_begin(&self) -> bool {
        *self.paused.lock() == Some(false)
    }

    /// Notes which workers are paused now. Wakes this worker if it had to wait, and may now begin.
    pub(super) fn obey(&self, paused: &BTreeSet<Job>) {
        let is_paused = paused.contains(&self.job);
        if self.paused.lock().replace(is_paused) != Some(false) && !is_paused {
            self.call();
        }
    }

    /// Notes that this server was out of touch with the cluster. An operator may have paused this worker
    /// meanwhile. So a worker that deletes blocks waits until the leader says again which workers are paused.
    pub(super) fn was_away(&self) {
        self.paused.lock().take_if(|is_paused| !*is_paused && deletes(self.job));
    }

    /// Sets the status line.
    pub(super) fn say(&self, line: impl Into<String>) {
        *self.line.lock() = line.into();
    }

    /// Notes that a pass begins.
    pub(super) fn begin(&self) {
        let (began, progress) = &mut *self.progress.lock();
        *began = runtime::now();
        progress.left_count = 0;
        progress.done_count = 0;
        progress.done_len = 0;
        self.listed_before.store(self.listed_total(), SeqCst);
    }

    /// Notes that the pass has compared `count` more summaries or records with the metadata.
    pub(super) fn listed(&self, count: usize) {
        self.listed.fetch_add(count as u64, SeqCst);
    }

    pub(super) fn listed_total(&self) -> u64 {
        self.listed.load(SeqCst)
    }

    /// What the last pass has listed if it got nothing done. The next pass is likely to list as much.
    pub(super) fn listed_in_vain(&self) -> u32 {
        let listed = self.listed_total().saturating_sub(self.listed_before.load(SeqCst));
        if self.progress.lock().1.done_count > 0 { 0 } else { u32::try_from(listed).unwrap_or(u32::MAX) }
    }

    /// Charges work that takes `time` at the rate limit. Returns when it and all earlier work are paid for.
    pub(super) fn book(&self, time: Duration) -> Instant {
        let mut due = self.due.lock();
        *due = runtime::now().max(*due) + time;
        *due
    }

    /// Notes that the pass has exactly `count` blocks left.
    pub(super) fn set_left(&self, count: u64) {
        self.progress.lock().1.left_count = count;
    }

    /// True if [`Self::call`] was called since the last rest.
    pub(super) fn is_called(&self) -> bool {
        self.called.load(SeqCst)
    }

    /// Notes that the pass has `count` more blocks to work on.
    pub(super) fn found(&self, count: u64) {
        self.progress.lock().1.left_count += count;
    }

    /// Notes that a block of `len` bytes is done.
    pub(super) fn done(&self, len: u32) {
        let progress = &mut self.progress.lock().1;
        progress.left_count = progress.left_count.saturating_sub(1);
        progress.done_count += 1;
        progress.done_len += u64::from(len);
    }

    pub(super) fn progress(&self) -> Progress {
        let (began, progress) = self.progress.lock().clone();
        Progress { elapsed_ms: u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX), ..progress }
    }

    /// Counts a failure and puts it into the status line.
    pub(super) fn failed(&self, what: impl std::fmt::Display) {
        {
            let progress = &mut self.progress.lock().1;
            progress.error_count += 1;
            progress.last_error = what.to_string();
        }
        if let Some(failures) = self.failures.failed(&what) {
            logs::warn!(worker = self.job.name(), reason = %what, failures, "worker met an error");
        }
        self.say(format!("last error: {what}"));
    }

    /// Ends the worker's rest. If the worker is busy, ends its next rest.
    pub(super) fn call(&self) {
        self.called.store(true, SeqCst);
        self.wake.notify_one();
    }

    /// Wakes the worker now, and then repeatedly at growing intervals. Used after a change of the cluster
    /// map. One pass is not enough: a client may upload a block before the change, and publish it at any time
    /// afterwards. A pass that runs before the block is published misses that block.
    pub(super) fn call_repeatedly(&self) {
        *self.echo.lock() = ECHO_FIRST;
        self.call();
    }

    /// Waits until [`Self::call`] wakes the worker or `stop` is signalled, but no longer than `pause`.
    pub(super) async fn rest(&self, pause: Duration, stop: &StopSignal) -> Woken {
        let pause = pause.min(*self.echo.lock());
        // A wake-up from `call` is not lost if the stop or the timer wins the `select!` below. The wake-up
        // then ends the next rest.
        self.resting.store(true, SeqCst);
        let woken = tokio::select! {
            () = stop.stopped() => Woken::Stop,
            () = self.wake.notified() => Woken::Called,
            () = runtime::sleep(pause) => Woken::Time,
        };
        self.resting.store(false, SeqCst);
        if woken == Woken::Called {
            self.called.store(false, SeqCst);
        } else {
            let mut echo = self.echo.lock();
            *echo = echo.saturating_mul(ECHO_GROWTH);
        }
        woken
    }

    /// True while the worker rests, and no [`Self::call`] is about to wake it.
    #[cfg(test)]
    pub(super) fn is_idle(&self) -> bool {
        self.resting.load(SeqCst) && !self.called.load(SeqCst)
    }

    pub(super) fn status(&self) -> WorkerStatus {
        WorkerStatus {
            name: self.job.name().to_owned(),
            line: if self.is_paused() { "paused".into() } else { self.line.lock().clone() },
            error_count: self.progress().error_count,
        }
    }
}
