//! Finds the grants that a query or an update conflicts with.
//!
//! An inode's record holds the session and the number of a grant. The inode counts as owned while the
//! session's current grant has that number, so one write ends a grant for all its inodes. A missing inode is
//! owned if a grant has reserved its id: the owner may have made it already.
//! Not here: changes of grants (`ops/grant`).

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::store::keys;
use super::store::records::{Grant, Record, StoredInodeOwned, read};
use super::store::view::scan;
use super::{Touched, View, ViewError};
use crate::types::{Claim, Description, InodeId, OwnerUpdate, Payload, SessionId, Update};

/// The grant that covers an inode. It is returned as a `Claim`, because a grant is recalled like a claim.
///
/// # Errors
/// When the view cannot be read.
pub fn grant_on(view: &dyn View, inode: InodeId) -> Result<Option<Claim>, ViewError> {
    in_record(view, inode, view.get(&keys::inode(inode))?.as_ref())
}

fn in_record(view: &dyn View, inode: InodeId, record: Option<&Bytes>) -> Result<Option<Claim>, ViewError> {
    let grant = match record {
        None => reserving(view, inode)?,
        // Only one version of the inode record can name a grant, so the others need not be decoded.
        Some(record) if record.first() != Some(&StoredInodeOwned::VERSION) => None,
        Some(record) => unless_ended(view, StoredInodeOwned::decode(record)?.grant)?,
    };
    Ok(grant.map(|(session, number)| Claim::of_grant(session, number, inode)))
}

/// The given grant, or none if it has ended.
pub(super) fn unless_ended(
    view: &dyn View,
    (session, number): (SessionId, u64),
) -> Result<Option<(SessionId, u64)>, ViewError> {
    let grant = read::<Grant>(view, &keys::grant(session))?;
    Ok(grant.is_some_and(|grant| grant.number == number).then_some((session, number)))
}

/// The grant that has reserved the id `inode` and not used it yet.
pub(super) fn reserving(view: &dyn View, inode: InodeId) -> Result<Option<(SessionId, u64)>, ViewError> {
    let mut found = None;
    scan(view, &keys::all_grants(), |key, value| {
        let grant = Grant::decode(value)?;
        if !grant.ids.contains(&inode.0) {
            return Ok(ControlFlow::Continue(()));
        }
        found = keys::first(key).map(|session| (SessionId(session), grant.number));
        Ok(ControlFlow::Break(()))
    })?;
    Ok(found)
}

/// The grant of a session, as the claim that recalls all of it.
#[doc(hidden)]
pub fn grant_of(view: &dyn View, session: SessionId) -> Result<Option<Claim>, ViewError> {
    let grant = read::<Grant>(view, &keys::grant(session))?;
    Ok(grant.map(|grant| Claim::of_grant(session, grant.number, Claim::ALL_INODES)))
}

/// All checked grants, each as the claim that recalls all of it.
#[doc(hidden)]
pub fn checked_grants(view: &dyn View) -> Result<Vec<Claim>, ViewError> {
    let mut all = Vec::new();
    scan(view, &keys::all_grants(), |key, value| {
        let number = Grant::decode(value)?.number;
        let session = keys::first(key).filter(|_| OwnerUpdate::is_checked(number));
        all.extend(session.map(|session| Claim::of_grant(SessionId(session), number, Claim::ALL_INODES)));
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
        // An access time is not worth a recall: `Accessed` skips owned inodes.
        Payload::Owner(_) | Payload::Reads(_) => return Touched::default(),
        Payload::Plain(_)
        | Payload::Extents(_)
        | Payload::Object(_)
        | Payload::Unlinks(_)
        | Payload::Resend(_) => {}
    }
    let only_read = reach.read.map(|(inode, _)| inode);
    let Touched { inodes, names, .. } = Touched::by(update);
    let inodes = names.iter().map(|(parent, _)| *parent).chain(inodes).chain(only_read).collect();
    Touched { inodes, targets: !names.is_empty(), names }
}

/// A view that notes the grants on the inodes which are read through it.
pub struct GrantFinder<'v> {
    view: &'v dyn View,
    found: RefCell<BTreeSet<Claim>>,
}

impl<'v> GrantFinder<'v> {
    /// Reads through to `view`.
    pub fn new(view: &'v dyn View) -> Self {
        Self { view, found: RefCell::default() }
    }

    /// The grants, one for each owned inode.
    pub fn finish(self) -> Vec<Claim> {
        self.found.into_inner().into_iter().collect()
    }
}

impl View for GrantFinder<'_> {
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
        self.view.scan(from, to, each)
    }
}
