//! Reads a view of releases 0.1 and 0.2, so that `recover` can convert it.
//!
//! Snapshot and log would give the same state, but the view may be the only whole copy. Holds: the view is
//! only read, and counts only if its records add up to its stamp.
//!
//! ```text
//! empty key                       stamp (bincode)                                | crc32c(key, all before)
//! key that counts up, & !0x0f     (last four bits u8 | len u32 le | value)*      | crc32c
//! any other key                   value                                          | crc32c
//! ```

use super::record::{KEY_LEN_MAX, StateStamp, Tally, show, unseal};
use super::store::{RecordVisitor, Store};
use crate::namespace::{self, Key};
use crate::types::codec;

/// True if `store` has such a view.
pub(super) fn is_in(store: &dyn Store) -> Result<bool, String> {
    Ok(store.get(b"")?.is_some())
}

/// Visits all records in key order, and returns their stamp.
pub(super) fn read(store: &dyn Store, visit: RecordVisitor<'_>) -> Result<StateStamp, String> {
    let mut stamp = StateStamp::default();
    let mut tally = Tally::default();
    let mut last = Key::default();
    store.each(b"", &mut |key, stored| {
        let value = unseal(key, stored).ok_or_else(|| format!("key {}: wrong checksum", show(key)))?;
        if key.is_empty() {
            stamp = codec::decode(value).map_err(|e| e.to_string())?;
            return Ok(());
        }
        records(key, value, &mut |key, value| {
            if *key <= last[..] || key.len() > KEY_LEN_MAX {
                return Err(format!("key {} is out of order, or too long", show(key)));
            }
            last = Key::from(key);
            tally.add(key, value);
            visit(key, value)
        })
    })?;
    stamp.check(tally).map(|()| stamp)
}

/// Visits the records of one entry.
pub(super) fn records(key: &[u8], mut rest: &[u8], visit: RecordVisitor<'_>) -> Result<(), String> {
    if key.first().and_then(|tag| namespace::counting_key_len(*tag)) != Some(key.len()) {
        return visit(key, rest);
    }
    let mut own = key.to_vec();
    let last = key.len() - 1;
    while !rest.is_empty() {
        let short = || format!("key {}: a record is cut off", show(key));
        let ([number, len @ ..], after) = rest.split_first_chunk::<5>().ok_or_else(short)?;
        let (value, after) = after.split_at_checked(u32::from_le_bytes(*len) as usize).ok_or_else(short)?;
        own[last] = key[last] | number;
        visit(&own, value)?;
        rest = after;
    }
    Ok(())
}
