//! Free orphans that no session holds, in bounded steps.

use std::ops::ControlFlow;

use crate::namespace::contents::extents::{self, Edit};
use crate::namespace::holders::inode_lists;
use crate::namespace::inodes::lookup::inode_of;
use crate::namespace::store::keys;
use crate::namespace::store::records::{Orphan, read};
use crate::namespace::store::view::scan;
use crate::namespace::txn::Step;
use crate::namespace::{Op, Txn, View, ViewError, delegations, edits, space};
use crate::types::{ExtentSource, InodeId, PAGE_LEN, UpdateReply};

/// True if an inode is gone, or partly freed. One that a holder may have yet to send is not.
///
/// # Errors
/// When the view cannot be read.
pub fn is_freed(view: &dyn View, id: InodeId) -> Result<bool, ViewError> {
    Ok(match inode_of(view, id)? {
        Some(inode) => inode.freeing,
        None => delegations::delegation_on(view, id)?.is_none(),
    })
}

/// True if an inode is in the table of orphans.
///
/// # Errors
/// When the view cannot be read.
pub fn is_orphan(view: &dyn View, id: InodeId) -> Result<bool, ViewError> {
    Ok(view.get(&keys::orphan(id))?.is_some())
}

/// Frees as much as one command may: the extents first, then the inode and its other records. A partly freed
/// orphan is marked, and nobody can use it any more.
pub(crate) fn free(txn: &mut Txn<'_>, inodes: &[InodeId]) -> Step<UpdateReply> {
    let mut budget = Op::FREE_EXTENTS_MAX;
    for id in inodes {
        if budget == 0 {
            break;
        }
        free_one(txn, *id, &mut budget)?;
    }
    Ok(UpdateReply::Done)
}

/// Like [`free`], but keeps the blocks out of the reclaim queue.
pub(super) fn forget(txn: &mut Txn<'_>, inodes: &[InodeId]) -> Step<UpdateReply> {
    let mut budget = Op::FREE_EXTENTS_MAX;
    for id in inodes {
        if budget == 0 {
            break;
        }
        let (freed, _) = extents::touching(&txn.records, *id, 0, u64::MAX, budget)?;
        free_one(txn, *id, &mut budget)?;
        for extent in freed {
            if let ExtentSource::Block { block, .. } = extent.source {
                txn.records.delete(&keys::reclaim(block.id))?;
            }
        }
    }
    Ok(UpdateReply::Done)
}

fn free_one(txn: &mut Txn<'_>, id: InodeId, budget: &mut usize) -> Result<(), ViewError> {
    let key = keys::orphan(id);
    let Some(orphan) = read::<Orphan>(&txn.records, &key)? else { return Ok(()) };
    if space::is_in_trash(&txn.records, id)? {
        return space::closed_in_trash(txn, id);
    }
    if edits::is_locked(&txn.records, id)? {
        return Ok(());
    }
    super::lock::inode_freed(txn, id)?;
    super::lapsed_claims::inode_freed(txn, id)?;
    // If the removal uses up the whole budget, it is unknown whether extents are left. The orphan then stays,
    // and the next command frees the rest, if there is any.
    let mut edit = Edit::new(&txn.records, id);
    let mut freed = edit.remove_some(*budget)?;
    let used = edit.write_counts()?;
    let surcharge = long_xattr_pages(&txn.records, id)?;
    for range in [keys::xattrs(id), keys::dentries(id)] {
        freed += txn.records.delete_range(&range, *budget - freed)?;
    }
    let superblock = txn.founded()?;
    superblock.used = used.of_all(superblock.used);
    if freed < *budget {
        txn.records.delete(&key)?;
        let inode = txn.named(id)?;
        inode_lists::inode_freed(&txn.records, id, &inode)?;
        txn.remove_inode(id)?;
    } else {
        txn.records.put(&key, &Orphan { freeing: true, ..orphan })?;
        txn.with_inode(id, |inode| {
            inode.used = used.of(inode.used);
            inode.freeing = true;
        })?;
    }
    *budget = budget.saturating_sub(freed + surcharge);
    Ok(())
}

/// The whole pages in the extended attributes of an inode. A command holds what it deletes in memory, so
/// each page costs as much budget as a record. No value fills a page below format level 7.
fn long_xattr_pages(view: &dyn View, id: InodeId) -> Result<usize, ViewError> {
    let mut pages = 0;
    scan(view, &keys::xattrs(id), |_, record| {
        pages += record.len() / PAGE_LEN as usize;
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(pages)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::ops::fixture::{Bench, name};
    use crate::namespace::{check, orphans, superblock};
    use crate::types::{
        Extent, ExtentSource, FsError, Level, Publish, ROOT_INODE, SetXattr, Unlink, Update, XattrMode,
    };

    #[test]
    fn a_large_orphan_is_freed_in_steps_and_cannot_be_used_meanwhile() {
        let mut bench = Bench::new();
        let inode = bench.make_file("a");
        let name_of = bytes::Bytes::from_static(b"user.a");
        let xattr = SetXattr { inode, name: name_of.clone(), value: name_of, mode: XattrMode::Any };
        assert!(bench.update(Update::SetXattr(xattr)).is_ok());
        let zero = |i: u64| Extent { offset: i * 10, len: 5, source: ExtentSource::Zero };
        let extents = (0..2000).map(zero).collect();
        let publish = Publish { inode, extents, grow_to: None, append: false, mtime: None };
        assert!(bench.update(Update::Publish(publish.clone())).is_ok());
        let free = Op::FreeOrphans(vec![inode]);
        assert!(bench.command(free.clone()).is_ok());
        assert_eq!(bench.bytes(inode).len(), 19_995, "it is no orphan yet");
        assert!(
            bench.update(Update::Unlink(Unlink { parent: ROOT_INODE, name: name("a"), dir: false })).is_ok()
        );
        assert!(bench.update(Update::Publish(publish.clone())).is_ok(), "a handle still writes");

        assert!(bench.command(free.clone()).is_ok());
        assert!(orphans(&bench.view, None, 9).unwrap()[0].freeing);
        assert_eq!(bench.update(Update::Publish(publish)), Err(FsError::Stale));
        assert_eq!(check(&bench.view).unwrap(), Vec::<String>::new());
        assert!(bench.command(free).is_ok());
        assert!(orphans(&bench.view, None, 9).unwrap().is_empty());
        let left = superblock(&bench.view).unwrap().unwrap();
        assert_eq!((left.inode_count, left.used), (1, 0));
        assert_eq!(check(&bench.view).unwrap(), Vec::<String>::new());
    }

    #[test]
    fn one_command_frees_a_few_megabytes_of_long_attributes() {
        let mut bench = Bench::new();
        bench.command(Op::RaiseLevel(Level::LONG_XATTRS)).unwrap();
        let mut inodes = Vec::new();
        for _ in 0..70 {
            let inode = bench.make_file("a");
            let value = vec![7; 64 << 10].into();
            let set = SetXattr { inode, name: "user.a".into(), value, mode: XattrMode::Any };
            bench.update(Update::SetXattr(set)).unwrap();
            bench.update(Update::Unlink(Unlink { parent: ROOT_INODE, name: name("a"), dir: false })).unwrap();
            inodes.push(inode);
        }
        for left in [9, 0] {
            bench.command(Op::FreeOrphans(inodes.clone())).unwrap();
            assert_eq!(orphans(&bench.view, None, 99).unwrap().len(), left);
        }
    }
}
