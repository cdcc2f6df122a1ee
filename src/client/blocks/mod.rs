//! Blocks on data servers: storing and reading them, and the memory that they need on the way.
//!
//! Reading order: `budget`, `short_reads`, `pace`, `data_servers`, `nearby`, `sector_cache`, `fetches`,
//! `known_policies`, `transfers`,
//! `upload`, `download`, `local_cache`, `cached`, `stream`, `policies`, `copy`, `abandoned`.
//! Below `upload` lie `inflow`, `spread` and `attempt`.
//! Not here: when a stored block becomes part of a file (`file`).

pub(super) mod abandoned;
mod attempt;
pub(super) mod budget;
pub(super) mod cached;
mod copy;
pub(super) mod data_servers;
mod download;
pub(super) mod fetches;
mod inflow;
mod known_policies;
pub(super) mod local_cache;
mod nearby;
mod pace;
mod policies;
pub(super) mod sector_cache;
mod short_reads;
mod spread;
pub(super) mod stream;
pub(super) mod transfers;
pub(super) mod upload;
