//! Move a dentry.
//!
//! The checks come in the order of Linux (`do_renameat2`, then `vfs_rename`), because the order decides which
//! errno a program gets.

use super::make::born;
use super::parent::parent_after_move;
use super::unlink::drop_dentry;
use crate::namespace::command::Caller;
use crate::namespace::inodes::{access, object_notes};
use crate::namespace::store::records::{DentryRecord, Inode};
use crate::namespace::store::view::corrupt;
use crate::namespace::txn::Step;
use crate::namespace::{Txn, ViewError, dentry};
use crate::types::objects::Note;
use crate::types::{Access, Cookie, FileKind, FsError, InodeId, ROOT_INODE, Rename, RenameMode, UpdateReply};

/// A dentry, its cookie, and the inode to which it leads.
struct End {
    cookie: Cookie,
    entry: DentryRecord,
    inode: Inode,
}

/// Moves a dentry, and leaves a whiteout under the old name if `whiteout` is true.
pub(crate) fn rename(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    rename: &Rename,
    whiteout: bool,
) -> Step<UpdateReply> {
    let cred = caller.rights;
    let from_parent = txn.dir(rename.from_parent)?;
    let to_parent = txn.dir(rename.to_parent)?;
    let moves = rename.from_parent != rename.to_parent;
    let exchange = rename.mode == RenameMode::Exchange;
    if exchange && whiteout {
        return Err(FsError::Invalid.into());
    }
    access::require(&from_parent, cred, Access::EXEC)?;
    access::require(&to_parent, cred, Access::EXEC)?;
    let from = end(txn, rename.from_parent, &rename.from_name)?.ok_or(FsError::NotFound)?;
    let to = end(txn, rename.to_parent, &rename.to_name)?;
    match &to {
        Some(_) if rename.mode == RenameMode::NoReplace => return Err(FsError::Exists.into()),
        None if exchange => return Err(FsError::NotFound.into()),
        _ => {}
    }
    if moves && from.inode.is_dir() && is_within(txn, rename.to_parent, from.entry.inode)? {
        return Err(FsError::Invalid.into());
    }
    if let Some(to) = &to
        && moves
        && to.inode.is_dir()
        && is_within(txn, rename.from_parent, to.entry.inode)?
    {
        return Err(if exchange { FsError::Invalid } else { FsError::NotEmpty }.into());
    }
    if to.as_ref().is_some_and(|to| to.entry.inode == from.entry.inode) {
        return Ok(UpdateReply::Removed(None));
    }

    access::require_remove(&from_parent, &from.inode, cred)?;
    match &to {
        None => access::require_change(&to_parent, cred)?,
        Some(to) => {
            access::require_remove(&to_parent, &to.inode, cred)?;
            match (from.inode.is_dir(), to.inode.is_dir()) {
                _ if exchange => {}
                (true, false) => return Err(FsError::NotDir.into()),
                (false, true) => return Err(FsError::IsDir.into()),
                _ => {}
            }
        }
    }
    // A move to another parent changes the directory itself: its `..` entry.
    if moves && from.inode.is_dir() {
        access::require(&from.inode, cred, Access::WRITE)?;
    }
    if let Some(to) = &to {
        if exchange && moves && to.inode.is_dir() {
            access::require(&to.inode, cred, Access::WRITE)?;
        }
        if !exchange && to.inode.is_dir() && to.inode.size > 0 {
            return Err(FsError::NotEmpty.into());
        }
    }
    let from_dir = u32::from(from.inode.is_dir());
    let to_dir = to.as_ref().map_or(0, |to| u32::from(to.inode.is_dir()));
    let gains = |dirs_in: u32, dirs_out: u32, parent: &Inode| {
        if moves && dirs_in > dirs_out && parent.nlink == u32::MAX {
            Err(FsError::TooManyLinks)
        } else {
            Ok(())
        }
    };
    gains(from_dir, to_dir, &to_parent)?;
    if exchange {
        gains(to_dir, from_dir, &from_parent)?;
    }

    if exchange {
        swap(txn, caller, rename, from, to)
    } else {
        replace(txn, caller, rename, whiteout, from, to)
    }
}

fn end(txn: &mut Txn<'_>, parent: InodeId, name: &crate::types::Name) -> Result<Option<End>, ViewError> {
    let Some((cookie, entry)) = txn.child(parent, name)? else { return Ok(None) };
    let inode = txn.named(entry.inode)?;
    Ok(Some(End { cookie, entry, inode }))
}

/// True if the directory `inside` is `outer` or lies below it.
fn is_within(txn: &mut Txn<'_>, inside: InodeId, outer: InodeId) -> Result<bool, ViewError> {
    let mut at = inside;
    while at != outer {
        if at == ROOT_INODE {
            return Ok(false);
        }
        let parent = txn.named(at)?.parent;
        if parent == at {
            return Err(corrupt(format!("directory {at} is its own parent")));
        }
        at = parent;
    }
    Ok(true)
}

fn replace(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    rename: &Rename,
    leaves_whiteout: bool,
    from: End,
    to: Option<End>,
) -> Step<UpdateReply> {
    let id = from.entry.inode;
    let dir = i32::from(from.inode.is_dir());
    let replaced_dir = to.as_ref().map_or(0, |to| i32::from(to.inode.is_dir()));
    if leaves_whiteout {
        let whiteout = whiteout(txn, caller, rename.from_parent)?;
        dentry::point(&txn.records, rename.from_parent, from.cookie, whiteout, FileKind::CharDev)?;
    } else {
        dentry::remove(&txn.records, rename.from_parent, from.cookie)?;
    }
    if let Some(to) = &to {
        // The target name exists. Reuse its dentry, so that the name keeps its place in listings.
        dentry::point(&txn.records, rename.to_parent, to.cookie, id, from.inode.kind)?;
    } else {
        let rule = txn.hash_rule()?;
        let entry = DentryRecord { name: rename.to_name.clone(), ..from.entry };
        dentry::insert(&txn.records, rule, rename.to_parent, entry)?;
    }
    txn.with_inode(rename.from_parent, |parent| {
        parent.modified(caller.at);
        parent.count_dentries(i64::from(leaves_whiteout) - 1, -dir)
    })??;
    txn.with_inode(rename.to_parent, |parent| {
        parent.modified(caller.at);
        parent.count_dentries(i64::from(to.is_none()), dir - replaced_dir)
    })??;
    arrive(txn, caller, id, &from.inode, rename.to_parent)?;
    Ok(UpdateReply::Removed(match to {
        Some(to) => Some(drop_dentry(txn, to.entry.inode, &to.inode, caller.at)?),
        None => None,
    }))
}

/// Updates an inode whose name has moved into `dir`.
fn arrive(txn: &mut Txn<'_>, caller: &Caller<'_>, id: InodeId, old: &Inode, dir: InodeId) -> Step<()> {
    if old.is_dir() {
        object_notes::remove(txn, id, Note::Settled)?;
    }
    let parent = parent_after_move(txn, old, dir)?;
    Ok(txn.with_inode(id, |inode| {
        inode.parent = parent;
        inode.changed(caller.at);
    })?)
}

/// Makes the inode of a whiteout in a directory: a character device 0:0 that nobody may open.
fn whiteout(txn: &mut Txn<'_>, caller: &Caller<'_>, parent: InodeId) -> Result<InodeId, ViewError> {
    let dir = txn.named(parent)?;
    let (_, inode) = born(txn, caller, parent, &dir, FileKind::CharDev, 0, 0)?;
    txn.new_inode(inode)
}

fn swap(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    rename: &Rename,
    from: End,
    to: Option<End>,
) -> Step<UpdateReply> {
    let to = to.ok_or(FsError::NotFound)?;
    dentry::point(&txn.records, rename.from_parent, from.cookie, to.entry.inode, to.inode.kind)?;
    dentry::point(&txn.records, rename.to_parent, to.cookie, from.entry.inode, from.inode.kind)?;
    for (parent, comes, goes) in
        [(rename.from_parent, &to.inode, &from.inode), (rename.to_parent, &from.inode, &to.inode)]
    {
        txn.with_inode(parent, |parent| {
            parent.modified(caller.at);
            parent.count_dentries(0, i32::from(comes.is_dir()) - i32::from(goes.is_dir()))
        })??;
    }
    for (end, parent) in [(&from, rename.to_parent), (&to, rename.from_parent)] {
        arrive(txn, caller, end.entry.inode, &end.inode, parent)?;
    }
    Ok(UpdateReply::Removed(None))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::ops::fixture::{Bench, name};
    use crate::types::{MakeNode, Update};

    fn dir(bench: &mut Bench, parent: InodeId, text: &str) -> InodeId {
        let make = MakeNode { parent, kind: FileKind::Dir, ..bench.file(text) };
        bench.made(make)
    }

    fn to(from: (InodeId, &str), to: (InodeId, &str), mode: RenameMode) -> Update {
        Update::Rename(Rename {
            from_parent: from.0,
            from_name: name(from.1),
            to_parent: to.0,
            to_name: name(to.1),
            mode,
        })
    }

    #[test]
    fn a_directory_cannot_go_below_itself() {
        let mut bench = Bench::new();
        let a = dir(&mut bench, ROOT_INODE, "a");
        let b = dir(&mut bench, a, "b");
        let into = |mode| to((ROOT_INODE, "a"), (b, "x"), mode);
        assert_eq!(bench.update(into(RenameMode::Replace)), Err(FsError::Invalid));
        let itself = to((ROOT_INODE, "a"), (a, "x"), RenameMode::Replace);
        assert_eq!(bench.update(itself), Err(FsError::Invalid));
        let above = to((a, "b"), (ROOT_INODE, "a"), RenameMode::Replace);
        assert_eq!(bench.update(above), Err(FsError::NotEmpty));
        let above = to((a, "b"), (ROOT_INODE, "a"), RenameMode::Exchange);
        assert_eq!(bench.update(above), Err(FsError::Invalid));
    }

    #[test]
    fn an_exchange_swaps_parents_and_link_counts() {
        let mut bench = Bench::new();
        let a = dir(&mut bench, ROOT_INODE, "a");
        let inner = dir(&mut bench, a, "inner");
        bench.make_file("f");
        let swap = to((a, "inner"), (ROOT_INODE, "f"), RenameMode::Exchange);
        assert_eq!(bench.update(swap), Ok(UpdateReply::Removed(None)));
        assert_eq!(bench.attr(a).nlink, 2);
        assert_eq!(bench.attr(ROOT_INODE).nlink, 4);
        assert_eq!(bench.lookup("f").map(|f| f.attr.inode), Ok(inner));
        assert_eq!(crate::namespace::check(&bench.view).unwrap(), Vec::<String>::new());
    }
}
