//! Dumps of the state of a cluster, and restores from them.
//!
//! Reading order: `dump`, `jobs/dump_retention` (how long a dump keeps its blocks), `restore`, `grace` (why a
//! wrong restore can be corrected). Not here: the file of a dump (`cli/dump`).

pub(super) mod dump;
pub(super) mod grace;
pub(super) mod restore;
