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
