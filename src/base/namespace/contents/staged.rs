//! The index of *staged* extents: inline extents that end beyond the first 4 KiB of their file.
//!
//! The Raft log serves as the write-ahead journal of small synchronous writes, and `rewrite/destage` moves
//! their bytes into blocks. The index lets it find them without a scan of their files, and the sum gives
//! writers back-pressure.
//!
//! ```text
//! 4f 03                    the weight of all staged extents, unless it is 0
//! 4f 04 inode:8 end:8      the weight of one
//! ```
//!
//! Holds: each entry has its extent. Inline extents from before an upgrade or a restore have no entry, and
//! are left to compaction.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::namespace::bounded_check::{Checker, hold};
use crate::namespace::store::keys::{self, CRAWLS, Range};
use crate::namespace::store::level_record::level;
use crate::namespace::store::records::{Record, StoredExtent, read, records};
use crate::namespace::store::view::{corrupt, page};
use crate::namespace::txn::Overlay;
use crate::namespace::{View, ViewError};
use crate::types::{ExtentSource, INLINE_LEN_MAX, InodeId, Level};

const TOTAL: &[u8] = &[CRAWLS, 3];
const INDEX: &[u8] = &[CRAWLS, 4];
/// What an extent weighs besides its bytes, so that a bound on the weight also bounds the records.
const OVERHEAD: u64 = 128;

/// The bytes that staged extents take in the metadata.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Weight(pub(in crate::namespace) u64);

records! { Weight = "staged weight"; }

/// One staged extent.
#[derive(Clone, Copy, Debug)]
pub(in crate::namespace) struct Staged {
    pub(in crate::namespace) file: InodeId,
    pub(in crate::namespace) end: u64,
    pub(in crate::namespace) weight: u64,
}

/// The weight of an extent that ends at `end`, or 0 if it is not staged.
pub(in crate::namespace) fn weight(source: &ExtentSource, end: u64) -> u64 {
    match source {
        ExtentSource::Inline(bytes) if end > INLINE_LEN_MAX as u64 => OVERHEAD + bytes.len() as u64,
        _ => 0,
    }
}

/// The bytes that all staged extents take in the metadata.
pub fn total(view: &dyn View) -> Result<u64, ViewError> {
    weight_under(view, TOTAL)
}

/// True if `key` belongs to the index, which has a record for each staged extent.
#[must_use]
pub fn is_entry(key: &[u8]) -> bool {
    key.starts_with(INDEX)
}

fn weight_under(view: &dyn View, key: &[u8]) -> Result<u64, ViewError> {
    Ok(read::<Weight>(view, key)?.unwrap_or_default().0)
}

pub(in crate::namespace) fn key(file: InodeId, end: u64) -> Vec<u8> {
    [INDEX, &keys::extent(file, end)[1..]].concat()
}

fn decode(key: &[u8], value: &[u8]) -> Result<Staged, ViewError> {
    let place = keys::first(&key[1..]).zip(keys::second(&key[1..]));
    let (file, end) = place.ok_or_else(|| corrupt(format!("key {key:02x?} names no staged extent")))?;
    Ok(Staged { file: InodeId(file), end, weight: Weight::decode(value)?.0 })
}

/// Up to `limit` entries that follow the one of `file` and `end`.
pub(in crate::namespace) fn after(
    view: &dyn View,
    (file, end): (InodeId, u64),
    limit: usize,
) -> Result<Vec<Staged>, ViewError> {
    let found = page(view, &Range::prefix(INDEX).behind(&key(file, end)), limit)?;
    found.iter().map(|(key, value)| decode(key, value)).collect()
}

/// Records the new weights of extents of `file`, which are listed by their ends.
pub(super) fn follow(
    records: &Overlay<'_>,
    file: InodeId,
    weights: &BTreeMap<u64, u64>,
) -> Result<(), ViewError> {
    if weights.is_empty() || level(records)?.0 < Level::INLINE_WRITES {
        return Ok(());
    }
    let set = |key: &[u8], weight: u64| match weight {
        0 => records.delete(key),
        _ => records.put(key, &Weight(weight)),
    };
    let mut sum = total(records)?;
    for (&end, &new) in weights {
        let key = key(file, end);
        let old = weight_under(records, &key)?;
        if old != new {
            sum = sum.saturating_add(new).saturating_sub(old);
            set(&key, new)?;
        }
    }
    set(TOTAL, sum)
}

/// Reports each entry that differs from its extent, and a wrong sum.
pub(in crate::namespace) fn verify(check: &Checker<'_>) -> Result<(), ViewError> {
    let mut sum = 0_u64;
    check.each(&Range::prefix(INDEX), |key, value| {
        let Staged { file, end, weight: listed } = decode(key, value)?;
        let extent = read::<StoredExtent>(check.view, &keys::extent(file, end))?;
        let agrees = extent.is_some_and(|extent| weight(&extent.source, end) == listed);
        hold!(check, agrees, "inode {file} has no staged extent of weight {listed} that ends at {end}");
        sum = sum.saturating_add(listed);
        Ok(())
    })?;
    let stored = total(check.view)?;
    hold!(check, stored == sum, "the staged extents weigh {sum} bytes, but their sum says {stored}");
    Ok(())
}
