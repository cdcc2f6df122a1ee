//! Storage classes: how a group keeps its blocks (decision 0032).
//!
//! The highest byte of a group's id is its class, so every reference to a block tells how it is stored.
//!
//! ```text
//! 0x00  the cluster's default      0x0N  N replicas      0xKM  K data shards and M parity shards
//! 0x08 + N  N replicas on the fast tier
//! ```
//!
//! Holds: a group never changes its class, and the parts of a split group have the class of that group.

use std::fmt;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::GroupId;

/// Bits of a group's id that number the groups of one class.
const NUMBER_BITS: u32 = 24;
const FAST: u8 = 8;
const POSSIBLE: &str = "write `default`, 1 to 5 for replicas, or K+M for erasure coding with 2 to 8 data shards and \
                        1 to 4 parity shards, such as 4+2";

/// How blocks are stored. Every value of this type is valid, even a decoded one.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u8", into = "u8")]
pub struct StorageClass(u8);

/// The kind of disks that a data server has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "server", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Tier {
    /// For all files.
    #[default]
    Standard,
    /// Only for files whose policy asks for it.
    Fast,
}

impl Tier {
    pub const ALL: [Self; 2] = [Self::Standard, Self::Fast];

    #[must_use]
    pub const fn fast_if(is_fast: bool) -> Self {
        if is_fast { Self::Fast } else { Self::Standard }
    }
}

impl fmt::Display for Tier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(if *self == Self::Fast { "fast" } else { "standard" })
    }
}

/// An erasure code: any `data_count` of its shards give the block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Code {
    /// Shards that hold the bytes of the block.
    pub data_count: u8,
    /// Parity shards. This many shards of a block may be lost.
    pub parity_count: u8,
}

impl StorageClass {
    /// As many replicas as the policy of the cluster says, now and after any change of it.
    pub const DEFAULT: Self = Self(0);

    /// `count` replicas, whatever the policy of the cluster says. None unless `count` is 1 to 5.
    #[must_use]
    pub const fn replicas(count: u8) -> Option<Self> {
        if matches!(count, 1..=5) { Some(Self(count)) } else { None }
    }

    /// As [`Self::replicas`], on the fast tier.
    #[must_use]
    pub const fn fast(count: u8) -> Option<Self> {
        if Self::replicas(count).is_some() { Some(Self(FAST | count)) } else { None }
    }

    #[must_use]
    pub const fn tier(self) -> Tier {
        Tier::fast_if(self.0 & FAST != 0)
    }

    /// An erasure code. None unless there are 2 to 8 data shards and 1 to 4 parity shards. A group then has
    /// at most 12 stayers, so its limit of 16 members leaves room for four leavers.
    #[must_use]
    pub const fn coded(data_count: u8, parity_count: u8) -> Option<Self> {
        match (data_count, parity_count) {
            (2..=8, 1..=4) => Some(Self(data_count << 4 | parity_count)),
            _ => None,
        }
    }

    /// The erasure code; none for replicas.
    #[must_use]
    pub const fn code(self) -> Option<Code> {
        if self.0 < 16 { None } else { Some(Code { data_count: self.0 >> 4, parity_count: self.0 & 15 }) }
    }

    /// The number of servers that keep a block; none for the default class.
    #[must_use]
    pub const fn width(self) -> Option<u8> {
        if self.0 == 0 { None } else { Some((self.0 >> 4) + (self.0 & 7)) }
    }

    /// The number of servers that a read of a block needs.
    #[must_use]
    pub fn needed(self) -> usize {
        self.code().map_or(1, |code| code.data_count.into())
    }

    /// The ids that groups of this class can have.
    #[must_use]
    pub fn group_ids(self) -> RangeInclusive<GroupId> {
        let base = u32::from(self.0) << NUMBER_BITS;
        GroupId(base)..=GroupId(base | ((1 << NUMBER_BITS) - 1))
    }
}

impl GroupId {
    /// How this group keeps its blocks.
    #[must_use]
    pub fn class(self) -> StorageClass {
        StorageClass::try_from(self.0.to_be_bytes()[0]).unwrap_or_default()
    }
}

impl TryFrom<u8> for StorageClass {
    type Error = &'static str;

    fn try_from(byte: u8) -> Result<Self, Self::Error> {
        let default = (byte == 0).then_some(Self::DEFAULT);
        let replicas = Self::replicas(byte).or(Self::fast(byte ^ FAST));
        default.or(replicas).or(Self::coded(byte >> 4, byte & 15)).ok_or("unknown storage class")
    }
}

impl From<StorageClass> for u8 {
    fn from(class: StorageClass) -> Self {
        class.0
    }
}

impl fmt::Display for StorageClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.code(), self.0) {
            (Some(code), _) => write!(f, "{}+{}", code.data_count, code.parity_count),
            (None, byte) if self.tier() == Tier::Fast => write!(f, "{}, fast", Self(byte ^ FAST)),
            (None, 0) => f.write_str("default"),
            (None, 1) => f.write_str("1 replica"),
            (None, count) => write!(f, "{count} replicas"),
        }
    }
}

impl fmt::Debug for StorageClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::str::FromStr for StorageClass {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim().to_ascii_lowercase();
        if let Some(replicas) = text.strip_suffix(", fast").filter(|rest| !rest.contains(',')) {
            return Self::fast(replicas.parse::<Self>()?.0).ok_or(POSSIBLE);
        }
        let number = |text: &str| text.trim().parse::<u8>().map_err(|_| POSSIBLE);
        let class = match text.split_once('+') {
            Some((data, parity)) => Self::coded(number(data)?, number(parity)?),
            None if text == "default" => Some(Self::DEFAULT),
            None => Self::replicas(number(text.trim_end_matches("replicas").trim_end_matches("replica"))?),
        };
        class.ok_or(POSSIBLE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_class_is_read_from_its_name_and_from_the_ids_of_its_groups() {
        let all: Vec<StorageClass> = (0..=u8::MAX).filter_map(|byte| byte.try_into().ok()).collect();
        assert_eq!(all.len(), 1 + 2 * 5 + 7 * 4);
        for class in all {
            assert_eq!(format!(" {class}\r\n").to_uppercase().parse(), Ok(class));
            assert_eq!((class.group_ids().start().class(), class.group_ids().end().class()), (class, class));
        }
        for bad in ["", "0", "6", "1+1", "4+0", "9+2", "4+5", "4+2+1", "+2", "260+2"] {
            assert_eq!(bad.parse::<StorageClass>(), Err(POSSIBLE), "{bad}");
        }
    }
}
