//! Finds the policy that applies to a file or directory.
//!
//! A directory inherits each value from the nearest directory above that sets it. A file follows the policy
//! of the directory in its field `parent`.
//!
//! That field is [`NO_DIR`] in files that were made before format level 3. At that level it also becomes
//! `NO_DIR` when a file has several names and one of them moves or is removed. The rewriter lets the
//! directory with the safest policy adopt such files, and all that have several names.
//!
//! Holds: a file with names follows a directory that contains one. A noncurrent version follows the
//! deepest directory of its key that exists, since no removal of keys takes a directory that has a policy.
//! A file in the trash follows the directory of its item, which for a version is not its `parent`.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use super::lookup::inode_of;
use super::trashed::TrashedInode;
use crate::namespace::dentry::{self, HashRule};
use crate::namespace::store::records::{Inode, Record, Superblock, read, records};
use crate::namespace::store::view::{corrupt, scan};
use crate::namespace::store::{keys, version_records};
use crate::namespace::{Txn, View, ViewError};
use crate::types::object_versions::ObjectKey;
use crate::types::{
    Erasure, FileKind, InodeId, Layout, Policy, ROOT_INODE, StorageClass, StoragePolicy, StoragePolicyOf,
};

/// The `parent` of a file whose directory is not known.
pub(in crate::namespace) const NO_DIR: InodeId = InodeId(0);
/// Longest path to the root. Only a damaged state, in which directories form a cycle, has a longer one.
const DEPTH_MAX: usize = 1 << 24;

records! { Policy = "policy"; }

/// The policy of an inode. An inode that is missing, or whose directory is unknown, inherits from the root.
///
/// # Errors
/// When the view cannot be read.
pub fn policy_of(view: &dyn View, id: InodeId) -> Result<StoragePolicyOf, ViewError> {
    let mut policies = Policies::new(view)?;
    let inherited = match inode_of(view, id)? {
        _ if id == ROOT_INODE => StoragePolicy::default(),
        Some(inode) => policies.inherited_by(id, &inode)?.unwrap_or(policies.root),
        None => policies.root,
    };
    Ok(StoragePolicyOf { own: own(view, id)?, inherited, is_uniform: policies.is_uniform })
}

/// The policies that apply in some directory, each once.
pub fn policies_in_use(view: &dyn View) -> Result<Vec<StoragePolicy>, ViewError> {
    let mut policies = Policies::new(view)?;
    let mut dirs = Vec::new();
    scan(view, &keys::all_policies(), |key, _| {
        dirs.extend(keys::first(key).map(InodeId));
        Ok(ControlFlow::Continue(()))
    })?;
    let mut all = vec![policies.root];
    for dir in dirs {
        if let Some(policy) = policies.of_dir(dir)?.filter(|policy| !all.contains(policy)) {
            all.push(policy);
        }
    }
    Ok(all)
}

pub(in crate::namespace) fn own(view: &dyn View, dir: InodeId) -> Result<StoragePolicy, ViewError> {
    Ok(StoragePolicy {
        policy: read(view, &keys::policy(dir))?.unwrap_or_default(),
        tier: read(view, &keys::tier(dir))?,
    })
}

/// The policy that applies in `dir`. `parent_of` gives a directory's parent and the directory's own policy.
/// Returns `None` if the chain of parents does not reach the root.
fn walk_up(
    mut dir: InodeId,
    mut parent_of: impl FnMut(InodeId) -> Result<Option<(InodeId, StoragePolicy)>, ViewError>,
) -> Result<Option<StoragePolicy>, ViewError> {
    let mut policy = StoragePolicy::default();
    for _ in 0..DEPTH_MAX {
        let Some((parent, own)) = parent_of(dir)? else { return Ok(None) };
        policy = policy.or(own);
        if parent == dir {
            return Ok((dir == ROOT_INODE).then_some(policy));
        }
        dir = parent;
    }
    Err(corrupt(format!("directory {dir} is not below the root")))
}

/// The policy that applies in `dir` at this point of a run.
pub(in crate::namespace) fn of_dir_in(
    txn: &mut Txn<'_>,
    dir: InodeId,
) -> Result<Option<StoragePolicy>, ViewError> {
    walk_up(dir, |dir| {
        let own = own(&txn.records, dir)?;
        Ok(txn.any_inode(dir)?.map(|inode| (inode.parent, own)))
    })
}

/// How many of its servers a block of `class` can lose and still be read.
pub(in crate::namespace) fn losses_max(class: StorageClass, cluster: Layout) -> usize {
    usize::from(class.width().unwrap_or(cluster.replica_count)).saturating_sub(class.needed())
}

/// Ranks a policy by how many data servers may be lost without loss of data. The first number holds for every
/// file, cold or not. The second number holds for a file that is not cold yet; it breaks ties.
pub(in crate::namespace) fn safety(policy: Policy, cluster: Layout) -> (usize, usize) {
    let warm = losses_max(policy.class(), cluster);
    match policy.erasure {
        Some(Erasure::On { class, .. }) => (warm.min(losses_max(class, cluster)), warm),
        _ => (warm, warm),
    }
}

/// Looks up policies in one view, once for each directory.
pub(in crate::namespace) struct Policies<'v> {
    view: &'v dyn View,
    pub(in crate::namespace) cluster: Layout,
    /// No directory but the root has a policy.
    pub(in crate::namespace) is_uniform: bool,
    root: StoragePolicy,
    known: BTreeMap<InodeId, Option<StoragePolicy>>,
}

impl<'v> Policies<'v> {
    pub(in crate::namespace) fn new(view: &'v dyn View) -> Result<Self, ViewError> {
        let mut is_uniform = true;
        scan(view, &keys::all_policies().behind(&keys::tier(ROOT_INODE)), |_, _| {
            is_uniform = false;
            Ok(ControlFlow::Break(()))
        })?;
        let cluster = read::<Superblock>(view, keys::SUPERBLOCK)?.map(|s| s.layout).unwrap_or_default();
        Ok(Self { view, cluster, is_uniform, root: own(view, ROOT_INODE)?, known: BTreeMap::new() })
    }

    /// The policy of the directory that an inode follows; none if that directory is missing.
    pub(in crate::namespace) fn inherited_by(
        &mut self,
        id: InodeId,
        inode: &Inode,
    ) -> Result<Option<StoragePolicy>, ViewError> {
        if inode.nlink > 0 || self.is_uniform {
            return self.of_dir(inode.parent);
        }
        if let Some(version) = version_records::versioned(self.view, id)? {
            let dir = deepest_dir(self.view, &version.key)?;
            return self.of_dir(dir);
        }
        if let Some(trashed) = TrashedInode::of(self.view, id)?
            && let Some(policy) = self.of_dir(trashed.newest.dir)?
        {
            return Ok(Some(policy));
        }
        self.of_dir(inode.parent)
    }

    /// The policy that applies in `dir`; none if that depends on a directory that is missing.
    pub(in crate::namespace) fn of_dir(&mut self, dir: InodeId) -> Result<Option<StoragePolicy>, ViewError> {
        if self.is_uniform {
            return Ok(Some(self.root));
        }
        if let Some(known) = self.known.get(&dir) {
            return Ok(*known);
        }
        let policy = walk_up(dir, |dir| {
            let parent = inode_of(self.view, dir)?.map(|inode: Inode| inode.parent);
            Ok(parent.zip(Some(own(self.view, dir)?)))
        })?;
        self.known.insert(dir, policy);
        Ok(policy)
    }
}

/// The last of the directories above a key that exists.
fn deepest_dir(view: &dyn View, key: &ObjectKey) -> Result<InodeId, ViewError> {
    let superblock = read::<Superblock>(view, keys::SUPERBLOCK)?;
    let rule = HashRule::of(&superblock.ok_or_else(|| corrupt("the superblock is missing".into()))?);
    let mut names = key.names().map_err(|_| corrupt(format!("{key:?} is no valid key")))?;
    names.pop();
    let mut dir = key.bucket;
    for name in &names {
        match dentry::find(view, rule, dir, name)? {
            Some((_, entry)) if entry.kind == FileKind::Dir => dir = entry.inode,
            _ => break,
        }
    }
    Ok(dir)
}
