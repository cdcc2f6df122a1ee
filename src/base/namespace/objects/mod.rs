//! The updates of S3 gateways, which store each object as an ordinary file (decision 0051).
//!
//! A put must be atomic. So one command checks its condition, makes the missing directories, and replaces the
//! file.
//! Holds: inodes and names change only through the operations in `ops`, so all their rules apply.
//! Not here: queries (`query/object_queries`), the metadata of objects (`inodes/object_notes`), and the index
//! for listings (`dentry/sorted`).

pub(super) mod access_keys;
pub(super) mod conditions;
pub(super) mod removals;
mod rights;
#[cfg(test)]
mod tests;
pub(super) mod updates;
