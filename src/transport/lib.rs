//! What a simulation replaces: time, randomness, tasks, disks and the network.

use pohmelfs_base::{types, wire};

pub mod net;
pub mod runtime;
