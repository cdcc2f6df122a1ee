//! The index of *staged* extents: inline extents that end beyond the first 4 KiB of their file.
//!
//! The Raft log serves as the write-ahead journal of small synchronous writes, and `rewrite/destage` moves
//! their bytes into blocks. The index lets it find them without a scan of their files, and the sum gives
//! writers back-pressure.
//!
//! ```text
//! 4f 03                        the weight of all staged extents, unless it is 0
//! 4f 04 inode:8 end:8          the weight of one
//! 4f 05 inode:8 era:4 end:8    the weight of one that only snapshots have
//! 4f 06                        how far the backfill has come
//! ```
//!
//! Holds: each entry has its extent. Inline extents from before an upgrade or a restore get their entries
//! from `rewrite/backfill`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::namespace::bounded_check::{Checker, hold};
use crate::namespace::store::keys::{self, CRAWLS, Range};
use crate::namespace::store::level_record::level;
use crate::namespace::store::records::{Record, StoredExtent, read, records};
use crate::namespace::store::view::{corrupt, page};
use crate::namespace::txn::Overlay;
use crate::namespace::{View, ViewError};
use crate::types::snapshots::OldPlace;
use crate::types::{ExtentSource, INLINE_LEN_MAX, InodeId, Level};

const TOTAL: &[u8] = &[CRAWLS, 3];
const INDEX: &[u8] = &[CRAWLS, 4];
pub(in crate::namespace) const OLD_INDEX: &[u8] = &[CRAWLS, 5];
pub(in crate::namespace) const BACKFILL: &[u8] = &[CRAWLS, 6];
/// What an extent weighs besides its bytes, so that a bound on the weight also bounds the records.
const OVERHEAD: u64 = 128;

/// The bytes that staged extents take in the metadata.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Weight(pub(in crate::namespace) u64);

/// The key from which on staged extents may lack their entries; `None` if none does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Unlisted(pub(in crate::namespace) Option<Vec<u8>>);

records! { Weight = "staged weight"; Unlisted = "backfill of staged extents"; }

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

pub(in crate::namespace) fn old_key(place: OldPlace) -> Vec<u8> {
    [OLD_INDEX, &place.file.0.to_be_bytes(), &place.era.to_be_bytes(), &place.end.to_be_bytes()].concat()
}

/// The inverse of [`old_key`].
pub(in crate::namespace) fn old_place(key: &[u8]) -> Result<OldPlace, ViewError> {
    let parse = || {
        let (file, rest) = key.strip_prefix(OLD_INDEX)?.split_first_chunk()?;
        let (era, end) = rest.split_first_chunk()?;
        let end = u64::from_be_bytes(end.try_into().ok()?);
        Some(OldPlace { file: InodeId(u64::from_be_bytes(*file)), era: u32::from_be_bytes(*era), end })
    };
    parse().ok_or_else(|| corrupt(format!("key {key:02x?} names no staged extent of a snapshot")))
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
    reweigh(records, weights.iter().map(|(end, weight)| (key(file, *end), *weight)))
}

/// Records the new weight of an extent that only snapshots have.
pub(in crate::namespace) fn follow_old(
    records: &Overlay<'_>,
    place: OldPlace,
    weight: u64,
) -> Result<(), ViewError> {
    if level(records)?.0 < Level::OLD_EXTENTS {
        return Ok(());
    }
    reweigh(records, [(old_key(place), weight)])
}

/// Gives the extent of `file` with this `end` its entry, if it is staged.
pub(super) fn list(records: &Overlay<'_>, file: InodeId, end: u64) -> Result<(), ViewError> {
    let extent = read::<StoredExtent>(records, &keys::extent(file, end))?;
    reweigh(records, extent.map(|extent| (key(file, end), weight(&extent.source, end))))
}

/// Sets entries, and keeps their sum.
fn reweigh(
    records: &Overlay<'_>,
    entries: impl IntoIterator<Item = (Vec<u8>, u64)>,
) -> Result<(), ViewError> {
    let set = |key: &[u8], weight: u64| match weight {
        0 => records.delete(key),
        _ => records.put(key, &Weight(weight)),
    };
    let mut sum = total(records)?;
    for (key, new) in entries {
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
    // `snapshots/verify` compares these with their extents.
    check.each(&Range::prefix(OLD_INDEX), |_, value| {
        sum = sum.saturating_add(Weight::decode(value)?.0);
        Ok(())
    })?;
    let stored = total(check.view)?;
    hold!(check, stored == sum, "the staged extents weigh {sum} bytes, but their sum says {stored}");
    Ok(())
}
