//! Plans compaction: finds the ranges of files that should move into new blocks (decision 0032).
//!
//! Blocks are immutable, so overwrites leave dead bytes in them, and small writes leave many extents. Like
//! the cleaner of a log-structured filesystem, the rewriter copies the live bytes into new blocks. In the
//! same way it moves files to another tier or erasure code, and packs small files.
//!
//! `meta/jobs/rewrite` calls this module for one page of the state at a time, and locks no file (optimistic
//! concurrency control). If the state changes meanwhile, a plan may be useless. It is never harmful, because
//! the swap compares each range again.
//! Not here: copying, and the swap (`ops/rewrite`).
//!
//! Reading order: `tier_and_class` (how a file should be stored), `rules` (what is worth a rewrite), `plan`
//! (one new block), `file` (the blocks of one file), `shared` (blocks of several files), `search` (which
//! files to look at), `gain` (what a rewrite frees), `follow` (what commands leave to do), `packs` (small
//! files), `sample` (whether packing would pay), `destage` (inline writes), `backfill` (their index),
//! `snapshot_bytes` (what only snapshots have), `class_holders` (what keeps an unwanted class).

mod backfill;
mod class_holders;
mod destage;
mod file;
mod follow;
mod gain;
mod neighbours;
mod packs;
mod plan;
mod rules;
mod sample;
mod search;
mod shared;
mod snapshot_bytes;
#[cfg(test)]
mod tests;
mod tier_and_class;

pub use self::backfill::{Backfill, BackfillSteps};
pub use self::class_holders::{ClassHolders, HolderScan};
pub use self::destage::{Destaging, StagedScan};
pub use self::file::{FileScan, FileWindow, Looked};
pub(super) use self::follow::following;
pub use self::gain::{Waste, has_pending_removals};
pub use self::neighbours::Neighbours;
pub use self::packs::{PackScan, replicas_for_packs};
pub use self::plan::{Part, Rewrite};
pub use self::rules::Reason;
pub use self::sample::InlineSample;
pub use self::search::{Changed, adoptions, files_after, have_same_policy};
pub use self::shared::{SharedBlocks, SharedUse};
pub use self::snapshot_bytes::RecodingScan;
pub use super::contents::dump_retention::retains_blocks;
