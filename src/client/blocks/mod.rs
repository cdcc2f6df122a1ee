//! Blocks on data servers: storing and reading them, and the memory that they need on the way.
//!
//! Reading order: `budget`, `short_reads`, `read_rate`, `data_servers`, `nearby`, `sector_cache`, `fetches`,
//! `policy_cache`, `transfers`, `upload`, `download`, `local_cache`, `cached`, `stream`, `policies`, `copy`,
//! `wait_for_space`, `abandoned`, `lone_blocks`, `waivers`, `own_site`. Below `upload` lie `depth`,
//! `flow_control`, `chunked_upload`, `relayed_upload` and `attempt`.
//! Not here: when a stored block becomes part of a file (`file`).

pub(super) mod abandoned;
mod attempt;
pub(super) mod budget;
pub(super) mod cached;
mod chunked_upload;
mod copy;
pub(super) mod data_servers;
mod depth;
mod download;
pub(super) mod fetches;
mod flow_control;
pub(super) mod local_cache;
mod lone_blocks;
mod nearby;
pub(super) mod own_site;
mod policies;
mod policy_cache;
mod read_rate;
mod relayed_upload;
pub(super) mod sector_cache;
mod short_reads;
pub(super) mod stream;
pub(super) mod transfers;
pub(super) mod upload;
mod wait_for_space;
pub(super) mod waivers;
