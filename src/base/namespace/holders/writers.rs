//! The sessions that have ever claimed or taken an inode. Only they can have changes that have returned and
//! are not in the log, so a snapshot asks only them to store their changes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::inode_lists;
use crate::namespace::store::records::{Record, Session, read, records};
use crate::namespace::store::view::page;
use crate::namespace::store::{keys, level_record};
use crate::namespace::txn::{Overlay, Step};
use crate::namespace::{View, ViewError};
use crate::types::{FsError, Level, SessionId};

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Writer;

records! { Writer = "writer"; }

/// A writer with the number of its latest checked delegation.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct CheckedWriter(pub(in crate::namespace) u64);

impl Record for CheckedWriter {
    const VERSION: u8 = 2;
    const NAME: &'static str = "checked writer";
}

/// Fails unless the number of a new delegation is above all earlier ones. Inodes keep the number of an ended
/// delegation, so its second use would bring them all back, wherever they are now.
pub(in crate::namespace) fn use_up(records: &Overlay<'_>, session: SessionId, number: u64) -> Step<()> {
    let key = keys::writer(session);
    if let Some(last) = records.get(&key)?.filter(|record| record.first() == Some(&CheckedWriter::VERSION))
        && CheckedWriter::decode(&last)?.0 >= number
    {
        return Err(FsError::Stale.into());
    }
    enter(records, session)?;
    Ok(records.put(&key, &CheckedWriter(number))?)
}

pub(in crate::namespace) fn enter(records: &Overlay<'_>, session: SessionId) -> Result<(), ViewError> {
    let key = keys::writer(session);
    let is_new = records.is_authoritative
        && records.get(&key)?.is_none()
        && level_record::level(records)?.0 >= Level::SAFEGUARDS
        && records.get(&keys::session(session))?.is_some();
    if !is_new {
        return Ok(());
    }
    // Until the crawl of names has ended, a new writer may have claims from an older level.
    if level_record::level(records)?.0 >= Level::MANY_CLIENTS && records.get(keys::CRAWL)?.is_none() {
        inode_lists::begin(records, session)?;
    }
    records.put(&key, &Writer)
}

/// These sessions, with their labels.
///
/// # Errors
/// When the view cannot be read.
pub fn writers(view: &dyn View) -> Result<BTreeMap<SessionId, String>, ViewError> {
    let mut all = BTreeMap::new();
    for (key, _) in page(view, &keys::Range::prefix(&[keys::WRITER]), usize::MAX)? {
        let id = SessionId(keys::first(&key).unwrap_or_default());
        all.extend(read::<Session>(view, &keys::session(id))?.map(|session| (id, session.label)));
    }
    Ok(all)
}
