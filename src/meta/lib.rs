//! The metadata server: a raft voter that holds the namespace.
//!
//! A request enters through `service`, which hands it to the part that answers it. `updates` puts commands
//! into the log of `raft`, and they arrive through `machine` in `state`. `reads` answers queries; a client
//! that waits for a lock is answered when something has changed (`lock_waits`). `coherence` takes back what
//! clients hold, and `rights` decides what their keys allow. `leader` and `leading` watch over sessions and
//! data servers; `data_servers` answers the requests of data servers. `membership` adds and removes metadata
//! servers, `dumps` copies and restores the state, and `status` reports how the server and the cluster are.
//! `jobs` has the background work. Followers share leases and rewrites; `work_division` has their messages.
//! `survival` judges what a loss would break.
//!
//! Each part owns its state and is handed what it needs. `service` holds the parts together, and `server`
//! builds it. Two more files see all parts: `tasks` starts the background tasks of every server, and
//! `leading` does the work of the leader.
//!
//! Not here: namespace rules (`namespace`), blocks (`data`), several roles in one process (`cli`).

#[cfg(test)]
use pohmelfs_base::golden;
use pohmelfs_base::{namespace, placement, types, wire};
use pohmelfs_client as client;
use pohmelfs_config as config;
use pohmelfs_transport::{net, runtime};

mod admission;
pub mod calendar;
mod check;
mod coherence;
mod data_servers;
mod disk_parts;
mod dumps;
mod errors;
mod failover;
mod full_disks;
pub mod identity;
mod jobs;
pub mod keyless;
mod leader;
mod leading;
mod lock_waits;
mod machine;
mod membership;
mod operator_notes;
mod peer_health;
mod peers;
pub mod raft;
mod reads;
mod rights;
pub mod salvage;
mod server;
mod service;
mod shared_disks;
mod shared_settings;
mod sites;
pub mod state;
mod status;
mod survival;
mod tasks;
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
#[cfg(feature = "testing")]
pub mod testing;
mod updates;
mod work_division;

pub use machine::{Entry, Machine, Position, Room, SnapshotFile, StateHash, StoreError};
pub use server::MetaServer;
pub use updates::prepare;
