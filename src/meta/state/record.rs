//! The bounds of a record, the stamp of a state, and the checksum of an entry in the store.
//!
//! Holds: the hash and the checksum cover key and value, so a value that turns up under another key is
//! noticed.

use serde::{Deserialize, Serialize};

use crate::Position;
use crate::namespace::Change;
pub(super) use crate::types::Tally;

/// Longest key. Real keys are much shorter, because names have at most 255 bytes. The limit guards against a
/// damaged length field that claims a huge key.
pub(super) const KEY_LEN_MAX: usize = 4 << 10;
/// Longest value: as much as the codec can encode.
pub(super) const VALUE_LEN_MAX: usize = 16 << 20;
/// Bytes of the checksum after each value.
const CRC_LEN: usize = 4;

/// Identifies a state: position, hash and count of records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StateStamp {
    /// How far the log is applied.
    pub position: Position,
    /// Hash and number of the records.
    pub tally: Tally,
}

impl StateStamp {
    /// An error unless `found` is the sum of this state's records.
    pub(super) fn check(&self, found: Tally) -> Result<(), String> {
        if found == self.tally {
            return Ok(());
        }
        Err(format!(
            "the records of the view ({}, hash {}) are not those of its stamp ({}, hash {})",
            found.records, found.hash, self.tally.records, self.tally.hash
        ))
    }
}

/// Updates the tally for one change.
pub(super) fn follow(tally: &mut Tally, change: &Change) {
    if let Some(old) = &change.old {
        tally.subtract(&change.key, old);
    }
    if let Some(new) = &change.new {
        tally.add(&change.key, new);
    }
}

/// How many bytes a change adds to the records.
pub(super) fn growth(change: &Change) -> i64 {
    let len = |value: Option<&[u8]>| value.map_or(0, |value| (change.key.len() + value.len()) as u64);
    len(change.new.as_deref()).cast_signed() - len(change.old.as_deref()).cast_signed()
}

fn checksum(key: &[u8], value: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(key), value)
}

/// A value with its checksum, as sled stores it.
pub(super) fn seal(key: &[u8], value: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(value.len() + CRC_LEN);
    out.extend_from_slice(value);
    out.extend_from_slice(&checksum(key, value).to_le_bytes());
    out
}

/// Checks the bytes that sled returned for `key`, and returns the value without its checksum. `None` if the
/// checksum is wrong.
pub(super) fn unseal<'a>(key: &[u8], stored: &'a [u8]) -> Option<&'a [u8]> {
    let (value, crc) = stored.split_last_chunk::<CRC_LEN>()?;
    (checksum(key, value) == u32::from_le_bytes(*crc)).then_some(value)
}

/// A key as messages show it.
pub(super) fn show(key: &[u8]) -> String {
    key.escape_ascii().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_accepted_only_under_its_key_and_unchanged() {
        let stored = seal(b"key", b"value");
        assert_eq!(unseal(b"key", &stored), Some(&b"value"[..]));
        assert_eq!(unseal(b"kez", &stored), None);
        for at in 0..stored.len() {
            let mut flipped = stored.clone();
            flipped[at] ^= 1;
            assert_eq!(unseal(b"key", &flipped), None, "byte {at}");
        }
        assert_eq!(unseal(b"key", b"abc"), None);
    }

    #[test]
    fn the_tally_follows_changes() {
        let mut direct = Tally::default();
        direct.add(b"a", b"2");
        let mut around = Tally::default();
        around.add(b"b", b"x");
        around.add(b"a", b"1");
        follow(&mut around, &Change { key: "a".into(), old: Some("1".into()), new: Some("2".into()) });
        follow(&mut around, &Change { key: "b".into(), old: Some("x".into()), new: None });
        assert_eq!(direct, around);
    }
}
