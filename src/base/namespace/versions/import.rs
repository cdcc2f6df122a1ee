//! Turns a labelled file of a copy back into a version (`types/shelves`).
//!
//! A client sends the current versions of a bucket first, then the delete markers, then the other files of
//! each shelf in any order, and last the shelf itself.
//! Holds: all facts come from labels, which nobody can set in a sealed bucket. A file whose label does not
//! fit stays what it is, and no step ends a version.

use serde::de::DeserializeOwned;

use super::changes::{self, Target};
use super::history::{self, Addition};
use super::locks;
use super::paths::KeyPath;
use crate::namespace::command::Caller;
use crate::namespace::halt::Ruled;
use crate::namespace::inodes::{access, object_notes};
use crate::namespace::store::records::Inode;
use crate::namespace::store::version_records as records;
use crate::namespace::txn::{Step, Stop};
use crate::namespace::{Txn, View, ops};
use crate::types::object_versions::{Import, ObjectKey, Outcome, Refusal, VersionId, Versioning};
use crate::types::shelves::{ShelfLabel, VersionLabel};
use crate::types::{Cred, FileKind, FsError, InodeId, RemoveXattr, Unlink, codec};

pub(super) fn import(txn: &mut Txn<'_>, caller: &Caller<'_>, asked: &Import) -> Ruled<Outcome> {
    let Import { bucket, name, now } = asked;
    access::require_owner(&txn.dir(*bucket)?, caller.rights)?;
    let versioning = records::bucket(&txn.records, *bucket)?.ok_or(Refusal::NotVersioned)?;
    let id = txn.child(name.parent, &name.name)?.ok_or(FsError::NotFound)?.1.inode;
    let inode = txn.named(id)?;
    access::require_owner(&inode, caller.rights)?;
    let caller = &Caller { rights: &Cred::root(), ..*caller };
    if shelf_label(txn, *bucket, id)?.is_some() {
        return Ok(clear(txn, caller, name, (id, &inode)).map(|()| Outcome::Done)?);
    }
    let Some(label) = label_of::<VersionLabel>(txn, id, VersionLabel::NAME)? else {
        return Ok(Outcome::Done);
    };
    let key = ObjectKey { bucket: *bucket, key: label.key.clone() };
    // The numbers of later versions follow the clock, and must not run out.
    let is_valid = key.names().is_ok() && i64::try_from(label.number).is_ok();
    let is_free = records::versioned(&txn.records, id)?.is_none() && (inode.is_dir() || inode.nlink == 1);
    let shelf = shelf_label(txn, *bucket, name.parent)?;
    let fits = match shelf {
        _ if !is_valid || !is_free => false,
        None => is_current(txn, &key, (id, &inode))?,
        Some(shelf) => inode.kind == FileKind::File && make_place(txn, caller, &shelf, &key, &label, asked)?,
    };
    if !fits {
        return Ok(Outcome::Done);
    }
    ops::xattr::remove(txn, caller, &RemoveXattr { inode: id, name: VersionLabel::NAME.into() })?;
    if shelf.is_some() {
        ops::unlink::unlink(txn, caller, &Unlink { dir: false, ..name.clone() })?;
        changes::keep(txn, *bucket, id)?;
    }
    let without_default = Versioning { default_retention: None, ..versioning };
    let new = Addition {
        inode: id,
        is_marker: label.is_marker && shelf.is_some(),
        is_null: label.is_null && records::find(&txn.records, &key, Some(VersionId::Null))?.is_none(),
        lock: locks::of_new(txn, caller, &without_default, label.lock, *now)?,
        mtime: label.date,
    };
    // Lifecycle rules count the age of a noncurrent version in running time, which begins anew here.
    let replaced = (label.replaced.unwrap_or(caller.at), locks::ran_ms(&txn.records)?);
    let version = history::insert(txn, &key, new, label.number, replaced)?;
    Ok(Outcome::Put(txn.named(id)?.attr(id), version))
}

/// True if the inode is the object of a key without history.
fn is_current(txn: &mut Txn<'_>, key: &ObjectKey, (id, inode): (InodeId, &Inode)) -> Step<bool> {
    Ok(KeyPath::of(txn, &Cred::root(), key)?.end().is_some_and(|(there, _)| *there == id)
        && records::tip(&txn.records, key)?.is_none()
        && object_notes::is_object(&txn.records, key.is_dir(), id, inode)?)
}

/// Prepares the history of a key for an entry without a name. False if the entry has no place there.
fn make_place(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    shelf: &ShelfLabel,
    key: &ObjectKey,
    label: &VersionLabel,
    asked: &Import,
) -> Ruled<bool> {
    let last_number = shelf.versioning.last_number;
    if label.number > last_number || txn.records.get(&records::entry_key(key, label.number))?.is_some() {
        return Ok(false);
    }
    history::pass_number(txn, key, last_number)?;
    let target = Target::adopt(txn, caller, key)?;
    match records::find(&txn.records, key, None)? {
        Some(newest) if newest.number > label.number => Ok(true),
        Some(newest) if newest.is_current() => Ok(false),
        _ if label.is_marker => Ok(true),
        // The copy lacks the current version, and an older one must not pass for it.
        _ => changes::hide(txn, &target, asked.name.parent, asked.now).map(|()| true),
    }
}

/// Removes an empty shelf. One that still has files becomes an ordinary directory.
fn clear(txn: &mut Txn<'_>, caller: &Caller<'_>, name: &Unlink, (id, shelf): (InodeId, &Inode)) -> Step<()> {
    if shelf.size == 0 {
        return ops::unlink::unlink(txn, caller, &Unlink { dir: true, ..name.clone() }).map(drop);
    }
    ops::xattr::remove(txn, caller, &RemoveXattr { inode: id, name: ShelfLabel::NAME.into() }).map(drop)
}

/// The label of a shelf of `bucket`. No other user than root and the bucket's owner can have made a shelf.
fn shelf_label(txn: &mut Txn<'_>, bucket: InodeId, id: InodeId) -> Step<Option<ShelfLabel>> {
    let dir = txn.named(id)?;
    let is_shelf = dir.is_dir()
        && dir.parent == bucket
        && [0, txn.named(bucket)?.uid].contains(&dir.uid)
        && records::versioned(&txn.records, id)?.is_none();
    let label = if is_shelf { label_of::<ShelfLabel>(txn, id, ShelfLabel::NAME)? } else { None };
    Ok(label.filter(|label| i64::try_from(label.versioning.last_number).is_ok()))
}

/// Users may have written anything into a label before the seal.
fn label_of<T: DeserializeOwned>(txn: &mut Txn<'_>, id: InodeId, name: &str) -> Step<Option<T>> {
    let inode = txn.named(id)?;
    match ops::xattr::get(&txn.records, id, &inode, &Cred::root(), name.as_bytes()) {
        Err(Stop::Fs(FsError::NoXattr)) => Ok(None),
        value => Ok(codec::decode(&value?).ok()),
    }
}
