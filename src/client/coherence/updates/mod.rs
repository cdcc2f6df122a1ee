//! Exactly-once RPC for updates: the client sends each one again until it is answered.
//!
//! An update carries its session and a request id, and the cluster keeps the reply under both. A repeated
//! update gets that reply instead of running again, so it is safe to resend after a timeout or a failover.
//!
//! `core` sends the updates of calls through here, and `delegations` its log.
//! Holds: an update keeps its request id, however often it is sent. The cached records that it touches answer
//! no query meanwhile.
//! Not here: updates that enter the holder's log (`core/updates`).

pub(crate) mod pending;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;

use self::pending::PendingUpdate;
use crate::coherence::leases::RecordCache;
use crate::connection::metadata::retry::{AttemptLimit, Watch};
use crate::connection::metadata::session::Session;
use crate::connection::{Connection, put_off, unexpected};
use crate::error::ClientError;
use crate::runtime::{self, Instant};
use crate::types::{Cred, FsError, Update, UpdateReply, UpdateResult};
use crate::wire::message::{MetaReply, RecordsReply};
use crate::wire::{Applied, RpcError};

/// Pause before the client resends an update that the cluster has deferred ([`FsError::TooManyInFlight`]).
const NO_ROOM_PAUSE: Duration = Duration::from_millis(20);

/// An update without a deadline is sent in rounds, each as long as an ordinary call. This is the pause
/// between two rounds.
const UNSETTLED_PAUSE: Duration = Duration::from_millis(500);

/// The way of a client's updates to the cluster.
pub(crate) struct Updates {
    pub(crate) connection: Arc<Connection>,
    pub(crate) records: Arc<RecordCache>,
    /// Takes the pending updates of dropped calls to the settling worker.
    pub(crate) settle: mpsc::UnboundedSender<PendingUpdate>,
}

impl Updates {
    /// Sends an update in `session`. If a quota may refuse it, expect [`UpdateReply::RoomIsReserved`].
    ///
    /// # Errors
    /// When the namespace refuses the update; when the session is gone; when `deadline` has passed.
    pub(crate) async fn send(
        &self,
        session: &Arc<Session>,
        cred: &Cred,
        update: Update,
        deadline: Instant,
    ) -> Result<UpdateReply, ClientError> {
        let began = runtime::now();
        let taken =
            runtime::timeout_at(deadline, PendingUpdate::take(session, cred, update, &self.settle)).await;
        let Ok(mut pending) = taken else {
            // The update got no request id in time, because earlier updates of the session still wait for
            // their answers.
            let last = Box::new(RpcError::NoLeader);
            return Err(ClientError::Rpc { last, attempts: 0, after: began.elapsed(), applied: Applied::No });
        };
        pending.begin_updating(&self.records);
        self.run(&mut pending, deadline).await
    }

    /// As [`Updates::send`], without a deadline: returns only with an answer, or when the session is gone.
    pub(crate) async fn send_for_sure(
        &self,
        session: &Arc<Session>,
        cred: &Cred,
        update: Update,
    ) -> Result<UpdateReply, ClientError> {
        session.require_live()?;
        let mut pending = PendingUpdate::take(session, cred, update, &self.settle).await;
        pending.begin_updating(&self.records);
        loop {
            match self.run(&mut pending, self.connection.deadline()).await {
                // An attempt of this round or an earlier one may have taken effect.
                Err(ClientError::Rpc { applied, last, .. })
                    if Applied::Maybe == applied || pending.applied() == Applied::Maybe =>
                {
                    if session.is_gone() {
                        match self.kept_reply(&mut pending, self.connection.deadline()).await {
                            Err(ClientError::Rpc { .. }) => {}
                            settled => return settled,
                        }
                    }
                    logs::debug!(error = %last, "an update of a file has no answer yet");
                    runtime::sleep(UNSETTLED_PAUSE).await;
                }
                settled => return settled,
            }
        }
    }

    /// Sends the request of a pending update until it is answered.
    ///
    /// # Errors
    /// As [`Updates::send`].
    pub(crate) async fn run(
        &self,
        pending: &mut PendingUpdate,
        deadline: Instant,
    ) -> Result<UpdateReply, ClientError> {
        let began = runtime::now();
        let mut answer_by = deadline;
        loop {
            let reply = self.connection.exchange(answer_by, AttemptLimit::Short, pending).await;
            if reply.as_ref().is_err_and(|e| e.is_denial()) && pending.is_refused_in_doubt(FsError::Denied) {
                continue;
            }
            let (result, epoch, then) = match reply? {
                MetaReply::Updated { result, epoch } => (result, epoch, None),
                MetaReply::Changed { result, epoch, then } => (result, epoch, then),
                MetaReply::SessionGone => (Err(FsError::SessionExpired), self.connection.epoch(), None),
                other => return Err(unexpected(&other)),
            };
            match result {
                Err(FsError::TooManyInFlight) => {
                    // The cluster does not store this refusal as the reply for the request id. So the update
                    // can be sent again under the same id, and may then succeed.
                    pending.not_applied();
                    if runtime::now() + NO_ROOM_PAUSE >= deadline {
                        // The caller of a lock may want to go on waiting, so it gets the answer as it is.
                        if pending.is_lock() && pending.applied() == Applied::No {
                            return Err(FsError::TooManyInFlight.into());
                        }
                        let reason = FsError::TooManyInFlight.to_string();
                        return Err(put_off(reason, began, pending.applied()));
                    }
                    // Do not resend a claim under this request id; the caller asks again with a new id. A
                    // claim may be deferred for a long time. An id that stayed unanswered for so long would
                    // hold up the session's later updates.
                    if pending.is_claim() {
                        return Err(FsError::TooManyInFlight.into());
                    }
                    runtime::sleep(NO_ROOM_PAUSE).await;
                    // If the deadline cut the last attempt short, the lock would be in doubt, and its caller
                    // would have to wait for as long as the cluster defers it.
                    if pending.is_lock() {
                        answer_by = self.connection.deadline();
                    }
                }
                Err(FsError::SessionExpired) => {
                    pending.session().set_gone();
                    let session = pending.session().id();
                    let applied = pending.applied();
                    if applied == Applied::Maybe && pending.is_awaited() {
                        return Box::pin(self.kept_reply(pending, deadline)).await;
                    }
                    pending.answered();
                    return Err(ClientError::SessionExpired { session, applied });
                }
                Err(FsError::NoSpace) if pending.is_refused_in_doubt(FsError::NoSpace) => {}
                result => {
                    self.connection.saw_epoch(epoch);
                    return conclude(pending, result, then, began);
                }
            }
        }
    }

    /// The outcome of an update that may have taken effect before its session ended. The next session brings
    /// the replies that the cluster has kept. Only an outage gives [`ClientError::Rpc`].
    async fn kept_reply(
        &self,
        pending: &mut PendingUpdate,
        deadline: Instant,
    ) -> Result<UpdateReply, ClientError> {
        let began = runtime::now();
        if let Err(error) = self.connection.session(deadline).await
            && error.is_outage()
            && let ClientError::Rpc { last, attempts, after, .. } = error
        {
            return Err(ClientError::Rpc { last, attempts, after, applied: Applied::Maybe });
        }
        let applied = match pending.session().kept_reply(pending.id) {
            Some(Some(result)) => return conclude(pending, result, None, began),
            Some(None) => Applied::No,
            None => Applied::Maybe,
        };
        pending.answered();
        Err(ClientError::SessionExpired { session: pending.session().id(), applied })
    }
}

/// Takes the answer to an update that was first sent at `began`.
fn conclude(
    pending: &mut PendingUpdate,
    result: UpdateResult,
    then: Option<RecordsReply>,
    began: Instant,
) -> Result<UpdateReply, ClientError> {
    pending.answered();
    let is_refused = matches!(result, Ok(UpdateReply::RoomIsReserved));
    let refusal = Err(FsError::Quota);
    pending.learn(if is_refused { &refusal } else { &result }, then);
    Ok(pending.meaning(result).ok_or_else(|| ClientError::GivenUp { after: began.elapsed() })??)
}
