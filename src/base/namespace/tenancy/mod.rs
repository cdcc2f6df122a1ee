//! Decides what a *tenant*, which is a client with a confined key, may cache and write back (decisions 0060
//! and 0079).
//!
//! Leases and delegations give a client whole records, which tell more than the answer to a query. So
//! `meta/rights/guard` uses this module twice. Before a request runs, it removes the parts that reach beyond
//! the key's bounds. Afterwards, it filters the records in the answer.
//!
//! Holds: an inode is delegated to a tenant only if the key may use and own it. No step of a batch names a
//! directory that the key has lost, or an inode that its users may not write.
//! Not here: which inodes a key may use (`confined_keys`), which records its users may see
//! (`visible_records`), and what a batch may change (`ops/delegation`).

pub(super) mod lost_directories;
mod visible_records;

use std::collections::BTreeSet;

use bytes::Bytes;

use super::client_cache::delegated::CLUSTER_TABLES;
use super::confined_keys::{self, KeyBounds, Verdict};
use super::contents::extents;
use super::contents::routes::Routes;
use super::inodes::lookup::inode_of;
use super::inodes::policies::NO_DIR;
use super::store::keys;
use super::store::records::{DirSlot, Inode, Record, Superblock};
use super::txn::{Step, for_caller};
use super::{View, ViewError, delegation_on, needed_by};
use crate::types::{
    Access, DelegationUpdate, ExtentSource, FileKind, InodeId, KeyInfo, KeyUsers, Logged, Query, Records,
    Resend, Scope, SessionId, Timestamp, Update, Use, codec,
};

/// Maximum number of ids that a take reserves. Each comes with a token.
const IDS_MAX: u16 = 4096;
/// Maximum number of tokens that go with records: they fit into a frame. A client asks again for the rest.
const SCOPES_MAX: usize = 32_768;

/// What a tenant may use in one state, for one request.
pub struct Tenancy<'v> {
    view: &'v dyn View,
    /// `None` if the key's directory is missing.
    bounds: Option<KeyBounds<'v>>,
    users: KeyUsers,
    /// The files for which the caller has shown tokens.
    reached: &'v BTreeSet<InodeId>,
}

/// What a client gets records for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Lease,
    Delegation,
}

/// Turns a filesystem error into `None`, and passes on an error of the view.
pub(super) fn found<T>(step: Step<T>) -> Result<Option<T>, ViewError> {
    Ok(for_caller(step)?.ok())
}

fn retain<T>(
    items: &mut Vec<T>,
    mut keeps: impl FnMut(&T) -> Result<bool, ViewError>,
) -> Result<(), ViewError> {
    for item in std::mem::take(items) {
        if keeps(&item)? {
            items.push(item);
        }
    }
    Ok(())
}

fn has_own_blocks(session: SessionId, update: &Update) -> bool {
    let mut sources = update.describe().payload.extents().iter().map(|extent| &extent.source);
    !sources.any(|source| matches!(source, ExtentSource::Block { block, .. } if block.id.session != session))
}

impl<'v> Tenancy<'v> {
    /// Finds the key's directory.
    pub fn new(view: &'v dyn View, key: &KeyInfo, reached: &'v BTreeSet<InodeId>) -> Result<Self, ViewError> {
        let bounds = found(KeyBounds::of(view, key))?.flatten();
        Ok(Self { view, bounds, users: key.users, reached })
    }

    fn judge(&mut self, id: InodeId, used: Use<'_>, is_reached: bool) -> Result<bool, ViewError> {
        let Some(bounds) = &mut self.bounds else { return Ok(false) };
        Ok(found(bounds.judge(id, used, is_reached))? == Some(Verdict::Allowed))
    }

    fn allows(&mut self, uses: &[(InodeId, Use<'_>)]) -> Result<bool, ViewError> {
        for &(id, used) in uses {
            if !self.judge(id, used, self.reached.contains(&id))? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// True if the key may have the records from which `query` is answered.
    pub fn allows_records(&mut self, query: &Query) -> Result<bool, ViewError> {
        let uses = query.all_uses();
        Ok(!uses.is_empty()
            && !matches!(query, Query::Object(..) | Query::Versions(..) | Query::Seal { .. })
            && self.allows(&uses)?)
    }

    /// Leaves out the queries whose records the key may not have.
    fn narrow_queries(&mut self, queries: &mut Vec<Query>) -> Result<(), ViewError> {
        retain(queries, |query| self.allows_records(query))
    }

    /// Narrows the queries that go with an update. The leader runs them as root, so a key that is bound to
    /// users may look up only one name in each, in a directory that they may search.
    pub fn narrow_follow_ups(&mut self, queries: &mut Vec<Query>) -> Result<(), ViewError> {
        self.narrow_queries(queries)?;
        let mut are_allowed = true;
        if self.users != KeyUsers::Any {
            for query in queries.iter() {
                are_allowed &= match query {
                    Query::Here { names, .. } if names.is_empty() => true,
                    Query::Here { start, names } if names.len() == 1 => inode_of(self.view, *start)?
                        .is_some_and(|dir| visible_records::grants(self.users, &dir, Access::EXEC)),
                    _ => false,
                };
            }
        }
        queries.retain(|_| are_allowed);
        Ok(())
    }

    /// Leaves out the guesses of a [`Query::Ahead`] that lead outside.
    pub fn narrow_guesses(&mut self, query: &mut Query) -> Result<(), ViewError> {
        let Query::Ahead { pages, files } = query else { return Ok(()) };
        pages.truncate(Query::AHEAD_MAX as usize);
        files.truncate(Query::AHEAD_MAX as usize);
        retain(pages, |(dir, ..)| self.allows(&[(*dir, Use::Read)]))?;
        retain(files, |file| self.allows(&[(*file, Use::Read)]))
    }

    /// Leaves out the inodes that must not be delegated to the key.
    pub fn narrow_inodes(&mut self, inodes: &mut Vec<InodeId>) -> Result<(), ViewError> {
        retain(inodes, |id| {
            let is_foreign = self.users != KeyUsers::Any
                && inode_of(self.view, *id)?.is_some_and(|inode| !confined_keys::owns(self.users, &inode));
            Ok(!is_foreign && self.allows(&[(*id, Use::Checked)])?)
        })
    }

    /// Narrows an update of a holder. False if it must not run. Other updates stay as they are.
    pub fn narrow_update(&mut self, session: SessionId, update: &mut Update) -> Result<bool, ViewError> {
        // The client then sends the create by itself, and learns the reason.
        if let Update::MakeDelegated { batch, make, .. } = update
            && !self.allows(&[(make.parent, Use::Checked)])?
        {
            *update = Update::Delegation((**batch).clone());
        }
        match update {
            Update::Delegation(update) => self.narrow_holder(session, update),
            Update::MakeDelegated { batch, .. } => self.narrow_holder(session, batch),
            // Its answer has extents, without the tokens for their blocks.
            Update::CloneDelegated { .. } => Ok(false),
            Update::Resend(resend) => {
                Ok(DelegationUpdate::is_checked(resend.delegation) && self.narrow_resend(session, resend)?)
            }
            _ => Ok(true),
        }
    }

    fn narrow_holder(
        &mut self,
        session: SessionId,
        update: &mut DelegationUpdate,
    ) -> Result<bool, ViewError> {
        if !DelegationUpdate::is_checked(update.delegation()) {
            return Ok(false);
        }
        let steps = match update {
            DelegationUpdate::Take { inodes, id_count, .. } => {
                *id_count = IDS_MAX.min(*id_count);
                return self.narrow_inodes(inodes).map(|()| true);
            }
            DelegationUpdate::Batch { block: Some(block), .. } if block.id.session != session => {
                return Ok(false);
            }
            DelegationUpdate::Batch { steps, .. } => steps,
        };
        let mut judged = BTreeSet::new();
        let mut earliest = Timestamp(i64::MIN);
        for step in steps {
            match step {
                Logged::Change { at, update, .. } => {
                    let update = codec::decode(update).ok().filter(Update::can_be_logged);
                    let Some(update) = update.filter(|update| has_own_blocks(session, update)) else {
                        return Ok(false);
                    };
                    for (id, _) in update.uses() {
                        if judged.insert(id) && !self.holds(session, id)? {
                            return Ok(false);
                        }
                    }
                    // No ctime goes back, or the step could hide the changes of others from a backup.
                    if self.users != KeyUsers::Any {
                        earliest = earliest.max(*at).max(self.last_change(&update)?);
                        *at = earliest;
                    }
                }
                // The key has tokens for the unused ids, so no other client may get them.
                Logged::End => *step = Logged::Abandon,
                // These give up only what the session has.
                Logged::EndClaim(..) | Logged::Release(_) | Logged::Abandon => {}
            }
        }
        Ok(true)
    }

    /// The latest ctime of the inodes that an update needs.
    fn last_change(&self, update: &Update) -> Result<Timestamp, ViewError> {
        let needed = needed_by(update);
        let mut last = Timestamp(i64::MIN);
        for id in needed.find_targets(self.view)?.into_iter().chain(needed.inodes) {
            last = inode_of(self.view, id)?.map_or(last, |inode| last.max(inode.ctime));
        }
        Ok(last)
    }

    /// A delegation stands for the token of a file, because the take needed one. A missing inode passes:
    /// `apply` accepts it only if an earlier step has made it.
    fn holds(&mut self, session: SessionId, id: InodeId) -> Result<bool, ViewError> {
        let is_reached = self.view.get(&keys::inode(id))?.is_none()
            || delegation_on(self.view, id)?.is_some_and(|delegation| delegation.session == session);
        self.judge(id, Use::Write, is_reached)
    }

    /// Ends the changes before the first one that leads outside. The client takes that one for a conflict.
    fn narrow_resend(&mut self, session: SessionId, resend: &mut Resend) -> Result<bool, ViewError> {
        for resent in std::mem::take(&mut resend.changes) {
            let Some(update) = resent.update() else { break };
            let uses = Vec::from_iter(update.uses().into_iter().map(|(id, _)| (id, Use::Write)));
            if !self.allows(&uses)? {
                break;
            }
            if !has_own_blocks(session, &update) {
                return Ok(false);
            }
            resend.changes.push(resent);
        }
        Ok(true)
    }

    /// Takes the records of `queries`. Leaves out those that say more than answers would, and returns the
    /// scopes of the files and bytes in the rest. `None` if the key gets no record at all.
    pub fn show_leased(
        &mut self,
        queries: &[Query],
        records: &mut Records,
    ) -> Result<Option<Vec<Scope>>, ViewError> {
        let mut is_allowed = true;
        for query in queries {
            is_allowed &= self.allows_records(query)?;
        }
        // The other records may have been found through a hidden one.
        if !is_allowed || !visible_records::hidden(self.users, queries, records)?.is_empty() {
            *records = Records::default();
            return Ok(None);
        }
        self.redact(records, Purpose::Lease)?;
        self.show(records).map(Some)
    }

    /// Like [`Self::show_leased`], for delegated inodes. A holder needs all records of an inode, and gives
    /// the inode back if it gets none.
    pub fn show_delegated(&mut self, records: &mut Records) -> Result<Vec<Scope>, ViewError> {
        let hidden = visible_records::hidden(self.users, &[], records)?;
        let is_shown = |key: &[u8]| keys::subject(key).is_none_or(|id| !hidden.contains(&id));
        records.single.retain(|(key, _)| is_shown(key));
        records.ranges.retain(|range| is_shown(&range.from));
        self.redact(records, Purpose::Delegation)?;
        self.show(records)
    }

    /// Clears the fields that no answer tells the key's users: the cluster's counters beyond those of
    /// `statfs`, and the place of a name that they may not list. Under a lease, also the number of extended
    /// attributes and the last holder.
    fn redact(&mut self, records: &mut Records, purpose: Purpose) -> Result<(), ViewError> {
        if self.users == KeyUsers::Any {
            return Ok(());
        }
        if let Some((_, Some(record))) =
            records.single.iter_mut().find(|(key, _)| key[..] == *keys::SUPERBLOCK)
        {
            let newest = Timestamp(0);
            let next_inode = InodeId(0);
            let next_session = SessionId(0);
            *record = Superblock { newest, next_inode, next_session, ..Superblock::decode(record)? }.encode();
        }
        let single = records.single.iter_mut().filter_map(|(key, value)| Some((key, value.as_mut()?)));
        let ranged =
            records.ranges.iter_mut().flat_map(|range| &mut range.records).map(|(key, value)| (key, value));
        let mut listable = BTreeSet::new();
        for (_, record) in single.chain(ranged).filter(|(key, _)| key.first() == Some(&keys::INODE)) {
            let mut inode = Inode::decode(record)?;
            if listable.contains(&inode.parent) || self.judge(inode.parent, Use::Read, false)? {
                listable.insert(inode.parent);
            } else {
                inode.parent = if inode.is_dir() { inode.parent } else { NO_DIR };
                inode.hint = None;
            }
            if purpose == Purpose::Lease {
                inode.xattr_count = inode.xattr_count.min(1);
                inode.delegation = None;
            }
            *record = inode.encode();
        }
        Ok(())
    }

    fn show(&self, records: &mut Records) -> Result<Vec<Scope>, ViewError> {
        let Some(bounds) = &self.bounds else {
            *records = Records::default();
            return Ok(Vec::new());
        };
        let next_name = |id| bounds.way.iter().find(|(dir, _)| *dir == id).map(|(_, name)| name);
        records.ranges.retain(|range| keys::subject(&range.from).is_some_and(|id| next_name(id).is_none()));
        retain(&mut records.single, |(key, value)| {
            Ok(match (keys::subject(key).map(next_name), key.first(), value) {
                (None, Some(table), _) => CLUSTER_TABLES.contains(table),
                (Some(None), ..) => true,
                (_, Some(&keys::INODE), Some(record)) => Inode::decode(record)?.acl.is_none(),
                (Some(Some(name)), Some(&keys::DENTRY), Some(record)) => {
                    DirSlot::decode(record)?.entry.is_some_and(|entry| entry.name == *name)
                }
                _ => false,
            })
        })?;
        let single = records.single.iter().filter_map(|(key, value)| Some((key, value.as_ref()?)));
        let ranged = records.ranges.iter().flat_map(|range| &range.records).map(|(key, value)| (key, value));
        self.scopes(single.chain(ranged))
    }

    fn scopes<'r>(
        &self,
        records: impl Iterator<Item = (&'r Bytes, &'r Bytes)>,
    ) -> Result<Vec<Scope>, ViewError> {
        let mut scopes = Vec::new();
        let mut stored = Vec::new();
        for (key, value) in records {
            match key.first() {
                Some(&keys::INODE) if !Inode::decode(value)?.is_dir() => {
                    scopes.extend(keys::subject(key).map(Scope::File));
                }
                Some(&keys::DENTRY) => {
                    let file = DirSlot::decode(value)?.entry.filter(|entry| entry.kind != FileKind::Dir);
                    scopes.extend(file.map(|file| Scope::File(file.inode)));
                }
                Some(&keys::EXTENT) => stored.push(extents::from_record(key, value)?),
                _ => {}
            }
        }
        Routes::new(self.view).resolve(&mut stored)?;
        scopes.extend(stored.iter().filter_map(confined_keys::bytes_of));
        scopes.sort_unstable();
        // Files that touch in a block share a token, so that one request reads them all.
        scopes.dedup_by(|next, last| match (*next, last) {
            (Scope::Bytes { block, group, from, to }, Scope::Bytes { block: b, group: g, to: end, .. })
                if (block, group) == (*b, *g) && from <= *end =>
            {
                *end = to.max(*end);
                true
            }
            (next, last) => next == *last,
        });
        scopes.truncate(SCOPES_MAX);
        Ok(scopes)
    }
}
