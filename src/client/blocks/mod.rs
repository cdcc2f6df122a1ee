//! Blocks on data servers: storing and reading them, and the memory that they need on the way.
//!
//! Reading order: `budget`, `short_reads`, `data_servers`, `sector_cache`, `known_policies`, `transfers`,
//! `upload`, `download`, `local_cache`, `cached`, `stream`, `policies`, `copy`, `abandoned`.
//! Not here: when a stored block becomes part of a file (`file`).

pub(super) mod abandoned;
pub(super) mod budget;
pub(super) mod cached;
mod copy;
pub(super) mod data_servers;
mod download;
mod known_policies;
pub(super) mod local_cache;
mod policies;
pub(super) mod sector_cache;
mod short_reads;
pub(super) mod stream;
pub(super) mod transfers;
pub(super) mod upload;
