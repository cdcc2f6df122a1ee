//! Decides when this client reports the close of a written file to the feed of changes.
//!
//! Replies name the watched files that the session has written. Such a file is *due* once it has no writer.
//! Holds: while nobody watches, nothing is due. Not here: sending the closes (`workers`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::types::InodeId;
use crate::types::feed::CLOSED_MAX;

#[derive(Debug, Default)]
pub(crate) struct Closes {
    state: Mutex<State>,
    work: Notify,
}

#[derive(Debug, Default)]
struct State {
    writers: BTreeMap<InodeId, usize>,
    /// The numbers of the creates on their way. A reply may name a new file before it has its writer.
    creates: BTreeSet<u64>,
    last_create: u64,
    /// The files that replies have named, each with `last_create` at that time.
    owed: BTreeMap<InodeId, u64>,
    due: BTreeSet<InodeId>,
    /// True if the cluster does not know yet that this session reports closes.
    is_invited: bool,
    /// True once a reply has named a file.
    are_awaited: bool,
}

/// While this value exists, a file is open for writing.
#[derive(Debug)]
pub(crate) struct OpenForWriting {
    closes: Arc<Closes>,
    file: InodeId,
    /// True if the writer has left, and only its bytes have yet to be published.
    pub(crate) is_closing: bool,
}

/// A create or a handover on its way. Drop this value after its files have their [`OpenForWriting`].
#[derive(Debug)]
pub(crate) struct Creating(Arc<Closes>, u64);

impl Closes {
    pub(crate) fn writing(self: &Arc<Self>, file: InodeId) -> OpenForWriting {
        *self.state.lock().writers.entry(file).or_default() += 1;
        OpenForWriting { closes: self.clone(), file, is_closing: false }
    }

    pub(crate) fn creating(self: &Arc<Self>) -> Creating {
        let state = &mut *self.state.lock();
        state.last_create += 1;
        state.creates.insert(state.last_create);
        Creating(self.clone(), state.last_create)
    }

    /// Takes the files that a reply has named.
    pub(crate) fn owe(&self, files: &[InodeId]) {
        let state = &mut *self.state.lock();
        state.is_invited |= files.is_empty();
        state.are_awaited |= !files.is_empty();
        for file in files {
            state.owed.entry(*file).or_insert(state.last_create);
        }
        self.work.notify_one();
    }

    /// True if this client has written watched files. Only the cluster knows whether it has all their closes.
    pub(crate) fn are_awaited(&self) -> bool {
        self.state.lock().are_awaited
    }

    /// Waits until files are due, and returns those for one update. `None`: look again later.
    pub(crate) async fn next_due(&self) -> Option<Vec<InodeId>> {
        self.work.notified().await;
        let State { writers, creates, owed, due, is_invited, .. } = &mut *self.state.lock();
        let is_closed = |file: &InodeId, create: &mut u64| {
            !writers.contains_key(file) && creates.first().is_none_or(|oldest| *oldest > *create)
        };
        due.extend(owed.extract_if(.., is_closed).map(|(file, _)| file));
        let files = Vec::from_iter(std::iter::from_fn(|| due.pop_first()).take(CLOSED_MAX));
        if !due.is_empty() {
            self.work.notify_one();
        }
        (std::mem::take(is_invited) || !files.is_empty()).then_some(files)
    }

    /// Call this just before `files` are reported. The report also settles what was owed meanwhile.
    pub(crate) fn settle(&self, files: &[InodeId]) {
        let mut state = self.state.lock();
        for file in files {
            state.owed.remove(file);
            state.due.remove(file);
        }
    }
}

impl Drop for OpenForWriting {
    fn drop(&mut self) {
        let mut state = self.closes.state.lock();
        if let Some(count @ 2..) = state.writers.remove(&self.file) {
            state.writers.insert(self.file, count - 1);
        } else if state.owed.remove(&self.file).is_some() {
            state.due.insert(self.file);
            self.closes.work.notify_one();
        }
    }
}

impl Drop for Creating {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.creates.remove(&self.1);
        if !state.owed.is_empty() {
            self.0.work.notify_one();
        }
    }
}
