//! The watched files that sessions have written and not closed.
//!
//! The leader names them with its replies, and only then does a client report a close.
//! Holds: each such file becomes "written", at the latest when its session can no longer be resumed.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{ancestors, marks};
use crate::namespace::store::keys::{self, FEED, Range};
use crate::namespace::store::level_record;
use crate::namespace::store::records::{Record, Superblock, read, records};
use crate::namespace::store::view::page;
use crate::namespace::{Txn, View, ViewError};
use crate::types::audit::Actor;
use crate::types::feed::{ChangeKind, SessionPromise};
use crate::types::{InodeId, Level, RequestId, SessionId, UpdateReply};

/// One command closes all files of a session that ends. Further files count as written with each publish.
const UNCLOSED_MAX: u32 = 16_384;

/// A session that reports its closes, with the number of its unclosed files.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Closer(pub(in crate::namespace) u32);

records! { Closer = "closer"; Actor = "writer of an unclosed file"; }

/// The record of an unclosed file whose last write no audit has seen. An [`Actor`] is longer.
const NO_WRITER: &[u8] = &[1];

fn closer_key(session: SessionId) -> Vec<u8> {
    [&[FEED, 2][..], &session.0.to_be_bytes()].concat()
}

fn files_prefix(session: SessionId) -> Vec<u8> {
    [&[FEED, 3][..], &session.0.to_be_bytes()].concat()
}

fn file_key(session: SessionId, file: InodeId) -> Vec<u8> {
    [&files_prefix(session)[..], &file.0.to_be_bytes()].concat()
}

fn files_of(view: &dyn View, session: SessionId, count: u32) -> Result<Vec<InodeId>, ViewError> {
    let records = page(view, &Range::prefix(&files_prefix(session)), count as usize)?;
    Ok(records.iter().filter_map(|(key, _)| keys::second(&key[1..])).map(InodeId).collect())
}

/// Follows the `reply` to an `OpenSession`.
pub(crate) fn session_opened(
    txn: &Txn<'_>,
    request: RequestId,
    reply: &UpdateReply,
) -> Result<(), ViewError> {
    if let (SessionPromise::ReportsCloses, UpdateReply::Session { session, .. }) =
        (SessionPromise::decode(request), reply)
        && level_record::level(&txn.records)?.0 >= Level::FEED
    {
        txn.records.put_fresh(&closer_key(*session), &Closer(0));
    }
    Ok(())
}

pub(crate) fn session_ended(txn: &mut Txn<'_>, session: SessionId) -> Result<(), ViewError> {
    let Some(Closer(count)) = read(&txn.records, &closer_key(session))? else { return Ok(()) };
    let files = files_of(&txn.records, session, count)?;
    close(txn, session, &files)?;
    txn.records.delete(&closer_key(session))
}

/// True if a session has written watched files and not closed them.
pub(crate) fn are_owed(view: &dyn View, session: SessionId) -> Result<bool, ViewError> {
    Ok(read::<Closer>(view, &closer_key(session))?.is_some_and(|closer| closer.0 > 0))
}

/// Passes the unclosed files of a lapsed session on to the session that resumes it.
pub(crate) fn pass_on(txn: &mut Txn<'_>, from: SessionId, to: SessionId) -> Result<(), ViewError> {
    let Some(Closer(count)) = read(&txn.records, &closer_key(from))? else { return Ok(()) };
    for file in files_of(&txn.records, from, count)? {
        if let Some(writer) = txn.records.get(&file_key(from, file))?
            && expect_of(txn, to, file, writer)?
        {
            txn.records.delete(&file_key(from, file))?;
        }
    }
    session_ended(txn, from)
}

/// Notes that a session writes a watched file. False if no close will be reported.
pub(super) fn expect(txn: &Txn<'_>, session: SessionId, file: InodeId) -> Result<bool, ViewError> {
    let writer = txn.events.stamp.as_ref().map_or(Bytes::from_static(NO_WRITER), |(_, actor)| actor.encode());
    expect_of(txn, session, file, writer)
}

fn expect_of(txn: &Txn<'_>, session: SessionId, file: InodeId, writer: Bytes) -> Result<bool, ViewError> {
    let Some(Closer(count)) = read(&txn.records, &closer_key(session))? else { return Ok(false) };
    let key = file_key(session, file);
    let known = txn.records.get(&key)?;
    if known.is_none() {
        if count >= UNCLOSED_MAX {
            return Ok(false);
        }
        txn.records.put(&closer_key(session), &Closer(count + 1))?;
    }
    if known.as_ref() != Some(&writer) {
        txn.records.put_bytes(&key, writer)?;
    }
    Ok(true)
}

/// Files that the session has not written are passed over, so a close needs no permission.
pub(super) fn close(txn: &mut Txn<'_>, session: SessionId, files: &[InodeId]) -> Result<(), ViewError> {
    let Closer(mut count) = read(&txn.records, &closer_key(session))?.unwrap_or_default();
    for &file in files {
        let key = file_key(session, file);
        if let Some(writer) = txn.records.get(&key)? {
            txn.records.delete(&key)?;
            count = count.saturating_sub(1);
            let mut events = ancestors::events_of(txn, session, file, ChangeKind::Written)?;
            let now = txn.founded()?.newest;
            if marks::audit(&txn.records, now)?.is_some() {
                // The sender of this command need not be the writer: think of an eviction.
                let actor = if writer == NO_WRITER { Actor::default() } else { Actor::decode(&writer)? };
                let stamp = Box::new((txn.present.now(), actor));
                events.iter_mut().for_each(|event| event.stamp = Some(stamp.clone()));
            }
            txn.events.made.extend(events);
        }
    }
    txn.records.put(&closer_key(session), &Closer(count))
}

/// The files whose close a session owes: all of them, or `only` one. An empty list invites a session that is
/// older than the feed to report its closes. `None`: there is nothing to tell.
///
/// # Errors
/// When the view cannot be read.
pub fn unclosed(
    view: &dyn View,
    session: SessionId,
    only: Option<InodeId>,
) -> Result<Option<Vec<InodeId>>, ViewError> {
    let Some(until) = marks::last_until(view)? else { return Ok(None) };
    Ok(match (read(view, &closer_key(session))?, only) {
        (None, None) => {
            read::<Superblock>(view, keys::SUPERBLOCK)?.is_some_and(|all| all.newest < until).then(Vec::new)
        }
        (None | Some(Closer(0)), _) => None,
        (Some(_), Some(file)) => view.get(&file_key(session, file))?.map(|_| vec![file]),
        (Some(Closer(count)), None) => Some(files_of(view, session, count)?),
    })
}
