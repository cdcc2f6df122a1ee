//! The orders with which `pohmelfs disk` changes the directories of a running data server.
//!
//! Holds: each order can be repeated, and none deletes a block.

use serde::{Deserialize, Serialize};

/// What a data server should do with a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskOrder {
    /// Only answer.
    Look,
    /// Use the directory: an empty one, or one of this server.
    Add,
    /// As `Add`, and give up the directory that was at this path before.
    Renew,
    /// Stop using the directory, which is drained.
    Remove,
    /// Stop using the directory, and fetch its blocks from other servers.
    GiveUp,
}

/// The state after a [`DiskOrder`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskAnswer {
    /// False if nothing was left to do.
    pub has_changed: bool,
    /// The server has or misses a directory at the path.
    pub is_known: bool,
    /// That directory can be drained.
    pub is_readable: bool,
    /// All directories, as the configuration has them.
    pub directories: Vec<String>,
    /// The ids of the server's user and group.
    pub owner: (u32, u32),
}
