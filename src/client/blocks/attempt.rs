//! One attempt to store a block in one group: sends it to all members, without waiting long for slow ones.
//!
//! `upload` calls [`store`]. Holds: only a member's own answer counts as a durable replica, though a
//! neighbour may pass it on.
//! Not here: the way of a large block's bytes (`chunked_upload`), and to another site (`relayed_upload`).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;

use super::backlog::Queued;
use super::chunked_upload::{CHUNKED_LEN_MIN, ChunkedUpload, SLOW_FACTOR};
use super::data_servers::{DataAnswer, DataServer, Leaving, MOVING_MAX, SHORT_LEN, Work};
use super::flow_control::Flows;
use super::relayed_upload::RelayedUpload;
use super::sent_once;
use crate::connection::link_speed::Uplink;
use crate::error::ClientError;
use crate::placement::{Quorum, coding};
use crate::runtime::{self, Backoff, Instant};
use crate::types::sites::{Site, Sites};
use crate::types::{BlockId, BlockRef, ClusterMap, GroupId, NodeId};
use crate::wire::RpcError;
use crate::wire::message::{DataReply, DataRequest};

/// The minimum time to wait for the remaining members once the write rule is met.
const STRAGGLER_MIN: Duration = Duration::from_millis(250);
/// How long an upload waits for the write rule to be met before it tries another group. The wait is longer if
/// writes usually take long, and doubles whenever it has run out: the disks of all groups may be slow.
pub(super) const GROUP_TIMEOUT: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(16));
/// On a slow link: the longest wait for the servers' answers after the bytes have stopped moving. This limit
/// is not derived from the usual time of an upload, because that time shows how slow the link is, not how
/// long the servers need.
const STOPPED_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a member whose disk is far slower than the others is awaited once the write rule is met.
const QUEUED_MAX: Duration = Duration::from_secs(10);

/// The group of an attempt, and its members.
pub(super) struct UploadTarget {
    /// The map from which the group and the quorum follow.
    pub(super) map: Arc<ClusterMap>,
    pub(super) sites: Option<Arc<Sites>>,
    pub(super) own_site: Option<Site>,
    pub(super) quorum: Quorum,
    pub(super) group: GroupId,
    pub(super) servers: Vec<Arc<DataServer>>,
    /// Members that failed lately. They get the block only if the other members fail or take long.
    pub(super) spare: Vec<Arc<DataServer>>,
    /// What the link adds to each wait.
    pub(super) lag: Duration,
    /// How often earlier attempts have waited in vain for the write rule.
    pub(super) ran_out: u32,
    /// The members may exchange the block in chunks.
    pub(super) may_chunk: bool,
}

impl UploadTarget {
    /// True if the write rule is met once the servers `more` have stored the block too.
    pub(super) fn is_met(&self, attempt: &UploadOutcome, more: &[NodeId]) -> bool {
        let nodes = attempt.stored.iter().chain(more).copied();
        self.quorum.is_met_in(&self.map, self.sites.as_deref(), self.group, nodes)
    }

    fn members(&self) -> &[NodeId] {
        self.map.groups.get(&self.group).map(|group| group.members.as_slice()).unwrap_or_default()
    }

    /// The servers in `site`. Without sites, `None` gives all of them.
    fn servers_in(&self, site: Option<Site>) -> Vec<Arc<DataServer>> {
        let site_of = |node| self.sites.as_ref().and_then(|sites| sites.site_of(node));
        self.servers.iter().filter(|server| site_of(server.node) == site).cloned().collect()
    }

    /// A relay for each site in which the client is not known to stand. After a wait in vain there is none,
    /// because a silent head hides which members work.
    fn relays(&self, block: BlockRef) -> Vec<RelayedUpload> {
        let far = Site::BOTH.into_iter().filter(|site| self.ran_out == 0 && Some(*site) != self.own_site);
        far.filter_map(|site| RelayedUpload::new(block, self.members(), &self.servers_in(Some(site))))
            .collect()
    }

    fn patience(&self, rule_met: bool, usual: Option<Duration>) -> Duration {
        let grown = if rule_met { Duration::ZERO } else { GROUP_TIMEOUT.nth(self.ran_out) };
        patience(rule_met, usual).max(grown) + self.lag
    }
}

/// How an attempt ended.
#[derive(Default)]
pub(super) struct UploadOutcome {
    /// Members that have stored the block.
    pub(super) stored: Vec<NodeId>,
    pub(super) last_error: Option<String>,
    /// Members that had no room for the block.
    pub(super) full: Vec<NodeId>,
    /// The attempt got more time, because the network had not accepted the whole block yet.
    pub(super) is_slow: bool,
}

/// How long to wait for members that have not answered. `rule_met` says whether the write rule is met
/// already. `usual` is the time that the slowest member usually needs.
fn patience(rule_met: bool, usual: Option<Duration>) -> Duration {
    let adaptive = usual.unwrap_or_default() * 4;
    if rule_met { adaptive.max(STRAGGLER_MIN) } else { adaptive.max(GROUP_TIMEOUT.min) }
}

/// For a coded block, the shard that each stayer of the group gets; empty for other blocks.
type Shards = HashMap<NodeId, (BlockRef, Bytes)>;

async fn shards(target: &UploadTarget, block: BlockRef, bytes: &Bytes) -> Result<Shards, ClientError> {
    if block.code().is_none() {
        return Ok(Shards::new());
    }
    let bytes = bytes.clone();
    let shards = runtime::blocking("encode", move || coding::encode(&block, &bytes)).await;
    let shards = shards.map_err(|error| ClientError::Protocol(format!("erasure coding failed: {error}")))?;
    Ok(target.members().iter().copied().zip(block.shards().zip(shards)).collect())
}

/// A block, in the form in which the members get it.
pub(super) struct Shipment<'a> {
    block: BlockRef,
    bytes: Bytes,
    shards: Shards,
    chunked: Option<ChunkedUpload>,
    relays: Vec<RelayedUpload>,
    flows: &'a Flows,
}

impl<'a> Shipment<'a> {
    pub(super) async fn new(
        target: &UploadTarget,
        block: BlockRef,
        bytes: Bytes,
        flows: &'a Flows,
    ) -> Result<Self, ClientError> {
        let shards = shards(target, block, &bytes).await?;
        let near = target.servers_in(target.own_site);
        let pays = block.len >= CHUNKED_LEN_MIN || sent_once::is_wanted();
        let is_chunked = target.may_chunk && shards.is_empty() && pays && near.len() > 1;
        let chunked = is_chunked.then(|| ChunkedUpload::new(block, bytes.clone(), &near, flows, target.lag));
        Ok(Self { block, bytes, shards, chunked, relays: target.relays(block), flows })
    }

    /// Lets `unsent` follow the chunks of the block. A block without chunks passes that stage at once.
    pub(super) fn report_to(&self, unsent: Queued) {
        match &self.chunked {
            Some(chunked) => chunked.report_to(unsent),
            None => unsent.finish(),
        }
    }

    /// True if the block is long, and yet takes no slots of the servers' windows.
    pub(super) fn is_long_and_whole(&self) -> bool {
        self.chunked.is_none() && self.block.len >= CHUNKED_LEN_MIN
    }

    async fn put(&self, server: Arc<DataServer>) -> (Arc<DataServer>, Result<DataAnswer, RpcError>) {
        let (share, bytes) =
            self.shards.get(&server.node).cloned().unwrap_or_else(|| (self.block, self.bytes.clone()));
        let _owed = self.flows.of(server.node).owe(share.len);
        if let Some(relay) = self.relay_to(server.node)
            && Box::pin(relay.put(server.node, self.bytes.clone())).await
        {
            return (
                server,
                Ok(DataAnswer { reply: DataReply::Stored, payload: Bytes::new(), payload_crc: None }),
            );
        }
        if let Some(chunked) = &self.chunked
            && let Some(result) = Box::pin(chunked.put(server.node)).await
        {
            return (server, result);
        }
        let result = server
            .call(&DataRequest::Put { id: share.id, checksum: share.checksum }, bytes, MOVING_MAX)
            .await;
        (server, result)
    }

    fn relay_to(&self, node: NodeId) -> Option<&RelayedUpload> {
        self.relays.iter().find(|relay| relay.serves(node))
    }

    /// See [`Leaving::is_coming`].
    fn is_coming(&self, to: &mut Leaving, pause: Duration) -> bool {
        let of_chunks = self.chunked.as_ref().and_then(|chunked| chunked.is_coming(to.server.node, pause));
        let of_relay = self.relay_to(to.server.node).and_then(|relay| relay.is_coming(to.server.node, pause));
        of_chunks.or(of_relay).unwrap_or_else(|| to.is_coming(pause)) || self.is_queued(to)
    }

    /// True if the block waits for a busy disk. A short block would have passed that queue.
    fn is_queued(&self, to: &Leaving) -> bool {
        u64::from(self.block.stored_len()) > SHORT_LEN && to.server.is_queued()
    }

    fn is_collecting(&self, to: &Leaving) -> bool {
        self.chunked.as_ref().is_some_and(|chunked| chunked.is_collecting(to.server.node))
    }

    fn is_slow(&self, to: &Leaving) -> bool {
        self.chunked.as_ref().is_some_and(|chunked| chunked.is_slow(to.server.node))
    }

    /// About how many bytes the client has sent.
    pub(super) fn sent_len(&self) -> usize {
        if self.shards.is_empty() {
            let saved_count = self.chunked.as_ref().map_or(0, ChunkedUpload::saved_count);
            self.bytes.len() * Uplink::COPIES.saturating_sub(saved_count).max(1)
        } else {
            self.shards.values().map(|(_, bytes)| bytes.len()).sum()
        }
    }
}

/// Sends the block to the servers of the target, and also to its spare servers if the first ones fail or take
/// long. Returns when all servers have answered, or when the wait for the silent ones has timed out. Waits
/// beyond `deadline` only while bytes move, on a link or at a busy disk.
pub(super) async fn store(
    target: &UploadTarget,
    shipment: &Shipment<'_>,
    deadline: Instant,
) -> UploadOutcome {
    let began = runtime::now();
    let usual = target.servers.iter().filter_map(|s| s.usual(Work::Put)).max();
    let put = |server| shipment.put(server);
    let mut running: FuturesUnordered<_> = target.servers.iter().cloned().map(put).collect();
    let mut silent: Vec<Leaving> = target.servers.iter().cloned().map(Leaving::new).collect();
    let mut spare = target.spare.clone();
    let mut attempt = UploadOutcome::default();
    let mut pause = target.patience(false, usual).min(STOPPED_TIMEOUT);
    let mut limit = deadline.min(began + target.patience(false, usual));
    let late = limit.min(began + target.patience(true, usual));
    let mut met_after = None;
    loop {
        let cannot_be_met = !target.is_met(&attempt, &Vec::from_iter(silent.iter().map(|to| to.server.node)));
        if cannot_be_met && spare.is_empty() {
            // The write rule cannot be met any more, so the other answers do not matter.
            return attempt;
        }
        if cannot_be_met || (!spare.is_empty() && runtime::now() >= late) {
            silent.extend(spare.iter().cloned().map(Leaving::new));
            running.extend(spare.drain(..).map(put));
        }
        // Dropping `next` loses nothing: the requests stay in `running`.
        let until = if spare.is_empty() { limit } else { late };
        let Ok(next) = runtime::timeout_at(until, running.next()).await else {
            if runtime::now() < limit {
                continue;
            }
            if let Some(met_after) = met_after {
                let is_early = began.elapsed() < met_after * SLOW_FACTOR;
                let may_queue = is_early || began.elapsed() < met_after + QUEUED_MAX;
                let is_busy = |to: &Leaving| may_queue && shipment.is_queued(to) && !shipment.is_slow(to);
                if !silent.iter_mut().any(|to| is_busy(to) || keeps_up(shipment, to, pause, is_early)) {
                    return attempt.without(&silent, shipment);
                }
            } else {
                // On a slow link, a missing answer does not mean that the server has failed. Trying another
                // group would not help: the new upload would queue behind this one on the same link. So wait
                // as long as bytes move. The wait has no fixed limit, because other blocks may be ahead of
                // this block in the queue.
                let coming: Vec<NodeId> = silent
                    .iter_mut()
                    .filter_map(|to| shipment.is_coming(to, pause).then_some(to.server.node))
                    .collect();
                if !target.is_met(&attempt, &coming) {
                    return attempt.without(&silent, shipment);
                }
                attempt.is_slow |= silent
                    .iter()
                    .any(|to| to.is_here() || shipment.is_collecting(to) || shipment.is_queued(to));
                // Bytes that have left this machine may still wait in network buffers on the way. That wait
                // is longer on a slower link, so the pause grows with the time spent so far.
                pause = pause.max(began.elapsed()).min(STOPPED_TIMEOUT);
            }
            limit = runtime::now() + pause;
            continue;
        };
        let Some((server, result)) = next else { return attempt };
        silent.retain(|block| block.server.node != server.node);
        attempt.note(&server, result, shipment.block.id, began.elapsed());
        if met_after.is_none() && target.is_met(&attempt, &[]) {
            spare.clear();
            let at = runtime::now();
            met_after = Some(at - began);
            let latest = if attempt.is_slow { at + STOPPED_TIMEOUT } else { deadline };
            // The usual time includes the wait behind other blocks, which does not excuse a slow member.
            let usual = if silent.iter().all(|to| shipment.is_slow(to)) { None } else { usual };
            let wait = target.patience(true, usual);
            limit = latest.min(at + wait);
            pause = wait.min(STOPPED_TIMEOUT);
        }
    }
}

/// True if a member is worth another wait although the write rule is met. The members of a chunked block end
/// at different times: one has more blocks before it, and another needs the whole block from the client.
fn keeps_up(shipment: &Shipment<'_>, to: &mut Leaving, pause: Duration, is_early: bool) -> bool {
    let Some(chunked) = &shipment.chunked else { return false };
    let of_chunks = chunked.is_coming(to.server.node, pause);
    !shipment.is_slow(to) && of_chunks.unwrap_or_else(|| is_early && to.is_coming(pause))
}

impl UploadOutcome {
    /// Takes in the answer of a member.
    fn note(
        &mut self,
        server: &DataServer,
        result: Result<DataAnswer, RpcError>,
        id: BlockId,
        took: Duration,
    ) {
        match result {
            Ok(DataAnswer { reply: DataReply::Stored, .. }) => {
                server.took(Work::Put, took);
                // End the series of failures without a log line: `took` has already logged that the server
                // answers again.
                server.refusals.ended();
                self.stored.push(server.node);
            }
            Ok(DataAnswer { reply: other, .. }) => {
                self.last_error = Some(format!("node {} answered {other:?} to a put", server.node));
                server.avoid();
            }
            Err(error) if error.denial().is_some() => self.last_error = Some(error.to_string()),
            Err(error) => {
                if let Some(failures) = server.refusals.failed(&error) {
                    logs::warn!(block = %id, replica = server.node.0, step = "put", reason = %error, failures, "a data server did not store a replica");
                }
                self.last_error = Some(error.to_string());
                if matches!(error, RpcError::NoSpace) {
                    server.has_no_room();
                    self.full.push(server.node);
                } else if !error.is_busy() {
                    server.avoid();
                }
            }
        }
    }

    /// Ends the attempt without the members whose time is up.
    fn without(mut self, silent: &[Leaving], shipment: &Shipment<'_>) -> Self {
        for to @ Leaving { server, .. } in silent {
            if let Some(failures) = server.refusals.failed("silent") {
                logs::warn!(block = %shipment.block.id, replica = server.node.0, step = "put", reason = "silent", failures, "replica did not answer in time");
            }
            self.last_error = Some(format!("node {} at {} is silent", server.node, server.address));
            server.avoid();
            if shipment.is_slow(to) {
                shipment.flows.of(server.node).fell_behind();
            }
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_replica_gets_a_quarter_second_or_four_times_the_usual_time() {
        let ms = Duration::from_millis;
        assert_eq!(patience(true, None), ms(250));
        assert_eq!(patience(true, Some(ms(10))), ms(250));
        assert_eq!(patience(true, Some(ms(100))), ms(400));
        assert_eq!(patience(false, Some(ms(100))), GROUP_TIMEOUT.min);
        assert_eq!(patience(false, Some(ms(900))), ms(3600));
    }
}
