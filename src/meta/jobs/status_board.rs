//! The status lines of this server's background jobs.
//!
//! `runner` and the jobs write them; `status` and recovery show them.
//! Holds: errors stay on the board until the server stops, also when their job ends or works again.

use std::collections::BTreeMap;
use std::fmt::Display;

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::runtime::Failures;
use crate::wire::RpcError;
use crate::wire::status::states::WorkState;
use crate::wire::status::{WorkStatus, WorkerStatus};

/// What a job waits for after an error.
pub(super) const ANOTHER_ATTEMPT: &str = "another attempt: see the last error";

/// The lines of all jobs that have run on this server, by name.
#[derive(Default)]
pub(crate) struct Board(Mutex<BTreeMap<&'static str, watch::Sender<JobEntry>>>);

impl Board {
    /// The line of a job that starts now.
    pub(crate) fn begin(&self, name: &'static str) -> JobLine {
        let line = JobLine { entry: self.entry(name), failures: Failures::new() };
        line.change(|entry| entry.is_here = true);
        line
    }

    /// Follows a line. The receiver wakes when the state changes, not for new figures.
    pub(super) fn watch(&self, name: &'static str) -> watch::Receiver<JobEntry> {
        self.entry(name).subscribe()
    }

    /// The lines for the status of the cluster.
    pub(super) fn work(&self) -> Vec<WorkStatus> {
        self.0.lock().values().map(|entry| entry.borrow().work()).collect()
    }

    /// The lines for the status of this server.
    pub(crate) fn workers(&self) -> Vec<WorkerStatus> {
        self.0.lock().values().map(|entry| entry.borrow().worker()).collect()
    }

    fn entry(&self, name: &'static str) -> watch::Sender<JobEntry> {
        let new = || watch::Sender::new(JobEntry { name, ..JobEntry::default() });
        self.0.lock().entry(name).or_insert_with(new).clone()
    }
}

/// What the board knows of one job.
#[derive(Default)]
pub(super) struct JobEntry {
    name: &'static str,
    /// True while this server has the job.
    is_here: bool,
    is_running: bool,
    /// What the job has told: its figures, and what some of its work waits for.
    told: WorkStatus,
    /// What the whole job waits for, if its last step has failed.
    setback: Option<String>,
    error_count: u64,
    last_error: String,
}

impl JobEntry {
    pub(super) fn work(&self) -> WorkStatus {
        WorkStatus {
            name: self.name.into(),
            state: self.state(),
            waits_for: self.waits_for().into(),
            error_count: self.error_count,
            last_error: self.last_error.clone(),
            ..self.told
        }
    }

    fn worker(&self) -> WorkerStatus {
        let mut line = match self.waits_for() {
            _ if !self.is_here => "left to another server".to_owned(),
            "" => self.state().word().to_owned(),
            what => format!("waits for {what}"),
        };
        if self.error_count > 0 {
            line.extend(["; last error: ", &self.last_error]);
        }
        WorkerStatus { name: self.name.into(), line, error_count: self.error_count }
    }

    fn waits_for(&self) -> &str {
        self.setback.as_ref().unwrap_or(&self.told.waits_for)
    }

    fn state(&self) -> WorkState {
        match self.waits_for() {
            _ if self.is_running => WorkState::Running,
            "" => WorkState::Idle,
            _ => WorkState::Waiting,
        }
    }
}

/// A job's access to its line, while this server has the job.
pub(crate) struct JobLine {
    entry: watch::Sender<JobEntry>,
    failures: Failures,
}

impl JobLine {
    /// Shows the job as running already during its step.
    pub(super) fn running(&self) {
        self.change(|entry| entry.is_running = true);
    }

    /// Shows the figures and the `waits_for` of `told`.
    pub(super) fn show(&self, told: WorkStatus) {
        self.change(|entry| entry.told = told);
    }

    /// Notes the end of a step that has worked.
    pub(crate) fn stepped(&self, has_more: bool) {
        self.change(|entry| (entry.is_running, entry.setback) = (has_more, None));
    }

    /// Notes the end of a step that has not worked. Returns the same as [`JobLine::failed`].
    pub(crate) fn step_failed(&self, error: &RpcError) -> Option<u64> {
        // A restore, an election or a stop is no failure of the job.
        let is_passing = matches!(
            error,
            RpcError::NotReady { .. } | RpcError::NoLeader | RpcError::LeaderLost | RpcError::Stopping
        );
        let (setback, failures) = if is_passing {
            (format!("another attempt, because {error}"), None)
        } else {
            (ANOTHER_ATTEMPT.to_owned(), self.failed(error))
        };
        self.change(|entry| (entry.is_running, entry.setback) = (false, Some(setback)));
        failures
    }

    /// Counts and shows an error. If it belongs in the log, returns the number of recent failures.
    pub(crate) fn failed(&self, error: &dyn Display) -> Option<u64> {
        self.change(|entry| {
            entry.error_count += 1;
            entry.last_error = error.to_string();
        });
        self.failures.failed(error)
    }

    fn change(&self, change: impl FnOnce(&mut JobEntry)) {
        self.entry.send_if_modified(|entry| {
            let before = entry.state();
            change(entry);
            entry.state() != before
        });
    }
}

impl Drop for JobLine {
    fn drop(&mut self) {
        self.change(|entry| {
            (entry.is_here, entry.is_running, entry.told, entry.setback) = Default::default()
        });
    }
}
