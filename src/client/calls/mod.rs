//! The calls of [`crate::Client`] besides those for `names` and for a `file`, with one file for each family.

mod consumers;
mod eviction;
mod fences;
mod firm_lease;
mod limits;
mod mirrors;
pub(crate) mod quotas;
pub(crate) mod rights;
mod seals;
pub(crate) mod shortcuts;
mod sites;
pub(crate) mod snapshots;
pub(crate) mod trash;
mod versions;
pub(crate) mod watch;
pub(crate) mod write_back;
