//! What a server measures of its disks and links, as JSON.
//!
//! `data` and `net` measure; `meta/status` compares the servers. Holds: a [`Sum`] only grows while its server
//! runs, so each reader can take the difference over a span of its own.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// An amount that has accrued over a number of events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "server", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct Sum {
    /// The number of events.
    pub count: u64,
    /// Their total amount.
    pub amount: u64,
}

impl Sum {
    /// Adds `other`.
    pub const fn add(&mut self, other: Self) {
        self.count = self.count.saturating_add(other.count);
        self.amount = self.amount.saturating_add(other.amount);
    }

    /// What has accrued since `earlier`; nothing if the counters have begun anew.
    #[must_use]
    pub fn since(self, earlier: Self) -> Self {
        let both = self.count.checked_sub(earlier.count).zip(self.amount.checked_sub(earlier.amount));
        both.map_or_else(Self::default, |(count, amount)| Self { count, amount })
    }
}

/// The latency of one directory of a data server. A time is the mean of the last calls in microseconds, and
/// absent after ten seconds without such a call. A short call moves up to 128 KiB.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "server", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct DiskLatency {
    /// The directory.
    pub path: String,
    /// The time of a short read.
    pub read: Option<u64>,
    /// The time of a short write, with its sync.
    pub write: Option<u64>,
    /// The wait of a short call in the server.
    pub short_wait: Option<u64>,
    /// The wait of a longer call in the server.
    pub bulk_wait: Option<u64>,
    /// The short reads since the start, and the microseconds that the disk has spent on them.
    pub reads: Sum,
    /// The same for short writes.
    pub writes: Sum,
}

/// The TCP segments that a server has sent to one machine. The amounts are those that were lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "server", derive(utoipa::ToSchema))]
pub struct LinkLoss {
    /// The address of the server.
    #[cfg_attr(feature = "server", schema(value_type = String))]
    pub from: IpAddr,
    /// The address of the other machine.
    #[cfg_attr(feature = "server", schema(value_type = String))]
    pub to: IpAddr,
    /// The bytes that the other machine has acknowledged.
    pub sent_bytes: u64,
    /// The bytes that have come from it.
    pub received_bytes: u64,
    /// All segments.
    pub sent: Sum,
    /// The segments of times in which the round trip showed no long queue.
    pub unqueued: Sum,
}
