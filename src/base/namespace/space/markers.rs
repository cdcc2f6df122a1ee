//! Keeps the S3 key `dir/` in the trash if it is deleted while its directory stays.
//!
//! Such a key is only the notes of the directory. They move to an empty file without a name, which is an item
//! in that directory. So they expire like any other item.

use crate::namespace::command::Caller;
use crate::namespace::inodes::{access, object_notes};
use crate::namespace::store::records::{Inode, XATTR_COUNT_MAX};
use crate::namespace::txn::{Before, Step};
use crate::namespace::{Key, Txn, View, ViewError};
use crate::types::objects::Note;
use crate::types::{Access, FileKind, FsError, InodeId};

/// The notes that make up a key.
const NOTES: [Note; 2] = [Note::Head, Note::Tags];

/// The living directories whose keys a change has deleted.
pub(super) fn deleted(txn: &mut Txn<'_>, before: &Before) -> Result<Vec<InodeId>, ViewError> {
    let mut dirs = Vec::new();
    for (&id, _) in before.inodes.iter().filter(|(_, old)| old.as_ref().is_some_and(Inode::is_dir)) {
        let head = object_notes::key(id, Note::Head, 1);
        if before.records.get(&Key::from(&head[..])).is_some_and(Option::is_some)
            && txn.records.get(&head)?.is_none()
            && txn.named(id)?.nlink > 0
        {
            dirs.push(id);
        }
    }
    Ok(dirs)
}

/// Makes the file for the notes that `dir` has lost.
pub(super) fn save(
    txn: &mut Txn<'_>,
    before: &Before,
    caller: &Caller<'_>,
    dir: InodeId,
) -> Result<InodeId, ViewError> {
    let Inode { uid, gid, .. } = txn.named(dir)?;
    let file = txn.new_inode(Inode { nlink: 0, uid, gid, ..Inode::new(FileKind::File, caller.at) })?;
    for note in NOTES {
        for piece in 1..=u8::MAX {
            let old = before.records.get(&Key::from(&object_notes::key(dir, note, piece)[..]));
            let Some(Some(old)) = old else { break };
            txn.records.put_bytes(&object_notes::key(file, note, piece), old.clone())?;
            txn.with_inode(file, |file| file.xattr_count += 1)?;
        }
    }
    Ok(file)
}

/// Gives `dir` the notes that were saved in a file.
pub(super) fn put_back(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    (id, file): (InodeId, &Inode),
    dir: InodeId,
) -> Step<()> {
    let inode = txn.dir(dir)?;
    access::require(&inode, caller.rights, Access::WRITE)?;
    if access::is_sticky_dir(&inode) {
        access::require_owner(&inode, caller.rights)?;
    }
    if !object_notes::get(&txn.records, dir, &inode, Note::Head)?.is_empty() {
        return Err(FsError::Exists.into());
    }
    if inode.xattr_count + file.xattr_count > XATTR_COUNT_MAX {
        return Err(FsError::XattrTooBig.into());
    }
    object_notes::remove(txn, dir, Note::Implied)?;
    for note in NOTES {
        let bytes = object_notes::get(&txn.records, id, file, note)?;
        if object_notes::get(&txn.records, dir, &inode, note)?.is_empty() {
            object_notes::add(txn, dir, note, &bytes)?;
        }
    }
    Ok(())
}
