//! The changes in a sealed bucket beside its versions: tags, ACLs, owners, settings, and the removal
//! of empty directories.
//!
//! Holds: none of them changes the bytes or the headers of a version, or takes its name.

use super::sealing;
use crate::namespace::command::Caller;
use crate::namespace::halt::Ruled;
use crate::namespace::inodes::object_notes;
use crate::namespace::inodes::seals::SealTree;
use crate::namespace::store::version_records;
use crate::namespace::{Txn, objects, ops};
use crate::types::object_versions::{Amendment, HistoryTotals};
use crate::types::objects::{Clearing, Note, ObjectUpdate};
use crate::types::{FsError, SetAttr, SetAttrs, Unlink};

/// The names of the attributes in which gateways keep settings begin with this.
const SETTINGS: &[u8] = b"trusted.pohmelfs.s3.";

pub(super) fn amend(txn: &mut Txn<'_>, caller: &Caller<'_>, amendment: &Amendment) -> Ruled<()> {
    match amendment {
        Amendment::Note(id, note, bytes) => {
            // A file that a mount has written may still get its first head.
            let inode = txn.inode(*id)?;
            if matches!(note, Note::Head | Note::Parts)
                && !object_notes::get(&txn.records, *id, &inode, Note::Head)?.is_empty()
            {
                return Err(FsError::NotOwner.into());
            }
            objects::updates::update(txn, caller, &ObjectUpdate::Note(*id, *note, bytes.clone()))?
        }
        Amendment::Clear(name, clearing) => return clear(txn, caller, name, *clearing),
        &Amendment::Mode(inode, mode) => {
            let set = SetAttr { mode: Some(mode), ..SetAttr::default() };
            ops::set_attrs::set_attrs(txn, caller, &SetAttrs { inode, set, by_handle: false })?
        }
        &Amendment::Owner { inode, uid, gid } => {
            let set = SetAttr { uid: Some(uid), gid, ..SetAttr::default() };
            ops::set_attrs::set_attrs(txn, caller, &SetAttrs { inode, set, by_handle: false })?
        }
        Amendment::SetXattr(set) if set.name.starts_with(SETTINGS) => ops::xattr::set(txn, caller, set)?,
        Amendment::RemoveXattr(old) if old.name.starts_with(SETTINGS) => {
            ops::xattr::remove(txn, caller, old)?
        }
        Amendment::SetXattr(_) | Amendment::RemoveXattr(_) => return Err(FsError::NotOwner.into()),
    };
    Ok(())
}

fn clear(txn: &mut Txn<'_>, caller: &Caller<'_>, name: &Unlink, mut clearing: Clearing) -> Ruled<()> {
    let id = txn.child(name.parent, &name.name)?.ok_or(FsError::NotFound)?.1.inode;
    let seals = SealTree(txn).seals()?;
    if let Some(top) = SealTree(txn).bucket_of(&seals, id)?
        && let Some(bucket) = version_records::bucket(&txn.records, top)?
    {
        // The rights of a directory guard the history below it. `ForKey` spares one with unusual rights.
        let guards_history = clearing != Clearing::ForKey && bucket.totals != HistoryTotals::default();
        if guards_history || version_records::versioned(&txn.records, id)?.is_some() {
            return Err(FsError::NotEmpty.into());
        }
        match clearing {
            Clearing::ForKey if id == top => return Err(FsError::Exists.into()),
            _ if id == top => sealing::lift(txn, top, &bucket)?,
            // It would remove a directory that is a key.
            Clearing::Bucket => clearing = Clearing::InBucket,
            Clearing::ForKey | Clearing::InBucket => {}
        }
    }
    objects::updates::update(txn, caller, &ObjectUpdate::Clear(name.clone(), clearing))?;
    Ok(())
}
