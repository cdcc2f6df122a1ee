//! Blocks on data servers: storing and reading them, and the memory that they need on the way.
//!
//! Reading order: `fair_semaphore`, `budget`, `drain`, `backlog`, `link_share`, `store_share` and
//! `sharers`, by which users share the memory, the link and the disks. Then `short_reads`, `read_rate`,
//! `data_servers`, `nearby`, `sector_cache`, `fetches`, `policy_cache`, `transfers`, `upload`, `download`,
//! `paced_read`, `local_cache`, `cached`, `stream`, `policies`, `copy`, `wait_for_space`, `abandoned`,
//! `lone_blocks`, `waivers`, `own_site`. Below `upload` lie `depth`, `flow_control`, `sent_once`,
//! `chunked_upload`, `relayed_upload` and `attempt`.
//! Not here: when a stored block becomes part of a file (`file`).

pub(super) mod abandoned;
mod attempt;
pub(super) mod backlog;
pub(super) mod budget;
pub(super) mod cached;
mod chunked_upload;
mod copy;
pub(super) mod data_servers;
mod depth;
mod download;
pub(super) mod drain;
pub(super) mod fair_semaphore;
pub(super) mod fetches;
mod flow_control;
mod link_share;
pub(super) mod local_cache;
mod lone_blocks;
mod nearby;
pub(super) mod own_site;
mod paced_read;
mod policies;
mod policy_cache;
mod read_rate;
mod read_time;
mod relayed_upload;
pub(super) mod sector_cache;
pub(super) mod sent_once;
pub(super) mod sharers;
mod short_reads;
mod store_share;
pub(super) mod stream;
pub(super) mod transfers;
pub(super) mod upload;
mod wait_for_space;
pub(super) mod waivers;
