//! The commands that copy snapshots: `backup`, `mirror`, `send`, `receive`, `fs clone`, `snapshot diff` and
//! `snapshot rollback`.

mod common;
pub(super) mod mirror;
pub(super) mod nightly;
pub(super) mod receive;
pub(super) mod send;
mod stream_file;
pub(super) mod trees;

pub(super) use self::common::doubt;
pub(super) use self::stream_file::sync_dir;
