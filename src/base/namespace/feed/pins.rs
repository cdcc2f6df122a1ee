//! Pins of the directories that mounts and keys have as their root. The state knows neither otherwise.
//!
//! Holds: a pin lasts as long as its directory, so that a machine may be off. Later pins delete its record.
//! Not here: what a pin prevents (`objects/removals`). `rmdir` ignores it.

use serde::{Deserialize, Serialize};

use super::marks::{self, LIST, SWEPT};
use crate::namespace::command::Caller;
use crate::namespace::inodes::{access, lookup};
use crate::namespace::store::keys::{self, FEED, Range};
use crate::namespace::store::records::{Record, read, records};
use crate::namespace::store::view::page;
use crate::namespace::txn::Step;
use crate::namespace::{Txn, View, ViewError};
use crate::types::{InodeId, Timestamp};

const PINS: [u8; 2] = [FEED, 4];

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Pin;

records! { Pin = "pin of a directory"; }

fn key(dir: u64) -> Vec<u8> {
    [&PINS[..], &dir.to_be_bytes()].concat()
}

/// True if a directory has a pin or a mark.
pub(in crate::namespace) fn is_held(
    view: &dyn View,
    dir: InodeId,
    now: Timestamp,
) -> Result<bool, ViewError> {
    Ok(read::<Pin>(view, &key(dir.0))?.is_some() || marks::of(view, dir, now)?.is_some())
}

pub(super) fn set(txn: &mut Txn<'_>, caller: &Caller<'_>, dir: InodeId) -> Step<()> {
    access::require(&txn.dir(dir)?, caller.rights, LIST)?;
    // The time picks where the sweep begins, among the older directories.
    let records = &txn.records;
    let after = caller.at.0.cast_unsigned() % dir.0.max(1);
    for (key, _) in &page(records, &Range::prefix(&PINS).behind(&key(after)), SWEPT)? {
        if let Some(other) = keys::first(&key[1..])
            && lookup::inode_of(records, InodeId(other))?.is_none()
        {
            records.delete(key)?;
        }
    }
    Ok(records.put(&key(dir.0), &Pin)?)
}
