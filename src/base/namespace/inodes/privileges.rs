//! Keeps a confined key from creating privileges: setuid, setgid, file capabilities and devices.
//!
//! They work on every machine that honours them, and so reach beyond the key's directory and users. The
//! operations that set a mode, make a node or set an attribute ask here.
//!
//! Holds: a confined caller can take a file's privileges away, but neither give it any, nor change who may
//! use them. Its writes clear them, even as root (`access::mode_after_write`). A directory has none.

use super::access::{S_ISGID, S_ISUID};
use crate::namespace::command::Caller;
use crate::namespace::store::level_record;
use crate::namespace::store::records::Inode;
use crate::namespace::{View, ViewError};
use crate::types::{Cred, FileKind, FsError, FsResult, Level};

/// True if these rules bind the sender of an update.
pub(in crate::namespace) fn bind(view: &dyn View, sender: &Cred) -> Result<bool, ViewError> {
    Ok(sender.is_confined() && level_record::level(view)?.0 >= Level::CONFINED_PRIVILEGES)
}

/// EPERM if the caller may not have a node of this kind, mode and device number.
pub(in crate::namespace) fn admit(caller: &Caller<'_>, kind: FileKind, mode: u32, rdev: u64) -> FsResult<()> {
    let is_privileged = match kind {
        FileKind::Dir | FileKind::Symlink => false,
        // A whiteout opens no device.
        FileKind::CharDev => rdev != 0,
        FileKind::BlockDev => true,
        FileKind::File | FileKind::Fifo | FileKind::Socket => mode & (S_ISUID | S_ISGID) != 0,
    };
    if caller.is_confined && is_privileged { Err(FsError::NotOwner) } else { Ok(()) }
}

/// EPERM if the caller may not change the permissions or the owner of `inode`, which would leave it `mode`.
pub(in crate::namespace) fn admit_change(caller: &Caller<'_>, inode: &Inode, mode: u32) -> FsResult<()> {
    admit(caller, inode.kind, mode, inode.rdev)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use crate::namespace::ops::fixture::Bench;
    use crate::namespace::{Op, Reply};
    use crate::types::*;

    fn confined(bench: &mut Bench, update: Update) -> Reply {
        let mut cred = Cred::root();
        cred.confine();
        bench.request = bench.request.next();
        let Bench { session, request, .. } = *bench;
        bench.command(Op::Client { session, request, lowest_unanswered: RequestId(0), cred, update })
    }

    fn set(inode: InodeId, set: SetAttr) -> Update {
        Update::SetAttrs(SetAttrs { inode, set, by_handle: false })
    }

    fn chmod(inode: InodeId, mode: u32) -> Update {
        set(inode, SetAttr { mode: Some(mode), ..SetAttr::default() })
    }

    #[test]
    fn a_confined_root_creates_no_privileges_and_keeps_none_through_a_write() {
        let mut bench = Bench::new();
        bench.command(Op::RaiseLevel(Level::SERVED)).unwrap();
        let program = bench.make_file("program");
        confined(&mut bench, chmod(program, 0o6750)).expect("an old log is replayed as it ran");
        bench.command(Op::RaiseLevel(Level::NEWEST)).unwrap();
        let plain = bench.make_file("plain");
        let dir = bench.made(MakeNode { kind: FileKind::Dir, ..bench.file("dir") });
        let disk = bench.made(MakeNode { kind: FileKind::BlockDev, rdev: 1, ..bench.file("disk") });
        let new = bench.file("new");
        let xattr = |inode, name: &'static str| {
            let value = Bytes::from_static(&[2, 0, 0, 0]);
            Update::SetXattr(SetXattr { inode, name: name.into(), value, mode: XattrMode::Any })
        };
        let replace = |inode, mode| {
            Update::Replace(Replace { inode, contents: NewContents::Of(plain), mode, mtime: None })
        };
        for update in [
            Update::Make(MakeNode { mode: 0o4755, ..new.clone() }),
            Update::Make(MakeNode { kind: FileKind::CharDev, rdev: 1, ..new.clone() }),
            Update::MakeUnnamed(MakeUnnamed { parent: dir, mode: 0o2755, umask: 0, linkable: true }),
            chmod(plain, 0o4755),
            chmod(plain, 0o2644),
            chmod(program, 0o6755),
            chmod(disk, 0o666),
            set(disk, SetAttr { uid: Some(7), ..SetAttr::default() }),
            replace(program, Some(0o4755)),
            xattr(plain, "security.capability"),
            xattr(program, "system.posix_acl_access"),
        ] {
            assert_eq!(confined(&mut bench, update.clone()), Err(FsError::NotOwner), "{update:?}");
        }
        confined(&mut bench, chmod(dir, 0o2775)).unwrap();
        confined(&mut bench, Update::Make(MakeNode { kind: FileKind::CharDev, ..new })).unwrap();
        for write in [replace(program, None), set(program, SetAttr { size: Some(9), ..SetAttr::default() })] {
            bench.update(chmod(program, 0o6740)).unwrap();
            std::assert_matches!(
                confined(&mut bench, write),
                Ok(UpdateReply::Attr(Attr { mode: 0o740, .. }))
            );
        }
    }
}
