//! The state hash: an incremental set hash, which is the sum of the hashes of all records.
//!
//! Used for the state of a metadata server, its snapshots and its dumps. Holds: equal sets of records have
//! equal tallies, however they came about; the hash covers the key, the value, and the border between them.

use std::fmt;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{Xxh3Default, xxh3_128};

/// Records up to this length, in bytes, are joined on the stack before they are hashed.
const STACK_LEN: usize = 1024;

/// Sum of the hashes of all records; each hash covers a record's key and value. The order of the records does
/// not matter: each change updates the sum in constant time, and equal states have equal hashes, however they
/// came about.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct StateHash(pub u128);

impl fmt::Display for StateHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// State hash and number of records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally {
    /// Wrapping sum of the hashes of all records.
    pub hash: StateHash,
    /// Number of records.
    pub records: u64,
}

impl Tally {
    /// The last bytes of a dump or a snapshot file that has these records in `block_count` blocks.
    #[must_use]
    pub fn trailer(&self, block_count: u32) -> Vec<u8> {
        let mut bytes = [[0; 4], block_count.to_le_bytes()].concat();
        bytes.extend(self.records.to_le_bytes().into_iter().chain(self.hash.0.to_le_bytes()));
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        bytes
    }

    /// Adds one record.
    pub fn add(&mut self, key: &[u8], value: &[u8]) {
        self.hash.0 = self.hash.0.wrapping_add(record_hash(key, value));
        self.records = self.records.wrapping_add(1);
    }

    /// Adds all records that `part` has counted.
    pub const fn join(&mut self, part: Self) {
        self.hash.0 = self.hash.0.wrapping_add(part.hash.0);
        self.records = self.records.wrapping_add(part.records);
    }

    /// Takes one record away.
    pub fn subtract(&mut self, key: &[u8], value: &[u8]) {
        self.hash.0 = self.hash.0.wrapping_sub(record_hash(key, value));
        self.records = self.records.wrapping_sub(1);
    }
}

/// The xxh3 hash of the key's length, the key and the value. A short record is first copied into one buffer,
/// because that costs less than hashing in several steps.
fn record_hash(key: &[u8], value: &[u8]) -> u128 {
    let key_len = (key.len() as u64).to_le_bytes();
    let len = 8 + key.len() + value.len();
    if len > STACK_LEN {
        let mut hasher = Xxh3Default::new();
        for part in [&key_len[..], key, value] {
            hasher.update(part);
        }
        return hasher.digest128();
    }
    let mut whole = [0; STACK_LEN];
    whole[..8].copy_from_slice(&key_len);
    whole[8..8 + key.len()].copy_from_slice(key);
    whole[8 + key.len()..len].copy_from_slice(value);
    xxh3_128(&whole[..len])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_and_long_records_have_the_hash_of_their_joined_parts() {
        let bytes = Vec::from_iter((0..=250_u8).cycle().take(4200));
        for len in (0..=bytes.len()).step_by(7) {
            let joined = [&3_u64.to_le_bytes()[..], &b"key"[..], &bytes[..len]].concat();
            assert_eq!(record_hash(b"key", &bytes[..len]), xxh3_128(&joined), "{len} bytes");
        }
    }

    #[test]
    fn the_tally_depends_only_on_the_records() {
        let mut direct = Tally::default();
        direct.add(b"a", b"2");
        let mut around = Tally::default();
        around.add(b"b", b"x");
        around.add(b"a", b"1");
        around.subtract(b"a", b"1");
        around.add(b"a", b"2");
        around.subtract(b"b", b"x");
        assert_eq!(direct, around);
        let mut moved = Tally::default();
        moved.add(b"a2", b"");
        assert_ne!(direct, moved, "the border between key and value counts");
        let long = vec![7; 5000];
        let mut longer = direct;
        longer.add(b"l", &long);
        longer.subtract(b"l", &long);
        assert_eq!(direct, longer);
    }
}
