//! The path of an update into the log: `prepare` makes a command of it, `proposer` queues the commands, and
//! `batch_timing` decides when they leave as one entry.

pub(crate) mod batch_timing;
pub mod prepare;
pub(crate) mod proposer;
