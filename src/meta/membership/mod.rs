//! Changes of the metadata servers and of their format level: what an operator may change, and how it is
//! done.
//!
//! Reading order: `rules` (which changes are allowed), `execute` (makes one change at a time), `levels`. Not
//! here: how consensus commits a change (`raft/membership`).

mod balance;
pub(super) mod execute;
mod levels;
mod rules;
