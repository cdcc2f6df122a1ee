//! What a mount or a gateway tells the leader about its busiest users (decision 0109).
//!
//! Holds: a name is any bytes, and only the client vouches for it. Nothing here is stored.

use serde::{Deserialize, Serialize};

use super::SessionId;

/// Who has made calls. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ConsumerName {
    /// A user of a mount. `program` is absent if it is unknown, and for the rest of the user's programs.
    User { uid: u32, program: Option<Vec<u8>> },
    /// The name of an access key.
    AccessKey(Vec<u8>),
    /// Requests to a gateway without a signature.
    Anonymous,
    /// All for whom the client had no room.
    Others,
}

impl ConsumerName {
    /// Longest name, in bytes. A host name fits.
    pub const LEN_MAX: usize = 64;

    /// As much of a name as a report may have.
    #[must_use]
    pub fn clip(name: &[u8]) -> Vec<u8> {
        name[..name.len().min(Self::LEN_MAX)].to_vec()
    }

    fn text_len(&self) -> usize {
        match self {
            Self::User { program: Some(text), .. } | Self::AccessKey(text) => text.len(),
            Self::User { program: None, .. } | Self::Anonymous | Self::Others => 0,
        }
    }
}

/// Calls, and the bytes that they have moved.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerCounts {
    pub calls: u64,
    pub read_bytes: u64,
    pub write_bytes: u64,
}

impl ConsumerCounts {
    /// One call that has moved no bytes.
    pub const CALL: Self = Self { calls: 1, read_bytes: 0, write_bytes: 0 };
    /// So many bytes weigh as much as a call. A spinning disk moves more in the time of a seek, and a cache
    /// fewer in the time of a call.
    const BYTES_PER_CALL: u64 = 64 << 10;

    pub const fn add(&mut self, more: Self) {
        self.calls = self.calls.saturating_add(more.calls);
        self.read_bytes = self.read_bytes.saturating_add(more.read_bytes);
        self.write_bytes = self.write_bytes.saturating_add(more.write_bytes);
    }

    /// The figure by which consumers are ranked.
    #[must_use]
    pub const fn weight(self) -> u64 {
        let bytes = self.read_bytes.saturating_add(self.write_bytes);
        self.calls.saturating_mul(Self::BYTES_PER_CALL).saturating_add(bytes)
    }
}

/// The busiest consumers of one client since its last report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerReport {
    pub session: SessionId,
    /// The name of the client's machine.
    pub host: Vec<u8>,
    /// The time that the counts cover, in milliseconds.
    pub span_ms: u32,
    pub rows: Vec<(ConsumerName, ConsumerCounts)>,
}

impl ConsumerReport {
    /// Most rows of a report: more than a terminal shows.
    pub const ROWS_MAX: usize = 16;

    /// False if a server must refuse the report.
    #[must_use]
    pub fn is_within_bounds(&self) -> bool {
        self.span_ms > 0
            && self.host.len() <= ConsumerName::LEN_MAX
            && self.rows.len() <= Self::ROWS_MAX
            && self.rows.iter().all(|(name, _)| name.text_len() <= ConsumerName::LEN_MAX)
    }
}
