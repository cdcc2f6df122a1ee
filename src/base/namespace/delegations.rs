//! Finds the delegations that a query or an update conflicts with.
//!
//! An inode's record holds the session and the number of a delegation. The inode counts as delegated while
//! the session's current delegation has that number, so one write ends it for all its inodes. A missing inode
//! is delegated if a delegation has reserved its id: the holder may have made it already.
//! Not here: changes of delegations (`ops/delegation`).

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::edits::Edited;
use super::holders::reserved_ids::reserving;
use super::store::keys;
use super::store::records::{Delegation, Record, StoredInodeDelegated, read};
use super::store::view::scan;
use super::{Touched, View, ViewError};
use crate::types::{Claim, DelegationUpdate, Description, InodeId, Payload, SessionId, Update};

/// The delegation that covers an inode, as a `Claim`, because it is recalled like one.
///
/// # Errors
/// When the view cannot be read.
pub fn delegation_on(view: &dyn View, inode: InodeId) -> Result<Option<Claim>, ViewError> {
    in_record(view, inode, view.get(&keys::inode(inode))?.as_ref())
}

fn in_record(view: &dyn View, inode: InodeId, record: Option<&Bytes>) -> Result<Option<Claim>, ViewError> {
    let delegation = match record {
        None => reserving(view, inode)?,
        // Only one version of the inode record can name a delegation, so the others need not be decoded.
        Some(record) if record.first() != Some(&StoredInodeDelegated::VERSION) => None,
        Some(record) => unless_ended(view, StoredInodeDelegated::decode(record)?.delegation)?,
    };
    Ok(delegation.map(|(session, number)| Claim::of_delegation(session, number, inode)))
}

/// The given delegation, or none if it has ended.
pub(super) fn unless_ended(
    view: &dyn View,
    (session, number): (SessionId, u64),
) -> Result<Option<(SessionId, u64)>, ViewError> {
    let delegation = read::<Delegation>(view, &keys::delegation(session))?;
    Ok(delegation.is_some_and(|delegation| delegation.number == number).then_some((session, number)))
}

/// The delegation of a session, as the claim that recalls all of it.
pub fn delegation_of(view: &dyn View, session: SessionId) -> Result<Option<Claim>, ViewError> {
    let delegation = read::<Delegation>(view, &keys::delegation(session))?;
    Ok(delegation.map(|delegation| Claim::of_delegation(session, delegation.number, Claim::ALL_INODES)))
}

/// All checked delegations, each as the claim that recalls all of it.
pub fn checked_delegations(view: &dyn View) -> Result<Vec<Claim>, ViewError> {
    let mut all = Vec::new();
    scan(view, &keys::all_delegations(), |key, value| {
        let number = Delegation::decode(value)?.number;
        let session = if DelegationUpdate::is_checked(number) { keys::first(key) } else { None };
        all.extend(
            session.map(|session| Claim::of_delegation(SessionId(session), number, Claim::ALL_INODES)),
        );
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(all)
}

/// The inodes and names on which the result of an update depends. In `inodes`, the directories that hold the
/// names come first.
#[must_use]
#[deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
pub fn needed_by(update: &Update) -> Touched {
    let Description { reach, payload, .. } = update.describe();
    match payload {
        // An access time is not worth a recall: `Accessed` skips delegated inodes.
        Payload::Delegation(_) | Payload::Reads(_) => return Touched::default(),
        Payload::Plain(_)
        | Payload::Sessions(_)
        | Payload::Extents(_)
        | Payload::Object(_)
        | Payload::Unlinks(_)
        | Payload::Deletion(_)
        | Payload::Resend(_) => {}
    }
    let only_read = reach.read.map(|(inode, _)| inode);
    let Touched { inodes, names, .. } = Touched::by(update);
    let inodes = names.iter().map(|(parent, _)| *parent).chain(inodes).chain(only_read).collect();
    Touched { inodes, targets: !names.is_empty(), names }
}

/// The view from which clients are answered. It notes the delegations on the inodes which are read through
/// it, and shows the outcome of long edits.
pub struct DelegationFinder<'v> {
    view: &'v dyn View,
    found: RefCell<BTreeSet<Claim>>,
}

impl<'v> DelegationFinder<'v> {
    /// Reads through to `view`.
    pub fn new(view: &'v dyn View) -> Self {
        Self { view, found: RefCell::default() }
    }

    /// The delegations, one for each delegated inode.
    pub fn finish(self) -> Vec<Claim> {
        self.found.into_inner().into_iter().collect()
    }
}

impl View for DelegationFinder<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        let value = self.view.get(key)?;
        if let (Some(&keys::INODE), Some(inode)) = (key.first(), keys::first(key)) {
            self.found.borrow_mut().extend(in_record(self.view, InodeId(inode), value.as_ref())?);
        }
        Ok(value)
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        Edited(self.view).scan(from, to, each)
    }
}
