//! Finds the delegation that has reserved an inode id, without reading the delegations of all clients.
//!
//! ```text
//! 55 end:8    the session whose unused ids end before `end`
//! ```
//!
//! Holds: from format level 6 on, the table has exactly the delegations with unused ids. Their ranges are
//! disjoint, so only the first key above an id can cover it.

use serde::{Deserialize, Serialize};

use crate::namespace::bounded_check::{Checker, hold};
use crate::namespace::store::keys::{self, Range};
use crate::namespace::store::level_record::level;
use crate::namespace::store::records::{Delegation, Record, read, records};
use crate::namespace::store::view::page;
use crate::namespace::txn::Overlay;
use crate::namespace::{View, ViewError};
use crate::types::{InodeId, Level, SessionId};

/// The first level with the table.
pub(in crate::namespace) const LEVEL: Level = Level(6);

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Reserver(pub(in crate::namespace) SessionId);

records! { Reserver = "reserver of ids"; }

pub(in crate::namespace) fn key(end: u64) -> [u8; 9] {
    keys::one(keys::RESERVED_IDS, end)
}

fn key_of(delegation: &Delegation) -> Option<[u8; 9]> {
    (!delegation.ids.is_empty()).then(|| key(delegation.ids.end))
}

fn table() -> Range {
    Range::prefix(&[keys::RESERVED_IDS])
}

/// The delegation that has reserved the id `inode` and not used it yet.
pub(in crate::namespace) fn reserving(
    view: &dyn View,
    inode: InodeId,
) -> Result<Option<(SessionId, u64)>, ViewError> {
    let candidates = if level(view)?.0 < LEVEL {
        keys::all_delegations()
    } else if let Some((_, value)) = page(view, &table().behind(&key(inode.0)), 1)?.pop() {
        Range::prefix(&keys::delegation(Reserver::decode(&value)?.0))
    } else {
        return Ok(None);
    };
    let found = delegations(view, &candidates)?.into_iter().find(|(_, one)| one.ids.contains(&inode.0));
    Ok(found.map(|(session, delegation)| (session, delegation.number)))
}

fn delegations(view: &dyn View, range: &Range) -> Result<Vec<(SessionId, Delegation)>, ViewError> {
    let session = |key: &[u8]| SessionId(keys::first(key).unwrap_or_default());
    page(view, range, usize::MAX)?
        .iter()
        .map(|(key, value)| Ok((session(key), Delegation::decode(value)?)))
        .collect()
}

/// Replaces or deletes the delegation of a session.
pub(in crate::namespace) fn set_delegation(
    records: &Overlay<'_>,
    session: SessionId,
    new: Option<&Delegation>,
) -> Result<(), ViewError> {
    let key = keys::delegation(session);
    let old = read::<Delegation>(records, &key)?;
    let before = old.as_ref().and_then(key_of);
    let after = new.and_then(key_of);
    if before != after && level(records)?.0 >= LEVEL {
        before.iter().try_for_each(|key| records.delete(key))?;
        after.iter().try_for_each(|key| records.put(key, &Reserver(session)))?;
    }
    match new {
        Some(new) => records.put(&key, new),
        None => records.delete(&key),
    }
}

/// What the table should have, in order.
fn expected(view: &dyn View) -> Result<Vec<([u8; 9], SessionId)>, ViewError> {
    let all = delegations(view, &keys::all_delegations())?;
    let mut all = Vec::from_iter(all.iter().filter_map(|(session, one)| Some((key_of(one)?, *session))));
    all.sort_unstable();
    Ok(all)
}

/// Enters the delegations that are older than the table.
pub(in crate::namespace) fn note_upgrade(records: &Overlay<'_>) -> Result<(), ViewError> {
    expected(records)?.iter().try_for_each(|(key, session)| records.put(key, &Reserver(*session)))
}

pub(in crate::namespace) fn verify(check: &Checker<'_>) -> Result<(), ViewError> {
    let expected = if level(check.view)?.0 < LEVEL { Vec::new() } else { expected(check.view)? };
    let expected = expected.iter().map(|(key, session)| (key.to_vec(), Reserver(*session).encode()));
    let is_current = expected.eq(page(check.view, &table(), usize::MAX)?);
    hold!(check, is_current, "the index of reserved inode ids differs from the delegations");
    Ok(())
}
