//! The commands that copy snapshots: `send`, `receive`, `fs clone`, `snapshot diff` and `snapshot rollback`.

mod common;
pub(super) mod receive;
pub(super) mod send;
pub(super) mod trees;

pub(super) use self::common::SnapshotPath;
