//! The records of clients, and their keys.
//!
//! ```text
//! 3d 00 session:8    what the client of an open session has said about itself
//! 3d 01 session:8    lapsed session
//! 3d 02 inode:8      the locks that lapsed sessions have on a file
//! 3d 03 session:8    eviction
//! 3d 04 inode:8      file on which a request waits for lapsed locks
//! 3d 05 inode:8      the unchanged bytes of the claims that ended sessions had on a file
//! 3d 06 session:8    the fences that the client of an open session has reported
//! 3d 07 inode:8      the claims on the locks of a file
//! 3d 08 session:8    the kind that an open session has declared
//! ```

use serde::{Deserialize, Serialize};

pub(super) use crate::namespace::store::keys::clients::{
    CONTESTED, EVICTION, FENCES, INFO, KIND, LAPSED, LOCK_CLAIMS, LOCKS, key,
};
use crate::namespace::store::keys::{self, CLIENTS, Range};
use crate::namespace::store::records::{Record, Session, records};
use crate::namespace::store::view::{corrupt, page};
use crate::namespace::{View, ViewError};
use crate::types::sessions::{ClientInfo, FencedLock};
use crate::types::{InodeId, SessionId, Timestamp};

/// A session that has ended without its client. Its replies stay in their table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Lapsed {
    pub(in crate::namespace) session: Session,
    pub(in crate::namespace) client: Option<ClientInfo>,
    pub(in crate::namespace) at: Timestamp,
    /// The files on which it had locks, also those that it has lost since.
    pub(in crate::namespace) locked: Vec<InodeId>,
    /// The files that it may have had open. They are not freed.
    pub(in crate::namespace) files: Vec<InodeId>,
    pub(in crate::namespace) is_evicted: bool,
}

/// It stays until its session has ended, and `until` has passed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Eviction {
    /// No session with this label is opened before `until`.
    pub(in crate::namespace) label: String,
    pub(in crate::namespace) until: Timestamp,
}

/// Never empty.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Fences(pub(in crate::namespace) Vec<FencedLock>);

records! {
    Fences = "fences";
    ClientInfo = "client";
    Lapsed = "lapsed session";
    Eviction = "eviction";
}

fn number(key: &[u8]) -> Result<u64, ViewError> {
    key.get(1..).and_then(keys::first).ok_or_else(|| corrupt(format!("key {key:02x?} has a wrong length")))
}

/// The numbers in the keys of one kind, from `from` on.
pub(super) fn numbers(view: &dyn View, kind: u8, from: u64, limit: usize) -> Result<Vec<u64>, ViewError> {
    let range = Range::prefix(&[CLIENTS, kind]).starting(&key(kind, from));
    page(view, &range, limit)?.iter().map(|(key, _)| number(key)).collect()
}

/// All records of one kind, by the numbers in their keys.
pub(super) fn all<T: Record>(view: &dyn View, kind: u8) -> Result<Vec<(u64, T)>, ViewError> {
    let found = page(view, &Range::prefix(&[CLIENTS, kind]), usize::MAX)?;
    found.iter().map(|(key, value)| Ok((number(key)?, T::decode(value)?))).collect()
}

/// True if an open session is to end.
///
/// # Errors
/// When the view cannot be read.
pub fn is_evicted(view: &dyn View, id: SessionId) -> Result<bool, ViewError> {
    Ok(view.get(&key(EVICTION, id.0))?.is_some())
}
