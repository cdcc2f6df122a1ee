//! How the notes of gateways are stored: as extended attributes that no user can list, read or write.
//!
//! So holders, dumps and the freeing of orphans treat notes like all other records of an inode.
//! A note is cut into pieces. Their names are `system.s3.`, the note's number, and the piece's from 1 on.
//! Holds: every piece but the last is full; a file has parts only if it has a head.

use bytes::Bytes;

use crate::namespace::store::keys;
use crate::namespace::store::records::Inode;
use crate::namespace::{Txn, View, ViewError};
use crate::types::objects::{EMPTIED, Note, flags_in};
use crate::types::{FileKind, InodeId, XATTR_SHORT_LEN_MAX as PIECE_LEN};

/// The names of all pieces begin with this.
pub(in crate::namespace) const PREFIX: &[u8] = b"system.s3.";
/// The first byte of each record.
const VERSION: u8 = 1;

pub(in crate::namespace) fn key(id: InodeId, note: Note, piece: u8) -> Vec<u8> {
    keys::xattr(id, &[PREFIX, &[note as u8, piece]].concat())
}

/// The number of records that a note takes.
pub(in crate::namespace) fn piece_count(bytes: &[u8]) -> usize {
    bytes.len().div_ceil(PIECE_LEN)
}

/// The bytes of a note; empty if there is none.
pub(in crate::namespace) fn get(
    view: &dyn View,
    id: InodeId,
    inode: &Inode,
    note: Note,
) -> Result<Bytes, ViewError> {
    let mut all = Vec::new();
    for piece in (1..=u8::MAX).take(inode.xattr_count.into()) {
        let Some(record) = view.get(&key(id, note, piece))? else { break };
        all.extend_from_slice(record.get(1..).unwrap_or_default());
        if record.len() <= PIECE_LEN {
            break;
        }
    }
    Ok(all.into())
}

/// Adds a note that the inode does not have. The caller has checked that there is room.
pub(in crate::namespace) fn add(
    txn: &mut Txn<'_>,
    id: InodeId,
    note: Note,
    bytes: &[u8],
) -> Result<(), ViewError> {
    for (piece, bytes) in (1..=u8::MAX).zip(bytes.chunks(PIECE_LEN)) {
        txn.records.put_bytes(&key(id, note, piece), [&[VERSION], bytes].concat().into())?;
        txn.with_inode(id, |inode| inode.xattr_count += 1)?;
    }
    Ok(())
}

/// Removes a note. Returns whether there was one.
pub(in crate::namespace) fn remove(txn: &mut Txn<'_>, id: InodeId, note: Note) -> Result<bool, ViewError> {
    let mut was_there = false;
    for piece in (1..=u8::MAX).take(txn.any_inode(id)?.map_or(0, |inode| inode.xattr_count.into())) {
        let key = key(id, note, piece);
        if txn.records.get(&key)?.is_none() {
            break;
        }
        txn.records.delete(&key)?;
        txn.with_inode(id, |inode| inode.xattr_count -= 1)?;
        was_there = true;
    }
    Ok(was_there)
}

/// Removes the notes that describe the contents of a file.
pub(in crate::namespace) fn outdate(txn: &mut Txn<'_>, id: InodeId) -> Result<(), ViewError> {
    if remove(txn, id, Note::Head)? {
        remove(txn, id, Note::Parts)?;
    }
    Ok(())
}

/// True if the inode at the end of a key shows as an object. A directory does if it was put, or while it is
/// empty and no removal has emptied it.
pub(in crate::namespace) fn is_object(
    view: &dyn View,
    ends_with_slash: bool,
    id: InodeId,
    inode: &Inode,
) -> Result<bool, ViewError> {
    if !ends_with_slash {
        return Ok(inode.kind == FileKind::File);
    }
    let note = |note| get(view, id, inode, note);
    Ok(inode.is_dir()
        && (!note(Note::Head)?.is_empty()
            || (inode.size == 0 && flags_in(&note(Note::Implied)?) & EMPTIED == 0)))
}
