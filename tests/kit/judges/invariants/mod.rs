//! Rules that a cluster keeps whatever happens to it, one in each file.
//!
//! [`Watch`] checks every metadata server many times in a run, and `true_health` runs beside the faults too.
//! The other rules are checked once all faults are over.

mod ids_never_used_again;
pub mod map_names_the_voters;
mod one_leader_a_term;
mod one_state_an_index;
pub mod removed_serve_nobody;
pub mod true_health;
pub mod whole_namespace;
pub mod whole_replicas;
pub mod whole_roll;

use pohmelfs_base::wire::status::MetaStatus;

/// Rules that are checked all the time, with what they have seen.
#[derive(Default)]
pub struct Watch {
    leaders: one_leader_a_term::Leaders,
    states: one_state_an_index::States,
    removed: ids_never_used_again::Removed,
    /// Number of statuses checked.
    pub looks: u64,
}

impl Watch {
    /// Checks the status of one server; returns the broken rule, if any.
    pub fn look(&mut self, server: &str, status: &MetaStatus) -> Option<String> {
        self.looks += 1;
        let broken = self.leaders.look(server, status).or_else(|| self.states.look(server, status));
        broken.or_else(|| self.removed.look(server, status))
    }
}
