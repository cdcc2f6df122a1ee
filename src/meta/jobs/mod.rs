//! The background jobs of the metadata servers.

pub(crate) mod retention;
pub(crate) mod rewrite;
pub(crate) mod schedules;
pub(crate) mod space;
pub(crate) mod upkeep;
