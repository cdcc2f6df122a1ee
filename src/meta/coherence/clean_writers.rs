//! Remembers the writers that a flush need not ask.
//!
//! Holding nothing is not enough for that: a mount may have given back a claim whose bytes it has failed to
//! store. So a writer is *clean* once it has completed a flush while it held nothing, and until its next
//! claim or delegated inode. A new leader asks each writer once.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::namespace::{self, View, ViewError};
use crate::types::SessionId;

/// Sessions that hold nothing, each with its [`namespace::idle_generation`].
pub(super) type Idle = BTreeMap<SessionId, u64>;

#[derive(Debug, Default)]
pub(super) struct CleanWriters(Mutex<Idle>);

impl CleanWriters {
    /// Takes the clean ones out of all `writers`. Returns those that a completed flush makes clean.
    pub(super) fn skip(
        &self,
        view: &dyn View,
        writers: &mut BTreeMap<SessionId, String>,
    ) -> Result<Idle, ViewError> {
        let mut idle = Idle::new();
        for session in writers.keys() {
            idle.extend(namespace::idle_generation(view, *session)?.map(|generation| (*session, generation)));
        }
        let mut clean = self.0.lock();
        clean.retain(|session, generation| idle.get(session) == Some(generation));
        writers.retain(|session, _| !clean.contains_key(session));
        Ok(idle)
    }

    /// Notes that a session has completed a flush that began after `idle` was read.
    pub(super) fn flushed(&self, session: SessionId, idle: &mut Idle) {
        if let Some(generation) = idle.remove(&session) {
            self.0.lock().insert(session, generation);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::{Command, MemoryView, Op, Txn};
    use crate::types::{
        Claim, ClusterId, Cred, InodeId, Layout, Level, MakeUnnamed, OpenSession, ROOT_INODE, RequestId,
        Timestamp, Update,
    };

    fn apply(view: &mut MemoryView, op: Op) {
        let mut txn = Txn::new(&*view);
        namespace::apply(&mut txn, &Command { at: Timestamp(1), op }).unwrap().unwrap();
        let changes = txn.finish();
        view.store(&changes);
    }

    #[test]
    fn a_writer_is_asked_once_more_after_each_claim() {
        let mut view = MemoryView::default();
        let clean = CleanWriters::default();
        let session = SessionId(1);
        let inode = InodeId(2);
        let sent = |request, update| {
            let request = RequestId(request);
            Op::Client { session, request, lowest_unanswered: request, cred: Cred::root(), update }
        };
        let is_asked = |view: &MemoryView| {
            let mut writers = namespace::writers(view).unwrap();
            clean.flushed(session, &mut clean.skip(view, &mut writers).unwrap());
            !writers.is_empty()
        };
        apply(&mut view, Op::Found { cluster: ClusterId(1), hash_seed: 2, layout: Layout::default() });
        apply(&mut view, Op::RaiseLevel(Level::NEWEST));
        apply(&mut view, sent(0, Update::OpenSession(OpenSession { ttl_ms: 1000, label: String::new() })));
        let make = MakeUnnamed { parent: ROOT_INODE, mode: 0o600, umask: 0, linkable: false };
        apply(&mut view, sent(1, Update::MakeUnnamed(make)));
        for (number, flushes_meanwhile) in [(2, 2), (3, 0)] {
            apply(&mut view, sent(number, Update::Claim { inode, number }));
            assert!((0..flushes_meanwhile).all(|_| is_asked(&view)));
            apply(&mut view, Op::EndClaims(vec![Claim { session, number, inode }]));
            assert_eq!([is_asked(&view), is_asked(&view)], [true, false]);
        }
    }
}
