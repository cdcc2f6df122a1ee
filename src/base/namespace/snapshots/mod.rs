//! Copy-on-write snapshots of directories. As in MVCC with undo records, the live record stays in place and
//! its old versions go into a separate table, so live reads pay nothing for them (decision 0048).
//!
//! 1. Snapshots are numbered across the cluster. Taking snapshot *n* begins *era n*, and copies no file.
//! 2. The first change of a record after a snapshot that contains it saves the old value under the present
//!    era.
//! 3. A read of snapshot *n* takes the first old value from era *n* on, or the live value if there is none.
//!
//! An old extent holds a reference to its block, so repair and reclaim treat that block like any other.
//! Operations do not know of snapshots either: `apply` runs each command through `saving`, which looks at
//! what the command has written.
//! Holds: a cluster without snapshots pays one cached read for each command.
//!
//! Reading order: `records`, `past`, `walk`, `old_extents`, `old_records`, `rebuilds`, `settings`, `save`,
//! `mirror_ends`, `updates`, `mirrors`, `visibility`, `catalog`, `histories`, `answers`, `verify`.

mod answers;
mod catalog;
mod histories;
mod mirror_ends;
mod mirrors;
#[cfg(test)]
mod model;
pub(super) mod old_extents;
mod old_records;
mod past;
mod rebuilds;
mod records;
mod save;
mod settings;
#[cfg(test)]
mod tests;
mod updates;
mod verify;
mod visibility;
mod walk;
mod withdrawn;

pub use answers::{all, answer, answer_with, chore, in_the_way, is_delayed, schedules};
pub use catalog::Catalog;
pub(super) use mirrors::update;
pub(super) use rebuilds::meets_rebuild;
pub(super) use records::{TAGS, has_any, is_scheduled};
pub(super) use save::{may_keep_swapped, saving};
#[cfg(test)]
pub(super) use tests::shown;
pub(super) use updates::step;
pub(super) use verify::{old_blocks, validate, verify};
pub(super) use walk::may_keep;
