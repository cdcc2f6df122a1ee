//! The leader's pure rules for two sites: when their state changes, and which orders are refused.
//!
//! `service/sites` gathers the facts and commits the outcome. Not here: what a command does
//! (`namespace/site_steps`), and where the leader belongs (`raft`).

pub(crate) mod orders;
#[cfg(test)]
mod tests;
pub(crate) mod transitions;
