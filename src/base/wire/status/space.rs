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
