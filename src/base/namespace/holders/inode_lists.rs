//! Lists the inodes on which each session has a claim or a delegation. Each list is a sparse bitmap.
//!
//! ```text
//! 4b session:8                     the session has a list, and its generation
//! 4b session:8 right inode/64:8    a bit for each of 64 inodes
//! ```
//!
//! Holds: a list contains every inode that its session holds. Only the inode's own record proves that the
//! session holds it. A session that has written before format level 6 has no list.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::namespace::bounded_check::{Checker, hold};
use crate::namespace::store::keys::{self, Range};
use crate::namespace::store::records::{Delegation, Inode, Record, read, records};
use crate::namespace::store::view::page;
use crate::namespace::txn::Overlay;
use crate::namespace::{View, ViewError};
use crate::types::{InodeId, SessionId};

#[derive(Clone, Copy)]
pub(in crate::namespace) enum Right {
    Delegation = 0,
    Claim = 1,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Bits(pub(in crate::namespace) u64);

/// A counter that grows at least each time an empty list gets an inode. If a list is empty twice with the
/// same generation, its session has held nothing in between.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Generation(pub(in crate::namespace) u64);

records! {
    Bits = "held inodes";
    Generation = "generation of held inodes";
}

fn head(session: SessionId) -> [u8; 9] {
    keys::one(keys::HELD, session.0)
}

pub(in crate::namespace) fn key(session: SessionId, right: Right, inode: InodeId) -> [u8; 18] {
    let mut key = [0; 18];
    key[..9].copy_from_slice(&head(session));
    key[9..].copy_from_slice(&keys::one(right as u8, inode.0 / 64));
    key
}

/// Begins the list of a session that has never held anything.
pub(in crate::namespace) fn begin(records: &Overlay<'_>, session: SessionId) -> Result<(), ViewError> {
    records.put(&head(session), &Generation(0))
}

/// Notes that a session gets or loses a right on an inode.
pub(in crate::namespace) fn note(
    records: &Overlay<'_>,
    (session, right): (SessionId, Right),
    inode: InodeId,
    is_held: bool,
) -> Result<(), ViewError> {
    if !records.is_authoritative {
        return Ok(());
    }
    let Some(Generation(generation)) = read(records, &head(session))? else { return Ok(()) };
    let key = key(session, right, inode);
    let bit = 1 << (inode.0 % 64);
    let old = read::<Bits>(records, &key)?.map_or(0, |bits| bits.0);
    if is_held && old == 0 {
        records.put(&head(session), &Generation(generation.wrapping_add(1)))?;
    }
    match if is_held { old | bit } else { old & !bit } {
        0 => records.delete(&key),
        bits => records.put(&key, &Bits(bits)),
    }
}

pub(in crate::namespace) fn inode_freed(
    records: &Overlay<'_>,
    id: InodeId,
    inode: &Inode,
) -> Result<(), ViewError> {
    let claims = inode.claims().map(|(session, _)| (session, Right::Claim));
    let delegation = inode.delegation.map(|(session, _)| (session, Right::Delegation));
    claims.chain(delegation).try_for_each(|holder| note(records, holder, id, false))
}

pub(in crate::namespace) fn delegation_ended(
    records: &Overlay<'_>,
    session: SessionId,
) -> Result<(), ViewError> {
    let range = Range::prefix(&key(session, Right::Delegation, InodeId(0))[..10]);
    records.delete_range(&range, usize::MAX).map(drop)
}

pub(in crate::namespace) fn session_ended(
    records: &Overlay<'_>,
    session: SessionId,
) -> Result<(), ViewError> {
    records.delete_range(&Range::prefix(&head(session)), usize::MAX).map(drop)
}

/// The sessions that have a list, each with the number of its delegation.
pub(in crate::namespace) struct Verifier(BTreeMap<SessionId, Option<u64>>);

impl Verifier {
    pub(in crate::namespace) fn new(check: &Checker<'_>) -> Result<Self, ViewError> {
        let mut listed = BTreeMap::new();
        check.each(&Range::prefix(&[keys::HELD]), |key, value| {
            let session = SessionId(keys::first(key).unwrap_or_default());
            if *key == head(session) && check.view.get(&keys::session(session))?.is_some() {
                let delegation = read::<Delegation>(check.view, &keys::delegation(session))?;
                listed.insert(session, delegation.map(|delegation| delegation.number));
                return Generation::decode(value).map(drop);
            }
            hold!(check, listed.contains_key(&session), "session {session} has left a list of held inodes");
            Bits::decode(value).map(drop)
        })?;
        Ok(Self(listed))
    }

    /// Checks that an inode is in the lists of its holders.
    pub(in crate::namespace) fn inode(
        &self,
        check: &Checker<'_>,
        id: InodeId,
        inode: &Inode,
    ) -> Result<(), ViewError> {
        let claims = inode.claims().filter(|(session, _)| self.0.contains_key(session));
        let delegation =
            inode.delegation.filter(|(session, number)| self.0.get(session) == Some(&Some(*number)));
        let delegation = delegation.map(|(session, _)| (session, Right::Delegation));
        for (session, right) in claims.map(|(session, _)| (session, Right::Claim)).chain(delegation) {
            let bits = read::<Bits>(check.view, &key(session, right, id))?.map_or(0, |bits| bits.0);
            hold!(
                check,
                (bits >> (id.0 % 64)) & 1 == 1,
                "session {session} holds inode {id} without listing it"
            );
        }
        Ok(())
    }
}

/// A place in the list of a session.
#[derive(Debug)]
pub(in crate::namespace) struct ListCursor {
    pub(in crate::namespace) session: SessionId,
    after: Vec<u8>,
}

impl ListCursor {
    /// The start of the list, if the session has one.
    pub(in crate::namespace) fn first(
        view: &dyn View,
        session: SessionId,
    ) -> Result<Option<Self>, ViewError> {
        Ok(view.get(&head(session))?.map(|_| Self { session, after: head(session).to_vec() }))
    }

    /// Returns the next inodes, up to 64. The result is empty at the end of the list.
    pub(in crate::namespace) fn advance(&mut self, view: &dyn View) -> Result<Vec<InodeId>, ViewError> {
        let rest = Range::prefix(&head(self.session)).behind(&self.after);
        let Some((key, bits)) = page(view, &rest, 1)?.pop() else { return Ok(Vec::new()) };
        let first = keys::first(&key[9..]).unwrap_or_default() << 6;
        let Bits(bits) = Bits::decode(&bits)?;
        self.after = key;
        Ok((0..64).filter(|bit| (bits >> bit) & 1 == 1).map(|bit| InodeId(first | bit)).collect())
    }
}

/// Returns a number that changes when the session next gets a claim or a delegated inode. Returns `None` if
/// the session may have one now.
///
/// # Errors
/// When the view cannot be read.
pub fn idle_generation(view: &dyn View, session: SessionId) -> Result<Option<u64>, ViewError> {
    match &page(view, &Range::prefix(&head(session)), 2)?[..] {
        [(_, head)] => Ok(Some(Generation::decode(head)?.0)),
        _ => Ok(None),
    }
}
