//! The records that say where the bytes of files are, and how long each block is kept.
//!
//! `extents` maps the ranges of a file to blocks, and counts the references to each block. `routes` finds the
//! group of a block. `dump_retention` keeps replaced blocks for dumps, until `dump_history` says that these
//! have expired. `pending` queues work for the rewriter, and `staged` the inline bytes of larger files.

pub(super) mod dump_history;
pub(super) mod dump_retention;
pub(super) mod extents;
pub mod pending;
pub(super) mod routes;
pub mod staged;
