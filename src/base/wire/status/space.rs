//! Space and blocks of a data server as JSON, from its newest heartbeat.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::types::Capacity;

/// Space and blocks of a data server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct SpaceStatus {
    /// Bytes that it can hold.
    pub total: u64,
    /// Bytes that new blocks may still take.
    pub free: u64,
    /// Blocks stored.
    pub block_count: u64,
}

impl From<Capacity> for SpaceStatus {
    fn from(Capacity { total, free, block_count }: Capacity) -> Self {
        Self { total, free, block_count }
    }
}

/// The filesystems of a data server. It tells them to other servers along with its status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Disks {
    /// The size of each in bytes, by a name that is the same for all servers that use it.
    pub disks: std::collections::BTreeMap<String, u64>,
    /// The number of blocks that are on fewer disks than `mirror_count` says.
    #[serde(rename = "unmirrored_count")]
    pub lacking_copies_count: u64,
}

/// The data servers of one tier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct TierStatus {
    /// The tier.
    pub tier: crate::types::Tier,
    /// Its servers, also those that are down.
    pub server_count: u64,
    /// Bytes on the disks of those that answer. Each replica counts.
    pub total: u64,
    /// The free part of `total`.
    pub free: u64,
}
