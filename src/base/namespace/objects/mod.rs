//! Files as objects: the updates and queries of S3 gateways (decision 0051).
//!
//! Holds: inodes and names change only through the operations in `ops`, so all their rules apply.
//! Not here: how notes and sorted names are stored (`notes`, `sorted`).

pub(super) mod access_keys;
mod conditions;
pub(super) mod queries;
mod removals;
mod rights;
#[cfg(test)]
mod tests;
pub(super) mod updates;

/// A directory with at most so many names is sorted anew for each page. That costs less than the page itself.
const UNSORTED_MAX: u32 = 256;
