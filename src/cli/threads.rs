//! Starts the threads of a command, within the limits of its control group and of its user.
//!
//! Holds: a server that has too few threads to run ends with the reason, instead of waiting for one.

use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use tokio::runtime::{Builder, Runtime};

use super::{Failure, Global};
use crate::config::resources;
use crate::runtime::{now, probe_threads, processor_count, set_consensus_runtime, trim_heap};
use crate::wire::status::ServerRole;

/// The threads that a server needs beside those that answer requests: for its disks, log and database.
const SERVER_SPARE: usize = 10;
/// tokio's own limit for threads that may block.
const BLOCKING_MAX: usize = 512;
/// With fewer threads that may block, one long job would hold up all others.
const BLOCKING_MIN: usize = 2;

/// The threads that answer requests, and the most that may block, if `left` threads can be started. The rest
/// is for the threads that stores and mounts start themselves.
fn divide(wanted: usize, left: usize) -> (usize, usize) {
    let workers = wanted.min(left / 4).max(1);
    (workers, (left.saturating_sub(workers) / 2).clamp(BLOCKING_MIN, BLOCKING_MAX))
}

/// An upper bound: the user's other processes count against its limit too. That limit does not bind root.
fn left() -> usize {
    let of_user = if rustix::process::getuid().is_root() { None } else { getrlimit(Resource::Nproc).current };
    let left = of_user.into_iter().chain(resources::threads_left()).min();
    left.and_then(|left| usize::try_from(left).ok()).unwrap_or(usize::MAX)
}

fn too_few(error: std::io::Error) -> Failure {
    Failure::new(format!(
        "cannot start threads: {error}; raise the limit of tasks (pids_limit, TasksMax or `ulimit -u`)"
    ))
}

/// The threads of one runtime.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Threads {
    workers: usize,
    blocking: usize,
    /// True if a limit of tasks has lowered `blocking`.
    are_scarce: bool,
}

impl Threads {
    fn of(global: &Global) -> Self {
        // By default, use one thread per processor. More threads made lookups slower: waking the extra
        // threads cost more time than they saved. But use at least two, so that one can work while another
        // waits for the disk.
        let wanted = global.threads.map_or_else(|| processor_count().max(2), usize::from);
        let (workers, blocking) = divide(wanted, left());
        if workers < wanted {
            logs::info!(wanted, threads = workers, "the limit of tasks allows fewer threads for requests");
        }
        Self { workers, blocking, are_scarce: blocking < BLOCKING_MAX }
    }

    /// The threads for requests, and those for consensus if it gets its own (decision 0116).
    fn split(self, role: ServerRole) -> (Self, Option<Self>) {
        if role != ServerRole::Meta || self.workers == 1 {
            return (self, None);
        }
        let consensus = Self { workers: 1, blocking: (self.blocking / 4).max(BLOCKING_MIN), ..self };
        let blocking = self.blocking.saturating_sub(consensus.blocking).max(BLOCKING_MIN);
        (Self { workers: self.workers - 1, blocking, ..self }, Some(consensus))
    }

    /// Even one worker gets the scheduler for several, because only that one can hand its tasks to another
    /// thread while the worker waits for a disk.
    fn builder(self) -> Builder {
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(self.workers).max_blocking_threads(self.blocking);
        builder.on_thread_park(trim_heap).enable_all();
        if self.are_scarce {
            // Others may take the place of a thread that ends, and tokio panics if it has none and gets none.
            builder.thread_keep_alive(Duration::from_hours(365 * 24));
        }
        builder
    }
}

/// The runtime of a command.
pub(super) fn runtime(global: &Global) -> Result<Runtime, Failure> {
    Threads::of(global).builder().build().map_err(too_few)
}

/// The runtimes of a server.
pub(super) struct ServerRuntimes {
    pub(super) requests: Runtime,
    consensus: Option<Runtime>,
}

impl ServerRuntimes {
    pub(super) fn start(global: &Global, role: ServerRole) -> Result<Self, Failure> {
        let threads = Threads::of(global);
        probe_threads(threads.workers + SERVER_SPARE).map_err(too_few)?;
        let (requests, consensus) = threads.split(role);
        let requests = requests.builder().build().map_err(too_few)?;
        let consensus = consensus.map(|threads| threads.builder().thread_name("raft").build());
        let consensus = consensus.transpose().map_err(too_few)?;
        if let Some(consensus) = &consensus {
            set_consensus_runtime(consensus.handle().clone());
        }
        Ok(Self { requests, consensus })
    }

    /// Ends all tasks, and waits at most `bound` for the threads.
    pub(super) fn end_within(self, bound: Duration) {
        let began = now();
        // Consensus ends first, because its connections use timers of the other runtime.
        if let Some(consensus) = self.consensus {
            consensus.shutdown_timeout(bound);
        }
        self.requests.shutdown_timeout(bound.saturating_sub(began.elapsed()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_of_tasks_leaves_threads_for_the_disks() {
        assert_eq!(divide(32, usize::MAX), (32, BLOCKING_MAX));
        assert_eq!([divide(32, 32), divide(2, 32), divide(32, 0)], [(8, 12), (2, 15), (1, 2)]);
    }

    #[test]
    fn a_metadata_server_gives_one_of_several_threads_to_consensus() {
        let threads = |workers, blocking| Threads { workers, blocking, are_scarce: true };
        assert_eq!(threads(8, 12).split(ServerRole::Meta), (threads(7, 9), Some(threads(1, 3))));
        assert_eq!(threads(2, 3).split(ServerRole::Meta), (threads(1, 2), Some(threads(1, 2))));
        assert_eq!(threads(1, 12).split(ServerRole::Meta), (threads(1, 12), None));
        assert_eq!(threads(8, 12).split(ServerRole::Data), (threads(8, 12), None));
    }
}
