//! What extended attributes add to the bytes of an inode, from format level 5 on.
//!
//! Holds: only what exceeds an allowance counts, and only once an attribute of the inode has changed. So
//! labels and access lists are free, and an upgrade overfills no quota. The notes of gateways never count.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::records::{self, ATTRIBUTES, XattrUsage, key};
use crate::namespace::inodes::object_notes;
use crate::namespace::store::keys;
use crate::namespace::store::records::{Inode, read};
use crate::namespace::store::view::scan;
use crate::namespace::txn::{Before, Overlay};
use crate::namespace::{Key, View, ViewError};
use crate::types::InodeId;

/// The bytes of names and values that are free on each inode: what ext4 keeps in one block.
const ALLOWANCE: u64 = 4096;

/// What one change has done to the attributes of an inode.
#[derive(Clone, Copy, Default)]
pub(super) struct XattrDelta {
    pub(super) now: u64,
    /// The part that was there before, and did not count yet.
    pub(super) older: u64,
}

/// The inode with its attributes in `used`.
pub(super) fn add(view: &dyn View, id: InodeId, inode: Inode) -> Result<Inode, ViewError> {
    Ok(Inode { used: inode.used.saturating_add(counted(view, id, &inode)?), ..inode })
}

pub(super) fn counted(view: &dyn View, id: InodeId, inode: &Inode) -> Result<u64, ViewError> {
    let record = if inode.xattr_count > 0 { read(view, &key(ATTRIBUTES, id.0))? } else { None };
    Ok(record.map_or(0, |XattrUsage(bytes)| bytes))
}

fn len(key: &[u8], record: Option<&Bytes>) -> u64 {
    let name = keys::xattr_name(key);
    // A record begins with its version.
    let counted = if name.starts_with(object_notes::PREFIX) { None } else { record };
    counted.map_or(0, |record| name.len() + record.len() - 1) as u64
}

/// The bytes of an inode's attributes, with the allowance.
fn total(view: &dyn View, id: InodeId) -> Result<u64, ViewError> {
    let mut total = 0;
    scan(view, &keys::xattrs(id), |key, record| {
        total += len(key, Some(record));
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(total)
}

/// What the attributes of an inode count after their next change.
pub(super) fn excess(view: &dyn View, id: InodeId) -> Result<u64, ViewError> {
    Ok(total(view, id)?.saturating_sub(ALLOWANCE))
}

/// Counts the attributes anew if they have changed. They have counted with `was` so far.
pub(super) fn follow(
    records: &Overlay<'_>,
    before: &Before,
    id: InodeId,
    was: u64,
) -> Result<XattrDelta, ViewError> {
    let range = keys::xattrs(id);
    let mut lost = 0;
    let mut gained = 0;
    for (key, old) in before.records.range(Key::from(&range.from[..])..Key::from(&range.to[..])) {
        lost += len(key, old.as_ref());
        gained += len(key, records.get(key)?.as_ref());
    }
    if lost + gained == 0 {
        return Ok(XattrDelta { now: was, older: 0 });
    }
    let total = total(records, id)?;
    let [now, old] = [total, total + lost - gained].map(|total| total.saturating_sub(ALLOWANCE));
    records::change(records, &key(ATTRIBUTES, id.0), |record| *record = XattrUsage(now))?;
    Ok(XattrDelta { now, older: old.saturating_sub(was) })
}
