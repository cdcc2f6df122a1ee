//! The differences between two snapshots, for people.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::PathBuf;

use futures::future::{try_join, try_join_all};

use super::changes::{CommonInode, TreeChanges};
use super::frozen::{FrozenTree, QUERIES_IN_FLIGHT};
use super::plan::BackupPlan;
use super::step::{Action, CopiedAttributes, Names, relative};
use super::walk::{TreeVisit, Walk};
use crate::ClientError;
use crate::types::objects::UPLOADS;
use crate::types::{Attr, Extent, FileKind, INLINE_LEN_MAX, InodeId, NamedInode};

/// One difference between two snapshots.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Difference {
    /// The path below the directory of the snapshots: the old one if it was removed, otherwise the new one.
    pub path: PathBuf,
    /// The kind of the inode.
    pub kind: FileKind,
    /// What has happened.
    pub change: Change,
}

impl Difference {
    /// S3 gateways remove abandoned uploads, in a copy of a bucket as in the original.
    #[must_use]
    #[macros::internal]
    pub fn is_housekeeping(&self) -> bool {
        self.change == Change::Removed && self.path.iter().any(|name| name == UPLOADS)
    }
}

/// What has happened to a path.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Change {
    /// Only the second snapshot has it.
    Added,
    /// Only the first snapshot has it.
    Removed,
    /// It had this path before. The entries of a renamed directory are not listed.
    Renamed(PathBuf),
    /// Its contents or attributes differ. The entries and times of a directory do not count.
    Modified,
}

/// The differences, sorted by path. A file that was replaced by an equal clone, as in a rollback, is none.
pub(super) async fn diff(old: &FrozenTree, new: &FrozenTree) -> Result<Vec<Difference>, ClientError> {
    let TreeChanges { lost, gained, kept } = TreeChanges::between(old, new).await?;
    let mut removed = BTreeMap::new();
    let mut moved = HashMap::new();
    let mut all = Vec::new();
    let mut note = |path: &Names, seen: &NamedInode, change| {
        all.push(Difference { path: relative(path), kind: seen.attr.kind, change });
    };
    for (path, seen) in lost {
        let mut walk = Walk::new(old, path, seen);
        while let Some(visit) = walk.next().await? {
            let TreeVisit::Entry(path, seen) = visit else { continue };
            removed.insert(path.clone(), seen.clone());
            if kept.contains_key(&seen.attr.inode) {
                moved.insert(seen.attr.inode, path);
            } else if seen.attr.kind == FileKind::Dir {
                walk.enter(path, seen).await?;
            }
        }
    }
    let mut added = Vec::new();
    for (path, seen) in gained {
        let mut walk = Walk::new(new, path, seen);
        while let Some(visit) = walk.next().await? {
            let TreeVisit::Entry(path, seen) = visit else { continue };
            let inode = seen.attr.inode;
            if kept.contains_key(&inode) && removed.get(&path).is_some_and(|old| old.attr.inode == inode) {
                removed.remove(&path);
            } else if let Some(from) = moved.remove(&inode)
                && removed.remove(&from).is_some()
            {
                note(&path, &seen, Change::Renamed(relative(&from)));
            } else {
                added.push((path.clone(), seen.clone()));
                if seen.attr.kind == FileKind::Dir {
                    walk.enter(path, seen).await?;
                }
            }
        }
    }
    let mut pairs = Vec::from_iter(kept.into_values());
    for (path, new) in added {
        match removed.remove(&path) {
            Some(old) => pairs.push(CommonInode { path, old, new }),
            None => note(&path, &new, Change::Added),
        }
    }
    removed.iter().for_each(|(path, old)| note(path, old, Change::Removed));
    for pairs in pairs.chunks(QUERIES_IN_FLIGHT) {
        let verdicts = try_join_all(pairs.iter().map(|pair| is_modified(old, new, pair))).await?;
        for (pair, _) in pairs.iter().zip(verdicts).filter(|(_, is_modified)| *is_modified) {
            note(&pair.path, &pair.new, Change::Modified);
        }
    }
    all.sort_by(|a, b| a.path.cmp(&b.path));
    all.dedup();
    Ok(all)
}

/// The path of some difference that concerns none of the `expected` inodes.
pub(super) async fn unexpected_change(
    old: &FrozenTree,
    new: &FrozenTree,
    expected: &BTreeSet<InodeId>,
) -> Result<Option<PathBuf>, ClientError> {
    let TreeChanges { lost, gained, kept } = TreeChanges::between(old, new).await?;
    // The removal of an expected directory also removes the hard links in that directory. Skip those links.
    let gone = lost.iter().filter(|(_, seen)| !kept.contains_key(&seen.attr.inode));
    if let Some((path, _)) = gone.chain(&gained).find(|(_, seen)| !expected.contains(&seen.attr.inode)) {
        return Ok(Some(relative(path)));
    }
    for (inode, pair) in &kept {
        if !expected.contains(inode) && is_modified(old, new, pair).await? {
            return Ok(Some(relative(&pair.path)));
        }
    }
    Ok(None)
}

async fn is_modified(old: &FrozenTree, new: &FrozenTree, pair: &CommonInode) -> Result<bool, ClientError> {
    let was = &pair.old.attr;
    let is = &pair.new.attr;
    let facts = |attr: &Attr| {
        let links = (was.inode != is.inode).then_some(attr.nlink);
        (attr.kind != FileKind::Dir).then_some((attr.kind, attr.rdev, attr.size, attr.mtime, links))
    };
    let rights = |set: CopiedAttributes| (set.mode, set.uid, set.gid, set.xattrs);
    if facts(was) != facts(is)
        || rights(old.attributes(&pair.old).await?) != rights(new.attributes(&pair.new).await?)
        || old.notes(&pair.old).await? != new.notes(&pair.new).await?
    {
        return Ok(true);
    }
    if is.kind == FileKind::Symlink {
        return Ok(old.read_link(was.inode).await? != new.read_link(is.inode).await?);
    }
    // A program may have set the old time again after a write.
    let plan = BackupPlan::new(Some(old.clone()), new.clone());
    let mut next = Some(0);
    while let Some(from) = next {
        let (actions, later) = plan.window(Some(was), is, from).await?;
        for (action, extents) in actions {
            if !matches!(action, Action::Write(_)) || !are_repacked(old, new, pair, extents).await? {
                return Ok(true);
            }
        }
        next = later;
    }
    Ok(false)
}

/// True if packing has only moved the bytes of these extents of the new file.
async fn are_repacked(
    old: &FrozenTree,
    new: &FrozenTree,
    pair: &CommonInode,
    extents: Vec<Extent>,
) -> Result<bool, ClientError> {
    let was = pair.old.attr.inode;
    let is = pair.new.attr.inode;
    if extents.iter().any(|extent| extent.end() > INLINE_LEN_MAX as u64) {
        return Ok(false);
    }
    for extent in extents {
        let (before, _) = old.extents(was, extent.offset..extent.end(), extent.end()).await?;
        match Box::pin(try_join(old.read_extents(was, &before), new.read_extents(is, &[extent]))).await {
            Ok((before, now)) if before.concat() == now.concat() => {}
            Ok(_) | Err(ClientError::BlockLost { .. }) => return Ok(false),
            Err(error) => return Err(error),
        }
    }
    Ok(true)
}
