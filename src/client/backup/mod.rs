//! Copies of snapshots: backup streams, clones, rollbacks, and the differences between two snapshots.
//!
//! The calls are [`send_snapshot`](crate::Client::send_snapshot),
//! [`receive_snapshot`](crate::Client::receive_snapshot), [`clone_snapshot`](crate::Client::clone_snapshot),
//! [`roll_back`](crate::Client::roll_back) and [`diff_snapshots`](crate::Client::diff_snapshots). [`verify`]
//! and [`Unpacker`] need no cluster. All of them share one plan (decision 0059):
//!
//! ```text
//! changes -> arrange -> plan -> steps -+-------------------------------> target    clone, rollback
//!                                      +-> send -> stream -> staging --> target    receive
//!                                                     +----> offline --> local     unpack
//! ```

mod arrange;
mod bucket_policies;
mod changes;
mod diff;
mod equal_bytes;
mod flat;
mod forecast;
mod frozen;
mod gaps;
mod in_use;
mod index;
mod inventory;
mod local;
mod marks;
pub mod mirror;
#[cfg(test)]
mod model;
mod offline;
mod originals;
mod origins;
mod outer_links;
mod path_map;
mod plan;
mod privacy;
mod progress;
mod ranges;
mod reader;
mod rebuild;
mod receive;
mod renames;
mod replay;
mod room;
#[cfg(any(test, feature = "testing"))]
pub mod samples;
mod send;
mod shelves;
#[cfg(test)]
mod shelves_tests;
mod snapshot_path;
mod spool;
mod staging;
mod step;
mod stream;
mod target;
#[cfg(test)]
mod tests;
mod trees;
mod unshelve;
mod view;
mod walk;

pub use self::bucket_policies::BUCKET_POLICY;
pub use self::diff::{Change, Difference};
pub use self::in_use::InUse;
pub use self::offline::{Unpacker, gap, good_part, verify};
pub use self::privacy::CLOSED_BY_ACL;
pub use self::progress::{Progress, Totals};
pub use self::reader::SnapshotReader;
pub use self::receive::IfChanged;
pub use self::send::{Lacks, Output, Sending};
pub use self::snapshot_path::SnapshotPart;
pub use self::stream::{Header, Input, Origin, Position};
pub use self::unshelve::ShelvedBucket;
pub use self::view::SnapshotView;
pub use self::{
    gaps::gaps_of_stream,
    inventory::{Inventory, Mismatches},
    offline::{Damage, glance, resumable_part},
    receive::Nightly,
    replay::inventory_of_streams,
    stream::Resumption,
};
