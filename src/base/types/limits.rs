//! The rates that an admin allows a key or an access key of S3, and what counts against them.
//!
//! Holds: work that ends earlier work costs nothing here, so no limit delays it (decision 0107).
//! Not here: how the limits are stored (`namespace/key_limits`), and who waits (`net/allowances`).

use std::num::NonZeroU64;

use serde::{Deserialize, Serialize};

use super::{KeySerial, RangeClaim, SetAttr, Update};

/// Whose work a limit counts. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LimitedKey {
    Key(KeySerial),
    /// The access key with this id.
    AccessKey(String),
}

/// What a rate counts. New variants go to the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RateUnit {
    Bytes,
    Requests,
}

impl RateUnit {
    pub const ALL: [Self; 2] = [Self::Bytes, Self::Requests];
}

/// What all holders of a key may use in a second, together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyLimit {
    pub key: LimitedKey,
    /// The bytes that are read and written.
    pub bytes: Option<NonZeroU64>,
    pub requests: Option<NonZeroU64>,
}

impl KeyLimit {
    /// Maximum number of limits. Each data server and each gateway fetches them every second.
    pub const COUNT_MAX: usize = 2048;

    /// The limit of a key that has none.
    #[must_use]
    pub const fn lifted(key: LimitedKey) -> Self {
        Self { key, bytes: None, requests: None }
    }

    #[must_use]
    pub const fn is_lifted(&self) -> bool {
        self.bytes.is_none() && self.requests.is_none()
    }

    #[must_use]
    pub fn rate(&self, unit: RateUnit) -> Option<u64> {
        match unit {
            RateUnit::Bytes => self.bytes.map(NonZeroU64::get),
            RateUnit::Requests => self.requests.map(NonZeroU64::get),
        }
    }
}

/// What a piece of work counts against a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cost {
    pub bytes: u64,
    pub requests: u64,
}

impl Cost {
    pub const REQUEST: Self = Self { bytes: 0, requests: 1 };

    #[must_use]
    pub const fn of_bytes(len: usize) -> Self {
        Self { bytes: len as u64, requests: 0 }
    }

    /// The cost of a request for `len` bytes of a block.
    #[must_use]
    pub const fn of_read(len: u32) -> Self {
        Self { bytes: len as u64, requests: 1 }
    }

    /// The cost of an update that begins new work. `None` for all others: they store what was written, give
    /// rights back, keep a session going, or are an admin's orders.
    #[must_use]
    pub fn of_update(update: &Update) -> Option<Self> {
        match update {
            Update::UnlinkMany(names) => Some(Self { bytes: 0, requests: names.len() as u64 }),
            // A client sends this to learn the outcome of an earlier update.
            Update::SetAttrs(attrs) if attrs.set == SetAttr::default() => None,
            Update::Make(_)
            | Update::MakeClaimed { .. }
            | Update::MakeUnnamed(_)
            | Update::SetAttrs(_)
            | Update::Link(_)
            | Update::Unlink(_)
            | Update::UnlinkBy(..)
            | Update::Rename(_)
            | Update::RenameWithWhiteout(_)
            | Update::SetXattr(_)
            | Update::RemoveXattr(_)
            | Update::Range(_)
            | Update::Clone(_)
            | Update::Replace(_)
            | Update::Object(_)
            | Update::Lock(_)
            | Update::Claim { .. }
            | Update::ClaimRanges(_, RangeClaim::Begin { .. }) => Some(Self::REQUEST),
            _ => None,
        }
    }

    #[must_use]
    pub const fn amount(self, unit: RateUnit) -> u64 {
        match unit {
            RateUnit::Bytes => self.bytes,
            RateUnit::Requests => self.requests,
        }
    }
}
