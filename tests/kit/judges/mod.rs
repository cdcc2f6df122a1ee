//! Judges what a cluster has done. The judges check that a history of calls is linearizable against a model
//! of the filesystem, and that files have the right contents.
//!
//! Used by `tests/simulation` and `tests/siege`. Clients (`workload`) call a cluster,
//! simulated or made of processes, and record what they asked for and what they were told. The judges do not
//! depend on the kind of cluster.
//! Holds: a verdict is final, whoever ran the clients. Not here: causing faults in the cluster.

pub mod content;
pub mod contents;
pub mod copies;
pub mod explanation;
pub mod files;
pub mod footprint;
pub mod history;
pub mod identities;
pub mod invariants;
pub mod keys;
pub mod linearizability;
pub mod model;
pub mod objects;
pub mod overwrites;
pub mod records;
pub mod snapshots;
pub mod tenants;
pub mod workload;

#[cfg(test)]
mod model_rules;
#[cfg(test)]
mod random_histories;
#[cfg(test)]
mod stories;

use std::sync::Arc;

use history::History;

/// Mode of the root directory of a history.
pub const ROOT_MODE: u32 = 0o755;

/// Returns the nanoseconds since the start of a run, in virtual or real time.
#[derive(Clone)]
pub struct Clock(Arc<dyn Fn() -> u64 + Send + Sync>);

impl Clock {
    pub fn new(now: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        Self(Arc::new(now))
    }

    pub fn now(&self) -> u64 {
        (self.0)()
    }
}

/// Judges the history of all calls: one order must explain them, and no identity may name two nodes. Returns
/// what is broken.
pub fn judge(history: &History) -> Vec<String> {
    let mut broken: Vec<String> = Vec::new();
    match linearizability::check(history, &linearizability::empty_root(history, ROOT_MODE)) {
        linearizability::Verdict::Linearizable { .. } => {}
        linearizability::Verdict::NotLinearizable(why) => {
            broken.push(format!("the history is not linearizable\n{why}"));
        }
        linearizability::Verdict::GaveUp(why) => {
            broken.push(format!("undecided after {} calls of the model\n{why}", why.work));
        }
    }
    broken.extend(identities::contradictions(history));
    broken
}
