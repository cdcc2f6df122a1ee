//! The steps of a dump that involve the leader.
//!
//! ```text
//! Begin -> the leader notes the dump -> copy -> Block ... -> Written -> the leader records its end -> End
//! ```
//!
//! Holds: `Written` succeeds only if the cluster has retained the blocks of the dump from its beginning.
//! Not here: the copy (`dumps/dump`), and what follows from the end of a dump (`jobs/dump_retention`).

use std::sync::Arc;
use std::time::Duration;

use super::{Service, encode};
use crate::runtime::{self, Instant};
use crate::types::{FilesOrder, Level};
use crate::wire::RpcError;
use crate::wire::dump::{BackupRequest, DumpRequest};
use crate::wire::message::{MetaReply, MetaRequest};
use crate::wire::recovery::{Order, Ordered};

/// Longest wait for the leader: enough for an election, or for a commit behind others with syncs of 2 s.
const TELL_MAX: Duration = Duration::from_secs(8);

impl Service {
    pub(super) async fn dump(
        self: &Arc<Self>,
        request: DumpRequest,
        deadline: Instant,
    ) -> Result<MetaReply, RpcError> {
        // Dump even if the leader cannot note it: a cluster that can no longer commit needs a dump most.
        let is_protected = request == DumpRequest::Begin && self.protect(deadline).await?;
        Ok(MetaReply::Dump(self.dumps.answer(request, is_protected, deadline).await?))
    }

    /// Makes rewrites retain the blocks that files have now. Returns false if the leader does not confirm it.
    async fn protect(self: &Arc<Self>, deadline: Instant) -> Result<bool, RpcError> {
        self.linearize(deadline).await?;
        if self.level()? < Level::POLICIES {
            // A cluster may be dumped before it migrates. Nothing is rewritten at this level,
            // and the upgrade counts as a dump.
            return Ok(true);
        }
        let noted = self.tell_leader(MetaRequest::Order(Order::Files(FilesOrder::Dumping)), deadline).await;
        let is_noted = matches!(noted, Ok(MetaReply::Ordered(Ordered::Done)));
        if !is_noted {
            logs::warn!(
                ?noted,
                "the leader has not recorded this dump: rewrites may free blocks that the dump needs"
            );
        }
        Ok(is_noted)
    }

    pub(super) async fn backup(
        self: &Arc<Self>,
        request: BackupRequest,
        deadline: Instant,
    ) -> Result<MetaReply, RpcError> {
        let BackupRequest::Written { dump, is_durable } = request else {
            return Err(RpcError::Refused {
                reason: "only the server that made a dump reports its end".into(),
            });
        };
        let ended = BackupRequest::Ended { dump: self.dumps.protected(dump)?, is_complete: is_durable };
        self.tell_leader(MetaRequest::Backup(ended), deadline).await
    }

    async fn tell_leader(
        self: &Arc<Self>,
        request: MetaRequest,
        deadline: Instant,
    ) -> Result<MetaReply, RpcError> {
        let until = deadline.min(runtime::now() + TELL_MAX);
        let telling = Box::pin(self.through_leader(encode(&request)?.into(), request, until));
        runtime::timeout_at(until, telling).await.unwrap_or(Err(RpcError::LeaderLost))
    }
}
