//! Blocks on data servers: storing and reading them, and the memory that they need on the way.
//!
//! Reading order: `budget`, `short_reads`, `data_servers`, `sector_cache`, `known_policies`, `transfers`,
//! `upload`, `download`, `stream`, `policies`, `copy`, `abandoned`.
//! Not here: when a stored block becomes part of a file (`file`).

pub(super) mod abandoned;
pub(super) mod budget;
mod copy;
pub(super) mod data_servers;
mod download;
mod known_policies;
mod policies;
pub(super) mod sector_cache;
mod short_reads;
pub(super) mod stream;
pub(super) mod transfers;
pub(super) mod upload;
