//! The background jobs of the metadata servers.

pub(crate) mod retention;
pub(crate) mod rewrite;
pub(crate) mod schedules;
mod shortage;
pub(crate) mod space;
pub(crate) mod upkeep;
