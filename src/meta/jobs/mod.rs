//! The background jobs of the metadata servers. `runner` runs each of them, and `board` has their status.

pub(crate) mod board;
pub(crate) mod recovery;
pub(crate) mod retention;
pub(crate) mod rewrite;
pub(crate) mod runner;
pub(crate) mod schedules;
pub(crate) mod space;
mod stopwatch;
mod trash_eviction;
