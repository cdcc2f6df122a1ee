//! Answers a query on any server: waits until the state is new enough. The client recalls the delegations
//! that the answer names.
//!
//! Not here: what a query means (`namespace`), the rounds of linearizable reads (`linearizer`).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Service;
use crate::lock_waits::lock_waits;
use crate::namespace;
use crate::net::{PeerInfo, Proof};
use crate::reads::quorum;
use crate::runtime::Instant;
use crate::types::past::PastQuery;
use crate::types::{Cred, Epoch, Query, QueryReply};
use crate::wire::RpcError;
use crate::wire::message::{MetaReply, Reading};

impl Service {
    pub(super) async fn query(
        self: &Arc<Self>,
        cred: &Cred,
        query: &Query,
        epoch: Epoch,
        reading: &Reading,
        deadline: Instant,
    ) -> Result<MetaReply, RpcError> {
        if cred.groups.len() > Cred::GROUPS_MAX {
            return Err(RpcError::Refused { reason: format!("more than {} groups", Cred::GROUPS_MAX) });
        }
        // A `LockWaits` query waits for the lock, and is answered from the state at the end of that wait.
        let waits_for_lock = matches!(query, Query::LockWaits { .. });
        let as_of = match reading {
            Reading::Stale => None,
            Reading::Beside(witnesses) if !waits_for_lock => quorum::beside(&self.consensus, witnesses),
            Reading::Exact | Reading::Beside(_) => None,
        };
        if as_of.is_none() && *reading != Reading::Stale {
            self.linearize(deadline).await?;
        }
        self.counts.queries.fetch_add(1, Ordering::Relaxed);
        if waits_for_lock {
            return lock_waits(&self.state, &self.reader, cred, query, deadline).await;
        }
        let as_of = |at| if matches!(reading, Reading::Beside(_)) { as_of } else { Some(at) };
        let in_state = |at, view: &dyn namespace::View, now| {
            self.reader.answer_in((view, now), cred, query, epoch, as_of(at))
        };
        let mut reply = if let Query::TestLock { session, lock } = query {
            Box::pin(self.test_lock(*session, *lock, in_state, deadline)).await?
        } else {
            self.reader.read_async(in_state).await?
        };
        if let MetaReply::Answered { result: Ok(QueryReply::Totals(totals)), .. } = &mut reply
            && self.peer_health.is_full()
        {
            // Report no free space: while the metadata disks are full, nothing can be written, however much
            // room the data servers have.
            totals.free = 0;
        }
        Ok(reply)
    }

    pub(super) async fn past(
        &self,
        caller: &PeerInfo,
        cred: &Cred,
        query: &PastQuery,
        deadline: Instant,
    ) -> Result<MetaReply, RpcError> {
        self.linearize(deadline).await?;
        self.counts.queries.fetch_add(1, Ordering::Relaxed);
        let key = if let Proof::Key(key) = &caller.proof { Some(&**key) } else { None };
        if matches!(query, PastQuery::List { name: Some(_), .. }) {
            // This read changes the catalog, so it is not broken off and repeated.
            return self.read(|view, epoch| {
                let result =
                    namespace::snapshots::answer_with(&mut self.catalog.lock(), view, key, cred, query)?;
                Ok(MetaReply::Past { result, epoch })
            });
        }
        let answer = self.reader.read_async(|_, view, epoch| {
            Ok(MetaReply::Past { result: namespace::snapshots::answer(view, key, cred, query)?, epoch })
        });
        answer.await
    }
}
