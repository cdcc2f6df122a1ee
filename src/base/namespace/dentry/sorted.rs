//! The names of a large directory in the order of S3, beside its dentries, which are in the order of hashes.
//!
//! ```text
//! 38 dir:8          how far the sorting has come
//! 38 dir:8 name     the inode; the name of a directory ends with a slash
//! ```
//!
//! Only directories that a gateway fills or lists have these records. `objects` sorts a directory in steps,
//! and `dentry` keeps the records true from the first step on.
//! Holds: each sorted name has its dentry, and each dentry up to the progress has its sorted name.

use serde::{Deserialize, Serialize};

use crate::namespace::bounded_check::{Checker, hold};
use crate::namespace::store::keys;
use crate::namespace::store::records::{DentryRecord, DirSlot, Record, read, records};
use crate::namespace::{View, ViewError};
use crate::types::{Cookie, FileKind, InodeId, Name};

/// A directory with at most so many names is sorted anew for each page. That costs less than the page itself.
pub(in crate::namespace) const UNSORTED_MAX: u32 = 256;

/// The dentries up to this cookie are sorted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct SortProgress(pub(in crate::namespace) Cookie);

impl SortProgress {
    pub(in crate::namespace) const DONE: Self = Self(Cookie(u64::MAX));

    pub(in crate::namespace) fn of(view: &dyn View, dir: InodeId) -> Result<Option<Self>, ViewError> {
        read(view, &keys::sorted(dir, b""))
    }
}

records! { SortProgress = "progress of sorting"; }

/// The inode that a sorted name leads to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct SortedTarget(pub(in crate::namespace) InodeId);

records! { SortedTarget = "sorted name"; }

/// A name as it is sorted.
pub(in crate::namespace) fn form(name: &Name, kind: FileKind) -> Vec<u8> {
    [name.as_bytes(), if kind == FileKind::Dir { b"/" } else { b"" }].concat()
}

pub(in crate::namespace) fn key(dir: InodeId, entry: &DentryRecord) -> Vec<u8> {
    keys::sorted(dir, &form(&entry.name, entry.kind))
}

/// Reports each violation of what this module holds.
pub(in crate::namespace) fn verify(check: &Checker<'_>) -> Result<(), ViewError> {
    let dir_in = |key: &[u8]| if key.len() == 9 { keys::first(key).map(InodeId) } else { None };
    let mut names = check.sorter();
    check.each(&keys::all_sorted(), |at, value| {
        let Some(dir) = dir_in(at) else { return Ok(()) };
        let SortProgress(until) = SortProgress::decode(value)?;
        hold!(check, check.view.get(&keys::inode(dir))?.is_some(), "directory {dir} is sorted, but missing");
        check.each(&keys::dentries(dir), |at, value| {
            let Some(entry) = DirSlot::decode(value)?.entry else { return Ok(()) };
            Ok(names.push(key(dir, &entry), (entry.inode, keys::second(at) <= Some(until.0)))?)
        })
    })?;
    check.join(names, &keys::all_sorted(), |at, dentry, stored| {
        let stored = if dir_in(at).is_none() { stored } else { None };
        let target = stored.map(|value| SortedTarget::decode(value)).transpose()?;
        match dentry {
            Some((inode, is_due)) if target.map_or(is_due, |target| target.0 != inode) => {
                let dir = keys::first(at).unwrap_or_default();
                let name = String::from_utf8_lossy(&at[9..]);
                let name = name.trim_end_matches('/').escape_debug();
                check.report(format_args!("dentry {dir}/{name} is not among the sorted names"));
            }
            Some(_) => {}
            None => hold!(check, target.is_none(), "the sorted name {} has no dentry", at.escape_ascii()),
        }
        Ok(())
    })
}
