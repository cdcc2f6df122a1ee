//! The leader's pure rules for two sites: when their state changes, and which orders are refused.
//!
//! `service/sites` gathers the facts and commits the outcome. Not here: what a command does
//! (`namespace/site_steps`), and where the leader belongs (`raft`).

pub(crate) mod orders;
#[cfg(test)]
mod tests;
pub(crate) mod transitions;

use crate::types::{Need, Update};

/// True for the updates that a mere reader never sends.
pub(crate) fn is_change(update: &Update) -> bool {
    matches!(Need::of_update(update), Need::Write | Need::WholeWrite | Need::Server)
        && !matches!(update, Update::Accessed(_))
}
