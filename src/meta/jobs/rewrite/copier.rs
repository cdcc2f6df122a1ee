//! Carries out one rewrite by copy-on-write: a data server composes the new block, and the leader swaps it
//! in. The concurrency control is optimistic. Files are not locked during the copy, and the swap replaces
//! only the ranges that are still unchanged.
//!
//! If no data server can do that, the bytes pass through this server.
//! Holds: a block is swapped in only when all servers of its group have it, in both sites, so that old bytes
//! keep their redundancy. But a rewrite that ends a shortage of space needs no more than the writers that
//! cause it: their write quorum. During the grace after a restore, no older block is replaced.
//! Not here: the transfers (`client/blocks/copy`), and the choice of the group (`destinations`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::arrears::Arrears;
use super::coordinator::Coordinator;
use super::destinations::Destinations;
use super::held_ranges::HeldRanges;
use super::pacer::Pacer;
use crate::client::{Client, ClientError, ClientOptions};
use crate::data_servers::DataServers;
use crate::namespace;
use crate::namespace::rewrite::Rewrite;
use crate::reads::reader::StateReader;
use crate::runtime;
use crate::state::State;
use crate::types::{BlockRef, Claim, DataNode, FsError, GroupId, Job, MetaNode, NodeId, StorageClass};
use crate::wire::RpcError;
use crate::wire::compose::Destination;
use crate::work_division::RewriteRequest;

/// What rewrites wait for while one site goes on alone.
pub(crate) const ABSENT_SITE: &str = "the return of the absent site";

/// A server that has to fetch the bytes composes a block only if its [`Pacer::load`] is lower by this much.
const FETCH_LOAD: u32 = 150;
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
    pub(crate) arrears: Arc<Arrears>,
}

impl Tools {
    /// A client of the server `own`, whose session keeps new blocks until they are swapped in.
    pub(super) async fn connect(&self, own: &MetaNode) -> Result<Client, RpcError> {
        let label = format!("rewriter of {}", own.node);
        let options = ClientOptions { label, ..ClientOptions::default() };
        let servers = std::slice::from_ref(&own.address);
        let key = self.coordinator.peers.key().cloned();
        let connected = Box::pin(Client::connect_with_key(servers, options, key)).await;
        connected
            .map_err(|error| RpcError::Internal { reason: format!("the rewriter cannot connect: {error}") })
    }

    /// Commits the steps that put `block` into the files.
    pub(super) async fn swap(
        &self,
        client: &Client,
        rewrite: &Rewrite,
        block: BlockRef,
    ) -> Result<RewriteOutcome, RpcError> {
        let swapped = self.commit_swaps(client, rewrite, block).await;
        match client.settle_swapped(block).await {
            Ok(()) => swapped,
            Err(error) => swapped.map(|_| RewriteOutcome::Failed(error.to_string())),
        }
    }

    async fn commit_swaps(
        &self,
        client: &Client,
        rewrite: &Rewrite,
        block: BlockRef,
    ) -> Result<RewriteOutcome, RpcError> {
        let _permit = match client.permit_swap(block).await {
            Ok(permit) => permit,
            Err(error) => return Ok(RewriteOutcome::Failed(error.to_string())),
        };
        let live = rewrite.swaps(block).into_iter().map(RewriteRequest::Commit);
        let old = rewrite.old_swaps(block).into_iter().map(RewriteRequest::OldExtents);
        for request in Vec::from_iter(live.chain(old)) {
            match self.coordinator.applied(request).await.inspect_err(|_| client.doubt_swap())? {
                Ok(_) => {}
                // Earlier steps swapped the new block in, but no file uses the block any more, so it is being
                // deleted.
                Err(FsError::BadExtent) => return Ok(RewriteOutcome::Outdated),
                Err(error) => {
                    return Ok(RewriteOutcome::Failed(format!("block {} was refused: {error}", block.id)));
                }
            }
        }
        logs::debug!(block = %block.id, reason = ?rewrite.reason, ranges = rewrite.parts.len(), "rewritten");
        Ok(RewriteOutcome::Done)
    }
}

/// How a rewrite has ended.
pub(super) enum RewriteOutcome {
    Done,
    /// The files, a policy, the servers or the operator's orders have changed since the rewrite was planned,
    /// or a mount holds the files.
    Outdated,
    /// The rewrite cannot be done now; the text says what it waits for.
    Waits(String),
    /// The rewrite needs the site that is absent.
    WaitsForSite,
    Failed(String),
}

/// Carries out the rewrites of one round.
pub(super) struct Copier<'a> {
    pub(super) tools: &'a Tools,
    pub(super) client: &'a Client,
    pub(super) destinations: &'a Destinations,
    /// The data servers that compose blocks.
    pub(super) composers: Vec<(&'a DataNode, &'a Pacer)>,
    /// Paces the blocks that pass through this server.
    pub(super) own_pacer: &'a Pacer,
    pub(super) is_space_short: bool,
    /// Packs do not give way to clients, because they must keep up with them.
    pub(super) writes_packs: bool,
    pub(super) held: Arc<HeldRanges>,
    /// The storage classes in which a block could not be stored. True if not even by borrowing.
    pub(super) refusing: &'a Mutex<BTreeMap<StorageClass, bool>>,
    /// A keeper has had no room even in its reserve. Each further block would wait seconds for that answer.
    pub(super) is_loan_refused: AtomicBool,
}

impl Copier<'_> {
    pub(super) async fn carry_out(&self, mut rewrite: Rewrite) -> Result<RewriteOutcome, RpcError> {
        let Tools { state, reader, .. } = self.tools;
        if self.is_in_grace(&rewrite)? {
            return Ok(RewriteOutcome::Waits(
                "the end of the grace after the restore (`timers.reclaim_grace_ms`)".into(),
            ));
        }
        let (source, freed) = reader
            .read(|view, _| Ok((rewrite.source_group(view)?, rewrite.freed(view, runtime::wall_clock())?)))?;
        let (gain, cost) = self.destinations.gain_and_cost(&rewrite, &freed);
        let frees = gain > cost;
        let write_rule = if frees && self.is_space_short {
            reader.read(|view, _| rewrite.write_rule(view))?
        } else {
            None
        };
        let is_site_absent = reader.sites()?.is_some_and(|sites| sites.only().is_some());
        let whole = if is_site_absent { None } else { self.destinations.choose(&rewrite, source, &freed) };
        let chosen = whole.or_else(|| self.destinations.choose_quorum(&rewrite, source, gain, write_rule?));
        let Some(destination) = chosen else {
            return Ok(if is_site_absent {
                RewriteOutcome::WaitsForSite
            } else {
                self.waits_for_servers(rewrite.class)
            });
        };
        let class = destination.group.class();
        rewrite.class = class;
        let is_urgent = rewrite.adds_safety || self.writes_packs || (frees && self.is_space_short);
        let turn = self.destinations.turn_to_borrow(&destination).await;
        let passes_over_full = write_rule.is_some() && self.is_loan_refused.load(Ordering::Relaxed);
        let composer = if passes_over_full { None } else { self.composer(source) };
        let mut ticket = composer.map_or(self.own_pacer, |(_, pacer)| pacer).wait(!is_urgent).await;
        let orders = reader.read(|view, _| namespace::orders(view))?;
        if orders.paused.contains(&Job::Rewrite) || state.changed().as_ref().is_none_or(|c| c.has_new_policy)
        {
            return Ok(RewriteOutcome::Outdated);
        }
        if self.refusing.lock().get(&class).is_some_and(|all| *all || !frees) {
            return Ok(self.waits_for_servers(class));
        }
        if self.waits_for_holders(&rewrite)? {
            return Ok(RewriteOutcome::Outdated);
        }
        self.own_pacer.set_rate(orders.rate_max);
        ticket.begin(self.charge(&rewrite));
        if !self.is_released(&rewrite).await? {
            return Ok(RewriteOutcome::Outdated);
        }
        let Some(rewrite) = reader.read(|view, _| rewrite.confirm(view))? else {
            return Ok(RewriteOutcome::Outdated);
        };
        let keepers = destination.keepers.clone();
        let copying = async {
            match composer {
                Some(composer) => self.compose(&rewrite, composer, destination, write_rule).await,
                None => self.copy(&rewrite, write_rule).await,
            }
        };
        // A dropped copy gives its block up. It would wait in vain, and hold up the rewrites that free space.
        let copied = tokio::select! {
            biased;
            _ = self.first_away(&keepers), if write_rule.is_none() => return Ok(RewriteOutcome::Outdated),
            copied = Box::pin(copying) => copied,
        };
        drop((ticket, turn));
        self.conclude(&rewrite, copied, frees).await
    }

    /// Swaps the new block in, or notes that its class takes none.
    async fn conclude(
        &self,
        rewrite: &Rewrite,
        copied: Result<BlockRef, ClientError>,
        frees: bool,
    ) -> Result<RewriteOutcome, RpcError> {
        let reader = &self.tools.reader;
        match copied {
            Ok(block) => {
                let outcome = self.tools.swap(self.client, rewrite, block).await?;
                if frees && matches!(outcome, RewriteOutcome::Done) {
                    self.tools.coordinator.shortage.lock().freed_at = Some(runtime::now());
                }
                Ok(outcome)
            }
            Err(ClientError::BlockLost { .. }) if !reader.read(|view, _| rewrite.is_current(view))? => {
                Ok(RewriteOutcome::Outdated)
            }
            Err(error) => {
                if !matches!(error, ClientError::BlockLost { .. }) {
                    *self.refusing.lock().entry(rewrite.class).or_default() |= frees;
                }
                Ok(RewriteOutcome::Failed(error.to_string()))
            }
        }
    }

    /// True if `rewrite` replaces a block that a newer dump than the restored one may need.
    fn is_in_grace(&self, rewrite: &Rewrite) -> Result<bool, RpcError> {
        let Tools { reader, data_servers, .. } = self.tools;
        let Some(grace) = reader.read(|view, _| data_servers.grace(view))? else { return Ok(false) };
        Ok(rewrite.sources().any(|block| grace.covers(block.id)))
    }

    fn delegations(&self, rewrite: &Rewrite) -> Result<Vec<Claim>, RpcError> {
        let files = BTreeSet::from_iter(rewrite.parts.iter().map(|part| part.inode));
        self.tools.reader.read(|view, _| {
            files.iter().filter_map(|file| namespace::delegation_on(view, *file).transpose()).collect()
        })
    }

    /// True if `rewrite` is a pack that is not worth a recall yet. Its range stays queued.
    fn waits_for_holders(&self, rewrite: &Rewrite) -> Result<bool, RpcError> {
        if !self.writes_packs || rewrite.adds_safety || self.is_space_short {
            return Ok(false);
        }
        let files = Vec::from_iter(self.delegations(rewrite)?.iter().map(|claim| claim.inode));
        Ok(self.held.defers(&files, runtime::now()))
    }

    /// Recalls the files of `rewrite` from their holders, which are mounts in the write-back mode. False if
    /// some files are still delegated after the wait.
    async fn is_released(&self, rewrite: &Rewrite) -> Result<bool, RpcError> {
        for _ in 0..LOOKS_MAX {
            let delegations = self.delegations(rewrite)?;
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

    /// The data server with the least work, preferably one that stores the blocks of `source`.
    fn composer(&self, source: Option<GroupId>) -> Option<(&DataNode, &Pacer)> {
        let source = source.and_then(|group| self.destinations.map.groups.get(&group));
        self.composers.iter().copied().min_by_key(|(server, pacer)| {
            let has_bytes = source.is_some_and(|group| group.members.contains(&server.node));
            pacer.load() + if has_bytes { 0 } else { FETCH_LOAD }
        })
    }

    async fn compose(
        &self,
        rewrite: &Rewrite,
        (server, pacer): (&DataNode, &Pacer),
        destination: Destination,
        write_rule: Option<u8>,
    ) -> Result<BlockRef, ClientError> {
        let may_borrow = destination.may_borrow;
        let needed = [&destination.keepers[..], &[server.node]].concat();
        // A block whose composition is dropped is given up.
        let error = tokio::select! {
            biased;
            node = self.first_away(&needed) => format!("node {node} is away"),
            composed = Box::pin(self.client.compose_block(rewrite, server, destination)) => match composed {
                Ok((block, told)) => {
                    pacer.follow(told);
                    return Ok(block);
                }
                Err(error) => {
                    if may_borrow && error.fs() == Some(FsError::NoSpace) {
                        self.is_loan_refused.store(true, Ordering::Relaxed);
                    }
                    error.to_string()
                }
            },
        };
        // A client tries other groups, and pieces a block together from damaged replicas.
        logs::debug!(server = server.name, error, "a block was not composed: this server copies it");
        let mut ticket = self.own_pacer.wait(false).await;
        ticket.begin(self.charge(rewrite));
        self.copy(rewrite, write_rule).await
    }

    /// Returns once the map shows that one of `servers` does not answer.
    async fn first_away(&self, servers: &[NodeId]) -> NodeId {
        loop {
            if let Ok(map) = self.tools.reader.map()
                && let Some(node) = servers
                    .iter()
                    .find(|node| map.data.get(node).is_none_or(|server| !server.state.answers()))
            {
                return *node;
            }
            runtime::sleep(ATTEMPT_PAUSE).await;
        }
    }

    async fn copy(&self, rewrite: &Rewrite, write_rule: Option<u8>) -> Result<BlockRef, ClientError> {
        let mut attempts = 1;
        loop {
            match Box::pin(self.client.copy_block(rewrite, write_rule)).await {
                // Try again, because a server may only have been busy. But give up if the map has changed
                // meanwhile: the change may mean that a server has gone away.
                Err(ClientError::NotDurable { .. })
                    if attempts < ATTEMPTS_MAX && self.client.map().epoch <= self.destinations.map.epoch =>
                {
                    attempts += 1
                }
                done => return done,
            }
            runtime::sleep(ATTEMPT_PAUSE).await;
        }
    }

    fn waits_for_servers(&self, class: StorageClass) -> RewriteOutcome {
        let width = self.destinations.map.width(class);
        RewriteOutcome::Waits(format!("a group of {width} data servers that are all up and have room"))
    }

    /// The bytes that the rewrite reads and writes, as the rate limit counts them.
    fn charge(&self, rewrite: &Rewrite) -> u64 {
        let len = u64::from(rewrite.len).max(CHARGED_MIN);
        len + self.destinations.stored(rewrite.class, len)
    }
}
