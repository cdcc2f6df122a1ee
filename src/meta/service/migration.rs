//! Below [`Level::SERVED`], a cluster only migrates: it answers what an operator needs to raise the level.
//!
//! Holds: no other request passes the entrance, so its handler never sees a lower level.
//! Not here: the jobs, which wait too (`leading`, `tasks`), and the raise (`membership/levels`).

use super::Service;
use crate::runtime::Instant;
use crate::types::machines::MachineRequest;
use crate::types::{FilesOrder, Level, Query};
use crate::wire::history::HistoryRequest;
use crate::wire::message::MetaRequest;
use crate::wire::recovery::Order;
use crate::wire::rights::RightsRequest;
use crate::wire::sites::SitesRequest;
use crate::wire::{Role, RpcError};

const ADVICE: &str = "it only migrates, and serves no client until `pohmelfs cluster upgrade` has run";

impl Service {
    /// Refuses a request that has to wait for the end of a migration.
    ///
    /// A command and a client that connects fail at once. For other callers the migration is an outage, so a
    /// mount that runs keeps its unsent changes.
    pub(super) async fn admit_by_migration(
        &self,
        caller: Role,
        request: &MetaRequest,
        deadline: Instant,
    ) -> Result<(), RpcError> {
        if self.membership.serves()? {
            return Ok(());
        }
        let connects = caller == Role::Client && is_for_map(request);
        if is_answered(request) && !connects {
            return Ok(());
        }
        match Box::pin(self.migrating_level(deadline)).await? {
            None => Ok(()),
            Some(active) if connects || caller == Role::Tool => {
                Err(RpcError::LevelTooLow { active, needed: Level::SERVED, reason: ADVICE.into() })
            }
            Some(active) => Err(outage(active)),
        }
    }

    /// Fails during a migration, as during an outage.
    pub(super) async fn require_serving(&self, deadline: Instant) -> Result<(), RpcError> {
        if self.membership.serves()? {
            return Ok(());
        }
        Box::pin(self.migrating_level(deadline)).await?.map_or(Ok(()), |active| Err(outage(active)))
    }

    /// The level of the cluster, if it migrates. This server catches up first, because it may lack the raise.
    async fn migrating_level(&self, deadline: Instant) -> Result<Option<Level>, RpcError> {
        self.linearize(deadline).await?;
        if self.cluster().is_none() {
            return Err(RpcError::NotReady { reason: "the cluster is being founded".into() });
        }
        Ok(Some(self.level()?).filter(|level| *level < Level::SERVED))
    }
}

fn outage(active: Level) -> RpcError {
    RpcError::NotReady { reason: format!("the cluster has format level {active}: {ADVICE}") }
}

const fn is_for_map(request: &MetaRequest) -> bool {
    matches!(
        request,
        MetaRequest::Query { query: Query::Map { .. }, .. } | MetaRequest::Sites(SitesRequest::Map { .. })
    )
}

/// True for the requests that a cluster answers while it migrates, and before it is founded.
const fn is_answered(request: &MetaRequest) -> bool {
    let is_for_status = matches!(
        request,
        MetaRequest::Status | MetaRequest::Show(_) | MetaRequest::Page(_) | MetaRequest::Level
    );
    // The audit log gets its lines about these orders too.
    let is_for_members = matches!(
        request,
        MetaRequest::Members(_)
            | MetaRequest::Machines(MachineRequest::Reserve { .. })
            | MetaRequest::Sites(SitesRequest::View | SitesRequest::Order(_))
            | MetaRequest::NoteOrder(..)
            | MetaRequest::NoteOutcome(..)
    );
    // The level cannot rise during a restore, so one that was interrupted must be able to end.
    let is_for_dumps = matches!(
        request,
        MetaRequest::Dump(_)
            | MetaRequest::Progress
            | MetaRequest::Backup(_)
            | MetaRequest::Order(Order::Files(FilesOrder::Dumping))
            | MetaRequest::ExpectRestore
            | MetaRequest::Restore(_)
    );
    // Data servers stay members, so the leader knows which sites answer, and no repair follows the raise.
    let is_of_data_server = matches!(
        request,
        MetaRequest::Register { .. }
            | MetaRequest::RegisterFast { .. }
            | MetaRequest::Heartbeat(_)
            | MetaRequest::Findings { .. }
            | MetaRequest::Replaced { .. }
            | MetaRequest::History(HistoryRequest::Look(_))
            | MetaRequest::Rights(RightsRequest::Signing)
    );
    is_for_status || is_for_members || is_for_dumps || is_of_data_server || is_for_map(request)
}
