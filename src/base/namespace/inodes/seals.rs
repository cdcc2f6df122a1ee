//! Finds the seal that covers an inode.
//!
//! A seal covers its bucket, all below it except the directory of uploads, and the nameless versions.
//! Holds: a sealed file has one name, so its `parent` leads to the bucket. Without any seal, a look costs one
//! cached read.
//! Not here: what a seal refuses, and how it begins and ends (`versions`).

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{backrefs, mirror_seals};
use crate::namespace::store::keys::{self, Range};
use crate::namespace::store::records::{Inode, read};
use crate::namespace::store::seal_records::{ALLOWANCES, Allowances, SEALS, Seals};
use crate::namespace::store::version_records::{self, BUCKET};
use crate::namespace::store::view::page;
use crate::namespace::{Txn, View, ViewError};
use crate::types::objects::{DEPTH_MAX, UPLOADS};
use crate::types::seals::SealInfo;
use crate::types::{InodeId, Name, ROOT_INODE};

/// Climbs the directories of a run.
pub(in crate::namespace) struct SealTree<'t, 'v>(pub(in crate::namespace) &'t mut Txn<'v>);

impl Seals {
    pub(in crate::namespace) const fn is_empty(&self) -> bool {
        self.bucket_count == 0 && self.sealing.is_none()
    }

    pub(in crate::namespace) fn is_sealing(&self, dir: InodeId) -> bool {
        self.sealing.is_some_and(|sealing| sealing.dir == dir)
    }
}

impl SealTree<'_, '_> {
    fn view(&self) -> &dyn View {
        &self.0.records
    }

    /// `None` unless the inode has a name, or is the root.
    fn linked(&mut self, id: InodeId) -> Result<Option<&Inode>, ViewError> {
        Ok(self.0.any_inode(id)?.filter(|inode| inode.nlink > 0))
    }

    /// `None` for the root, and for an inode without a name.
    fn parent(&mut self, id: InodeId) -> Result<Option<InodeId>, ViewError> {
        Ok(if id == ROOT_INODE { None } else { self.linked(id)?.map(|inode| inode.parent) })
    }

    fn name(&mut self, id: InodeId) -> Result<Option<Name>, ViewError> {
        let Some(inode) = self.linked(id)?.cloned() else { return Ok(None) };
        backrefs::name_of(self.view(), id, &inode)
    }

    /// The names from below `top` down to `id`.
    pub(in crate::namespace) fn path(&mut self, top: InodeId, mut id: InodeId) -> Result<Bytes, ViewError> {
        let mut names = Vec::new();
        while id != top
            && let Some(parent) = self.parent(id)?
        {
            names.extend(self.name(id)?);
            id = parent;
        }
        Ok(Vec::from_iter(names.iter().rev().map(Name::as_bytes)).join(&b'/').into())
    }

    /// These inodes, and all directories above them.
    pub(in crate::namespace) fn with_all_above(
        &mut self,
        mut next: Vec<InodeId>,
    ) -> Result<BTreeSet<InodeId>, ViewError> {
        let mut all = BTreeSet::new();
        while let Some(id) = next.pop() {
            if all.insert(id) {
                next.extend(self.parent(id)?);
            }
        }
        Ok(all)
    }

    /// The record of all seals, without a sealing that is void.
    pub(in crate::namespace) fn seals(&mut self) -> Result<Seals, ViewError> {
        let mut seals = read::<Seals>(self.view(), SEALS)?.unwrap_or_default();
        if let Some(sealing) = seals.sealing
            && (self.0.founded()?.newest > sealing.until
                || self.view().get(&keys::session(sealing.session))?.is_none())
        {
            seals.sealing = None;
        }
        Ok(seals)
    }

    /// True if `dir` is a bucket that is sealed, or being sealed.
    pub(in crate::namespace) fn is_bucket(&self, seals: &Seals, dir: InodeId) -> Result<bool, ViewError> {
        Ok(seals.is_sealing(dir) || self.view().get(&version_records::key(BUCKET, dir))?.is_some())
    }

    /// The bucket whose seal covers an inode.
    pub(in crate::namespace) fn bucket_of(
        &mut self,
        seals: &Seals,
        mut id: InodeId,
    ) -> Result<Option<InodeId>, ViewError> {
        if seals.is_empty() {
            return Ok(None);
        }
        let Some(is_dir) = self.linked(id)?.map(Inode::is_dir) else {
            return Ok(version_records::versioned(self.view(), id)?.map(|version| version.key.bucket));
        };
        if is_dir && self.is_bucket(seals, id)? {
            return Ok(Some(id));
        }
        // No bucket with a deeper tree is sealed.
        for _ in 0..DEPTH_MAX {
            let Some(parent) = self.parent(id)? else { break };
            if self.is_bucket(seals, parent)? {
                return Ok((!self.name(id)?.as_ref().is_some_and(is_uploads)).then_some(parent));
            }
            id = parent;
        }
        Ok(None)
    }

    /// The bucket or the end of a mirror whose seal covers an inode.
    fn top_of_any_seal(&mut self, seals: &Seals, id: InodeId) -> Result<Option<InodeId>, ViewError> {
        match self.bucket_of(seals, id)? {
            None => mirror_seals::covering(self.0, id),
            bucket => Ok(bucket),
        }
    }

    /// True if the seal of a bucket covers the inode.
    pub(in crate::namespace) fn is_sealed(&mut self, id: InodeId) -> Result<bool, ViewError> {
        let seals = self.seals()?;
        Ok(self.bucket_of(&seals, id)?.is_some())
    }

    /// True if a seal begins at or below `dir`.
    pub(in crate::namespace) fn has_below(&mut self, seals: &Seals, dir: InodeId) -> Result<bool, ViewError> {
        let records = page(self.view(), &Range::prefix(&[keys::VERSIONS, BUCKET]), usize::MAX)?;
        let sealed = records.iter().filter_map(|(key, _)| keys::first(&key[1..])).map(InodeId);
        let buckets = sealed.chain(seals.sealing.map(|sealing| sealing.dir)).collect();
        Ok(self.with_all_above(buckets)?.contains(&dir))
    }

    /// The directories with an allowance that have not been removed.
    pub(in crate::namespace) fn allowances(&mut self) -> Result<BTreeSet<InodeId>, ViewError> {
        let mut living = BTreeSet::new();
        for dir in read::<Allowances>(self.view(), ALLOWANCES)?.unwrap_or_default().0 {
            living.extend(self.linked(dir)?.map(|_| dir));
        }
        Ok(living)
    }
}

pub(in crate::namespace) fn is_uploads(name: &Name) -> bool {
    name.as_bytes() == UPLOADS.as_bytes()
}

/// The answer to `Query::Seal`.
pub(in crate::namespace) fn info(
    view: &dyn View,
    id: InodeId,
    or_below: bool,
) -> Result<SealInfo, ViewError> {
    let mut txn = Txn::new(view);
    let mut tree = SealTree(&mut txn);
    let seals = tree.seals()?;
    if seals.is_empty() && mirror_seals::all(view)?.0.is_empty() {
        return Ok(SealInfo::default());
    }
    let bucket = match tree.top_of_any_seal(&seals, id)? {
        // Only the root has no name.
        Some(top) => tree.name(top)?.or_else(|| Name::new("root").ok()),
        None => None,
    };
    let free_dir = match tree.linked(id)?.map(|inode| if inode.is_dir() { id } else { inode.parent }) {
        Some(dir) if tree.top_of_any_seal(&seals, dir)?.is_none() => Some(dir),
        _ => None,
    };
    let mirrors = Vec::from_iter(mirror_seals::all(view)?.0.into_keys());
    let has_below = or_below && (tree.has_below(&seals, id)? || tree.with_all_above(mirrors)?.contains(&id));
    let sealing = seals.sealing.map(|sealing| sealing.epoch);
    Ok(SealInfo { has_seals: true, sealing, bucket, free_dir, has_below })
}

/// The paths of the directories with an allowance, sorted.
pub(in crate::namespace) fn allowed_paths(view: &dyn View) -> Result<Vec<String>, ViewError> {
    let mut txn = Txn::new(view);
    let mut tree = SealTree(&mut txn);
    let mut paths = Vec::new();
    for dir in tree.allowances()? {
        paths.push(format!("/{}", String::from_utf8_lossy(&tree.path(ROOT_INODE, dir)?)));
    }
    paths.sort();
    Ok(paths)
}
