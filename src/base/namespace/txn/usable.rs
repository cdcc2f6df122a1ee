//! Which inodes queries and operations may use, and the errors for the others.

use std::borrow::Borrow;

use crate::namespace::ViewError;
use crate::namespace::store::records::Inode;
use crate::namespace::store::view::corrupt;
use crate::types::{FileKind, FsError, InodeId};

/// An inode that can be used: ESTALE if it is missing or being freed.
pub(in crate::namespace) fn usable<I: Borrow<Inode>>(inode: Option<I>) -> Result<I, FsError> {
    inode.filter(|inode| !inode.borrow().freeing).ok_or(FsError::Stale)
}

/// A directory that can be used: ENOENT if it was removed, even if a client still has it open.
pub(in crate::namespace) fn require_dir(inode: &Inode) -> Result<(), FsError> {
    match () {
        () if !inode.is_dir() => Err(FsError::NotDir),
        () if inode.nlink == 0 => Err(FsError::NotFound),
        () => Ok(()),
    }
}

/// EISDIR for a directory, EINVAL for any other inode that is no regular file.
pub(in crate::namespace) fn require_file(inode: &Inode) -> Result<(), FsError> {
    match inode.kind {
        FileKind::File => Ok(()),
        FileKind::Dir => Err(FsError::IsDir),
        _ => Err(FsError::Invalid),
    }
}

/// The inode to which a dentry leads. If it is missing, the state is corrupt.
pub(in crate::namespace) fn named<I>(inode: Option<I>, id: InodeId) -> Result<I, ViewError> {
    inode.ok_or_else(|| corrupt(format!("a dentry leads to inode {id}, which is missing")))
}
