//! Puts and deletes versions, and brings the previous one back.
//!
//! Names change through `objects`, so its rules for rights, conditions and implied directories apply.
//! The current version of a key `dir/` is the notes of its directory. They move to an empty file while that
//! version is noncurrent.
//! Holds: only [`destroy`] ends a version, and it asks the lock and the trash.

use super::history::{self, Addition};
use super::paths::KeyPath;
use super::{dates, locks};
use crate::namespace::command::Caller;
use crate::namespace::halt::Ruled;
use crate::namespace::inodes::{access, object_notes};
use crate::namespace::objects::{conditions, removals, updates};
use crate::namespace::store::keys;
use crate::namespace::store::records::{Born, Inode, Orphan};
use crate::namespace::store::version_records::{self as records, HistoryEntry, StoredLock, Versioned};
use crate::namespace::txn::Step;
use crate::namespace::{Txn, ViewError, ops, space};
use crate::types::object_versions::{
    BucketState, Delete, ObjectKey, Outcome, PutVersion, Refusal, SeenPath, VersionId, Versioning,
};
use crate::types::objects::{Body, Expect, Note, Notes, Put, UMASK};
use crate::types::space::Cause;
use crate::types::{Access, Attr, Cred, FileKind, FsError, InodeId, Level, MakeUnnamed, Timestamp};

/// Why a version leaves its history.
#[derive(Clone, Copy)]
enum Ending {
    Replaced,
    Deleted,
    WrittenOff,
}

/// A key that is being changed, as the command has found it.
pub(super) struct Target<'a> {
    caller: &'a Caller<'a>,
    key: &'a ObjectKey,
    bucket: Versioning,
    path: KeyPath,
}

impl<'a> Target<'a> {
    /// An object that is older than the history enters it here, as the version `null`.
    pub(super) fn adopt(txn: &mut Txn<'_>, caller: &'a Caller<'a>, key: &'a ObjectKey) -> Ruled<Self> {
        let path = KeyPath::of(txn, caller.rights, key)?;
        let bucket = records::bucket(&txn.records, key.bucket)?.ok_or(Refusal::NotVersioned)?;
        let target = Self { caller, key, bucket, path };
        if let Some((id, inode)) = target.path.end()
            && records::tip(&txn.records, key)?.is_none()
            && object_notes::is_object(&txn.records, key.is_dir(), *id, inode)?
        {
            if !inode.is_dir() && inode.nlink > 1 {
                return Err(FsError::TooManyLinks.into());
            }
            let lock = StoredLock::default();
            let mtime = inode.mtime;
            target.push(txn, Addition { inode: *id, is_marker: false, is_null: true, lock, mtime })?;
        }
        Ok(target)
    }

    fn push(&self, txn: &mut Txn<'_>, new: Addition) -> Result<VersionId, ViewError> {
        let ran_ms = locks::ran_ms(&txn.records)?;
        history::push(txn, self.key, new, (self.caller.at, ran_ms))
    }

    /// The date of the version that `inode` becomes. `now` is the sender's clock.
    fn date(&self, txn: &mut Txn<'_>, inode: InodeId, now: Timestamp) -> Result<Timestamp, ViewError> {
        if ops::level::is_reached(txn, Level::PRESENT_TIME)? {
            dates::of_new(txn, self.key, self.caller.at, now)
        } else {
            Ok(txn.named(inode)?.mtime)
        }
    }

    fn current(&self, txn: &Txn<'_>) -> Result<Option<HistoryEntry>, ViewError> {
        Ok(records::find(&txn.records, self.key, None)?.filter(HistoryEntry::is_current))
    }
}

pub(super) fn put(txn: &mut Txn<'_>, caller: &Caller<'_>, asked: &PutVersion) -> Ruled<Outcome> {
    let PutVersion { key, put, sources, lock, now } = asked;
    if key.is_dir() != (put.body == Body::Dir) {
        return Err(FsError::Invalid.into());
    }
    let target = Target::adopt(txn, caller, key)?;
    let last = target.path.last();
    if (put.parent, &put.name, &put.below) != (last.parent, &last.name, &target.path.below) {
        return Err(FsError::Busy.into());
    }
    let lock = locks::of_new(txn, caller, &target.bucket, *lock, *now)?;
    let inode = retiring(txn, &target, |txn| updates::put_from(txn, caller, put, sources))?.inode;
    if key.is_dir() {
        txn.with_inode(inode, |dir| dir.modified(caller.at))?;
    }
    let is_null = vacate_null(txn, &target, Ending::Replaced, *now)?;
    let mtime = target.date(txn, inode, *now)?;
    let version = target.push(txn, Addition { inode, is_marker: false, is_null, lock, mtime })?;
    Ok(Outcome::Put(Attr { mtime, ..txn.named(inode)?.attr(inode) }, version))
}

pub(super) fn delete(txn: &mut Txn<'_>, caller: &Caller<'_>, asked: &Delete) -> Ruled<Outcome> {
    delete_as(txn, caller, asked, Ending::Deleted)
}

fn delete_as(txn: &mut Txn<'_>, caller: &Caller<'_>, asked: &Delete, ending: Ending) -> Ruled<Outcome> {
    let target = Target::adopt(txn, caller, &asked.key)?;
    access::require_change(&target.path.dir, caller.rights)?;
    let Some(version) = asked.version else { return add_marker(txn, &target, asked) };
    let Some(entry) = records::find(&txn.records, target.key, Some(version))? else {
        return Ok(Outcome::Done);
    };
    conditions::require(asked.expect, Some(&(entry.inode, txn.named(entry.inode)?)))?;
    let older = if entry.newer.is_none() { entry.older } else { None };
    let heir = older.map(|number| records::entry(&txn.records, target.key, number)).transpose()?;
    let heir = heir.filter(|heir| !heir.is_marker);
    if let Some(heir) = &heir {
        target.path.declared(&asked.seen)?;
        if asked.seen.heir != Some(heir.inode) {
            return Err(FsError::Busy.into());
        }
    }
    if entry.is_current() {
        retiring(txn, &target, |txn| match heir {
            None => remove_name(txn, &target, &asked.seen),
            // The directories stay for the heir.
            Some(_) if target.key.is_dir() => Ok(()),
            Some(_) => ops::unlink::unlink(txn, caller, target.path.last()).map(drop),
        })?;
    }
    destroy(txn, &target, entry.number, ending, asked.bypass.as_deref(), asked.now)?;
    if let Some(heir) = &heir {
        bring_back(txn, &target, heir)?;
    }
    Ok(Outcome::Deleted { version, is_marker: entry.is_marker })
}

/// Deletes a version in spite of its retention. If the deletion is refused, the retention comes back.
pub(super) fn write_off(txn: &mut Txn<'_>, caller: &Caller<'_>, asked: &Delete) -> Ruled<Outcome> {
    let version = asked.version.ok_or(Refusal::NoSuchVersion)?;
    let (_, id, versioned) = version_to_lock(txn, caller, &asked.key, Some(version))?;
    locks::end_retention(txn, id, versioned)?;
    delete_as(txn, caller, asked, Ending::WrittenOff)
}

/// The bucket, the inode and the record of a version whose lock is to change.
pub(super) fn version_to_lock(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    key: &ObjectKey,
    version: Option<VersionId>,
) -> Ruled<(Versioning, InodeId, Versioned)> {
    let bucket = Target::adopt(txn, caller, key)?.bucket;
    match records::find(&txn.records, key, version)? {
        Some(entry) if entry.is_marker => Err(Refusal::IsMarker.into()),
        Some(entry) => Ok((bucket, entry.inode, records::of_entry(&txn.records, &entry)?)),
        None if version.is_some() => Err(Refusal::NoSuchVersion.into()),
        None => Err(Refusal::NoSuchKey.into()),
    }
}

fn add_marker(txn: &mut Txn<'_>, target: &Target<'_>, asked: &Delete) -> Ruled<Outcome> {
    conditions::require(asked.expect, target.path.end())?;
    // The marker comes first, because its rights are inherited from a directory that may go with the object.
    let inode = make_marker(txn, target, target.path.last().parent)?;
    if target.current(txn)?.is_some() {
        retiring(txn, target, |txn| remove_name(txn, target, &asked.seen))?;
    }
    let is_null = vacate_null(txn, target, Ending::Deleted, asked.now)?;
    let mtime = target.date(txn, inode, asked.now)?;
    let version =
        target.push(txn, Addition { inode, is_marker: true, is_null, lock: StoredLock::default(), mtime })?;
    Ok(Outcome::Deleted { version, is_marker: true })
}

/// Adds a delete marker to a key without an object. The marker inherits its rights from `dir`.
pub(super) fn hide(txn: &mut Txn<'_>, target: &Target<'_>, dir: InodeId, now: Timestamp) -> Ruled<()> {
    let inode = make_marker(txn, target, dir)?;
    let mtime = target.date(txn, inode, now)?;
    target
        .push(txn, Addition { inode, is_marker: true, is_null: false, lock: StoredLock::default(), mtime })?;
    Ok(())
}

fn make_marker(txn: &mut Txn<'_>, target: &Target<'_>, parent: InodeId) -> Step<InodeId> {
    let inode = txn.founded()?.next_inode;
    ops::unnamed::make(
        txn,
        target.caller,
        &MakeUnnamed { parent, mode: 0o666, umask: UMASK, linkable: false },
    )?;
    keep(txn, target.key.bucket, inode)?;
    Ok(inode)
}

fn remove_name(txn: &mut Txn<'_>, target: &Target<'_>, seen: &SeenPath) -> Step<()> {
    let names = target.path.declared(seen)?;
    removals::remove(txn, target.caller, names, Expect::Any, names.len() < target.path.names.len())
}

/// Calls `displace`, which takes the key from its current version, and keeps that version without a name.
fn retiring<R>(
    txn: &mut Txn<'_>,
    target: &Target<'_>,
    displace: impl FnOnce(&mut Txn<'_>) -> Step<R>,
) -> Step<R> {
    let Some(current) = target.current(txn)? else { return displace(txn) };
    let mut kept = current.inode;
    if target.key.is_dir() {
        let Inode { mode, uid, gid, acl, .. } = txn.named(current.inode)?;
        let empty = Inode::new(FileKind::File, target.caller.at);
        kept = txn.new_inode(Inode { nlink: 0, mode: mode & 0o666, uid, gid, acl, ..empty })?;
        for (note, bytes) in notes_of_key(txn, current.inode)? {
            object_notes::add(txn, kept, note, &bytes)?;
        }
        object_notes::remove(txn, current.inode, Note::Tags)?;
        history::move_to(txn, &current, kept)?;
    }
    let result = displace(txn)?;
    keep(txn, target.key.bucket, kept)?;
    Ok(result)
}

/// The notes that make up a key `dir/`.
fn notes_of_key(txn: &mut Txn<'_>, id: InodeId) -> Result<Notes, ViewError> {
    let inode = txn.named(id)?;
    let read = |note| object_notes::get(&txn.records, id, &inode, note).map(|bytes| (note, bytes));
    [Note::Head, Note::Tags].into_iter().map(read).collect()
}

/// Keeps an inode without a name from being freed.
pub(super) fn keep(txn: &mut Txn<'_>, bucket: InodeId, id: InodeId) -> Result<(), ViewError> {
    txn.records.delete(&keys::orphan(id))?;
    txn.with_inode(id, |inode| inode.parent = bucket)
}

fn make_orphan(txn: &mut Txn<'_>, at: Timestamp, id: InodeId, born: Option<Born>) -> Result<(), ViewError> {
    let sessions_below = txn.founded()?.next_session;
    txn.records.put(&keys::orphan(id), &Orphan { at, sessions_below, freeing: false, born })
}

/// Tells whether the next version is `null`, and if so, destroys the one that has this id.
fn vacate_null(txn: &mut Txn<'_>, target: &Target<'_>, ending: Ending, now: Timestamp) -> Ruled<bool> {
    let is_suspended = target.bucket.state == BucketState::Suspended;
    if is_suspended && let Some(null) = records::find(&txn.records, target.key, Some(VersionId::Null))? {
        destroy(txn, target, null.number, ending, None, now)?;
    }
    Ok(is_suspended)
}

/// Ends a version that has no name any more. Readers that hold its inode can finish.
fn destroy(
    txn: &mut Txn<'_>,
    target: &Target<'_>,
    number: u64,
    ending: Ending,
    bypass: Option<&str>,
    now: Timestamp,
) -> Ruled<()> {
    let entry = records::entry(&txn.records, target.key, number)?;
    let rights = target.caller.rights;
    let inode = txn.named(entry.inode)?;
    access::require_remove(&target.path.dir, &inode, rights)?;
    // The directory that once guarded a version may be gone, or made anew by another user. Only a current
    // `null` goes as in an ordinary bucket, because each put replaces it while versioning is suspended.
    if (entry.newer.is_some() || !entry.is_null)
        && !entry.is_marker
        && !access::owns(&inode, rights)
        && !access::owns(&txn.named(target.key.bucket)?, rights)
    {
        access::require(&inode, rights, Access::WRITE)?;
    }
    let lock = records::of_entry(&txn.records, &entry)?.lock;
    locks::require_removable(txn, target.caller, &lock, bypass, now)?;
    history::forget(txn, target.key, &entry)?;
    make_orphan(txn, target.caller.at, entry.inode, None)?;
    let cause = match ending {
        // In the trash, its lost blocks would keep the cluster from becoming healthy.
        Ending::WrittenOff => return Ok(()),
        Ending::Deleted if entry.is_current() => Cause::Removal,
        Ending::Deleted | Ending::Replaced => Cause::Work,
    };
    let is_file = !entry.is_marker && !target.key.is_dir();
    if is_file && ops::level::is_reached(txn, Level::VERSION_SAFEGUARDS)? {
        let KeyPath { names, below, .. } = &target.path;
        space::keep_version(txn, target.caller, entry.inode, (names, below), cause)?;
    }
    Ok(())
}

/// Who gets the directories that come back with a version: its owner, else the caller, else the owner of the
/// directory above. That user could make them anyway. Root needs none, and would lock the others out.
fn owner_of_new_dirs(target: &Target<'_>, version: &Inode) -> Cred {
    let above = &target.path.dir;
    let caller = target.caller.cred;
    let owner = |of: &Inode| Cred { uid: of.uid, gid: of.gid, groups: Vec::new() };
    [owner(version), caller.clone(), owner(above)]
        .into_iter()
        .find(|user| !user.is_root() && access::require_change(above, user).is_ok())
        .unwrap_or_else(|| caller.clone())
}

/// Gives the key to a version that has become the newest.
fn bring_back(txn: &mut Txn<'_>, target: &Target<'_>, heir: &HistoryEntry) -> Ruled<()> {
    let caller = target.caller;
    let last = target.path.last();
    let is_dir = target.key.is_dir();
    if txn.child(last.parent, &last.name)?.is_some_and(|(_, there)| !is_dir || there.kind != FileKind::Dir) {
        return Err(Refusal::Collision.into());
    }
    let (body, notes) = if is_dir {
        (Body::Dir, notes_of_key(txn, heir.inode)?)
    } else {
        (Body::Unnamed(heir.inode), Vec::new())
    };
    // A put links only an orphan of its own session. The file with the notes of a directory stays an orphan.
    let born = (!is_dir).then_some(Born { session: caller.session, linkable: true });
    make_orphan(txn, caller.at, heir.inode, born)?;
    let parent = last.parent;
    let name = last.name.clone();
    let below = target.path.below.clone();
    let put = Put { parent, name, below, expect: Expect::Any, body, umask: UMASK, notes };
    let cred = &owner_of_new_dirs(target, &txn.named(heir.inode)?);
    let id = updates::put_from(txn, &Caller { cred, ..*caller }, &put, &[])?.inode;
    if is_dir {
        txn.with_inode(id, |dir| dir.modified(caller.at))?;
        history::move_to(txn, heir, id)?;
    }
    Ok(())
}
