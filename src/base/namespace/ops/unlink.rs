//! Remove a dentry. An inode without dentries becomes an orphan.

use crate::namespace::command::Caller;
use crate::namespace::inodes::access;
use crate::namespace::inodes::policies::NO_DIR;
use crate::namespace::store::keys;
use crate::namespace::store::records::{Inode, Orphan};
use crate::namespace::txn::{Step, Stop};
use crate::namespace::{Txn, ViewError, dentry};
use crate::types::{Access, Attr, FsError, InodeId, Level, Timestamp, Unlink, UpdateReply};

pub(crate) fn unlink(txn: &mut Txn<'_>, caller: &Caller<'_>, unlink: &Unlink) -> Step<UpdateReply> {
    Ok(UpdateReply::Removed(Some(remove(txn, caller, unlink)?)))
}

/// Checks the level itself, because a holder logs the update without asking the leader.
pub(crate) fn unlink_by(txn: &mut Txn<'_>, caller: &Caller<'_>, name: &Unlink) -> Step<UpdateReply> {
    if !super::level::is_reached(txn, Level::ACCOUNTS)? {
        return Err(FsError::Unsupported.into());
    }
    unlink(txn, caller, name)
}

/// Removes names in order, and stops at the first name that cannot be removed. The client learns the reason
/// by sending that name alone.
pub(crate) fn many(txn: &mut Txn<'_>, caller: &Caller<'_>, unlinks: &[Unlink]) -> Step<UpdateReply> {
    let mut inodes = Vec::with_capacity(unlinks.len());
    for unlink in unlinks {
        match remove(txn, caller, unlink) {
            Ok(attr) => inodes.push(attr.inode),
            Err(Stop::Fs(_)) => break,
            Err(unreadable) => return Err(unreadable),
        }
    }
    Ok(UpdateReply::Unlinked(inodes))
}

fn remove(txn: &mut Txn<'_>, caller: &Caller<'_>, unlink: &Unlink) -> Step<Attr> {
    let parent = txn.dir(unlink.parent)?;
    access::require(&parent, caller.rights, Access::EXEC)?;
    let (cookie, entry) = txn.child(unlink.parent, &unlink.name)?.ok_or(FsError::NotFound)?;
    let child = txn.named(entry.inode)?;
    access::require_remove(&parent, &child, caller.rights)?;
    match (unlink.dir, child.is_dir()) {
        (true, false) => return Err(FsError::NotDir.into()),
        (false, true) => return Err(FsError::IsDir.into()),
        (true, true) if child.size > 0 => return Err(FsError::NotEmpty.into()),
        _ => {}
    }

    dentry::remove(&txn.records, unlink.parent, cookie)?;
    txn.with_inode(unlink.parent, |parent| {
        parent.modified(caller.at);
        parent.count_dentries(-1, -i32::from(child.is_dir()))
    })??;
    Ok(drop_dentry(txn, entry.inode, &child, caller.at)?)
}

/// Takes a dentry away from an inode; a directory has only one, and must be empty. An inode without dentries
/// becomes an orphan, because a client may have it open.
pub(super) fn drop_dentry(
    txn: &mut Txn<'_>,
    id: InodeId,
    inode: &Inode,
    at: Timestamp,
) -> Result<Attr, ViewError> {
    let nlink = if inode.is_dir() { 0 } else { inode.nlink.saturating_sub(1) };
    if nlink == 0 {
        let sessions_below = txn.founded()?.next_session;
        txn.records.put(&keys::orphan(id), &Orphan { at, sessions_below, freeing: false, born: None })?;
    }
    let forgets = nlink > 0 && !super::level::is_reached(txn, Level::SAFEGUARDS)?;
    txn.with_inode(id, |inode| {
        inode.nlink = nlink;
        // An orphan leaves its delegation, because the leader frees orphans without asking a holder.
        inode.delegation.take_if(|_| nlink == 0);
        if forgets {
            // The file forgets the directory whose policy it follows, because it may have just lost its name
            // in that directory.
            inode.parent = NO_DIR;
        }
        inode.changed(at);
        inode.attr(id)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::ops::fixture::{Bench, name};
    use crate::namespace::orphans;
    use crate::types::{FileKind, MakeNode, ROOT_INODE, SessionId, Update};

    #[test]
    fn the_last_dentry_leaves_an_orphan_that_older_sessions_may_hold() {
        let mut bench = Bench::new();
        let inode = bench.make_file("a");
        let removed =
            bench.update(Update::Unlink(Unlink { parent: ROOT_INODE, name: name("a"), dir: false }));
        let Ok(UpdateReply::Removed(Some(attr))) = removed else { panic!("{removed:?}") };
        assert_eq!((attr.inode, attr.nlink), (inode, 0));
        let orphan = orphans(&bench.view, None, 9).unwrap()[0];
        assert_eq!((orphan.inode, orphan.at, orphan.freeing), (inode, attr.ctime, false));
        assert_eq!(orphan.sessions_below, SessionId(bench.session.0 + 1));
    }

    #[test]
    fn many_names_are_removed_up_to_the_first_that_cannot_be() {
        let mut bench = Bench::new();
        let [a, b, _] = ["a", "b", "c"].map(|text| bench.make_file(text));
        let unlink = |text| Unlink { parent: ROOT_INODE, name: name(text), dir: false };
        let too_many = Update::UnlinkMany(vec![unlink("a"); Update::UNLINKS_MAX + 1]);
        assert_eq!(bench.update(too_many), Err(FsError::Invalid));
        let many = Update::UnlinkMany(["a", "b", "a", "c"].map(unlink).into());
        assert_eq!(bench.update(many), Ok(UpdateReply::Unlinked(vec![a, b])));
        assert_eq!(bench.attr(ROOT_INODE).size, 1);
        assert_eq!(crate::namespace::check(&bench.view).unwrap(), Vec::<String>::new());
    }

    #[test]
    fn nothing_can_be_made_in_a_removed_directory() {
        let mut bench = Bench::new();
        let dir = MakeNode { kind: FileKind::Dir, ..bench.file("d") };
        let inode = bench.made(dir);
        assert!(
            bench.update(Update::Unlink(Unlink { parent: ROOT_INODE, name: name("d"), dir: true })).is_ok()
        );
        let inside = MakeNode { parent: inode, ..bench.file("x") };
        assert_eq!(bench.update(Update::Make(inside)), Err(FsError::NotFound));
        assert_eq!(bench.attr(ROOT_INODE).nlink, 2);
    }
}
