//! Keeps the leases and delegations of a *tenant* within its directory. A tenant's key is bound to a
//! directory, but not to users, so it may read every record there (decision 0060).
//!
//! `meta/rights/guard` narrows a tenant's requests before they run, and the records in their answers.
//! Holds: only inodes that the key may use enter its delegation; no step names a moved-out directory.
//! Not here: which inodes a key may use (`confinement`); what a batch may change (`ops/delegation`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::confinement::{self, Bounds, DEPTH_MAX, Verdict};
use super::delegated::CLUSTER_TABLES;
use super::lookup::{hash_rule, inode_of};
use super::routes::Routes;
use super::store::keys;
use super::store::records::{Inode, Record, Slot};
use super::txn::{Step, for_caller};
use super::{View, ViewError, delegation_on, dentry, extents};
use crate::types::{
    ExtentSource, FileKind, InodeId, KeyInfo, Logged, Name, OwnerUpdate, Query, ROOT_INODE, Records,
    RenameMode, Resend, Scope, SessionId, Update, Use, codec,
};

/// Maximum number of ids that a take reserves. Each comes with a token.
const IDS_MAX: u16 = 4096;
/// Maximum number of tokens that go with records: they fit into a frame. A client asks again for the rest.
const SCOPES_MAX: usize = 32_768;

/// What a tenant may use in one state, for one request.
pub struct Tenancy<'v> {
    view: &'v dyn View,
    /// `None` if the key's directory is missing.
    bounds: Option<Bounds<'v>>,
    /// The files for which the caller has shown tokens.
    reached: &'v BTreeSet<InodeId>,
}

/// `None` for an error of the namespace.
fn found<T>(step: Step<T>) -> Result<Option<T>, ViewError> {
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
        let bounds = found(Bounds::of(view, key))?.flatten();
        Ok(Self { view, bounds, reached })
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
        Ok(!uses.is_empty() && !matches!(query, Query::Object(..)) && self.allows(&uses)?)
    }

    /// Leaves out the queries whose records the key may not have.
    pub fn narrow_queries(&mut self, queries: &mut Vec<Query>) -> Result<(), ViewError> {
        retain(queries, |query| self.allows_records(query))
    }

    /// Leaves out the guesses of a [`Query::Ahead`] that lead outside.
    pub fn narrow_guesses(&mut self, query: &mut Query) -> Result<(), ViewError> {
        let Query::Ahead { pages, files } = query else { return Ok(()) };
        pages.truncate(Query::AHEAD_MAX as usize);
        files.truncate(Query::AHEAD_MAX as usize);
        retain(pages, |(dir, ..)| self.allows(&[(*dir, Use::Read)]))?;
        self.narrow_inodes(files)
    }

    /// Leaves out the inodes that the key may not use.
    pub fn narrow_inodes(&mut self, inodes: &mut Vec<InodeId>) -> Result<(), ViewError> {
        retain(inodes, |id| self.allows(&[(*id, Use::Checked)]))
    }

    /// Narrows an update of a holder. False if it must not run. Other updates stay as they are.
    pub fn narrow_update(&mut self, session: SessionId, update: &mut Update) -> Result<bool, ViewError> {
        // The client then sends the create by itself, and learns the reason.
        if let Update::MakeOwned { batch, make, .. } = update
            && !self.allows(&[(make.parent, Use::Checked)])?
        {
            *update = Update::Owner((**batch).clone());
        }
        match update {
            Update::Owner(update) => self.narrow_holder(session, update),
            Update::MakeOwned { batch, .. } => self.narrow_holder(session, batch),
            Update::Resend(resend) => {
                Ok(OwnerUpdate::is_checked(resend.delegation) && self.narrow_resend(session, resend)?)
            }
            _ => Ok(true),
        }
    }

    fn narrow_holder(&mut self, session: SessionId, update: &mut OwnerUpdate) -> Result<bool, ViewError> {
        if !OwnerUpdate::is_checked(update.delegation()) {
            return Ok(false);
        }
        let steps = match update {
            OwnerUpdate::Take { inodes, id_count, .. } => {
                *id_count = IDS_MAX.min(*id_count);
                return self.narrow_inodes(inodes).map(|()| true);
            }
            OwnerUpdate::Batch { block: Some(block), .. } if block.id.session != session => {
                return Ok(false);
            }
            OwnerUpdate::Batch { steps, .. } => steps,
        };
        let mut judged = BTreeSet::new();
        for step in steps {
            match step {
                Logged::Change { update, .. } => {
                    let update = codec::decode(update).ok().filter(Update::can_be_logged);
                    let Some(update) = update.filter(|update| has_own_blocks(session, update)) else {
                        return Ok(false);
                    };
                    for (id, _) in update.uses() {
                        if judged.insert(id) && !self.holds(session, id)? {
                            return Ok(false);
                        }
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

    /// A delegation stands for the token of a file, because the take needed one. A missing inode passes:
    /// `apply` accepts it only if an earlier step has made it.
    fn holds(&mut self, session: SessionId, id: InodeId) -> Result<bool, ViewError> {
        let is_reached = self.view.get(&keys::inode(id))?.is_none()
            || delegation_on(self.view, id)?.is_some_and(|delegation| delegation.session == session);
        self.judge(id, Use::Checked, is_reached)
    }

    /// Ends the changes before the first one that leads outside. The client takes that one for a conflict.
    fn narrow_resend(&mut self, session: SessionId, resend: &mut Resend) -> Result<bool, ViewError> {
        for resent in std::mem::take(&mut resend.changes) {
            let Some(update) = resent.update() else { break };
            let uses = Vec::from_iter(update.uses().into_iter().map(|(id, _)| (id, Use::Checked)));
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

    /// Takes the records of allowed queries or delegated inodes. Leaves out those that say more than an
    /// answer would, and returns the scopes of the files and bytes in the rest.
    pub fn show(&self, records: &mut Records) -> Result<Vec<Scope>, ViewError> {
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
                    Slot::decode(record)?.entry.is_some_and(|entry| entry.name == *name)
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
        let (mut scopes, mut stored) = (Vec::new(), Vec::new());
        for (key, value) in records {
            match key.first() {
                Some(&keys::INODE) if !Inode::decode(value)?.is_dir() => {
                    scopes.extend(keys::subject(key).map(Scope::File));
                }
                Some(&keys::DENTRY) => {
                    let file = Slot::decode(value)?.entry.filter(|entry| entry.kind != FileKind::Dir);
                    scopes.extend(file.map(|file| Scope::File(file.inode)));
                }
                Some(&keys::EXTENT) => stored.push(extents::from_record(key, value)?),
                _ => {}
            }
        }
        Routes::new(self.view).resolve(&mut stored)?;
        scopes.extend(stored.iter().filter_map(confinement::bytes_of));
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

/// The directories that an update moves.
#[derive(Debug, Default)]
pub struct Departures {
    moved: BTreeSet<InodeId>,
    /// The directories that are above a moved one before the update, but not after it.
    left: BTreeSet<InodeId>,
    /// The names that earlier steps of a batch have given to directories.
    renamed: BTreeMap<(InodeId, Name), InodeId>,
}

impl Departures {
    /// `None` if the update moves no directory.
    pub fn by(view: &dyn View, update: &Update) -> Result<Option<Self>, ViewError> {
        let mut all = Self::default();
        let mut add = |update: &Update| found(all.add(view, update)).map(drop);
        match (update, update.of_holder()) {
            (_, Some(OwnerUpdate::Batch { steps, .. })) => {
                for step in steps {
                    if let Logged::Change { update, .. } = step
                        && let Ok(update) = codec::decode(update)
                    {
                        add(&update)?;
                    }
                }
            }
            (Update::Resend(resend), _) => resend.updates().try_for_each(|update| add(&update))?,
            _ => add(update)?,
        }
        Ok((!all.moved.is_empty()).then_some(all))
    }

    fn add(&mut self, view: &dyn View, update: &Update) -> Step<()> {
        let (Update::Rename(rename) | Update::RenameWithWhiteout(rename)) = update else { return Ok(()) };
        let old = (rename.from_parent, rename.from_name.clone());
        let new = (rename.to_parent, rename.to_name.clone());
        let back = (rename.mode == RenameMode::Exchange).then_some((&new, &old));
        let mut arrivals = Vec::new();
        for (from, to) in [(&old, &new)].into_iter().chain(back) {
            let entry = dentry::find(view, hash_rule(view)?, from.0, &from.1)?.map(|(_, entry)| entry);
            let stored = entry.filter(|entry| entry.kind == FileKind::Dir).map(|entry| entry.inode);
            let Some(dir) = self.renamed.remove(from).or(stored) else { continue };
            self.moved.insert(dir);
            arrivals.push((to.clone(), dir));
            if from.0 != to.0 {
                self.left.extend(upward(view, from.0)?.difference(&upward(view, to.0)?));
            }
        }
        self.renamed.extend(arrivals);
        Ok(())
    }

    /// True if a key that is bound to `path` loses a directory, perhaps its own.
    pub fn concern(&self, view: &dyn View, path: &str) -> Result<bool, ViewError> {
        let Some((way, Some(top))) = found(confinement::follow_path(view, path))? else { return Ok(false) };
        let mut dirs = way.iter().map(|(dir, _)| dir).chain([&top]);
        Ok(self.left.contains(&top) || dirs.any(|dir| self.moved.contains(dir)))
    }
}

/// A directory and those above it, without the root.
fn upward(view: &dyn View, mut dir: InodeId) -> Result<BTreeSet<InodeId>, ViewError> {
    let mut all = BTreeSet::new();
    while dir != ROOT_INODE && all.len() < DEPTH_MAX && all.insert(dir) {
        dir = inode_of(view, dir)?.map_or(ROOT_INODE, |inode| inode.parent);
    }
    Ok(all)
}
