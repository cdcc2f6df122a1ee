//! The protocol versions that this build speaks, and the version on which two ends agree.
//!
//! Each `hello` names a range of versions. Not here: format levels of stored data (`types::Level`).

use std::fmt;

/// The newest protocol version this build speaks.
pub const PROTOCOL_VERSION: u16 = 2;
/// The oldest protocol version this build speaks.
pub const PROTOCOL_VERSION_FIRST: u16 = 2;

/// The protocol versions that a program understands, both ends included.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct VersionRange {
    /// Oldest.
    pub first: u16,
    /// Newest.
    pub last: u16,
}

impl VersionRange {
    /// What this build speaks.
    pub const OURS: Self = Self { first: PROTOCOL_VERSION_FIRST, last: PROTOCOL_VERSION };

    /// The newest version that both understand.
    #[must_use]
    pub fn common(self, other: Self) -> Option<u16> {
        let newest = self.last.min(other.last);
        (newest >= self.first.max(other.first)).then_some(newest)
    }
}

impl fmt::Display for VersionRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first == self.last {
            write!(f, "{}", self.last)
        } else {
            write!(f, "{} to {}", self.first, self.last)
        }
    }
}
