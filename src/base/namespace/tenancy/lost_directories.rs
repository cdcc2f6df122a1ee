//! Finds the directories that a tenant loses by an update. The update either moves them out of the key's
//! directory, or leaves them below a directory that the key's users may not search.
//!
//! The leader recalls the tenant's delegations before such an update, because the changes that the tenant has
//! buffered would be refused afterwards.
//! Not here: enforcing the key's bounds. `confined_keys` does that, and does not depend on this module.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use super::found;
use crate::namespace::confined_keys::{self, DEPTH_MAX, KeyBounds, Verdict};
use crate::namespace::inodes::lookup::{hash_rule, inode_of, usable};
use crate::namespace::store::acl::{self, Acl};
use crate::namespace::store::records::Inode;
use crate::namespace::txn::Step;
use crate::namespace::{View, ViewError, dentry};
use crate::types::{
    Access, DelegationUpdate, FileKind, InodeId, KeyUsers, Logged, Name, ROOT_INODE, RenameMode, SetAttrs,
    Update, Use, codec,
};

/// The directories that an update moves, or whose permissions it changes.
#[derive(Debug, Default)]
pub struct Departures {
    moved: BTreeSet<InodeId>,
    /// The directories that are above a moved one before the update, but not after it.
    left: BTreeSet<InodeId>,
    /// Each moved directory with each one that is above it only after the update.
    entered: BTreeSet<(InodeId, InodeId)>,
    /// Directories with subdirectories, each with the permissions that the update gives it.
    changed: BTreeMap<InodeId, Inode>,
    /// The names that earlier steps of a batch have given to directories.
    renamed: BTreeMap<(InodeId, Name), InodeId>,
}

impl Departures {
    /// False if [`Departures::by`] finds nothing for this update in any state.
    #[must_use]
    pub fn may_follow(update: &Update) -> bool {
        matches!(update, Update::Rename(_) | Update::RenameWithWhiteout(_) | Update::Resend(_))
            || update.of_holder().is_some()
            || changes_permissions(update)
    }

    /// `None` if the update takes no directory from any key.
    pub fn by(view: &dyn View, update: &Update) -> Result<Option<Self>, ViewError> {
        let mut all = Self::default();
        let mut add = |update: &Update| found(all.add(view, update)).map(drop);
        match (update, update.of_holder()) {
            (_, Some(DelegationUpdate::Batch { steps, .. })) => {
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
        Ok((!all.moved.is_empty() || !all.changed.is_empty()).then_some(all))
    }

    fn add(&mut self, view: &dyn View, update: &Update) -> Step<()> {
        if let Some(id) = update.subject()
            && changes_permissions(update)
        {
            return self.change(view, id, update);
        }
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
                let before = upward(view, from.0)?;
                let after = upward(view, to.0)?;
                self.left.extend(before.difference(&after));
                self.entered.extend(after.difference(&before).map(|above| (dir, *above)));
            }
        }
        self.renamed.extend(arrivals);
        Ok(())
    }

    fn change(&mut self, view: &dyn View, id: InodeId, update: &Update) -> Step<()> {
        let dir = match self.changed.entry(id) {
            Entry::Occupied(known) => known.into_mut(),
            // The update recalls the directory itself, and a key keeps the files that it has reached.
            Entry::Vacant(new) => match usable(view, id)? {
                dir if dir.is_dir() && dir.nlink > 2 => new.insert(dir),
                _ => return Ok(()),
            },
        };
        match update {
            Update::SetAttrs(SetAttrs { set, .. }) => {
                dir.mode = set.mode.unwrap_or(dir.mode);
                dir.uid = set.uid.unwrap_or(dir.uid);
                dir.gid = set.gid.unwrap_or(dir.gid);
            }
            Update::SetXattr(set) => {
                (dir.mode, dir.acl) = Acl::parse(&set.value)?.map_or((dir.mode, None), Acl::into_mode);
            }
            _ => dir.acl = None,
        }
        Ok(())
    }

    /// True if a key that is bound to `path` and `users` loses a directory, perhaps its own.
    pub fn concern(&self, view: &dyn View, path: &str, users: KeyUsers) -> Result<bool, ViewError> {
        Ok((!self.moved.is_empty() && self.leave(view, path)?)
            || (users != KeyUsers::Any && found(self.lock_out(view, path, users))? == Some(true)))
    }

    fn lock_out(&self, view: &dyn View, path: &str, users: KeyUsers) -> Step<bool> {
        let may_search = |dir: &Inode| confined_keys::may(users, dir, Access::EXEC);
        let mut lost = BTreeSet::new();
        for (id, after) in &self.changed {
            lost.extend((!may_search(after) && may_search(&usable(view, *id)?)).then_some(*id));
        }
        for (moved, above) in &self.entered {
            lost.extend(inode_of(view, *above)?.is_none_or(|dir| !may_search(&dir)).then_some(*moved));
        }
        if !lost.is_empty()
            && let Some(mut bounds) = KeyBounds::new(view, path, users)?
        {
            for dir in lost {
                if bounds.judge(dir, Use::Checked, false)? == Verdict::Allowed {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    fn leave(&self, view: &dyn View, path: &str) -> Result<bool, ViewError> {
        let Some((way, Some(top))) = found(confined_keys::follow_path(view, path))? else { return Ok(false) };
        let mut dirs = way.iter().map(|(dir, _)| dir).chain([&top]);
        Ok(self.left.contains(&top) || dirs.any(|dir| self.moved.contains(dir)))
    }
}

/// True if an update sets a mode, an owner, a group or an access list.
#[must_use]
pub fn changes_permissions(update: &Update) -> bool {
    match update {
        Update::SetAttrs(SetAttrs { set, .. }) => set.mode.or(set.uid).or(set.gid).is_some(),
        Update::SetXattr(set) => set.name == acl::ACCESS,
        Update::RemoveXattr(old) => old.name == acl::ACCESS,
        _ => false,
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
