//! Files as objects: the updates of S3 gateways (decision 0051).
//!
//! Holds: inodes and names change only through the operations in `ops`, so all their rules apply.
//! Not here: queries (`object_queries`); how notes and sorted names are stored (`object_notes`, `sorted`).

pub(super) mod access_keys;
mod conditions;
mod removals;
mod rights;
#[cfg(test)]
mod tests;
pub(super) mod updates;
