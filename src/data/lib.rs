//! The data server: keeps blocks in its directories and serves them.
//!
//! [`DataServer`] is started by `cli` and by tests. Its modules:
//!
//! - Blocks: `store` is the block store, synchronous code over a disk; `service` answers requests; `search`
//!   reads from other data servers; `shards` reads coded blocks; `chunks` holds blocks while they arrive;
//!   `compose` makes new blocks for the rewriter; `disk_users` says in whose turn a request uses a disk.
//! - Background work: `runner` runs the jobs `reclaim`, `catch_up`, `hand_over`, `scrub` and `disk_balancer`;
//!   `compare` finds their work; `directories` watches each directory; `skipped_replicas` makes the replicas
//!   that writers left out; `client_load` and `recovery_throttle` let clients go first.
//! - Messages to the metadata servers: `membership` keeps the server registered and sends its heartbeats;
//!   `health_checks` says what is wrong; `report` says how far the workers have come; `history_check` notices
//!   metadata that went back.
//!
//! Holds: the server starts and serves the blocks it has, even if no other server answers; a block is deleted
//! only after a metadata server has said that nothing refers to it, or after other data servers have verified
//! their own replicas of it. Decision 0096 lists every deletion with its proof.
//! Not here: which blocks should be stored. The metadata servers know that and are asked through `wire`.

#[cfg(test)]
use pohmelfs_base::golden;
use pohmelfs_base::{placement, types, wire};
use pohmelfs_config as config;
use pohmelfs_transport::{net, runtime};

mod catch_up;
mod chunks;
mod client_load;
mod compare;
mod compose;
mod core;
mod directories;
mod disk_balancer;
mod disk_checks;
mod disk_users;
mod fetch;
mod fetch_queue;
mod guard;
mod hand_over;
mod health_checks;
mod history_check;
mod import;
mod import_turns;
mod late_replicas;
mod local_copies;
mod lock_guard;
mod membership;
mod meta_servers;
mod new_store_check;
mod published_guard;
mod reclaim;
mod recovery_throttle;
mod relay;
mod replacement_id;
mod replica_check;
mod report;
mod revocations;
mod runner;
mod scrub;
mod search;
mod server;
mod service;
mod shards;
mod skipped_replicas;
mod status;
pub mod store;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod worker;

pub use self::core::REMOVED;
pub use replacement_id::succeeding_id;
pub use server::{DataServer, StartError};
