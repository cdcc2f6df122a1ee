//! Carries out one rewrite: copies the bytes into a new block, and lets the leader swap it in.
//!
//! Holds: a block is swapped in only when all servers of its group have it, so a rewrite never lowers the
//! number of copies below the policy. During the grace after a restore, no older block is replaced.
//! Not here: the transfers (`client/blocks/copy`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::coordinator::Coordinator;
use super::exposed::Exposed;
use crate::client::{Client, ClientError};
use crate::data_servers::DataServers;
use crate::namespace;
use crate::namespace::rewrite::{self, Rewrite};
use crate::reads::reader::StateReader;
use crate::runtime::{self, Instant};
use crate::state::State;
use crate::types::{BlockRef, Claim, ClusterMap, ExtentSource, FsError, Job, StorageClass};
use crate::wire::RpcError;
use crate::work_division::RewriteRequest;

/// A rewrite that takes more space than it frees must leave a reserve for writers on each data server: a
/// twentieth of the server's space, but no more than this many bytes.
const RESERVE_MAX: u64 = 10 << 30;
/// For the rate limit, a block counts as at least this long, because even a small one costs a few fsyncs.
const CHARGED_MIN: u64 = 64 << 10;
/// The maximum number of checks whether a holder has released its files, and the pause between two checks.
const LOOKS_MAX: u32 = 20;
const LOOK_PAUSE: Duration = Duration::from_millis(50);
/// The maximum number of attempts to store a block, and the pause between two attempts. If all fail, the
/// blocks of that storage class wait for a later crawl.
const ATTEMPTS_MAX: u32 = 3;
const ATTEMPT_PAUSE: Duration = Duration::from_secs(1);

/// The parts of the server that the rewriter uses.
#[derive(Clone)]
pub(crate) struct Tools {
    pub(crate) state: State,
    pub(crate) reader: Arc<StateReader>,
    pub(crate) data_servers: Arc<DataServers>,
    pub(crate) coordinator: Coordinator,
    pub(crate) exposed: Arc<Exposed>,
}

/// How a rewrite has ended.
pub(super) enum Outcome {
    Done,
    /// The files, a policy or the operator's orders have changed since the rewrite was planned.
    Outdated,
    /// The rewrite cannot be done now; the text says what it waits for.
    Waits(String),
    Failed(String),
}

/// Carries out the rewrites of one batch.
pub(super) struct Copier<'a> {
    pub(super) tools: &'a Tools,
    pub(super) client: &'a Client,
    /// The map, with the free space at the start of the batch.
    pub(super) map: ClusterMap,
    /// The moment from which the rate limit allows the next block.
    pub(super) next_at: &'a Mutex<Instant>,
    /// The storage classes in which a block could not be stored, each with a text that says what the class
    /// waits for.
    pub(super) refusing: &'a Mutex<BTreeMap<StorageClass, String>>,
}

impl Copier<'_> {
    pub(super) async fn carry_out(&self, rewrite: Rewrite) -> Result<Outcome, RpcError> {
        let Tools { state, reader, coordinator, .. } = self.tools;
        let (orders, retains) =
            reader.read(|view, _| Ok((namespace::orders(view)?, rewrite::retains_blocks(view)?)))?;
        if orders.paused.contains(&Job::Rewrite) || state.changed().as_ref().is_none_or(|c| c.has_new_policy)
        {
            return Ok(Outcome::Outdated);
        }
        if self.is_in_grace(&rewrite)? {
            return Ok(Outcome::Waits(
                "the end of the grace after the restore (`timers.reclaim_grace_ms`)".into(),
            ));
        }
        if let Some(needed) = self.obstacle(&rewrite, retains) {
            return Ok(Outcome::Waits(needed));
        }
        runtime::sleep_until(self.charge(&rewrite, orders.rate_max)).await;
        if !self.is_released(&rewrite).await? {
            return Ok(Outcome::Outdated);
        }
        let Some(rewrite) = reader.read(|view, _| rewrite.confirm(view))? else {
            return Ok(Outcome::Outdated);
        };
        let block = match self.copy(&rewrite).await {
            Ok(block) => block,
            Err(ClientError::BlockLost { .. }) if !reader.read(|view, _| rewrite.is_current(view))? => {
                return Ok(Outcome::Outdated);
            }
            Err(error) => {
                if !matches!(error, ClientError::BlockLost { .. }) {
                    self.refusing.lock().insert(rewrite.class, self.servers(rewrite.class));
                }
                return Ok(Outcome::Failed(error.to_string()));
            }
        };
        for step in rewrite.swaps(block) {
            match coordinator.commit(step).await? {
                Ok(_) => {}
                // Earlier steps swapped the new block in, but no file uses the block any more, so it is being
                // deleted.
                Err(FsError::BadExtent) => return Ok(Outcome::Outdated),
                Err(error) => return Ok(Outcome::Failed(format!("block {} was refused: {error}", block.id))),
            }
        }
        logs::debug!(block = %block.id, reason = ?rewrite.reason, ranges = rewrite.parts.len(), "rewritten");
        Ok(Outcome::Done)
    }

    /// True if `rewrite` replaces a block that a newer dump than the restored one may need.
    fn is_in_grace(&self, rewrite: &Rewrite) -> Result<bool, RpcError> {
        let Tools { reader, data_servers, .. } = self.tools;
        let Some(grace) = reader.read(|view, _| data_servers.grace(view))? else { return Ok(false) };
        let mut sources = rewrite.parts.iter().map(|part| &part.extent.source);
        Ok(sources
            .any(|source| matches!(source, ExtentSource::Block { block, .. } if grace.covers(block.id))))
    }

    /// Recalls the files of `rewrite` from their holders, which are mounts in the write-back mode. False if
    /// some files are still delegated after the wait.
    async fn is_released(&self, rewrite: &Rewrite) -> Result<bool, RpcError> {
        let files = BTreeSet::from_iter(rewrite.parts.iter().map(|part| part.inode));
        for _ in 0..LOOKS_MAX {
            let delegations: Vec<Claim> = self.tools.reader.read(|view, _| {
                files.iter().filter_map(|file| namespace::delegation_on(view, *file).transpose()).collect()
            })?;
            if delegations.is_empty() {
                return Ok(true);
            }
            for delegations in delegations.chunks(Claim::BATCH_MAX) {
                self.tools.coordinator.ask(RewriteRequest::Recall(delegations.to_vec())).await?;
            }
            runtime::sleep(LOOK_PAUSE).await;
        }
        Ok(false)
    }

    async fn copy(&self, rewrite: &Rewrite) -> Result<BlockRef, ClientError> {
        let mut attempts = 1;
        loop {
            match Box::pin(self.client.copy_block(rewrite)).await {
                // Try again, because a server may only have been busy. But give up if the map has changed
                // meanwhile: the change may mean that a server has gone away.
                Err(ClientError::NotDurable { .. })
                    if attempts < ATTEMPTS_MAX && self.client.map().epoch <= self.map.epoch =>
                {
                    attempts += 1
                }
                done => return done,
            }
            runtime::sleep(ATTEMPT_PAUSE).await;
        }
    }

    /// The bytes that all data servers together store for `len` bytes of data in `class`.
    fn stored(&self, class: StorageClass, len: u64) -> u64 {
        len * self.map.width(class) as u64 / class.needed() as u64
    }

    fn servers(&self, class: StorageClass) -> String {
        format!("a group of {} data servers that are all up and have room", self.map.width(class))
    }

    /// What the rewrite has to wait for, if anything. `retains` is true if replaced blocks may be kept for a
    /// dump.
    fn obstacle(&self, rewrite: &Rewrite, retains: bool) -> Option<String> {
        let (map, class) = (&self.map, rewrite.class);
        let is_dearer = |source: &ExtentSource| match source {
            ExtentSource::Block { block, .. } => {
                self.stored(class, 1000) > self.stored(block.group.class(), 1000)
            }
            ExtentSource::Inline(_) | ExtentSource::Zero => false,
        };
        let grows = retains || rewrite.parts.iter().any(|part| is_dearer(&part.extent.source));
        let has_group = map.groups.range(class.group_ids()).any(|(group, _)| {
            let takers = map.members(*group).filter(|server| {
                let reserve = if grows { (server.capacity.total / 20).min(RESERVE_MAX) } else { 0 };
                server.state.takes_blocks() && server.capacity.free >= reserve + u64::from(rewrite.len)
            });
            takers.count() >= map.width(class)
        });
        if has_group { self.refusing.lock().get(&class).cloned() } else { Some(self.servers(class)) }
    }

    /// Counts the bytes that the rewrite reads and writes against the rate limit. Returns the moment at which
    /// the rewrite may begin.
    fn charge(&self, rewrite: &Rewrite, rate_max: u64) -> Instant {
        let len = u64::from(rewrite.len).max(CHARGED_MIN);
        let takes =
            Duration::from_micros((len + self.stored(rewrite.class, len)) * 1_000_000 / rate_max.max(1));
        let mut next_at = self.next_at.lock();
        let begins = runtime::now().max(*next_at);
        *next_at = begins + takes;
        begins
    }
}
