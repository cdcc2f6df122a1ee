//! The data server: keeps blocks in its directories and serves them.
//!
//! [`DataServer`] is started by `cli` and by tests. `store` is the block store, synchronous code over a disk;
//! `service` answers requests; `membership` keeps the server registered and sends its heartbeats; `reclaim`,
//! `catch_up`, `hand_over` and `scrub` are its background workers; `search` reads from other data servers;
//! `directories` watches each directory; `troubles` tells the leader what is wrong; `report` tells the leader
//! how far the workers have come; `shards` reads coded blocks; `shift` moves blocks between directories.
//! Holds: the server starts and serves the blocks it has, even if no other server answers; a block is deleted
//! only after a metadata server has said that nothing refers to it, or after other data servers have verified
//! their own replicas of it.
//! Not here: which blocks should be stored. The metadata servers know that and are asked through `wire`.

mod catch_up;
mod core;
mod directories;
mod guard;
mod hand_over;
mod membership;
mod meta_servers;
mod new_store_check;
mod reclaim;
mod report;
mod scrub;
mod search;
mod server;
mod service;
mod shards;
mod shift;
mod status;
pub mod store;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod troubles;
mod worker;

pub(crate) use self::core::REMOVED;
pub use server::{DataServer, StartError};
