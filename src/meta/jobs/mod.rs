//! The background jobs of the metadata servers. `runner` runs each of them, and `status_board` shows them.

pub(crate) mod dump_retention;
pub(crate) mod recovery;
pub(crate) mod rewrite;
pub(crate) mod runner;
pub(crate) mod schedules;
pub(crate) mod space;
pub(crate) mod status_board;
mod stopwatch;
mod trash_eviction;
