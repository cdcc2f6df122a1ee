//! The records and the bounds of long edits.
//!
//! ```text
//! 4a 00 inode:8             lock of a file
//! 4a 01 inode:8 00 last:8   task that deletes; no two of them overlap
//! 4a 01 inode:8 01 0:8      the only other task, which follows them
//! ```

use serde::{Deserialize, Serialize};

use crate::namespace::store::keys::{self, Range};
use crate::namespace::store::records::{Record, read, records};
use crate::namespace::store::view::{corrupt, page};
use crate::namespace::{View, ViewError};
use crate::types::{InodeId, RequestId, SessionId};

/// One step rewrites this many extents, which takes a few milliseconds.
const STEP_EXTENTS: usize = 1024;

#[cfg(any(test, feature = "testing"))]
std::thread_local! {
    static STEP: std::cell::Cell<usize> = const { std::cell::Cell::new(STEP_EXTENTS) };
}

/// Lets small files have long edits. All servers of the cluster must run in the calling thread.
#[cfg(any(test, feature = "testing"))]
pub fn lower_bounds(step_extents: usize) {
    STEP.set(step_extents.clamp(1, STEP_EXTENTS));
}

pub(super) fn step_extents() -> usize {
    #[cfg(any(test, feature = "testing"))]
    return STEP.get();
    #[cfg(not(any(test, feature = "testing")))]
    STEP_EXTENTS
}

/// A change of up to so many extents takes one command. That includes each step of a client's truncate.
pub(super) fn at_once_max() -> usize {
    4 * step_extents()
}

/// The extents that one command counts. Reading is far cheaper than rewriting.
pub(super) fn counted_max() -> usize {
    32 * step_extents()
}

/// Why a file is locked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) enum EditLock {
    /// An update counts its bytes, and has changed nothing yet.
    Counting(Count),
    /// The file has tasks. Its records cover `surplus` more bytes than the inode and the superblock say.
    Rewriting { surplus: i128 },
    /// A task of another file copies its extents.
    Copied,
}

/// How far a count has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Count {
    pub(in crate::namespace) request: (SessionId, RequestId),
    /// A hash of the ranges, because a client may send another update under the same request id.
    pub(in crate::namespace) digest: u128,
    /// Extents cover `covered` bytes of the ranges below this offset.
    pub(in crate::namespace) below: u64,
    pub(in crate::namespace) covered: u64,
    /// True if the update has not come again since the leader's last look.
    pub(in crate::namespace) is_idle: bool,
}

/// Work on the extents whose keys, which are their ends, lie in `after + 1..=last`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Task {
    pub(in crate::namespace) after: u64,
    pub(in crate::namespace) last: u64,
    pub(in crate::namespace) work: Work,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) enum Work {
    Delete,
    /// Reserve the holes.
    Fill,
    /// Move the extents down by so many bytes.
    Lower(u64),
    /// Move them up, the last ones first. A view scans only forward, so each step tries the last `window`
    /// bytes, and adapts that length to what it finds.
    Raise {
        by: u64,
        window: u64,
    },
    /// Take the extents from another file, cut off at `last`.
    Copy(InodeId),
}

records! {
    EditLock = "lock of a long edit";
    Task = "task of a long edit";
}

const LOCK: u8 = 0;
const TASK: u8 = 1;

fn key(kind: u8, file: InodeId) -> [u8; 10] {
    let mut key = [keys::EDITS; 10];
    key[1..].copy_from_slice(&keys::one(kind, file.0));
    key
}

pub(in crate::namespace) fn lock_key(file: InodeId) -> [u8; 10] {
    key(LOCK, file)
}

pub(super) fn all_locks() -> Range {
    Range::prefix(&[keys::EDITS, LOCK])
}

fn place(file: InodeId, is_final: bool, last: u64) -> Vec<u8> {
    [&key(TASK, file)[..], &keys::one(is_final.into(), last)].concat()
}

pub(in crate::namespace) fn task_key(file: InodeId, task: &Task) -> Vec<u8> {
    if task.work == Work::Delete { place(file, false, task.last) } else { place(file, true, 0) }
}

/// The task of a file that does not delete.
pub(super) fn final_task(view: &dyn View, file: InodeId) -> Result<Option<Task>, ViewError> {
    read(view, &place(file, true, 0))
}

/// The first `limit` tasks that delete keys above `after`.
pub(super) fn deletions(
    view: &dyn View,
    file: InodeId,
    after: u64,
    limit: usize,
) -> Result<Vec<Task>, ViewError> {
    let range = tasks(file).behind(&place(file, false, after)).until(&place(file, true, 0));
    page(view, &range, limit)?.iter().map(|(_, task)| Task::decode(task)).collect()
}

/// The task that will delete the extent that ends at `end`.
pub(super) fn deletion_of(view: &dyn View, file: InodeId, end: u64) -> Result<Option<Task>, ViewError> {
    Ok(deletions(view, file, end.saturating_sub(1), 1)?.pop().filter(|task| task.after < end))
}

pub(super) fn tasks(file: InodeId) -> Range {
    Range::prefix(&key(TASK, file))
}

/// The keys of the extents that end in `after + 1..=last`.
pub(super) fn ending_in(file: InodeId, after: u64, last: u64) -> Range {
    let behind = |end| [&keys::extent(file, end)[..], &[0]].concat();
    Range { from: behind(after), to: behind(last) }
}

/// Fails unless the record can be read.
pub(in crate::namespace) fn validate(key: &[u8], value: &[u8]) -> Result<(), ViewError> {
    match (key.get(1), key.len()) {
        (Some(&LOCK), 10) => EditLock::decode(value).map(drop),
        (Some(&TASK), 19) => Task::decode(value).map(drop),
        _ => Err(corrupt(format!("key {key:02x?} is none of a long edit"))),
    }
}
