//! Dumps of the metadata: the stamp of a dump, how its records are packed, and the steps that restore a
//! cluster from it.
//!
//! `cli/dump` writes and reads the files, `meta` sends the records out and takes them back, `namespace`
//! stores them.
//!
//! ```text
//! (key len u32 | value len u32 | key | value)*     little-endian; keys ascend over the whole dump
//! ```

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use super::{ClusterId, LogIndex, StateHash, Tally, Timestamp};

/// Maximum length of the packed records in one block of a dump, in bytes. Such a block is sent as a whole. It
/// comes from one block of a snapshot, which takes records until it has reached 256 KiB. The last record may
/// go past that mark, but every record is far shorter than 256 KiB. So 512 KiB are always enough.
pub const DUMP_BLOCK_LEN_MAX: usize = 512 << 10;

/// Which state a dump contains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DumpStamp {
    /// The cluster it was taken from.
    pub cluster: ClusterId,
    /// The log index of the state.
    pub index: LogIndex,
    /// When the dump was begun, by the clock of the server that made it.
    pub taken: Timestamp,
    /// Number of its records, and the state hash at that index.
    pub tally: Tally,
}

/// A step of a restore. Each step may be sent any number of times: it takes effect once. New variants go to
/// the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreStep {
    /// Begins to fill the empty cluster with the state of the dump, or goes on with the same restore.
    Begin {
        /// Which dump.
        dump: DumpStamp,
        /// New session ids begin at this number, and new inode ids at [`first_inode`] of this number. Both
        /// kinds of ids are then above all those that this cluster, or the clusters before it, ever gave out.
        floor: u64,
    },
    /// The next block of the dump.
    Part {
        /// Hash of the dump's state.
        dump: StateHash,
        /// Number of the block, from 0.
        number: u32,
        /// Packed records.
        records: Bytes,
    },
    /// All blocks have been sent.
    End {
        /// Hash of the dump's state.
        dump: StateHash,
        /// The floor of the restore that this step ends.
        floor: u64,
    },
}

/// The first inode id that is given out after a restore with this floor.
#[must_use]
pub const fn first_inode(floor: u64) -> u64 {
    floor >> 8
}

/// The highest floor. Inode ids have 48 bits, so this floor leaves about a trillion of them for new inodes.
pub const FLOOR_MAX: u64 = 0xff << 48;

/// Makes a floor that no other restore has. Its upper bits are the seconds of `clock`, and its lower 24 bits
/// come from the random number `dice`. So the floor rises by 16 million session ids and 65,536 inode ids each
/// second. On average over its life, a cluster gives out fewer ids per second than that, and a clock shows
/// each second only once. So a new floor is above all ids in use.
///
/// None if the clock shows a time before 1970 or after the middle of 2105.
#[must_use]
pub fn floor_at(clock: Timestamp, dice: u64) -> Option<u64> {
    let secs = u64::try_from(clock.secs()).ok()?;
    let floor = secs.checked_mul(1 << 24)?.checked_add(dice & 0xff_ffff)?;
    (floor <= FLOOR_MAX).then_some(floor)
}

/// The time when a floor was made, in seconds since 1970.
#[must_use]
pub const fn floor_secs(floor: u64) -> i64 {
    (floor >> 24).cast_signed()
}

/// Appends a record to packed records.
pub fn pack_record(out: &mut BytesMut, key: &[u8], value: &[u8]) {
    for len in [key.len(), value.len()] {
        // The conversion cannot fail: keys and values are far shorter than `u32::MAX` bytes.
        out.put_u32_le(u32::try_from(len).unwrap_or(u32::MAX));
    }
    out.put_slice(key);
    out.put_slice(value);
}

/// The records in packed bytes, in their order; none if the lengths do not add up.
#[must_use]
pub fn unpack_records(packed: &Bytes) -> Option<Vec<(Bytes, Bytes)>> {
    let mut records = Vec::new();
    let mut at = 0;
    let len_at = |at: usize| {
        let four = *packed.get(at..)?.first_chunk()?;
        usize::try_from(u32::from_le_bytes(four)).ok()
    };
    while at < packed.len() {
        let key_len = len_at(at)?;
        let value_len = len_at(at + 4)?;
        let key_at = at + 8;
        let value_at = key_at.checked_add(key_len)?;
        let end = value_at.checked_add(value_len).filter(|end| *end <= packed.len())?;
        records.push((packed.slice(key_at..value_at), packed.slice(value_at..end)));
        at = end;
    }
    Some(records)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_come_back_and_lengths_that_do_not_add_up_are_refused() {
        let mut packed = BytesMut::new();
        let records: [(&[u8], &[u8]); 3] = [(b"a", b"one"), (b"b", b""), (b"bc", b"three")];
        records.iter().for_each(|(key, value)| pack_record(&mut packed, key, value));
        let packed = packed.freeze();
        let back = unpack_records(&packed).unwrap();
        assert!(back.iter().map(|(k, v)| (&k[..], &v[..])).eq(records));
        let whole = [0, 12, 21, packed.len()];
        for len in 0..=packed.len() {
            assert_eq!(unpack_records(&packed.slice(..len)).is_some(), whole.contains(&len), "{len} bytes");
        }
        assert_eq!(unpack_records(&Bytes::from_static(&[0xff; 20])), None);
    }

    #[test]
    fn floors_of_consecutive_seconds_are_far_apart_and_inodes_fit_in_48_bits() {
        let at = |secs| floor_at(Timestamp::from_parts(secs, 0), u64::MAX).unwrap();
        assert!(at(1_800_000_000) < at(1_800_000_001));
        assert!(first_inode(at(1_800_000_001)) - first_inode(at(1_800_000_000)) == 1 << 16);
        assert!(first_inode(FLOOR_MAX) < 1 << 48);
        assert_eq!(floor_at(Timestamp::from_parts(-1, 0), 0), None);
        assert_eq!(floor_at(Timestamp::from_parts(9_000_000_000, 0), 0), None);
    }
}
