//! The records and commands that manage servers: shared settings and maintenance (`machines`), the fast
//! servers (`tiers`), the two `sites`, the `rate_limit` of background work, and the `signatures` that reveal
//! a rollback.
//!
//! Not here: the cluster map, which `ops/nodes` changes.

pub mod machines;
pub(super) mod rate_limit;
pub(super) mod signatures;
pub mod sites;
pub mod tiers;
