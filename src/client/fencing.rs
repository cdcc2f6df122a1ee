//! Fencing: ties changes to the locks under which they are made, so that none takes effect after such a lock
//! is lost. Otherwise a client that was cut off could overwrite the work of the lock's next holder.
//!
//! A caller runs its calls [under](LockSet::over) a set of locks. A call then fails if one of them is lost,
//! also if that happens while it waits. Changes that stay in the client's memory remember the set, and
//! become conflict copies. (Decision 0065.)
//!
//! It may be costly to find out whether a caller holds a lock. The set then has that lock with an open
//! [`Verdict`], which a [`Judge`] gives only if the session ends. Even a list of the locks is costly if they
//! are many. The set then has only the number of the change in a [`Ledger`], which the judge completes.
//! Holds: a lock is marked as lost, and the judge is heard, before any call can use the next session.
//! Not here: which locks a caller relies on (`mount/fs/fence`).

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use futures::future::BoxFuture;
use parking_lot::Mutex;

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

/// Whether the maker of some changes held a lock. The first answer stays.
pub type Verdict = Arc<OnceLock<bool>>;

/// Finds out who holds locks.
pub trait Judge: Send + Sync {
    /// Returns when each [`Ledger`] is complete, and each open [`Verdict`] about a holder is given. Must not
    /// call the cluster.
    fn give_verdicts(&self) -> BoxFuture<'_, ()>;
}

/// Locks, and the verdict on which it depends whether a change relies on them.
pub type Tie = (FileLocks, Option<Verdict>);

fn identity((locks, verdict): &Tie) -> (usize, Option<usize>) {
    (Arc::as_ptr(&locks.0).addr(), verdict.as_ref().map(|verdict| Arc::as_ptr(verdict).addr()))
}

/// The locks of a tie, if the change relies on them by the verdict so far.
fn relied_on((locks, verdict): &Tie) -> Option<&FileLocks> {
    verdict.as_ref().is_none_or(|verdict| verdict.get() == Some(&true)).then_some(locks)
}

/// The ties of numbered changes, which are entered after the changes were made. None of their locks is lost
/// before the ledger is complete.
#[derive(Debug, Default)]
pub struct Ledger {
    ties: Mutex<Vec<(RangeInclusive<u64>, Tie)>>,
    is_complete: AtomicBool,
}

impl Ledger {
    /// Ties the changes with these numbers to some locks.
    pub fn enter(&self, numbers: RangeInclusive<u64>, tie: Tie) {
        self.ties.lock().push((numbers, tie));
    }

    /// How many ties were entered.
    #[must_use]
    pub fn tie_count(&self) -> usize {
        self.ties.lock().len()
    }

    /// Notes that all ties are entered.
    pub fn complete(&self) {
        self.is_complete.store(true, Ordering::SeqCst);
    }
}

/// Some changes of one ledger, from the first to the last.
#[derive(Clone, Debug)]
struct Span {
    ledger: Arc<Ledger>,
    first: u64,
    last: u64,
}

impl Span {
    fn is_complete(&self) -> bool {
        self.ledger.is_complete.load(Ordering::SeqCst)
    }

    fn relies_on_any(&self, is_meant: fn(&FileLocks) -> bool) -> bool {
        let ties = self.ledger.ties.lock();
        let own =
            ties.iter().filter(|(numbers, _)| *numbers.start() <= self.last && self.first <= *numbers.end());
        own.filter_map(|(_, tie)| relied_on(tie)).any(is_meant)
    }
}

/// The locks on which a change relies.
#[derive(Clone, Debug, Default)]
pub struct LockSet {
    ties: Option<Arc<[Tie]>>,
    /// At most one for each ledger.
    spans: Vec<Span>,
}

impl FromIterator<Tie> for LockSet {
    fn from_iter<I: IntoIterator<Item = Tie>>(ties: I) -> Self {
        let settled = |(locks, verdict): Tie| match verdict.as_deref().and_then(OnceLock::get).copied() {
            Some(holds) => holds.then_some((locks, None)),
            None => Some((locks, verdict)),
        };
        let mut ties = Vec::from_iter(ties.into_iter().filter_map(settled));
        ties.sort_unstable_by_key(identity);
        ties.dedup_by_key(|tie| identity(tie));
        Self { ties: (!ties.is_empty()).then(|| ties.into()), spans: Vec::new() }
    }
}

impl FromIterator<FileLocks> for LockSet {
    fn from_iter<I: IntoIterator<Item = FileLocks>>(locks: I) -> Self {
        locks.into_iter().map(|locks| -> Tie { (locks, None) }).collect()
    }
}

impl LockSet {
    /// The locks to which `ledger` will tie the change with this number.
    #[must_use]
    pub fn in_ledger(ledger: Arc<Ledger>, number: u64) -> Self {
        Self { ties: None, spans: vec![Span { ledger, first: number, last: number }] }
    }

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

    fn ties(&self) -> &[Tie] {
        self.ties.as_deref().unwrap_or_default()
    }

    fn relies_on_any(&self, is_meant: fn(&FileLocks) -> bool) -> bool {
        self.ties().iter().filter_map(relied_on).any(is_meant)
            || self.spans.iter().any(|span| span.is_complete() && span.relies_on_any(is_meant))
    }

    /// True if the change relies on no lock, whatever the verdicts will be.
    #[must_use]
    pub const fn is_unbound(&self) -> bool {
        self.ties.is_none() && self.spans.is_empty()
    }

    /// True if all ties of the change are known, and it relies on no lock by the verdicts so far.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.spans.iter().all(Span::is_complete) && !self.relies_on_any(|_| true)
    }

    /// True if any of them is lost.
    #[must_use]
    pub fn has_lost(&self) -> bool {
        self.relies_on_any(FileLocks::are_lost)
    }

    /// Adds the locks of another set.
    pub fn add(&mut self, more: Self) {
        if self.ties.is_none() {
            self.ties = more.ties;
        } else if more.ties.is_some()
            && !self.ties().iter().map(identity).eq(more.ties().iter().map(identity))
        {
            self.ties = Self::from_iter(self.ties().iter().chain(more.ties()).cloned()).ties;
        }
        for span in more.spans {
            if let Some(same) = self.spans.iter_mut().rfind(|own| Arc::ptr_eq(&own.ledger, &span.ledger)) {
                same.first = same.first.min(span.first);
                same.last = same.last.max(span.last);
            } else {
                self.spans.push(span);
            }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_counts_once_any_of_its_verdicts_says_so() {
        let locks = FileLocks::lost();
        let verdicts = [Verdict::default(), Verdict::default()];
        let mut set = LockSet::default();
        for verdict in &verdicts {
            set.add(LockSet::from_iter([(locks.clone(), Some(verdict.clone()))]));
        }
        verdicts[0].set(false).unwrap();
        assert!(set.is_empty() && !set.has_lost());
        verdicts[1].set(true).unwrap();
        assert!(!set.is_empty() && set.has_lost());
        set.add(LockSet::from_iter([locks]));
        assert_eq!(set.ties().len(), 1, "given verdicts take no room");
    }
}
