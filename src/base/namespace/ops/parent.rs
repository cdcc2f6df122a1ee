//! Decides the `parent` field of an inode that gets a name. A file follows the policy of the directory in
//! this field.

use super::level;
use crate::namespace::inodes::policies::NO_DIR;
use crate::namespace::store::records::Inode;
use crate::namespace::{Txn, ViewError};
use crate::types::{FileKind, InodeId, Level};

/// The value for the `parent` field of an inode whose only name is in `dir`. For a directory, the value is
/// always `dir`. For a regular file, it is `dir` once the cluster has reached [`Level::POLICIES`]. In all
/// other cases it is `NO_DIR`.
pub(super) fn parent_in(txn: &Txn<'_>, kind: FileKind, dir: InodeId) -> Result<InodeId, ViewError> {
    let knows = kind == FileKind::Dir || (kind == FileKind::File && level::is_reached(txn, Level::POLICIES)?);
    Ok(if knows { dir } else { NO_DIR })
}

/// The `parent` of `inode` after one of its names has moved into `dir`.
pub(super) fn parent_after_move(txn: &Txn<'_>, inode: &Inode, dir: InodeId) -> Result<InodeId, ViewError> {
    let has_one_name = inode.is_dir() || inode.nlink == 1;
    if !has_one_name && level::is_reached(txn, Level::SAFEGUARDS)? {
        // `backrefs` chooses another directory when the file has left this one.
        return Ok(inode.parent);
    }
    if has_one_name || inode.parent == dir { parent_in(txn, inode.kind, dir) } else { Ok(NO_DIR) }
}
