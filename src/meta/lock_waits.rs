//! Clients that wait for a lock: their query is answered when something has changed.
//!
//! `service` calls this module once the read is linearizable.
//! Holds: the answer is sent as soon as this server's state shows that the client no longer waits. If the
//! wait goes on for long, the answer is sent anyway before the client would time out, and the client asks
//! again.
//! Not here: which request gets the lock (`namespace`).

use std::time::Duration;

use super::reads::reader::StateReader;
use super::state::State;
use crate::namespace;
use crate::runtime::{self, Instant};
use crate::types::{Cred, Epoch, Query, QueryReply};
use crate::wire::RpcError;
use crate::wire::message::MetaReply;

/// A client that waits for a lock gets an answer after half of this time, even if nothing has changed. If the
/// request's deadline is nearer than this time, the answer comes half way to the deadline.
const LOCK_PATIENCE: Duration = Duration::from_secs(10);

/// Answers a client that waits for a lock: as soon as this server's state shows that the wait is over, or
/// else before the client would time out.
pub(super) async fn lock_waits(
    state: &State,
    reader: &StateReader,
    cred: &Cred,
    query: &Query,
    deadline: Instant,
) -> Result<MetaReply, RpcError> {
    let now = runtime::now();
    let until = now + deadline.saturating_duration_since(now).min(LOCK_PATIENCE) / 2;
    if let Query::LockWaits { inode, session, request } = *query {
        let locks = state.locks();
        let asked = (inode, session, request);
        let known = locks.place(asked).map_or_else(
            || reader.read(|view, _| namespace::waiting_at(view, inode, session, request)),
            |place| Ok(Some(place)),
        )?;
        if let Some(place) = known {
            // Watch before the first check, so that no later change is missed.
            let mut changes = locks.watch(asked, place);
            let waits =
                || reader.read(|view, _| namespace::still_waits_at(view, inode, place, session, request));
            // Cancelling the wait for `changes` loses nothing: the answer always comes from a new look at the
            // state.
            while waits()? {
                if !matches!(runtime::timeout_at(until, changes.changed()).await, Ok(Ok(()))) {
                    return waits_still(reader);
                }
            }
            locks.forget(asked);
        }
    }
    reader.read(|view, now| reader.answer_in((view, now), cred, query, Epoch(0), None))
}

/// The answer "still waiting". A client that gets it asks again.
fn waits_still(reader: &StateReader) -> Result<MetaReply, RpcError> {
    reader.read(|view, now| {
        let epoch = reader.map_of(view, now)?.epoch;
        let result = Ok(QueryReply::Waits(true));
        Ok(MetaReply::Answered { result, epoch, addresses: Vec::new(), as_of: None })
    })
}
