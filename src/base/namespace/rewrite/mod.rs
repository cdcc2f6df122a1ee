//! Finds the ranges of files that should move into new blocks (decision 0032).
//!
//! `meta/jobs/rewrite` calls it, one page of the state at a time. Holds: the state may change between two
//! pages. A plan may then be useless, but never harmful, because the swap compares each range again.
//! Not here: copying, and the swap (`ops/rewrite`).
//!
//! Reading order: `rules` (what is worth a rewrite), `plan` (one new block), `file` (the blocks of one file),
//! `shared` (blocks of several files), `search` (which files to look at), `gain` (what a rewrite frees).

mod file;
mod gain;
mod plan;
mod rules;
mod search;
mod shared;

pub use self::file::{FileScan, Looked, Window};
#[doc(hidden)]
pub use self::gain::Waste;
pub use self::plan::{Part, Rewrite};
pub use self::rules::Reason;
pub use self::search::{Changed, adoptions, files_after, have_same_policy};
pub use self::shared::{SharedBlocks, SharedUse};
pub use super::retained::{release_due, retains_blocks};
