//! What `pohmelfs bench` asks a server of either role to measure. `net/probe` does it.
//!
//! Holds: a probe names no address and no path, and the server decides how long it takes. New variants go to
//! the end.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::NodeId;

/// The most bytes that an echo returns. As many fit into a request to either kind of server.
pub const ECHO_LEN_MAX: u32 = 128 << 10;

/// A server of the cluster map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Member {
    Meta(NodeId),
    Data(NodeId),
}

/// Each is answered by the variant of [`Probed`] with its name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Probe {
    Busy,
    /// Time flushes beside the raft log, or in each data directory.
    Disks,
    /// Drop `bytes`, and answer with `reply_len` others.
    Echo {
        bytes: Bytes,
        reply_len: u32,
    },
    /// Time echoes of this server.
    Link(Member),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Probed {
    Busy(Busy),
    /// The path of each directory, and its times or why there are none.
    Disks(Vec<(String, Result<Flushes, String>)>),
    Echo(Bytes),
    Link(LinkSpeed),
}

/// Counters of the milliseconds that something has worked. What the system does not report is absent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Busy {
    /// The machine's processors, by number.
    pub processors: BTreeMap<u64, u64>,
    /// The threads of the process, by id.
    pub threads: BTreeMap<u64, u64>,
    /// The machine's disks, by device number.
    pub disks: BTreeMap<u64, u64>,
}

/// How long it takes to overwrite 4 KiB and flush them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flushes {
    pub device: u64,
    pub median_micros: u64,
    pub max_micros: u64,
}

/// The speed of one connection, seen from the caller. Rates are in bytes per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkSpeed {
    pub round_trip_micros: u64,
    pub send_rate: u64,
    pub receive_rate: u64,
}
