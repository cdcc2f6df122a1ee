//! Checks each inode against its dentries, its orphan record and its extended attributes.

use super::dentries::{self, DentryLink};
use super::tree::CheckedTree;
use super::{each_inode, exists, one, subject};
use crate::namespace::bounded_check::{Checker, hold};
use crate::namespace::dentry::HashRule;
use crate::namespace::holders::inode_lists;
use crate::namespace::inodes::backrefs;
use crate::namespace::ops::xattr_record::XATTR_COUNT_MAX;
use crate::namespace::store::records::{DirSlot, Inode, Orphan, Record, Superblock, read};
use crate::namespace::store::{keys, version_records};
use crate::namespace::{ViewError, space};
use crate::types::sorter::Sorted;
use crate::types::{FileKind, InodeId, ROOT_INODE};

pub(super) fn verify(check: &Checker<'_>, superblock: &Superblock) -> Result<(), ViewError> {
    hold!(check, exists(check, ROOT_INODE)?, "the root is missing");
    let links = dentries::verify(check, HashRule::of(superblock))?;
    let mut names = Names { check, links, backrefs: backrefs::Verifier::new(check)? };
    let mut tree = CheckedTree::new(check);
    let mut count = 0;
    let mut last = None;
    let held = inode_lists::Verifier::new(check)?;
    each_inode(check, |id, inode| {
        count += 1;
        last = Some(id);
        let (links, parent) = names.of(id, inode)?;
        if inode.is_dir() {
            tree.add(id, inode.parent, links > 0 && !inode.freeing)?;
        }
        match inode.nlink {
            _ if inode.freeing => {}
            _ if inode.is_dir() => directory(check, id, inode, links, parent)?,
            nlink => {
                hold!(check, u64::from(nlink) == links, "inode {id} has {links} dentries and nlink {nlink}")
            }
        }
        orphan(check, id, inode)?;
        held.inode(check, id, inode)?;
        xattrs(check, id, inode)
    })?;
    names.finish()?;
    tree.verify(check)?;
    let said = superblock.inode_count;
    hold!(check, said == count, "the superblock counts {said} inodes, but there are {count}");
    if let Some(id) = last {
        hold!(check, id < superblock.next_inode, "inode {id} has an id above the counter");
    }
    check.each(&keys::all_orphans(), |key, value| {
        let id = Orphan::decode(value).and(subject(key))?;
        hold!(check, exists(check, id)?, "orphan {id} has no inode");
        Ok(())
    })?;
    check.each(&keys::all_xattrs(), |key, _| {
        let id = InodeId(one(key)?);
        hold!(check, exists(check, id)?, "an extended attribute belongs to inode {id}, which is missing");
        Ok(())
    })
}

/// The dentries in the order of their inodes.
struct Names<'c> {
    check: &'c Checker<'c>,
    links: Sorted<InodeId, DentryLink>,
    backrefs: backrefs::Verifier<'c>,
}

impl Names<'_> {
    /// The number of dentries that lead to the next inode, and the directory of one of them.
    fn of(&mut self, id: InodeId, inode: &Inode) -> Result<(u64, Option<InodeId>), ViewError> {
        self.dangling(Some(id))?;
        let mut count = 0;
        let mut parent = None;
        let mut own = backrefs::ExpectedNames::of(inode);
        while let Some((_, link)) = self.links.pop_if(|next| *next == id)? {
            self.backrefs.name(id, (link.dir, link.cookie), &mut own)?;
            let Some(kind) = link.kind else { continue };
            count += 1;
            parent = Some(link.dir);
            if kind != inode.kind {
                link.report(self.check, &format!("has another kind than inode {id}"))?;
            }
        }
        self.backrefs.unmet(id, own)?;
        Ok((count, parent))
    }

    /// Reports the dentries that come before those of the inode `next`.
    fn dangling(&mut self, next: Option<InodeId>) -> Result<(), ViewError> {
        while let Some((id, link)) = self.links.pop_if(|id| next.is_none_or(|next| *id < next))? {
            self.backrefs.name(id, (link.dir, link.cookie), &mut backrefs::ExpectedNames::default())?;
            link.report(self.check, &format!("names inode {id}, which is missing"))?;
        }
        Ok(())
    }

    fn finish(mut self) -> Result<(), ViewError> {
        self.dangling(None)?;
        self.backrefs.finish()
    }
}

fn directory(
    check: &Checker<'_>,
    id: InodeId,
    inode: &Inode,
    links: u64,
    parent: Option<InodeId>,
) -> Result<(), ViewError> {
    let mut entries = 0;
    let mut subdirs = 0;
    check.each(&keys::dentries(id), |_, slot| {
        if let Some(entry) = DirSlot::decode(slot)?.entry {
            entries += 1;
            subdirs += u64::from(entry.kind == FileKind::Dir);
        }
        Ok(())
    })?;
    let is_root = id == ROOT_INODE;
    let said = u64::from(inode.nlink);
    let nlink = if links == 0 && !is_root { 0 } else { 2 + subdirs };
    hold!(check, said == nlink, "directory {id} has nlink {said} instead of {nlink}");
    hold!(check, inode.size == entries, "directory {id} has {entries} dentries and size {}", inode.size);
    hold!(check, links == u64::from(!is_root) || nlink == 0, "directory {id} has {links} dentries");
    hold!(check, nlink > 0 || entries == 0, "removed directory {id} is not empty");
    if let Some(parent) = parent.filter(|parent| *parent != inode.parent) {
        check.report(format_args!("directory {id} is in {parent}, but names {} as its parent", inode.parent));
    }
    Ok(())
}

fn orphan(check: &Checker<'_>, id: InodeId, inode: &Inode) -> Result<(), ViewError> {
    let orphan = read::<Orphan>(check.view, &keys::orphan(id))?;
    // A file in the trash has the record only while it counts in a quota.
    let is_orphan = inode.nlink == 0
        && version_records::versioned(check.view, id)?.is_none()
        && (orphan.is_some() || !space::is_in_trash(check.view, id)?);
    let nlink = inode.nlink;
    let article = if is_orphan { "no" } else { "an" };
    hold!(check, orphan.is_some() == is_orphan, "inode {id} has nlink {nlink} and {article} orphan record");
    let agrees = orphan.is_some_and(|orphan| orphan.freeing) == inode.freeing;
    hold!(check, agrees, "inode {id} and its orphan record contradict each other: is it being freed?");
    Ok(())
}

fn xattrs(check: &Checker<'_>, id: InodeId, inode: &Inode) -> Result<(), ViewError> {
    let said = u64::from(inode.xattr_count);
    let mut count = 0;
    check.each(&keys::xattrs(id), |_, _| {
        count += 1;
        Ok(())
    })?;
    let is_exact = inode.freeing || said == count;
    let is_allowed = count <= u64::from(XATTR_COUNT_MAX);
    hold!(check, is_exact, "inode {id} counts {said} extended attributes, but has {count}");
    hold!(check, is_allowed, "inode {id} has {count} extended attributes, which is too many");
    let possible = inode.acl.as_ref().is_none_or(|acl| acl.is_possible() && inode.kind != FileKind::Symlink);
    hold!(check, possible, "the access control list of inode {id} is not valid");
    Ok(())
}
