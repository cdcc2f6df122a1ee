//! Blocks: immutable bytes on data servers.

use std::fmt;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::{GroupId, SessionId};

/// Longest block, in bytes: 4 MiB. Large enough for a disk to work at its full rate, small enough for a quick
/// repair.
pub const BLOCK_LEN_MAX: u32 = 4 << 20;
/// Length of a sector, the part of a stored block that has its own checksum, in bytes: 64 KiB.
pub const SECTOR_LEN: u32 = 64 << 10;
/// Length of a page, in bytes: 4 KiB. Large blocks also have a checksum for each page, for small reads.
pub const PAGE_LEN: u32 = 4 << 10;
/// Length of a chunk, the part of a new block that data servers pass on to each other. It is a part of the
/// protocol. It takes 2 ms at 1 Gbit/s, far longer than its request costs.
const CHUNK_LEN: u32 = 256 << 10;

/// Id of a block. The writer numbers the blocks of its session itself, so an upload need not ask a metadata
/// server first. Never reused, because session ids are never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BlockId {
    /// The session that wrote it.
    pub session: SessionId,
    /// Number of the block within that session.
    pub index: u64,
}

impl fmt::Display for BlockId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.session, self.index)
    }
}

impl fmt::Debug for BlockId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::str::FromStr for BlockId {
    type Err = &'static str;

    fn from_str(s: &str) -> Result<Self, Self::Err> {
        const WANTED: &str = "a block id is written SESSION:INDEX, for instance 42:7";
        let (session, index) = s.split_once(':').ok_or(WANTED)?;
        let number = |s: &str| s.parse::<u64>().map_err(|_| WANTED);
        Ok(Self { session: SessionId(number(session)?), index: number(index)? })
    }
}

/// crc32c (Castagnoli, RFC 3720 appendix B.4) of some bytes.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Checksum(pub u32);

impl Checksum {
    /// The checksum of `bytes`.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        // Four times as fast with AVX-512 (decision 0078). The client alone keeps its few dependencies.
        #[cfg(feature = "server")]
        if bytes.len() >= PAGE_LEN as usize {
            return Self(crc_fast::crc32_iscsi(bytes));
        }
        Self(crc32c::crc32c(bytes))
    }
}

impl fmt::Display for Checksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

impl fmt::Debug for Checksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// All that is needed to read a block: the group that holds it, and its length and checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockRef {
    /// Which block.
    pub id: BlockId,
    /// The group whose members hold it.
    pub group: GroupId,
    /// Its length in bytes, 1 to [`BLOCK_LEN_MAX`].
    pub len: u32,
    /// Checksum of the whole block.
    pub checksum: Checksum,
}

impl BlockRef {
    /// The number of the block's chunks.
    #[must_use]
    pub const fn chunk_count(&self) -> u32 {
        self.len.div_ceil(CHUNK_LEN)
    }

    /// The bytes of a chunk; none if the block has no such chunk, or is too long.
    #[must_use]
    pub fn chunk(&self, index: u32) -> Option<Range<u32>> {
        (self.len <= BLOCK_LEN_MAX && index < self.chunk_count())
            .then(|| index * CHUNK_LEN..self.len.min((index + 1) * CHUNK_LEN))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_and_short_bytes_get_the_same_kind_of_checksum() {
        let bytes = Vec::from_iter((0..70_000_u32).map(|i| (i * 7 + i / 251).to_le_bytes()[0]));
        for (from, len) in (0..70).zip((4090..).step_by(941)) {
            let part = &bytes[from..from + len];
            assert_eq!(Checksum::of(part).0, crc32c::crc32c(part), "{len} bytes from {from}");
        }
    }
}
