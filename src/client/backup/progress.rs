//! How much of a tree was copied so far.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::step::{Action, TreeStep};
use crate::types::FileKind;
use crate::types::shelves::ShelfLabel;

/// What a copy has done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Totals {
    /// Files, directories and other inodes that were made or changed. After unpacking, those of the result.
    pub inodes: u64,
    /// Bytes of files that were sent, received or shared.
    pub bytes: u64,
    /// Owners, attributes and notes of S3 that the caller may not set, or that the target cannot store.
    pub left_out: u64,
}

/// The totals of one copy, which another task may read meanwhile. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Progress {
    totals: Arc<Mutex<Totals>>,
    is_cancelled: Arc<AtomicBool>,
    lacks_versions: Arc<AtomicBool>,
    has_shelves: Arc<AtomicBool>,
    unreadable: Arc<Mutex<Vec<(PathBuf, String)>>>,
    public: Arc<Mutex<Option<(u64, PathBuf)>>>,
    private: Arc<Mutex<Option<(u64, PathBuf)>>>,
}

impl Progress {
    /// The totals so far.
    #[must_use]
    pub fn totals(&self) -> Totals {
        *self.totals.lock()
    }

    /// Makes a clone or a rollback fail soon. Unlike a dropped future, a clone then removes its parts.
    pub fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }

    /// True if the source keeps versions of S3 objects, of which a clone or a stream has only the current
    /// ones, and no locks.
    #[must_use]
    pub fn lacks_versions(&self) -> bool {
        self.lacks_versions.load(Ordering::Relaxed)
    }

    /// True if a stream has carried the history of a bucket.
    #[must_use]
    #[macros::internal]
    pub fn has_shelves(&self) -> bool {
        self.has_shelves.load(Ordering::Relaxed)
    }

    /// The files that a stream has left out, each with the reason.
    #[must_use]
    #[macros::internal]
    pub fn unreadable(&self) -> Vec<(PathBuf, String)> {
        self.unreadable.lock().clone()
    }

    /// How many files have got the ACL `public-read` of S3, and the first of them.
    #[must_use]
    #[macros::internal]
    pub fn public(&self) -> Option<(u64, PathBuf)> {
        self.public.lock().clone()
    }

    /// How many files a rollback has kept from becoming public, and the first of them.
    #[must_use]
    #[macros::internal]
    pub fn private(&self) -> Option<(u64, PathBuf)> {
        self.private.lock().clone()
    }

    pub(super) fn note_lack_of_versions(&self) {
        self.lacks_versions.store(true, Ordering::Relaxed);
    }

    pub(super) fn count_private(&self, path: PathBuf) {
        self.private.lock().get_or_insert((0, path)).0 += 1;
    }

    pub(super) fn count_public(&self, path: PathBuf) {
        self.public.lock().get_or_insert((0, path)).0 += 1;
    }

    pub(super) fn give_up(&self, files: Vec<(PathBuf, String)>) {
        self.unreadable.lock().extend(files);
    }

    pub(super) fn go_on(&self) -> io::Result<()> {
        if self.is_cancelled.load(Ordering::Relaxed) {
            Err(io::ErrorKind::Interrupted.into())
        } else {
            Ok(())
        }
    }

    pub(super) fn count_bytes(&self, step: &TreeStep) {
        self.totals.lock().bytes += match &step.action {
            Action::Make { kind: FileKind::File, content, .. } => content.len() as u64,
            _ => step.data_len(),
        };
    }

    pub(super) fn count_inode(&self, step: &TreeStep) {
        let Action::Set(set) = &step.action else { return };
        self.totals.lock().inodes += 1;
        if set.xattrs.iter().any(|(name, _)| name == ShelfLabel::NAME) {
            self.has_shelves.store(true, Ordering::Relaxed);
        }
    }

    pub(super) fn set_inodes(&self, count: u64) {
        self.totals.lock().inodes = count;
    }

    pub(super) fn count(&self, step: &TreeStep) {
        self.count_bytes(step);
        self.count_inode(step);
    }

    pub(super) fn leave_out(&self) {
        self.totals.lock().left_out += 1;
    }
}
