//! Keeps the leases and grants of a *tenant* within its directory. A tenant's key is bound to a directory,
//! but not to users, so it may read every record there (decision 0060).
//!
//! `meta/rights/guard` narrows a tenant's requests before they run, and the records in their answers.
//! Holds: only inodes that the key may use enter its grant; no step names a directory that has moved out.
//! Not here: which inodes a key may use (`bounds`); that a batch changes only its grant (`ops/grant`).

use std::collections::BTreeSet;

use bytes::Bytes;

use super::bounds::{self, Bounds, DEPTH_MAX, Verdict};
use super::lookup::{hash_rule, inode_of, superblock};
use super::owned::CLUSTER_TABLES;
use super::routes::Routes;
use super::store::keys;
use super::store::records::{Inode, Record, Slot};
use super::txn::{Step, Stop};
use super::{View, ViewError, dentry, extents, grant_on, space};
use crate::types::{
    ExtentSource, FileKind, InodeId, KeyInfo, Logged, OwnerUpdate, Query, ROOT_INODE, Records, RenameMode,
    Resend, Scope, SessionId, Timestamp, Update, Use, codec,
};

/// Maximum number of ids that a take reserves. Each comes with a token.
const IDS_MAX: u16 = 4096;
/// Maximum number of tokens that go with records: they fit into a frame. A client asks again for the rest.
const SCOPES_MAX: usize = 32_768;
/// Maximum number of bytes in blocks that the steps of one request publish: more than a log holds. Quotas are
/// checked between requests.
const PUBLISHED_MAX: u64 = 256 << 20;
/// A removal is dated back at most this far, because the trash counts from its time.
const BACKDATED_MAX: i64 = 60 * Timestamp::NANOS;

/// Why the steps of an owner are refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Breach {
    /// A step names an inode or a block that the key may not use.
    Outside,
    /// A step adds to a directory that is beyond its quota by more than loans explain.
    Overdrawn,
}

/// What a tenant may use in one state, for one request.
pub struct Tenancy<'v> {
    view: &'v dyn View,
    /// `None` if the key's directory is missing.
    bounds: Option<Bounds<'v>>,
    /// The files for which the caller has shown tokens.
    reached: &'v BTreeSet<InodeId>,
    published_len: u64,
    /// The inodes whose quotas were checked.
    grown: BTreeSet<InodeId>,
}

/// `None` for an error of the namespace.
fn found<T>(step: Step<T>) -> Result<Option<T>, ViewError> {
    match step {
        Ok(value) => Ok(Some(value)),
        Err(Stop::Fs(_)) => Ok(None),
        Err(Stop::View(error)) => Err(error),
    }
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

impl<'v> Tenancy<'v> {
    /// Finds the key's directory.
    pub fn new(view: &'v dyn View, key: &KeyInfo, reached: &'v BTreeSet<InodeId>) -> Result<Self, ViewError> {
        let bounds = found(Bounds::of(view, key))?.flatten();
        Ok(Self { view, bounds, reached, published_len: 0, grown: BTreeSet::new() })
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

    /// Narrows an update of an owner, or says why it must not run. Other updates stay as they are.
    pub fn narrow_update(
        &mut self,
        session: SessionId,
        update: &mut Update,
    ) -> Result<Option<Breach>, ViewError> {
        // The client then sends the create by itself, and learns the reason.
        if let Update::MakeOwned { batch, make, .. } = update
            && !self.allows(&[(make.parent, Use::Checked)])?
        {
            *update = Update::Owner((**batch).clone());
        }
        match update {
            Update::Owner(update) => self.narrow_owner(session, update),
            Update::MakeOwned { batch, .. } => self.narrow_owner(session, batch),
            Update::Resend(resend) => self.narrow_resend(session, resend),
            _ => Ok(None),
        }
    }

    fn narrow_owner(
        &mut self,
        session: SessionId,
        update: &mut OwnerUpdate,
    ) -> Result<Option<Breach>, ViewError> {
        let steps = match update {
            OwnerUpdate::Take { inodes, id_count, .. } => {
                *id_count = IDS_MAX.min(*id_count);
                return self.narrow_inodes(inodes).map(|()| None);
            }
            OwnerUpdate::Batch { block: Some(block), .. } if block.id.session != session => {
                return Ok(Some(Breach::Outside));
            }
            OwnerUpdate::Batch { steps, .. } => steps,
        };
        let mut judged = BTreeSet::new();
        for step in steps {
            match step {
                Logged::Change { at, update, .. } => {
                    let update = codec::decode(update).ok().filter(Update::can_be_logged);
                    let Some(update) = update else { return Ok(Some(Breach::Outside)) };
                    for (id, _) in update.uses() {
                        if judged.insert(id) && !self.owns(session, id)? {
                            return Ok(Some(Breach::Outside));
                        }
                    }
                    if let Some(breach) = self.weigh(session, at, &update)? {
                        return Ok(Some(breach));
                    }
                }
                // The key has tokens for the unused ids, so no other client may get them.
                Logged::End => *step = Logged::Abandon,
                // These give up only what the session has.
                Logged::EndClaim(..) | Logged::Release(_) | Logged::Abandon => {}
            }
        }
        Ok(None)
    }

    /// A grant stands for the token of a file, because the take needed one. A missing inode passes: `apply`
    /// accepts it only if an earlier step has made it.
    fn owns(&mut self, session: SessionId, id: InodeId) -> Result<bool, ViewError> {
        let is_reached = self.view.get(&keys::inode(id))?.is_none()
            || grant_on(self.view, id)?.is_some_and(|grant| grant.session == session);
        self.judge(id, Use::Checked, is_reached)
    }

    /// Ends the changes before the first one that leads outside. The client takes that one for a conflict.
    fn narrow_resend(
        &mut self,
        session: SessionId,
        resend: &mut Resend,
    ) -> Result<Option<Breach>, ViewError> {
        for mut resent in std::mem::take(&mut resend.changes) {
            let Some(update) = resent.update() else { break };
            let uses = Vec::from_iter(update.uses().into_iter().map(|(id, _)| (id, Use::Checked)));
            if !self.allows(&uses)? {
                break;
            }
            if let Some(breach) = self.weigh(session, &mut resent.at, &update)? {
                return Ok(Some(breach));
            }
            resend.changes.push(resent);
        }
        Ok(None)
    }

    /// Checks what `apply` believes of a logged change: its blocks, its time, and that it was paid for.
    fn weigh(
        &mut self,
        session: SessionId,
        at: &mut Timestamp,
        update: &Update,
    ) -> Result<Option<Breach>, ViewError> {
        let description = update.describe();
        for extent in description.payload.extents() {
            if let ExtentSource::Block { block, .. } = &extent.source {
                self.published_len = self.published_len.saturating_add(extent.len);
                if block.id.session != session || self.published_len > PUBLISHED_MAX {
                    return Ok(Some(Breach::Outside));
                }
            }
        }
        if description.reach.targets
            && let Some(cluster) = found(superblock(self.view))?
        {
            at.0 = at.0.max(cluster.newest.0.saturating_sub(BACKDATED_MAX));
        }
        // A link within one quota needs no loan.
        let is_paid = update.grows() && !matches!(update, Update::Link(_));
        for (id, _) in update.uses().into_iter().filter(|_| is_paid) {
            if self.grown.insert(id) && found(space::is_overdrawn(self.view, id))? == Some(true) {
                return Ok(Some(Breach::Overdrawn));
            }
        }
        Ok(None)
    }

    /// Takes the records of allowed queries or owned inodes. Leaves out those that say more than an answer
    /// would, and returns the scopes of the files and bytes in the rest.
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
        scopes.extend(stored.iter().filter_map(bounds::bytes_of));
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

/// The directories that an update moves. The steps of a batch all count as if they came first.
#[derive(Debug, Default)]
pub struct Departures {
    moved: BTreeSet<InodeId>,
    /// The directories that are above a moved one before the update, but not after it.
    left: BTreeSet<InodeId>,
}

impl Departures {
    /// `None` if the update moves no directory.
    pub fn by(view: &dyn View, update: &Update) -> Result<Option<Self>, ViewError> {
        let mut all = Self::default();
        let mut add = |update: &Update| found(all.add(view, update)).map(drop);
        match (update, update.of_owner()) {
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
        let there = (rename.from_parent, &rename.from_name, rename.to_parent);
        let back = (rename.to_parent, &rename.to_name, rename.from_parent);
        for (from, name, to) in
            [there].into_iter().chain((rename.mode == RenameMode::Exchange).then_some(back))
        {
            let entry = dentry::find(view, hash_rule(view)?, from, name)?;
            let Some((_, dir)) = entry.filter(|(_, entry)| entry.kind == FileKind::Dir) else { continue };
            self.moved.insert(dir.inode);
            if from != to {
                self.left.extend(upward(view, from)?.difference(&upward(view, to)?));
            }
        }
        Ok(())
    }

    /// True if a key that is bound to `path` loses a directory, perhaps its own.
    pub fn concern(&self, view: &dyn View, path: &str) -> Result<bool, ViewError> {
        let Some((way, Some(top))) = found(bounds::follow_path(view, path))? else { return Ok(false) };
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
