//! Starts the threads of a command, within the limits of its control group and of its user.
//!
//! Holds: a server that has too few threads to run ends with the reason, instead of waiting for one.

use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use tokio::runtime::{Builder, Runtime};

use super::{Failure, Global};
use crate::config::resources;
use crate::runtime::{probe_threads, processor_count, trim_heap};

/// The threads that a server needs beside those that answer requests: for its disks, log and database.
const SERVER_SPARE: usize = 10;
/// tokio's own limit for threads that may block.
const BLOCKING_MAX: usize = 512;

/// The threads that answer requests, and the most that may block, if `left` threads can be started. The rest
/// is for the threads that stores and mounts start themselves.
fn divide(wanted: usize, left: usize) -> (usize, usize) {
    let workers = wanted.min(left / 4).max(1);
    (workers, (left.saturating_sub(workers) / 2).clamp(2, BLOCKING_MAX))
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

/// The runtime of a command.
pub(super) fn runtime(global: &Global) -> Result<Runtime, Failure> {
    start(global, 0)
}

/// The runtime of a server.
pub(super) fn of_server(global: &Global) -> Result<Runtime, Failure> {
    start(global, SERVER_SPARE)
}

fn start(global: &Global, spare: usize) -> Result<Runtime, Failure> {
    // By default, use one thread per processor. More threads made lookups slower: waking the extra threads
    // cost more time than they saved. But use at least two, so that one can work while another waits for the
    // disk.
    let wanted = global.threads.map_or_else(|| processor_count().max(2), usize::from);
    let (workers, blocking) = divide(wanted, left());
    if workers < wanted {
        logs::info!(wanted, threads = workers, "the limit of tasks allows fewer threads for requests");
    }
    if spare > 0 {
        probe_threads(workers + spare).map_err(too_few)?;
    }
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(workers).max_blocking_threads(blocking).on_thread_park(trim_heap).enable_all();
    if blocking < BLOCKING_MAX {
        // Others may take the place of a thread that ends, and tokio panics if it has none and gets none.
        builder.thread_keep_alive(Duration::from_secs(365 * 86_400));
    }
    builder.build().map_err(too_few)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_of_tasks_leaves_threads_for_the_disks() {
        assert_eq!(divide(32, usize::MAX), (32, BLOCKING_MAX));
        assert_eq!([divide(32, 32), divide(2, 32), divide(32, 0)], [(8, 12), (2, 15), (1, 2)]);
    }
}
