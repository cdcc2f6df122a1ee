//! An operator's order that a session is to end, and that its client regains nothing.
//!
//! Holds: the order does not end an open session, because its client may still trust its locks and
//! delegations. The leader confirms no further keep-alive, so the client closes the session, or it lapses.

use super::lapse;
use super::records::{EVICTION, Eviction, LAPSED, Lapsed, all, key};
use crate::namespace::store::keys;
use crate::namespace::store::records::{Session, read};
use crate::namespace::txn::Step;
use crate::namespace::{Txn, View, ViewError, session_alive};
use crate::types::{FsError, SessionId, Timestamp};

/// A second order for a session replaces the time of the first.
pub(in crate::namespace) fn evict(
    txn: &mut Txn<'_>,
    at: Timestamp,
    id: SessionId,
    barred_ms: u64,
) -> Step<()> {
    let lapsed = read::<Lapsed>(&txn.records, &key(LAPSED, id.0))?;
    let label = match (read::<Session>(&txn.records, &keys::session(id))?, &lapsed) {
        (Some(open), _) => open.label,
        (None, Some(lapsed)) => lapsed.session.label.clone(),
        (None, None) => read::<Eviction>(&txn.records, &key(EVICTION, id.0))?.ok_or(FsError::NotFound)?.label,
    };
    txn.records.put(&key(EVICTION, id.0), &Eviction { label, until: at.plus_millis(barred_ms) })?;
    Ok(lapsed.map_or(Ok(()), |lapsed| lapse::strip(txn, id, lapsed))?)
}

pub(super) fn forget_if_over(txn: &Txn<'_>, now: Timestamp, id: SessionId) -> Result<(), ViewError> {
    let is_over =
        read::<Eviction>(&txn.records, &key(EVICTION, id.0))?.is_some_and(|order| order.until <= now);
    if is_over && !session_alive(&txn.records, id)? {
        txn.records.delete(&key(EVICTION, id.0))?;
    }
    Ok(())
}

/// The evicted session that bars a client with this label at the time `now`, and for how long.
///
/// # Errors
/// When the view cannot be read.
pub fn barred_until(
    view: &dyn View,
    label: &str,
    now: Timestamp,
) -> Result<Option<(SessionId, Timestamp)>, ViewError> {
    let mut orders = all::<Eviction>(view, EVICTION)?.into_iter();
    Ok(orders
        .find(|(_, order)| order.label == label && now < order.until)
        .map(|(id, order)| (SessionId(id), order.until)))
}

/// The evictions that have no effect any more at the time `now`.
///
/// # Errors
/// When the view cannot be read.
pub fn ended_evictions(view: &dyn View, now: Timestamp) -> Result<Vec<SessionId>, ViewError> {
    let mut ended = Vec::new();
    for (id, order) in all::<Eviction>(view, EVICTION)? {
        ended.extend((order.until <= now && !session_alive(view, SessionId(id))?).then_some(SessionId(id)));
    }
    Ok(ended)
}
