//! What clients hold, and how other clients get it back. `client/coherence` has the other side of each part.
//!
//! `leases` cover records that many clients read. `claims` cover files with unpublished writes. `delegations`
//! cover inodes that one client changes without asking. `tenants` knows which holders are bound to a
//! directory.

pub(crate) mod claims;
mod clean_writers;
pub(crate) mod delegations;
pub(crate) mod leases;
mod overdue_recalls;
mod silent_writers;
pub(crate) mod tenants;
