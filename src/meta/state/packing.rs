//! How long the blocks of a snapshot are, and how their records are packed.
//!
//! `snapshot` writes the packed records into the file. Holds: unpacking returns either the original records
//! or an error; no length is used before it is checked against a limit. Not here: checksums.

use bytes::Bytes;

use super::record::{KEY_LEN_MAX, VALUE_LEN_MAX};

/// A block of the snapshot is written once it has this many bytes. At this size, the 12 bytes of the block's
/// head do not matter, and the block is still small enough to hold in memory.
pub(super) const BLOCK_LEN: usize = 256 << 10;
/// The greatest length of an unpacked block. A block that is almost [`BLOCK_LEN`] long may still get one
/// record of the greatest length.
const BLOCK_LEN_MAX: usize = BLOCK_LEN + KEY_LEN_MAX + VALUE_LEN_MAX + 8;

/// How the blocks of a snapshot are packed. The snapshot's version says which packing it is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum SnapshotPacking {
    /// Not packed (version 1).
    #[default]
    Plain,
    /// `records len u32 | LZ4 block` (version 2).
    Lz4,
}

/// Bytes of the length before an LZ4 block.
const HEAD_LEN: usize = 4;

impl SnapshotPacking {
    /// The version of a snapshot with this packing.
    pub(super) const fn version(self) -> u32 {
        match self {
            Self::Plain => 1,
            Self::Lz4 => 2,
        }
    }

    /// The packing of a snapshot of this version. The error is a text for people.
    pub(super) fn of_version(version: u32) -> Result<Self, String> {
        [Self::Plain, Self::Lz4].into_iter().find(|packing| packing.version() == version).ok_or_else(|| {
            format!(
                "it has version {version}, but this program knows versions 1 to {}: a newer program wrote it",
                Self::Lz4.version()
            )
        })
    }

    /// Longest packed block, in bytes.
    pub(super) fn len_max(self) -> usize {
        match self {
            Self::Plain => BLOCK_LEN_MAX,
            Self::Lz4 => HEAD_LEN + lz4_flex::block::get_maximum_output_size(BLOCK_LEN_MAX),
        }
    }

    /// Returns the packed form of the buffer `records`, and empties that buffer.
    pub(super) fn pack(self, records: &mut Vec<u8>) -> Vec<u8> {
        match self {
            Self::Plain => std::mem::take(records),
            Self::Lz4 => {
                // A block is at most `BLOCK_LEN_MAX` long.
                let len = u32::try_from(records.len()).unwrap_or(u32::MAX);
                let mut packed = len.to_le_bytes().to_vec();
                packed.extend_from_slice(&lz4_flex::block::compress(records));
                records.clear();
                packed
            }
        }
    }

    /// The records of a packed block. The error says how the block is damaged.
    pub(super) fn unpack(self, packed: Bytes) -> Result<Bytes, String> {
        if self == Self::Plain {
            return Ok(packed);
        }
        let short = || "a packed block is too short".to_owned();
        let (len, rest) = packed.split_first_chunk::<HEAD_LEN>().ok_or_else(short)?;
        let len = u32::from_le_bytes(*len) as usize;
        if len > BLOCK_LEN_MAX {
            return Err("a packed block states a length above the limit".to_owned());
        }
        let records = lz4_flex::block::decompress(rest, len)
            .map_err(|e| format!("a packed block cannot be unpacked: {e}"))?;
        if records.len() != len {
            return Err("a packed block unpacks to fewer bytes than it states".to_owned());
        }
        Ok(records.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_packed_comes_back_or_is_refused() {
        let records: Vec<u8> = (0..100_000_u32).flat_map(|i| (i / 7).to_le_bytes()).collect();
        for packing in [SnapshotPacking::Plain, SnapshotPacking::Lz4] {
            for len in [0, 1, 5, 4096, BLOCK_LEN_MAX.min(records.len())] {
                let mut given = records[..len].to_vec();
                let packed = packing.pack(&mut given);
                assert!(packed.len() <= packing.len_max());
                assert!(given.is_empty());
                assert_eq!(packing.unpack(packed.into()).ok().unwrap(), records[..len]);
            }
            assert!(SnapshotPacking::of_version(packing.version()).is_ok_and(|found| found == packing));
        }
        assert!(SnapshotPacking::of_version(3).is_err());

        let packed = SnapshotPacking::Lz4.pack(&mut records.clone());
        assert!(packed.len() < records.len() / 2, "{} bytes of {}", packed.len(), records.len());
        for cut in [0, 3, packed.len() / 2, packed.len() - 1] {
            assert!(SnapshotPacking::Lz4.unpack(packed[..cut].to_vec().into()).is_err(), "cut at {cut}");
        }
        let mut long = packed.clone();
        long[..4].copy_from_slice(&u32::MAX.to_le_bytes());
        assert!(SnapshotPacking::Lz4.unpack(long.into()).is_err());
        let mut other = packed;
        other[0] += 1;
        assert!(SnapshotPacking::Lz4.unpack(other.into()).is_err(), "a byte less than it says");
    }
}
