//! Updates on their way. Each has a request id, and every id gets an answer, however the call ends.
//!
//! `updates` sends every update through a [`PendingUpdate`].
//! Holds: if a call is dropped while its outcome is unknown, its update is *given up*. The request id then
//! counts as unanswered until the settling worker (in `workers`) has an answer for that id. To get the
//! answer, the worker sends an update that changes nothing, under the same id. The worker does not resend the
//! original update: nobody waits for it any more, and a caller that got an error may have started over. Only
//! updates that release locks are resent unchanged.

use std::sync::Arc;

use tokio::sync::mpsc;

use crate::runtime;
use crate::types::audit::{AuditOrigin, Via};
use crate::types::{
    Cred, Delivery, FsError, ROOT_INODE, RequestId, SetAttr, SetAttrs, Update, UpdateReply, UpdateResult,
    codec,
};
use crate::wire::Applied;
use crate::wire::message::{MetaRequest, RecordsReply, UpdateRequest};

use crate::coherence::leases::{RecordCache, Updating};
use crate::connection::metadata::retry::Watch;
use crate::connection::metadata::session::Session;

runtime::task_local! {
    static ORIGIN: Option<Arc<AuditOrigin>>;
}

/// Runs `work`, whose updates tell an audit for whom they are sent. It needs an admin's key.
pub fn on_behalf<F: Future>(via: Via, work: F) -> impl Future<Output = F::Output> {
    ORIGIN.scope(Some(Arc::new(AuditOrigin { via: Some(via), ..AuditOrigin::default() })), work)
}

/// Lets `work` take the present [`on_behalf`] along into another task.
pub(crate) fn on_same_behalf<F: Future>(work: F) -> impl Future<Output = F::Output> {
    ORIGIN.scope(origin(), work)
}

fn origin() -> Option<Arc<AuditOrigin>> {
    ORIGIN.try_with(Clone::clone).ok().flatten()
}

/// What is known about the effect of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// It certainly had no effect.
    None,
    /// It may have had an effect.
    Unknown,
    /// The answer arrived.
    Answered,
}

/// The update that is sent in place of a given-up update, under the same request id. The cluster applies only
/// one update for each id. So once this replacement is answered, the given-up update has either taken effect
/// already, or never will.
fn instead_of(given_up: Update) -> Update {
    match given_up.describe().delivery {
        Delivery::Insisted => given_up,
        // Any other update is replaced by an empty change of the root's attributes. The root always exists,
        // every caller may send this change, and it leaves even the root's times alone.
        Delivery::Sent | Delivery::Logged => {
            Update::SetAttrs(SetAttrs { inode: ROOT_INODE, set: SetAttr::default(), by_handle: false })
        }
    }
}

/// An update with its request id. The id gets an answer, however the call ends.
#[derive(Debug)]
pub(crate) struct PendingUpdate {
    session: Arc<Session>,
    request: Option<MetaRequest>,
    pub(crate) id: RequestId,
    outcome: Outcome,
    /// An attempt before the latest one may have taken effect.
    in_doubt: bool,
    /// The caller has left: only the settling worker and later updates wait for the answer.
    given_up: bool,
    /// The error with which a server refused the update. Set only after
    /// [`PendingUpdate::is_refused_in_doubt`] has replaced the refused update by one that changes nothing.
    refusal: Option<FsError>,
    /// True if the caller's update sets attributes of the root. The replacement from `instead_of` does that
    /// too, so a reply does not show which of the two updates was applied.
    sets_root: bool,
    /// Marks the cached records that the update touches, while the update is in flight.
    updating: Option<Updating>,
    /// See [`on_behalf`].
    origin: Option<Arc<AuditOrigin>>,
    settle: mpsc::UnboundedSender<PendingUpdate>,
}

impl PendingUpdate {
    /// Takes the next request id of `session` for `update`. Waits while too many updates are in flight, and
    /// until all given-up updates are settled. One that is dropped with an unknown outcome goes to the
    /// channel `settle`. That channel has no bound of its own, but a session has at most
    /// [`IN_FLIGHT_MAX`](crate::connection::metadata::session::IN_FLIGHT_MAX) pending updates.
    pub(crate) async fn take(
        session: &Arc<Session>,
        cred: &Cred,
        update: Update,
        settle: &mpsc::UnboundedSender<Self>,
    ) -> Self {
        // Closing a session also ends its given-up updates, so `CloseSession` need not wait for them.
        let in_order = !matches!(update, Update::CloseSession);
        let sets_root = matches!(&update, Update::SetAttrs(set) if set.inode == ROOT_INODE);
        let (id, lowest_unanswered) = session.take(in_order).await;
        let request = MetaRequest::Update(UpdateRequest {
            session: session.id(),
            request: id,
            lowest_unanswered,
            cred: cred.clone(),
            update,
        });
        Self {
            session: session.clone(),
            request: Some(request),
            id,
            outcome: Outcome::None,
            in_doubt: false,
            given_up: false,
            refusal: None,
            sets_root,
            updating: None,
            origin: origin(),
            settle: settle.clone(),
        }
    }

    /// Call this when a server refuses the update for lack of space or rights. That server has not written
    /// the update to the log, but an earlier attempt may be there. If so, this method replaces the update by
    /// one that changes nothing, keeps the request id, and returns true. The caller sends it again, and
    /// [`PendingUpdate::meaning`] tells from the answer which of the two updates the cluster applied. Returns
    /// false if no earlier attempt can be in the log, or if the update was already replaced.
    pub(crate) fn is_refused_in_doubt(&mut self, why: FsError) -> bool {
        match &mut self.request {
            Some(MetaRequest::Update(request)) if self.in_doubt && self.refusal.is_none() => {
                let update = std::mem::replace(&mut request.update, Update::CloseSession);
                request.update = instead_of(update);
                self.refusal = Some(why);
            }
            _ => return false,
        }
        true
    }

    /// Translates the server's answer into the result for the caller of the update. Returns `None` if the
    /// answer does not tell whether the update took effect.
    pub(crate) fn meaning(&self, result: UpdateResult) -> Option<UpdateResult> {
        match (result, self.refusal) {
            // A server refused the original update, so an empty change of the root was sent instead
            // (`instead_of`). The reply has the root's attributes. So the cluster applied the replacement,
            // and the original has not taken effect. But if the original also sets attributes of the root,
            // the outcome stays unknown: the reply may belong to an earlier attempt of the original, which
            // reached the log before the refusal.
            (Ok(UpdateReply::Attr(attr)), Some(why)) if attr.inode == ROOT_INODE => {
                (!self.sets_root).then_some(Err(why))
            }
            (other, _) => Some(other),
        }
    }

    /// Call this before the update is sent. Until the update ends, the cache `records` answers no query about
    /// the records that the update touches.
    pub(crate) fn begin_updating(&mut self, records: &Arc<RecordCache>) {
        if let Some(MetaRequest::Update(request)) = &self.request {
            self.updating = records.updating(&request.update);
        }
    }

    /// Passes the result of the update, and the records that came with it, to the cache of records.
    pub(crate) fn learn(&mut self, result: &UpdateResult, then: Option<RecordsReply>) {
        match (self.updating.take(), result, then) {
            (Some(updating), Ok(_), Some(brought)) => updating.done(brought),
            // The update failed, and no earlier attempt can have taken effect. So nothing has changed.
            (Some(updating), Err(_), _) if !self.in_doubt => updating.refused(),
            // Dropping `updating` forgets the touched records.
            _ => {}
        }
    }

    /// True if the update is a claim. A claim does no harm if it is sent again under another request id.
    pub(crate) fn is_claim(&self) -> bool {
        matches!(&self.request, Some(MetaRequest::Update(request)) if request.update.begins_claim())
    }

    pub(super) fn is_lock(&self) -> bool {
        matches!(&self.request, Some(MetaRequest::Update(UpdateRequest { update: Update::Lock(_), .. })))
    }

    /// True if a caller needs the outcome. One that closes the session must not open the next.
    pub(crate) fn is_awaited(&self) -> bool {
        let closes = matches!(&self.request, Some(MetaRequest::Update(request)) if request.update == Update::CloseSession);
        !self.given_up && !closes
    }

    /// Notes that the answer arrived.
    pub(crate) fn answered(&mut self) {
        self.outcome = Outcome::Answered;
    }

    /// Whether an attempt before the latest one may have taken effect. If the caller knows that the latest
    /// attempt had no effect, the returned value holds for the update as a whole.
    pub(crate) const fn applied(&self) -> Applied {
        if self.in_doubt { Applied::Maybe } else { Applied::No }
    }

    /// The session of the update.
    pub(crate) fn session(&self) -> &Arc<Session> {
        &self.session
    }
}

impl Watch for PendingUpdate {
    fn encode(&self) -> Result<Vec<u8>, codec::CodecError> {
        let bytes = match (&self.request, &self.updating) {
            (Some(MetaRequest::Update(request)), Some(updating))
                if !self.given_up && self.refusal.is_none() =>
            {
                codec::encode(&MetaRequest::Change(updating.request(request.clone())))
            }
            (Some(request), _) => codec::encode(request),
            // This never happens: only `drop` sets `request` to `None`.
            (None, _) => Ok(Vec::new()),
        }?;
        match &self.origin {
            Some(origin) => codec::encode(&MetaRequest::Attributed(origin.clone(), bytes.into())),
            None => Ok(bytes),
        }
    }

    fn is_update(&self) -> bool {
        true
    }

    fn sending(&mut self) {
        self.in_doubt |= self.outcome == Outcome::Unknown;
        self.outcome = Outcome::Unknown;
    }

    fn not_applied(&mut self) {
        // If an earlier attempt may have taken effect, the outcome stays unknown. Only `self` can tell: an
        // update may need several exchanges, and each exchange knows only its own attempts.
        if !self.in_doubt {
            self.outcome = Outcome::None;
        }
    }
}

impl Drop for PendingUpdate {
    fn drop(&mut self) {
        if let Some(MetaRequest::Update(request)) = self.request.take()
            && self.outcome == Outcome::Unknown
            && !self.session.is_gone()
        {
            let request = UpdateRequest { update: instead_of(request.update), ..request };
            let again = Self {
                session: self.session.clone(),
                request: Some(MetaRequest::Update(request)),
                id: self.id,
                outcome: Outcome::Unknown,
                in_doubt: true,
                given_up: true,
                refusal: None,
                sets_root: self.sets_root,
                updating: self.updating.take(),
                origin: None,
                settle: self.settle.clone(),
            };
            if !self.given_up {
                self.session.give_up();
            }
            match self.settle.send(again) {
                Ok(()) => return,
                // The settling worker has ended, and the session with it, so nobody will resend the update.
                // Mark the pending update as answered, so that its own drop does not queue it again.
                Err(mut unsent) => {
                    unsent.0.outcome = Outcome::Answered;
                    return;
                }
            }
        }
        self.session.finish(self.id, self.given_up);
    }
}
