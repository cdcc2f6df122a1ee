//! What this client holds, and gives back when others need it. `meta/coherence` has the other side of each
//! part.
//!
//! `leases` cover records that many clients read. `claims` cover files with unpublished writes. `delegations`
//! cover inodes that this client changes without asking. `updates` sends changes, and keeps the leased
//! records in step.

pub(crate) mod claims;
pub(crate) mod delegations;
pub(crate) mod leases;
pub(crate) mod updates;
