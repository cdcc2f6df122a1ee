//! Marks of watched directories. All readers of a directory share its mark.
//!
//! A mark ends by the time of the commands, so its end needs no command. Later marks delete its record.

use serde::{Deserialize, Serialize};

use crate::namespace::command::Caller;
use crate::namespace::inodes::{access, backrefs};
use crate::namespace::store::keys::{self, FEED, Range};
use crate::namespace::store::records::{Record, Superblock, read, records};
use crate::namespace::store::view::page;
use crate::namespace::txn::Step;
use crate::namespace::{Txn, View, ViewError};
use crate::types::feed::MARK_MS;
use crate::types::{Access, FsError, InodeId, Timestamp};

const SUMMARY: [u8; 2] = [FEED, 0];
const MARKS: [u8; 2] = [FEED, 1];
const AUDIT: [u8; 2] = [FEED, 5];
/// Each mark looks at so many others, so ended marks go faster than new ones come.
pub(super) const SWEPT: usize = 16;

/// What a reader needs of a directory to hear of the names in it.
pub(super) const LIST: Access = Access::READ.and(Access::EXEC);

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Summary {
    pub(in crate::namespace) until: Timestamp,
    /// The next sweep begins after this directory.
    pub(in crate::namespace) swept: InodeId,
}

records! { Summary = "summary of marks"; }

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Mark {
    /// No two commands have the same time, so this identifies the mark.
    pub(in crate::namespace) since: Timestamp,
    pub(in crate::namespace) until: Timestamp,
}

records! { Mark = "mark"; }

fn key(dir: InodeId) -> Vec<u8> {
    [&MARKS[..], &dir.0.to_be_bytes()].concat()
}

/// When the last mark ends. `None` if nobody has ever watched.
pub(super) fn last_until(view: &dyn View) -> Result<Option<Timestamp>, ViewError> {
    Ok(read::<Summary>(view, &SUMMARY)?.map(|summary| summary.until))
}

/// The mark of a directory, unless it has ended.
pub(super) fn of(view: &dyn View, dir: InodeId, now: Timestamp) -> Result<Option<Mark>, ViewError> {
    Ok(read::<Mark>(view, &key(dir))?.filter(|mark| now < mark.until))
}

/// The mark that all audits share, unless it has ended.
pub(super) fn audit(view: &dyn View, now: Timestamp) -> Result<Option<Mark>, ViewError> {
    Ok(read::<Mark>(view, &AUDIT)?.filter(|mark| now < mark.until))
}

/// True while commands need their origins.
///
/// # Errors
/// When the view cannot be read.
pub fn is_audited(view: &dyn View) -> Result<bool, ViewError> {
    let Some(mark) = read::<Mark>(view, &AUDIT)? else { return Ok(false) };
    Ok(read::<Superblock>(view, keys::SUPERBLOCK)?.is_some_and(|all| all.newest < mark.until))
}

pub(super) fn set_audit(txn: &mut Txn<'_>, caller: &Caller<'_>, dir: InodeId) -> Step<()> {
    set(txn, caller, dir)?;
    let since = audit(&txn.records, caller.at)?.map_or(caller.at, |mark| mark.since);
    Ok(txn.records.put(&AUDIT, &Mark { since, until: caller.at.plus_millis(MARK_MS) })?)
}

/// Fails with `Busy` while the crawl of names runs: without it, files have no paths.
pub(super) fn set(txn: &mut Txn<'_>, caller: &Caller<'_>, dir: InodeId) -> Step<()> {
    access::require(&txn.dir(dir)?, caller.rights, LIST)?;
    let records = &txn.records;
    let now = caller.at;
    let until = caller.at.plus_millis(MARK_MS);
    if !backrefs::are_known(records)? {
        return Err(FsError::Busy.into());
    }
    let since = of(records, dir, now)?.map_or(now, |mark| mark.since);
    records.put(&key(dir), &Mark { since, until })?;
    let after = read::<Summary>(records, &SUMMARY)?.unwrap_or_default().swept;
    let others = page(records, &Range::prefix(&MARKS).behind(&key(after)), SWEPT)?;
    for (key, mark) in &others {
        if Mark::decode(mark)?.until <= now {
            records.delete(key)?;
        }
    }
    let swept = others.get(SWEPT - 1).and_then(|(key, _)| keys::first(&key[1..]));
    Ok(records.put(&SUMMARY, &Summary { until, swept: InodeId(swept.unwrap_or_default()) })?)
}
