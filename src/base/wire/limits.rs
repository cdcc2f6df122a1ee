//! Messages about the limits of keys. The leader keeps a token bucket for each rate, and whoever makes the
//! holders of a key wait draws from that bucket (decision 0107).

use serde::{Deserialize, Serialize};

use crate::types::limits::{KeyLimit, LimitedKey, RateUnit};

/// Each request may be repeated. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LimitsRequest {
    /// Replaces or lifts the limit of a key. Answered by `MetaReply::Ordered`.
    Set(KeyLimit),
    /// Answered by `MetaReply::Limits`.
    List,
    /// Answered by `MetaReply::Drawn`.
    Draw(Draw),
}

/// Asks for credit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Draw {
    /// For a caller with a client's key, the server puts that key here.
    pub key: LimitedKey,
    pub unit: RateUnit,
    /// The most that the caller wants. With 0, it only asks whether it still has to wait.
    pub wish: u64,
    /// Ignored, and always sent as false. It keeps its byte on the wire.
    pub is_for_older: bool,
}

/// The answer to a [`Draw`]. New variants go to the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Drawn {
    /// The caller may use `amount` after `wait_ms`.
    After { amount: u64, wait_ms: u64 },
    /// Never answers a draw of this program. It keeps its position on the wire.
    Waived,
    /// The key has no such rate.
    Unlimited,
}
