//! How records are packed in pages, in transfers, and in the blocks of a snapshot: `len u32 | LZ4 block`.
//!
//! Holds: unpacking returns either the original records or an error; no length is used before it is checked
//! against a limit. Not here: checksums.

use bytes::Bytes;

use super::record::{KEY_LEN_MAX, VALUE_LEN_MAX};

/// A block of a snapshot or a dump ends once it has this many bytes. At this size, its head does not matter,
/// and the block is still small enough to hold in memory.
pub(super) const BLOCK_LEN: usize = 256 << 10;
/// The greatest length of an unpacked block. A block that is almost [`BLOCK_LEN`] long may still get one
/// record of the greatest length.
pub(super) const BLOCK_LEN_MAX: usize = BLOCK_LEN + KEY_LEN_MAX + VALUE_LEN_MAX + 8;

/// Bytes of the length before an LZ4 block.
const HEAD_LEN: usize = 4;
/// Longest packed block, in bytes.
pub(super) const PACKED_LEN_MAX: usize = HEAD_LEN + lz4_flex::block::get_maximum_output_size(BLOCK_LEN_MAX);

/// The packed form of `records`.
pub(super) fn pack(records: &[u8]) -> Vec<u8> {
    // A block is at most `BLOCK_LEN_MAX` long.
    let len = u32::try_from(records.len()).unwrap_or(u32::MAX);
    let mut packed = len.to_le_bytes().to_vec();
    packed.extend_from_slice(&lz4_flex::block::compress(records));
    packed
}

/// The records of a packed block. The error says how the block is damaged.
pub(super) fn unpack(packed: &[u8]) -> Result<Bytes, String> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_packed_comes_back_or_is_refused() {
        let records: Vec<u8> = (0..100_000_u32).flat_map(|i| (i / 7).to_le_bytes()).collect();
        for len in [0, 1, 5, 4096, BLOCK_LEN_MAX.min(records.len())] {
            let packed = pack(&records[..len]);
            assert!(packed.len() <= PACKED_LEN_MAX);
            assert_eq!(unpack(&packed).unwrap(), records[..len]);
        }

        let packed = pack(&records);
        assert!(packed.len() < records.len() / 2, "{} bytes of {}", packed.len(), records.len());
        for cut in [0, 3, packed.len() / 2, packed.len() - 1] {
            assert!(unpack(&packed[..cut]).is_err(), "cut at {cut}");
        }
        let mut long = packed.clone();
        long[..4].copy_from_slice(&u32::MAX.to_le_bytes());
        assert!(unpack(&long).is_err());
        let mut other = packed;
        other[0] += 1;
        assert!(unpack(&other).is_err(), "a byte less than it says");
    }
}
