//! Fencing: ties changes to the locks under which they are made, so that none takes effect after such a lock
//! is lost. Otherwise a client that was cut off could overwrite the work of the lock's next holder.
//!
//! A caller runs its calls [under](LockSet::over) a set of locks. A call then fails if one of them is lost,
//! also if that happens while it waits. Changes that stay in the client's memory remember the set, and
//! become conflict copies. (Decision 0065.)
//! Holds: a lock is marked as lost before any call can use the next session.
//! Not here: which locks a caller relies on (`mount/fs/locks/fence`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::error::ClientError;
use crate::runtime;

runtime::task_local! {
    static RELIED_ON: LockSet;
}

/// The locks of this client on one file, which are kept or lost together. Locks that are taken after a loss
/// get another value.
#[derive(Clone, Debug, Default)]
pub struct FileLocks(pub(crate) Arc<AtomicBool>);

impl FileLocks {
    /// Locks that are lost already.
    #[must_use]
    pub fn lost() -> Self {
        Self(Arc::new(true.into()))
    }

    /// True once the client knows that they were taken away.
    #[must_use]
    pub fn are_lost(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }

    pub(crate) fn lose(&self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

impl PartialEq for FileLocks {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// The locks on which a change relies.
#[derive(Clone, Debug, Default)]
pub struct LockSet(Option<Arc<[FileLocks]>>);

impl FromIterator<FileLocks> for LockSet {
    fn from_iter<I: IntoIterator<Item = FileLocks>>(locks: I) -> Self {
        let mut locks = Vec::from_iter(locks);
        locks.sort_unstable_by_key(|locks| Arc::as_ptr(&locks.0));
        locks.dedup();
        Self((!locks.is_empty()).then(|| locks.into()))
    }
}

impl LockSet {
    /// Runs `calls` under these locks, in place of those of the caller.
    pub fn over<F: Future>(self, calls: F) -> impl Future<Output = F::Output> {
        RELIED_ON.scope(self, calls)
    }

    /// As [`LockSet::over`], for work that does not wait.
    pub(crate) fn during<R>(self, work: impl FnOnce() -> R) -> R {
        RELIED_ON.sync_scope(self, work)
    }

    /// The locks under which the present call runs.
    pub(crate) fn of_caller() -> Self {
        RELIED_ON.try_with(Self::clone).unwrap_or_default()
    }

    fn iter(&self) -> impl Iterator<Item = &FileLocks> {
        self.0.iter().flat_map(|locks| locks.iter())
    }

    /// True if the set has no lock.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// True if any of them is lost.
    #[must_use]
    pub fn has_lost(&self) -> bool {
        self.iter().any(FileLocks::are_lost)
    }

    /// Adds the locks of another set.
    pub fn add(&mut self, more: Self) {
        if self.is_empty() {
            *self = more;
        } else if !more.is_empty() && self.0 != more.0 {
            *self = self.iter().chain(more.iter()).cloned().collect();
        }
    }
}

/// Fails if the caller has lost a lock. Call this after choosing the session for a change.
pub(crate) fn check() -> Result<(), ClientError> {
    if RELIED_ON.try_with(LockSet::has_lost).unwrap_or(false) {
        return Err(std::io::Error::other("the caller has lost a lock, and must release it first").into());
    }
    Ok(())
}
