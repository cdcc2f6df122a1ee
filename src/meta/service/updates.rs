//! Runs an update on the leader, in three stages.
//!
//! 1. *Admit* checks the bounds of the request, and the room on the metadata disks. It comes first, so that
//!    an update that is refused here costs no other client its cache.
//! 2. *Recall* takes back the claims, leases and delegations that are in the way. `coherence` has their
//!    order. If a holder takes too long, the client is told to send the update again.
//! 3. *Commit* hands the update to the `proposer`, and waits until it is applied and no client relies on a
//!    lease from before it. With two sites, it also waits until each required site has the update.
//!
//! Not here: the order of updates (`proposer`), their meaning (`namespace`).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Service;
use crate::coherence::Clearance;
use crate::coherence::leases::Own;
use crate::leader::Leader;
use crate::namespace;
use crate::reads::reader::RESTORING;
use crate::runtime;
use crate::sites::is_change;
use crate::types::audit::AuditOrigin;
use crate::types::sessions::SessionUpdate;
use crate::types::{Cred, Epoch, FsError, Query, Update, UpdateResult};
use crate::updates::prepare::client_op;
use crate::wire::RpcError;
use crate::wire::message::{ChangeRequest, MetaReply, UpdateRequest};

/// A write that must wait for the holder of a lapsed lock is sent back after this time.
const GRACE_PAUSE: Duration = Duration::from_millis(200);

/// True if the reply acknowledges a change, be it an earlier one whose outcome the client asks for. Readers
/// and operators must not wait for a silent site.
fn acknowledges_change(update: &Update) -> bool {
    match update {
        Update::Session(step) => {
            matches!(&**step, SessionUpdate::Resume(resume) if !resume.unanswered.is_empty())
        }
        Update::SetAttrs(_) => true,
        other => is_change(other),
    }
}

impl Service {
    /// Runs an update. `own` names the client that sends the update, and the inodes whose records that client
    /// does not rely on until the reply arrives.
    pub(super) async fn update(
        &self,
        leader: &Leader,
        mut request: UpdateRequest,
        own: Own<'_>,
        origin: Option<Arc<AuditOrigin>>,
    ) -> Result<(UpdateResult, Epoch), RpcError> {
        if let Err(refusal) = self.admit_update(leader, &mut request)? {
            return Ok((Err(refusal), self.map()?.epoch));
        }
        let Some(mut clearance) = self.coherence.recall_for_update(&mut request, own).await? else {
            return Ok((Err(FsError::TooManyInFlight), self.map()?.epoch));
        };
        // The recall may have waited for the lapse of a session, so this comes after it.
        if !self.pass_lapsed_locks(leader, &request).await? {
            drop(clearance);
            runtime::sleep(GRACE_PAUSE).await;
            return Ok((Err(FsError::TooManyInFlight), self.map()?.epoch));
        }
        let needs_sites = acknowledges_change(&request.update);
        let result = self.commit_update(request, origin, &mut clearance).await?;
        drop(clearance);
        if needs_sites && self.consensus.may_have_sites() {
            Box::pin(self.consensus.wait_in_sites()).await?;
        }
        Ok((result, self.map()?.epoch))
    }

    /// Decides whether an update may go on. The inner error is the update's result, as programs see it.
    fn admit_update(
        &self,
        leader: &Leader,
        request: &mut UpdateRequest,
    ) -> Result<Result<(), FsError>, RpcError> {
        if let Update::OpenSession(open) = &request.update {
            self.admit_session(leader, open)?;
        }
        if request.cred.groups.len() > Cred::GROUPS_MAX {
            return Err(RpcError::Refused { reason: format!("more than {} groups", Cred::GROUPS_MAX) });
        }
        if let Some(reason) = request.update.describe().payload.excess() {
            return Err(RpcError::Refused { reason });
        }
        self.admit_in_sites(leader, request)?;
        self.coherence.admit(request);
        self.counts.updates.fetch_add(1, Ordering::Relaxed);
        if self.peer_health.is_full()
            && self.takes_room(&request.update)?
            && self.reader.would_run(request)?
        {
            return Ok(Err(FsError::NoSpace));
        }
        Ok(Ok(()))
    }

    /// Proposes an update, and waits until its result may be told to the client.
    async fn commit_update(
        &self,
        request: UpdateRequest,
        origin: Option<Arc<AuditOrigin>>,
        clearance: &mut Clearance,
    ) -> Result<UpdateResult, RpcError> {
        let ttl_ms_max = self.ttl_ms_max(&request.update)?;
        let origin = if origin.is_some() && self.is_audited()? { origin } else { None };
        let result =
            self.proposer.submit_from(origin, client_op(request, ttl_ms_max), clearance.turn.take()).await?;
        self.coherence.after_commit(clearance, &result).await;
        if result == Err(FsError::Restoring) {
            return Err(RpcError::NotReady { reason: RESTORING.into() });
        }
        Ok(result)
    }

    /// Executes an update of a client that keeps records. The reply brings the new records.
    pub(super) async fn update_of_holder(
        &self,
        leader: &Leader,
        request: ChangeRequest,
        origin: Option<Arc<AuditOrigin>>,
    ) -> Result<MetaReply, RpcError> {
        let ChangeRequest { update, holder, own, mut then } = request;
        if own.len() > ChangeRequest::OWN_MAX || then.len() > ChangeRequest::THEN_MAX {
            return Err(RpcError::Refused {
                reason: "the update names too many inodes or carries too many queries".into(),
            });
        }
        if let Update::Accessed(reads) = &update.update {
            then = reads.iter().map(|read| Query::Here { start: read.inode, names: Vec::new() }).collect();
        }
        let own = Some((holder.client, own.as_slice()));
        let (result, epoch) = self.update(leader, update, own, origin).await?;
        // The update is done, so a failure to read the new records is not an error.
        //
        // Passing the current `epoch` makes `lease` leave the groups of data servers out of the reply. The
        // update has changed no group, and the client either has the groups or asks when it needs them.
        let then = match result {
            Ok(_) => self.coherence.leases.lease(&holder, &Cred::root(), &then, epoch).await.ok(),
            Err(_) => None,
        };
        Ok(MetaReply::Changed { result, epoch, then })
    }

    /// Even a removal takes room on the metadata disks if a snapshot keeps what it removes.
    fn takes_room(&self, update: &Update) -> Result<bool, RpcError> {
        Ok(update.grows() || self.read(|view, _| namespace::snapshots::in_the_way(view, update))?.is_some())
    }
}
