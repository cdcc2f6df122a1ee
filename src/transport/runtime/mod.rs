//! The only access to time, randomness and tasks. tokio does the work; in tests a simulation takes its place
//! (`simulated`).
//!
//! Everything that waits, draws a random number or spawns a task comes through here. Holds: every task has a
//! name, an owner and an end; a task that panics is logged with its name, and no other task ends with it.
//! Also here: memory for blocks that is reused (`buffers`), free memory that threads give back (`heap`), the
//! disks (`disk`), which repeated failures are logged (`failures`), `backoff`, `adaptive_timeout`, the
//! addresses of a name (`dns`), which of them to connect to (`addresses`), and the order in which waiting
//! work is served (`fair_queue`).
//! Not here: sockets (`net`), and the threads for disk work, which each store starts and owns itself.

mod adaptive_timeout;
mod addresses;
mod backoff;
mod buffers;
#[cfg(feature = "server")]
pub(crate) mod busy;
pub mod cache;
mod consensus;
pub mod disk;
mod dns;
mod failures;
mod fair_queue;
#[cfg(feature = "server")]
mod heap;
mod local;
mod pace;
mod pages;
pub mod private;
mod process;
mod random;
mod rounds;
pub mod scratch;
mod sharded;
#[cfg(feature = "simulation")]
pub mod simulated;
mod task;
#[cfg(feature = "server")]
mod task_time;
mod throughput;
mod time;

pub use tokio::runtime::Handle;
pub use tokio::task_local;

pub use local::{Local, RuntimeId, current_runtime};

pub use adaptive_timeout::AdaptiveTimeout;
pub use addresses::connect_any;
pub use backoff::Backoff;
pub use buffers::{BUFFER_KEPT_MIN, Buffer, HEAD_ROOM, free_idle_buffers};
pub use consensus::{consensus_runtime, for_consensus, set_consensus_runtime};
pub use dns::look_up;
pub use failures::Failures;
pub use fair_queue::{FairQueue, QueueTicket};
#[cfg(feature = "server")]
pub use heap::trim_heap;
pub use pace::Pace;
pub use process::{cannot_listen, probe_threads, processor_count, resident_bytes, umask};
pub use random::{Dice, random_below, random_secret, random_u64, random_u128, rng, shuffle};
pub use rounds::Rounds;
pub use sharded::{SHARD_COUNT, Sharded};
pub use task::{Boxed, block_in_place};
pub use task::{STOP_TIMEOUT, StopSignal, Task, Tasks, blocking, spawn, yield_now};
pub use throughput::Throughput;
pub use time::{
    Elapsed, Instant, Interval, SeenTime, interval, now, sleep, sleep_until, timeout, timeout_at, wall_clock,
};

/// The id of this process. It is fixed in a simulation, whose runs must repeat.
#[must_use]
pub fn process_id() -> u32 {
    #[cfg(feature = "simulation")]
    if simulated::is_simulated() {
        return 1;
    }
    std::process::id()
}
