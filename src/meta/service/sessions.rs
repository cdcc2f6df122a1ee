//! The leader's answers about sessions: keep-alives, bars after an eviction, and requests for lapsed locks.
//!
//! Not here: what a lapsed session keeps (`namespace/clients`), and when it lapses (`leader`).

use std::sync::Arc;

use super::{Service, encode};
use crate::leader::{Asking, Leader};
use crate::namespace::{self, Op, View, ViewError, clients, lock_claims};
use crate::runtime::{self, Instant};
use crate::types::machines::Setting;
use crate::types::sessions::{SessionStep, SessionUpdate};
use crate::types::{Cred, Epoch, InodeId, Lock, LogIndex, OpenSession, Query, SessionId, Update};
use crate::wire::RpcError;
use crate::wire::claims::ClaimsRequest;
use crate::wire::message::{BLOCKS_MAX, KeepAlive, MetaReply, MetaRequest, Reading, UpdateRequest};
use crate::wire::renewal::{OrphanSurvey, Renewal, Renewed};

impl Service {
    pub(super) async fn keep_alive(
        &self,
        leader: &Leader,
        keep_alive: &KeepAlive,
    ) -> Result<MetaReply, RpcError> {
        let kept = self.prolong(leader, keep_alive, Asking::ByIds, None).await?;
        Ok(kept
            .map_or(MetaReply::SessionGone, |Renewed { ask, epoch, .. }| MetaReply::KeptAlive { ask, epoch }))
    }

    pub(super) async fn renew(&self, leader: &Leader, renewal: &Renewal) -> Result<MetaReply, RpcError> {
        let Renewal { keep_alive, answer, opened } = renewal;
        if answer.as_ref().is_some_and(|answer| answer.ranges.len() > OrphanSurvey::RANGES_MAX) {
            return Err(RpcError::Refused { reason: "too many ranges in one keep-alive".into() });
        }
        let kept = self.prolong(leader, keep_alive, Asking::ByRanges(answer.as_ref()), *opened).await?;
        Ok(kept.map_or(MetaReply::SessionGone, MetaReply::Renewed))
    }

    /// `None` if the session is gone.
    async fn prolong(
        &self,
        leader: &Leader,
        keep_alive: &KeepAlive,
        asking: Asking<'_>,
        opened: Option<InodeId>,
    ) -> Result<Option<Renewed>, RpcError> {
        if keep_alive.handles.len() > BLOCKS_MAX {
            return Err(RpcError::Refused { reason: "too many handles in one keep-alive".into() });
        }
        let session = keep_alive.session;
        let (alive, epoch) = self.read(|view, epoch| {
            Ok((namespace::session_alive(view, session)? && !clients::is_evicted(view, session)?, epoch))
        })?;
        if !alive {
            return Ok(None);
        }
        if self.coherence.claims.is_overdue(session)? {
            return Err(RpcError::NotReady { reason: "the session has not answered a recall".into() });
        }
        let asked = leader.keep_alive(session, &keep_alive.handles, asking, runtime::now());
        let (ask, survey) =
            asked.ok_or_else(|| RpcError::NotReady { reason: "the session is being ended".into() })?;
        let is_too_late = match opened {
            // The table comes first: it forgets an orphan only when the state shows that it is freed.
            Some(orphan) => {
                !leader.reopen(session, orphan) || self.read(|view, _| namespace::is_freed(view, orphan))?
            }
            None => false,
        };
        // A leader that was replaced must not confirm a keep-alive: its successor has already begun to count
        // the session's ttl.
        if !self.consensus.leads_until(runtime::now()) {
            self.consensus.read_index().await?;
        }
        Ok(Some(Renewed { ask, survey, is_too_late, epoch }))
    }

    /// Refuses a new session if there are too many, or if its client is barred. Clients treat both as an
    /// outage, so they keep their unsent changes.
    pub(super) fn admit_session(&self, leader: &Leader, open: &OpenSession) -> Result<(), RpcError> {
        let now = runtime::wall_clock();
        let max = usize::try_from(self.settings()?[Setting::Sessions]).unwrap_or(usize::MAX);
        if let Some((id, until)) = self.read(|view, _| clients::barred_until(view, &open.label, now))? {
            return Err(RpcError::barred(format!(
                "an operator has evicted this client for another {} s; `pohmelfs clients evict {id}` lets it in again",
                until.secs() - now.secs()
            )));
        }
        if leader.one_more_session(max) {
            return Ok(());
        }
        let reason = format!("{max} sessions are open, and no more may be (limits.sessions)");
        Err(RpcError::TooMany { peer: self.own.address.clone(), reason })
    }

    /// Answers a test of a lock. A program that finds a lock free may act on that, so lapsed locks in its way
    /// are taken away first. Those whose holders still have time to return count as held.
    /// Claims in its way are recalled, because only their clients know the real locks.
    pub(super) async fn test_lock(
        self: &Arc<Self>,
        session: SessionId,
        lock: Lock,
        answer: impl Fn(LogIndex, &dyn View, Epoch) -> Result<MetaReply, ViewError>,
        deadline: Instant,
    ) -> Result<MetaReply, RpcError> {
        let mut is_decided = false;
        let until = runtime::now() + ClaimsRequest::WAIT_MAX;
        loop {
            let (reply, claims) = self.reader.read_at(|at, view, now| {
                let claims = lock_claims::against_lock(view, session, &lock)?;
                let is_clear =
                    claims.is_empty() && (is_decided || !clients::is_lapsed_lock_in_the_way(view, &lock)?);
                Ok((is_clear.then(|| answer(at, view, now)).transpose()?, claims))
            })?;
            if let Some(reply) = reply {
                return Ok(reply);
            }
            let cred = Cred::root();
            let query = Query::TestLock { session, lock };
            let is_claimed = !claims.is_empty();
            let request = if is_claimed {
                MetaRequest::Claims(self.coherence.delegations.recall_before(until, claims)?)
            } else {
                MetaRequest::Query { cred, query, epoch: Epoch(0), reading: Reading::Exact }
            };
            self.through_leader(encode(&request)?.into(), request, deadline).await?;
            self.linearize(deadline).await?;
            is_decided = !is_claimed;
        }
    }

    /// The leader's part of [`Service::test_lock`].
    pub(super) async fn take_tested_locks(
        &self,
        leader: &Leader,
        session: SessionId,
        lock: Lock,
    ) -> Result<MetaReply, RpcError> {
        // A client that has not noticed the end of its session has just returned. One without any names none.
        let has_ended =
            session != SessionId(0) && !self.read(|view, _| namespace::session_alive(view, session))?;
        if !has_ended && self.wins_lapsed_locks(leader, session, &lock)? {
            self.proposer.commit(Op::Sessions(SessionStep::Tested(lock))).await?;
        }
        Ok(MetaReply::Done)
    }

    fn wins_lapsed_locks(&self, leader: &Leader, session: SessionId, lock: &Lock) -> Result<bool, RpcError> {
        let holders = self.read(|view, _| clients::holders_against_lock(view, session, lock))?;
        Ok(!holders.is_empty() && leader.is_grace_over(&holders, session, runtime::now()))
    }

    /// Revokes the lapsed locks that a request for a lock may take. False for a write that must wait, because
    /// it would revoke locks whose holders still have time to return.
    pub(super) async fn pass_lapsed_locks(
        &self,
        leader: &Leader,
        request: &UpdateRequest,
    ) -> Result<bool, RpcError> {
        let session = request.session;
        match &request.update {
            Update::Session(update) => {
                if let SessionUpdate::Resume(resume) = &**update
                    && let Some(earlier) = resume.earlier.first()
                    && self.reader.would_run(request)?
                {
                    leader.resumed(session, *earlier, runtime::now());
                }
            }
            Update::Lock(lock)
                if self.wins_lapsed_locks(leader, session, lock)? && self.reader.would_run(request)? =>
            {
                Box::pin(self.proposer.commit(Op::Sessions(SessionStep::Tested(*lock)))).await?;
            }
            update
                if update.writes() || update.of_holder().is_some() || matches!(update, Update::Resend(_)) =>
            {
                let holders = self.read(|view, _| clients::holders_against_write(view, update))?;
                return Ok(holders.is_empty()
                    || leader.is_grace_over(&holders, session, runtime::now())
                    || !self.reader.would_run(request)?);
            }
            _ => {}
        }
        Ok(true)
    }
}
