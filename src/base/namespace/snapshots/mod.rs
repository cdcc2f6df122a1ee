//! Snapshots of directories (decision 0048).
//!
//! Snapshot *n* begins *era n*. The first change of a record after a snapshot that contains it saves the old
//! value under the present era. A snapshot shows the first old value from its era on, or else the live one.
//!
//! No operation knows of this: `apply` runs each command through `saving`, which looks at what was written.
//! Holds: a cluster without snapshots pays one cached read for each command.
//!
//! Reading order: `records`, `past`, `walk`, `old_records`, `rebuilds`, `settings`, `save`, `updates`,
//! `visibility`, `catalog`, `answers`, `verify`.

mod answers;
mod catalog;
#[cfg(test)]
mod model;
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

pub use answers::{all, answer, answer_with, chore, in_the_way, is_delayed, schedules};
pub use catalog::Catalog;
pub(super) use records::{TAGS, has_any, is_scheduled};
pub(super) use save::{may_keep_swapped, saving};
#[cfg(test)]
pub(super) use tests::shown;
pub(super) use updates::{step, update};
pub(super) use verify::{old_blocks, validate, verify};
pub(super) use walk::may_keep;
