//! Make a file, directory, symlink or special file and its first dentry.

use bytes::Bytes;

use super::acl;
use crate::namespace::command::Caller;
use crate::namespace::inodes::{access, privileges};
use crate::namespace::store::keys;
use crate::namespace::store::records::{DentryRecord, Inode, StoredExtent};
use crate::namespace::txn::Step;
use crate::namespace::{Txn, ViewError, dentry};
use crate::types::{
    Access, ExtentSource, FileKind, FsError, INLINE_LEN_MAX, InodeId, Level, MODE_BITS, MakeNode,
    SYMLINK_LEN_MAX, UpdateReply,
};

pub(crate) fn make(txn: &mut Txn<'_>, caller: &Caller<'_>, make: &MakeNode) -> Step<UpdateReply> {
    let cred = caller.rights;
    let parent = txn.dir(make.parent)?;
    access::require(&parent, cred, Access::EXEC)?;
    if let Some((_, entry)) = txn.child(make.parent, &make.name)? {
        // Only open(O_CREAT) accepts an inode that exists. That inode may also be a symlink or a special
        // file, which the caller then follows or opens.
        return match entry.kind {
            _ if make.exclusive || make.kind != FileKind::File => Err(FsError::Exists.into()),
            FileKind::Dir => Err(FsError::IsDir.into()),
            _ => Ok(UpdateReply::Made { attr: txn.named(entry.inode)?.attr(entry.inode), created: false }),
        };
    }
    access::require_change(&parent, cred)?;
    check_content(make)?;
    let is_device = matches!(make.kind, FileKind::CharDev | FileKind::BlockDev);
    // A whiteout opens no device, so every user may make one (`vfs_mknod`).
    let is_whiteout = make.kind == FileKind::CharDev && make.rdev == 0;
    if is_device && !cred.is_root() && !(is_whiteout && super::level::is_reached(txn, Level::CALLERS)?) {
        return Err(FsError::NotOwner.into());
    }
    privileges::admit(caller, make.kind, make.mode, make.rdev)?;
    let is_dir = make.kind == FileKind::Dir;
    if is_dir && parent.nlink == u32::MAX {
        return Err(FsError::TooManyLinks.into());
    }

    let len = make.content.len() as u64;
    let used = if make.kind == FileKind::File { len } else { 0 };
    let (id, born) = born(txn, caller, make.parent, &parent, make.kind, make.mode, make.umask)?;
    let inode = Inode {
        rdev: if is_device { make.rdev } else { 0 },
        size: len,
        used,
        target: if make.kind == FileKind::Symlink { make.content.clone() } else { Bytes::new() },
        ..born
    };
    txn.founded()?.used += u128::from(used);
    let attr = inode.attr(id);
    let rule = txn.hash_rule()?;
    dentry::insert(
        &txn.records,
        rule,
        make.parent,
        DentryRecord { inode: id, kind: make.kind, name: make.name.clone() },
    )?;
    txn.new_inode(inode)?;
    if used > 0 {
        let source = ExtentSource::Inline(make.content.clone());
        txn.records.put_fresh(&keys::extent(id, len), &StoredExtent { len, source });
    }
    txn.with_inode(make.parent, |parent| {
        parent.modified(caller.at);
        parent.count_dentries(1, i32::from(is_dir))
    })??;
    Ok(UpdateReply::Made { attr, created: true })
}

/// The id and the record of a new inode in the directory `parent_id`. The inode has one link, the inherited
/// group and permissions, and no content. This function may already write a record: the default ACL that a
/// new directory inherits. So the caller must not fail the update after this call.
pub(super) fn born(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    parent_id: InodeId,
    parent: &Inode,
    kind: FileKind,
    mode: u32,
    umask: u32,
) -> Result<(InodeId, Inode), ViewError> {
    let is_dir = kind == FileKind::Dir;
    let default = match kind {
        FileKind::Symlink => None,
        _ => acl::default_of(&txn.records, parent_id, parent)?,
    };
    let mode = match (kind, &default) {
        (FileKind::Symlink, _) => 0o777,
        (_, Some(_)) => mode & MODE_BITS,
        (_, None) => mode & MODE_BITS & !(umask & 0o777),
    };
    let (gid, mode) = access::group_and_mode_of_new(parent, caller.cred, mode, is_dir);
    let mut inode = Inode {
        mode,
        nlink: if is_dir { 2 } else { 1 },
        uid: caller.cred.uid,
        gid,
        parent: super::parent::parent_in(txn, kind, parent_id)?,
        ..Inode::new(kind, caller.at)
    };
    let id = txn.founded()?.next_inode;
    if let Some(default) = default {
        acl::inherit(&mut inode, default, txn, id);
    }
    Ok((id, inode))
}

fn check_content(make: &MakeNode) -> Result<(), FsError> {
    match make.kind {
        FileKind::Symlink if make.content.is_empty() => Err(FsError::NotFound),
        FileKind::Symlink if make.content.len() > SYMLINK_LEN_MAX => Err(FsError::NameTooLong),
        FileKind::Symlink if make.content.contains(&0) => Err(FsError::Invalid),
        FileKind::File if make.content.len() > INLINE_LEN_MAX => Err(FsError::Invalid),
        FileKind::File | FileKind::Symlink => Ok(()),
        _ if make.content.is_empty() => Ok(()),
        _ => Err(FsError::Invalid),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::ops::fixture::{Bench, name};
    use crate::namespace::{Op, Reply};
    use crate::types::{Cred, Level, ROOT_INODE, RequestId, Update};

    fn make_as(bench: &mut Bench, cred: &Cred, make: MakeNode) -> Reply {
        bench.request = bench.request.next();
        let session = bench.session;
        let request = bench.request;
        let cred = cred.clone();
        bench.command(Op::Client {
            session,
            request,
            lowest_unanswered: RequestId(0),
            cred,
            update: Update::Make(make),
        })
    }

    /// A mount marks a caller as *vouched* if the kernel has checked its permissions. The namespace then does
    /// not check them again. The mark counts only from format level 3 on, so that an old log is replayed
    /// with its own results.
    #[test]
    fn from_level_3_on_a_vouched_caller_makes_files_without_a_permission_check() {
        let mut bench = Bench::new();
        let private = MakeNode { kind: FileKind::Dir, mode: 0o700, ..bench.file("private") };
        let parent = bench.made(private);
        let file = MakeNode { parent, ..bench.file("a") };
        let device = MakeNode { kind: FileKind::BlockDev, rdev: 7, parent, ..bench.file("b") };
        let user = Cred { uid: 5, gid: 6, groups: vec![7] };
        let vouched = Cred::vouched(5, 6, vec![7]);
        assert!(bench.command(Op::RaiseLevel(Level(2))).is_ok());
        assert_eq!(make_as(&mut bench, &vouched, file.clone()), Err(FsError::Denied));
        assert!(bench.command(Op::RaiseLevel(Level(3))).is_ok());
        assert_eq!(make_as(&mut bench, &user, file.clone()), Err(FsError::Denied));
        for make in [file, device] {
            let Ok(UpdateReply::Made { attr, created: true }) = make_as(&mut bench, &vouched, make) else {
                panic!("not made")
            };
            assert_eq!((attr.uid, attr.gid), (5, 6), "the caller owns it");
        }
    }

    #[test]
    fn create_with_content_is_one_command() {
        let mut bench = Bench::new();
        let file = MakeNode { content: Bytes::from_static(b"hello"), ..bench.file("a") };
        let Ok(UpdateReply::Made { attr, created: true }) = bench.update(Update::Make(file.clone())) else {
            panic!("not made")
        };
        assert_eq!((attr.size, attr.used, attr.nlink), (5, 5, 1));
        assert_eq!(bench.bytes(attr.inode), b"hello");
        let again = MakeNode { exclusive: false, content: Bytes::from_static(b"other"), ..file };
        let reply = bench.update(Update::Make(again));
        assert_eq!(reply, Ok(UpdateReply::Made { attr: attr.clone(), created: false }));
        assert_eq!(bench.bytes(attr.inode), b"hello");
    }

    #[test]
    fn content_has_bounds() {
        let mut bench = Bench::new();
        let make = |kind, content: Vec<u8>| {
            Update::Make(MakeNode { kind, content: content.into(), ..Bench::new().file("a") })
        };
        assert_eq!(bench.update(make(FileKind::Symlink, vec![])), Err(FsError::NotFound));
        assert_eq!(bench.update(make(FileKind::Symlink, vec![b'x'; 4096])), Err(FsError::NameTooLong));
        assert_eq!(bench.update(make(FileKind::Symlink, vec![0])), Err(FsError::Invalid));
        assert_eq!(bench.update(make(FileKind::File, vec![b'x'; 4097])), Err(FsError::Invalid));
        assert_eq!(bench.update(make(FileKind::Dir, vec![b'x'])), Err(FsError::Invalid));
        assert!(bench.update(make(FileKind::Symlink, vec![b'x'; 4095])).is_ok());
        assert_eq!(bench.attr(ROOT_INODE).size, 1);
        assert_eq!(bench.lookup("a").map(|f| f.attr.size), Ok(4095));
        assert_eq!(name("a").as_bytes(), b"a");
    }
}
