//! The leader's answers about sessions: keep-alives, bars after an eviction, and tests of lapsed locks.
//!
//! Not here: what a lapsed session keeps (`namespace/clients`), and when it lapses (`leader`).

use std::sync::Arc;

use super::{Service, encode};
use crate::leader::Leader;
use crate::namespace::{self, Op, View, ViewError, clients};
use crate::runtime::{self, Instant};
use crate::types::machines::Setting;
use crate::types::sessions::SessionStep;
use crate::types::{Cred, Epoch, Lock, LogIndex, OpenSession, Query, SessionId};
use crate::wire::RpcError;
use crate::wire::message::{BLOCKS_MAX, KeepAlive, MetaReply, MetaRequest, Reading};

impl Service {
    pub(super) async fn keep_alive(
        &self,
        leader: &Leader,
        keep_alive: &KeepAlive,
    ) -> Result<MetaReply, RpcError> {
        if keep_alive.handles.len() > BLOCKS_MAX {
            return Err(RpcError::Refused { reason: "too many handles in one keep-alive".into() });
        }
        let session = keep_alive.session;
        let (alive, epoch) = self.read(|view, epoch| {
            Ok((namespace::session_alive(view, session)? && !clients::is_evicted(view, session)?, epoch))
        })?;
        if !alive {
            return Ok(MetaReply::SessionGone);
        }
        if self.claims.is_overdue(session)? {
            return Err(RpcError::NotReady { reason: "the session has not answered a recall".into() });
        }
        let ask = leader.keep_alive(session, &keep_alive.handles, runtime::now());
        let ask = ask.ok_or_else(|| RpcError::NotReady { reason: "the session is being ended".into() })?;
        // A leader that was replaced must not confirm a keep-alive: its successor has already begun to count
        // the session's ttl.
        if !self.consensus.leads_until(runtime::now()) {
            self.consensus.read_index().await?;
        }
        Ok(MetaReply::KeptAlive { ask, epoch })
    }

    /// Refuses a new session if there are too many, or if its client is barred. Clients treat both as an
    /// outage, so they keep their unsent changes.
    pub(super) fn admit_session(&self, leader: &Leader, open: &OpenSession) -> Result<(), RpcError> {
        let now = runtime::wall_clock();
        let max = usize::try_from(self.settings()?[Setting::Sessions]).unwrap_or(usize::MAX);
        let reason = match self.read(|view, _| clients::barred_until(view, &open.label, now))? {
            Some((id, until)) => format!(
                "an operator has evicted this client for another {} s; `pohmelfs clients evict {id}` lets it in again",
                until.secs() - now.secs()
            ),
            None if leader.one_more_session(max) => return Ok(()),
            None => format!("{max} sessions are open, and no more may be (limits.sessions)"),
        };
        Err(RpcError::TooMany { peer: self.own.address.clone(), reason })
    }

    /// Answers a test of a lock. A program that finds a lock free may act on that, so lapsed locks in its way
    /// are taken away first. `answer` gets a state without such locks.
    pub(super) async fn test_lock(
        self: &Arc<Self>,
        lock: Lock,
        answer: impl Fn(LogIndex, &dyn View, Epoch) -> Result<MetaReply, ViewError>,
        deadline: Instant,
    ) -> Result<MetaReply, RpcError> {
        loop {
            let reply = self.reader.read_at(|at, view, now| {
                (!clients::is_lapsed_lock_in_the_way(view, &lock)?).then(|| answer(at, view, now)).transpose()
            })?;
            if let Some(reply) = reply {
                return Ok(reply);
            }
            let (cred, query) = (Cred::root(), Query::TestLock { session: SessionId(0), lock });
            let request = MetaRequest::Query { cred, query, epoch: Epoch(0), reading: Reading::Exact };
            self.through_leader(encode(&request)?.into(), request, deadline).await?;
            self.linearize(deadline).await?;
        }
    }

    /// The leader's part of [`Service::test_lock`].
    pub(super) async fn take_tested_locks(&self, lock: Lock) -> Result<MetaReply, RpcError> {
        self.proposer.commit(Op::Sessions(SessionStep::Tested(lock))).await.map(|()| MetaReply::Done)
    }
}
