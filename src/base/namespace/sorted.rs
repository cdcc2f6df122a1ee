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

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use serde::{Deserialize, Serialize};

use super::store::keys;
use super::store::records::{Entry, Record, Slot, read, records};
use super::store::view::scan;
use super::{View, ViewError};
use crate::types::{Cookie, FileKind, InodeId, Name};

/// A directory with at most so many names is sorted anew for each page. That costs less than the page itself.
pub(super) const UNSORTED_MAX: u32 = 256;

/// The dentries up to this cookie are sorted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Progress(pub(super) Cookie);

impl Progress {
    pub(super) const DONE: Self = Self(Cookie(u64::MAX));

    pub(super) fn of(view: &dyn View, dir: InodeId) -> Result<Option<Self>, ViewError> {
        read(view, &keys::sorted(dir, b""))
    }
}

records! { Progress = "progress of sorting"; }

/// The inode that a sorted name leads to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Target(pub(super) InodeId);

records! { Target = "sorted name"; }

/// A name as it is sorted.
pub(super) fn form(name: &Name, kind: FileKind) -> Vec<u8> {
    [name.as_bytes(), if kind == FileKind::Dir { b"/" } else { b"" }].concat()
}

pub(super) fn key(dir: InodeId, entry: &Entry) -> Vec<u8> {
    keys::sorted(dir, &form(&entry.name, entry.kind))
}

/// A line for each violation of what this module holds.
pub(super) fn check(view: &dyn View) -> Result<Vec<String>, ViewError> {
    let (mut dirs, mut names, mut bad) = (Vec::new(), BTreeMap::new(), Vec::new());
    scan(view, &keys::all_sorted(), |key, value| {
        match keys::first(key).filter(|_| key.len() == 9) {
            Some(dir) => dirs.push((InodeId(dir), Progress::decode(value)?)),
            None => drop(names.insert(key.to_vec(), Target::decode(value)?.0)),
        }
        Ok(ControlFlow::Continue(()))
    })?;
    for (dir, Progress(until)) in dirs {
        if view.get(&keys::inode(dir))?.is_none() {
            bad.push(format!("directory {dir} is sorted, but missing"));
        }
        scan(view, &keys::dentries(dir), |at, value| {
            if let Some(entry) = Slot::decode(value)?.entry {
                let is_due = keys::second(at) <= Some(until.0);
                if names.remove(&key(dir, &entry)).map_or(is_due, |inode| inode != entry.inode) {
                    bad.push(format!("dentry {dir}/{} is not among the sorted names", entry.name));
                }
            }
            Ok(ControlFlow::Continue(()))
        })?;
    }
    bad.extend(names.keys().map(|key| format!("the sorted name {} has no dentry", key.escape_ascii())));
    Ok(bad)
}
