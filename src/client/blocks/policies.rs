//! Stores new blocks as the policy of their file says.
//!
//! Holds: while no directory has a policy, a client asks for the policy only once for each epoch of the map.
//! A block may be stored in a different storage class than its file's policy names; the rewriter converts the
//! block later.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;

use super::backlog::Queued;
use super::chunked_upload::CHUNKED_LEN_MIN;
use super::transfers::Transfers;
use super::upload::BlockIds;
use crate::ClientError;
use crate::connection::metadata::session::Session;
use crate::connection::unexpected;
use crate::placement::Demand;
use crate::runtime::{self, Instant};
use crate::types::{
    BlockRef, Erasure, INLINE_LEN_MAX, InodeId, Policy, PolicyOf, StoragePolicy, StoragePolicyOf,
};
use crate::wire::message::{MetaReply, MetaRequest};

/// Longest wait for the current policy if the client knows an outdated one. After that the client uses the
/// outdated policy, so that uploads go on while the metadata servers are away.
const REFRESH_MAX: Duration = Duration::from_secs(1);
/// The pause between two attempts while too few servers are up to meet the write rule.
const AGAIN_PAUSE: Duration = Duration::from_millis(100);
/// After this time a coded or fast block gets standard replicas, unless its bytes are still moving.
const FIRST_CHOICE_MAX: Duration = Duration::from_secs(5);

impl Transfers {
    pub(crate) async fn ask_policy(
        &self,
        inode: InodeId,
        deadline: Instant,
    ) -> Result<PolicyOf, ClientError> {
        match self.connection.request(&MetaRequest::Policy(inode), deadline).await? {
            MetaReply::Policy(policy) => Ok(policy),
            other => Err(unexpected(&other)),
        }
    }

    pub(crate) async fn ask_tiered_policy(
        &self,
        inode: InodeId,
        deadline: Instant,
    ) -> Result<StoragePolicyOf, ClientError> {
        match self.connection.request(&MetaRequest::TieredPolicy(inode), deadline).await? {
            MetaReply::TieredPolicy(policy) => Ok(policy),
            other => Err(unexpected(&other)),
        }
    }

    fn refresh_max(&self) -> Duration {
        REFRESH_MAX + self.connection.servers.lag()
    }

    /// The policy for new blocks of a file, or of a new file in a directory. The cluster must know `inode`.
    pub(crate) async fn policy_of(&self, inode: InodeId) -> Result<StoragePolicy, ClientError> {
        let epoch = self.connection.newest_epoch();
        let known = self.policies.get(inode, epoch);
        let deadline = match known {
            Some((policy, true)) => return Ok(policy),
            Some(_) => self.connection.deadline().min(runtime::now() + self.refresh_max()),
            None => self.connection.deadline(),
        };
        let policy = match Box::pin(self.ask_tiered_policy(inode, deadline)).await {
            Ok(policy) => policy,
            Err(error) => return known.map(|(policy, _)| policy).ok_or(error),
        };
        self.policies.learn(inode, epoch, policy);
        Ok(policy.effective())
    }

    /// The length of a full block under `policy`. A block crosses the link in one burst, so a throttle
    /// shortens it, though not so far that the client would have to send each replica itself.
    pub(crate) fn block_len(&self, policy: Policy) -> usize {
        let len_max = self.connection.outbound.piece_len().map_or(u32::MAX, |len| len.max(CHUNKED_LEN_MIN));
        let len = policy.layout(self.connection.map().layout).block_len.min(len_max);
        (len as usize).max(INLINE_LEN_MAX)
    }

    /// The length of a full block of `inode`.
    pub(crate) async fn block_len_of(&self, inode: InodeId) -> usize {
        // If the policy is unavailable, any length will do: the upload needs the policy too, and will report
        // the error.
        let policy = runtime::timeout(2 * self.refresh_max(), self.policy_of(inode)).await;
        self.block_len(policy.ok().and_then(Result::ok).unwrap_or_default().policy)
    }

    /// [`Transfers::upload`] under a policy. If no group of the policy's class takes the block, the upload
    /// tries the default class with the same write rule. A block that cannot be coded gets replicas, and one
    /// that cannot get all its replicas on the fast tier spills over.
    pub(super) fn upload_under<'a>(
        &'a self,
        of: StoragePolicy,
        session: &'a Session,
        bytes: Bytes,
        ids: &'a BlockIds,
        mut unsent: Option<Queued>,
    ) -> BoxFuture<'a, Result<BlockRef, ClientError>> {
        Box::pin(async move {
            self.connection.outbound.pass(bytes.len()).await;
            let policy = of.policy;
            let coded = if bytes.len() as u64 >= Erasure::LEN_MIN { policy.code_on_write() } else { None };
            if let Some(class) = of.fast_class(self.connection.map().layout).or(coded) {
                let deadline =
                    runtime::now() + FIRST_CHOICE_MAX.min(self.connection.options.call_timeout / 2);
                let demand = Demand { class, write_rule: class.width() };
                match self.upload_in(session, bytes.clone(), ids, demand, unsent.take(), deadline).await {
                    Ok(block) => return Ok(block),
                    // If the cause is not in these groups, the next upload fails with it too.
                    Err(error) => logs::debug!(%error, %class, "a block gets standard replicas for now"),
                }
            }
            let deadline = self.connection.deadline();
            if (policy.replica_count, policy.durable_min) == (None, None) {
                return self.upload_in(session, bytes, ids, Demand::default(), unsent, deadline).await;
            }
            let cluster = self.connection.map().layout;
            let write_rule = Some(policy.layout(cluster).durable_min);
            let mut demand = Demand { class: policy.class(), write_rule };
            loop {
                let stored =
                    self.upload_in(session, bytes.clone(), ids, demand, unsent.take(), deadline).await;
                if stored.is_err()
                    && let Some(fallback) = demand.fallback(&self.connection.map())
                {
                    demand = fallback;
                    continue;
                }
                match stored {
                    Err(ClientError::NotDurable { .. }) if runtime::now() + AGAIN_PAUSE < deadline => {
                        runtime::sleep(AGAIN_PAUSE).await;
                    }
                    done => return done,
                }
            }
        })
    }
}
