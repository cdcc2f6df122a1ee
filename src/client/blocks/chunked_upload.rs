//! Brings a large block to all members of its group, and sends each byte only once (decision 0056).
//!
//! The members exchange the chunks peer to peer, so that the client's link need not carry one copy for each
//! replica.
//!
//! Each member collects the chunks at its own pace, in two ways at once:
//!
//! ```text
//! direct     a chunk that no member holds comes from the client
//! forwarded  any other comes from its least busy holder; if that fails or is late, from the client
//! ```
//!
//! A chunk travels to one member at a time, unless it is late. So the third member can get it from the
//! second, and a slow member has little that the others need.
//! Holds: each member itself tells the client that the block is durable, after it has verified the checksum.
//! Not here: the write rule, and how long to wait for a member (`attempt`).

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::try_join;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::backlog::Queued;
use super::data_servers::{DataAnswer, DataServer, MOVING_MAX};
use super::flow_control::{Flow, Flows, Lane, SlotTicket, Via};
use crate::consumer::Consumer;
use crate::runtime::{self, Instant};
use crate::types::{BLOCK_LEN_MAX, BlockRef, NodeId};
use crate::wire::RpcError;
use crate::wire::message::{DataReply, DataRequest};

/// Shorter blocks go to each member directly, which saves two round trips.
pub(super) const CHUNKED_LEN_MIN: u32 = 1 << 20;
/// The least wait for a chunk that another member has to pass on.
const MOMENT: Duration = Duration::from_millis(250);
/// The longest wait of a member for its turn to fetch a chunk. Going ahead costs the client nothing.
const TURN_MAX: Duration = Duration::from_secs(1);
/// A way or a member is slow if it takes this many times as long as another one.
pub(super) const SLOW_FACTOR: u32 = 4;

/// One block on its way to the members of a group.
pub(super) struct ChunkedUpload {
    block: BlockRef,
    bytes: Bytes,
    members: Vec<Member>,
    chunks: Mutex<Vec<Chunk>>,
    changed: Notify,
    /// What the link adds to each wait.
    lag: Duration,
    lane: Lane,
    /// The chunks that no member holds, in the backlog of their file.
    unsent: Mutex<Option<Queued>>,
    /// The members that get the whole block instead.
    whole_count: AtomicUsize,
}

struct Member {
    server: Arc<DataServer>,
    flow: Arc<Flow>,
    stage: Mutex<Stage>,
    /// The server's count of arrived chunks when this block began.
    count_before: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The member gets no chunks, since this time.
    Whole(Instant),
    Collecting,
    /// It has all chunks, and was asked at this time to store the block.
    Storing(Instant),
}

#[derive(Clone, Default)]
struct Chunk {
    /// The members that have begun to get it, and those that hold it.
    takers: Vec<NodeId>,
    holders: Vec<NodeId>,
    /// The member to which it is on its way, and since when.
    sending: Option<(NodeId, Instant)>,
}

/// What a member does with a free slot.
enum Next<'a> {
    /// It gets this chunk, from another member or from the client.
    Take(u32, Option<&'a Member>),
    /// It waits for a change, at most until this time.
    Wait(Option<Instant>),
}

impl ChunkedUpload {
    pub(super) fn new(
        block: BlockRef,
        bytes: Bytes,
        servers: &[Arc<DataServer>],
        flows: &Flows,
        lag: Duration,
    ) -> Self {
        let member = |server: &Arc<DataServer>| {
            let flow = flows.of(server.node);
            let stage = Stage::Whole(runtime::now()).into();
            Member { server: server.clone(), count_before: flow.arrived_count(), flow, stage }
        };
        let chunks = vec![Chunk::default(); block.chunk_count() as usize].into();
        Self {
            block,
            bytes,
            members: servers.iter().map(member).collect(),
            chunks,
            changed: Notify::new(),
            lag,
            lane: Lane { user: Consumer::current().user, is_full: block.len == BLOCK_LEN_MAX },
            unsent: Mutex::new(None),
            whole_count: AtomicUsize::new(0),
        }
    }

    /// Lets `unsent` follow the chunks as they arrive.
    pub(super) fn report_to(&self, unsent: Queued) {
        *self.unsent.lock() = Some(unsent);
    }

    /// Stores the block on one member. `None` if the caller has to send it the whole block.
    pub(super) async fn put(&self, node: NodeId) -> Option<Result<DataAnswer, RpcError>> {
        let answer = self.put_in_chunks(self.member(node)?).await;
        if answer.is_none()
            && self.whole_count.fetch_add(1, Ordering::Relaxed) + 1 == self.members.len()
            && let Some(unsent) = self.unsent.lock().take()
        {
            unsent.finish();
        }
        answer
    }

    async fn put_in_chunks(&self, member: &Member) -> Option<Result<DataAnswer, RpcError>> {
        let Member { server, flow, stage, .. } = member;
        let node = server.node;
        if !flow.takes_chunks() {
            return None;
        }
        server.channel().settle().await;
        // Bytes for a server on this machine do not cross the link, but those that it forwards would.
        if server.channel().is_local() || server.channel().peer_program().is_none() {
            return None;
        }
        *stage.lock() = Stage::Collecting;
        let error =
            match try_join(self.collect(member, Via::Direct), self.collect(member, Via::Forwarded)).await {
                Err(error) => error,
                Ok(_) => {
                    *stage.lock() = Stage::Storing(runtime::now());
                    match server
                        .call(&DataRequest::Assemble { block: self.block }, Bytes::new(), MOVING_MAX)
                        .await
                    {
                        // A chunk was dropped, or damaged on its way.
                        Err(error @ (RpcError::BlockNotFound { .. } | RpcError::BadFrame { .. })) => error,
                        answer => return Some(answer),
                    }
                }
            };
        logs::debug!(block = %self.block.id, replica = node.0, reason = %error, "chunks failed: sending the whole block");
        flow.refused_chunk();
        *stage.lock() = Stage::Whole(runtime::now());
        for chunk in self.chunks.lock().iter_mut() {
            chunk.holders.retain(|holder| *holder != node);
            chunk.sending.take_if(|(to, _)| *to == node);
        }
        self.changed.notify_waiters();
        None
    }

    /// Brings `member` chunks in one way, until none is left.
    async fn collect(&self, member: &Member, via: Via) -> Result<(), RpcError> {
        let ticket = SlotTicket { flow: member.flow.clone(), via, lane: self.lane, block: self.block.id };
        let node = member.server.node;
        let mut running = FuturesUnordered::new();
        while !running.is_empty() || self.chunks.lock().iter().any(|chunk| !chunk.takers.contains(&node)) {
            let changed = self.changed.notified();
            let turn = async {
                let Next::Wait(until) = self.next(member, via) else { return Some(ticket.slot().await) };
                ticket.step_aside();
                match until {
                    Some(until) => drop(runtime::timeout_at(until, changed).await),
                    None => changed.await,
                }
                None
            };
            // A dropped `turn` loses nothing: the ticket keeps its place.
            let slot = tokio::select! {
                biased;
                Some(brought) = running.next() => Result::map(brought, |()| None)?,
                slot = turn => slot,
            };
            if let Some(slot) = slot
                && let Next::Take(index, source) = self.next(member, via)
            {
                let chunk = &mut self.chunks.lock()[index as usize];
                chunk.takers.push(node);
                chunk.sending = Some((node, runtime::now()));
                running.push(async move {
                    let _slot = slot;
                    self.bring(member, via, index, source).await
                });
            }
        }
        Ok(())
    }

    fn next(&self, member: &Member, via: Via) -> Next<'_> {
        let chunks = self.chunks.lock();
        let node = member.server.node;
        let on_way =
            || chunks.iter().zip(0..).filter(|(chunk, _)| chunk.holders.is_empty() == (via == Via::Direct));
        let offers = on_way().filter(|(chunk, _)| !chunk.takers.contains(&node)).map(|(chunk, index)| {
            let usable = chunk.holders.iter().rev().filter(|holder| member.flow.may_fetch_from(**holder));
            let source = usable.filter_map(|holder| self.member(*holder)).min_by_key(|m| m.flow.serving());
            (chunk.sending.map(|(_, since)| since), index, source)
        });
        let best =
            offers.min_by_key(|(since, _, source)| (*since, source.map_or(usize::MAX, |m| m.flow.serving())));
        let Some((since, index, source)) = best else { return Next::Wait(None) };
        let Some(since) = since else { return Next::Take(index, source) };
        // While its own chunks are on that way too, the way may be what is slow, and not the other member.
        if on_way().any(|(chunk, _)| chunk.takers.contains(&node) && !chunk.holders.contains(&node)) {
            return Next::Wait(None);
        }
        let late = since + self.patience(member).min(source.map_or(Duration::MAX, |_| TURN_MAX + self.lag));
        if runtime::now() < late { Next::Wait(Some(late)) } else { Next::Take(index, source) }
    }

    async fn bring(
        &self,
        member: &Member,
        via: Via,
        index: u32,
        source: Option<&Member>,
    ) -> Result<(), RpcError> {
        let node = member.server.node;
        let began = runtime::now();
        let mut is_held = false;
        if let Some(source) = source {
            let from = source.server.node;
            let _serving = source.flow.serve();
            let fetched = self.put_chunk(member, index, Some(from), self.patience(member)).await;
            is_held = fetched.is_ok();
            member.flow.fetched(from, is_held);
            if let Err(error) = fetched {
                logs::debug!(block = %self.block.id, replica = node.0, from = from.0, reason = %error, "a chunk was not forwarded");
            }
        }
        if !is_held {
            let sent = runtime::now();
            self.put_chunk(member, index, None, MOVING_MAX).await?;
            member.flow.direct.note(sent.elapsed());
        }
        member.flow.arrived(via, began.elapsed(), member.server.channel().round_trip());
        let chunk = &mut self.chunks.lock()[index as usize];
        if chunk.holders.is_empty()
            && let Some(unsent) = self.unsent.lock().as_mut()
        {
            unsent.advance(self.block.chunk(index).unwrap_or_default().len() as u64);
        }
        chunk.holders.push(node);
        chunk.sending.take_if(|(to, _)| *to == node);
        self.changed.notify_waiters();
        Ok(())
    }

    async fn put_chunk(
        &self,
        Member { server, .. }: &Member,
        index: u32,
        from: Option<NodeId>,
        timeout: Duration,
    ) -> Result<(), RpcError> {
        let range = if from.is_none() { self.block.chunk(index).unwrap_or_default() } else { 0..0 };
        let payload = self.bytes.slice(range.start as usize..range.end as usize);
        match server
            .call(&DataRequest::PutChunk { block: self.block, index, from }, payload, timeout)
            .await?
            .reply
        {
            DataReply::Held => Ok(()),
            other => Err(RpcError::BadFrame {
                peer: server.address.clone(),
                reason: format!("{other:?} for a chunk"),
            }),
        }
    }

    /// How long `member` waits for a chunk from another one.
    fn patience(&self, member: &Member) -> Duration {
        MOMENT + self.lag + member.flow.direct.get().unwrap_or_default() * SLOW_FACTOR
    }

    fn member(&self, node: NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.server.node == node)
    }

    /// Whether a member that has not answered has made progress in the last `pause`. `None` if it gets the
    /// whole block, so that only its connection can tell.
    pub(super) fn is_coming(&self, node: NodeId, pause: Duration) -> Option<bool> {
        let Member { server, flow, stage, .. } = self.member(node)?;
        let moves = flow.has_moved(pause.max(server.gap())) || server.is_delivering();
        // No answer comes within a round trip. `pause` allows only for that to the metadata servers.
        let recent_max = pause * 3 / 4 + 2 * server.channel().round_trip();
        let is_recent = |since: Instant| since.elapsed() < recent_max;
        match *stage.lock() {
            Stage::Whole(since) => is_recent(since).then_some(true),
            // With nothing under way it waits for another member, and that wait is bounded.
            Stage::Collecting => Some(moves || flow.is_idle()),
            Stage::Storing(since) => Some(is_recent(since)),
        }
    }

    pub(super) fn is_collecting(&self, node: NodeId) -> bool {
        self.member(node).is_some_and(|member| *member.stage.lock() == Stage::Collecting)
    }

    /// True if a member takes chunks far more slowly than those that have all. Chunks of other blocks count
    /// too, so a member that has merely more to do is not slow.
    pub(super) fn is_slow(&self, node: NodeId) -> bool {
        let count = |member: &Member| member.flow.arrived_count() - member.count_before;
        let others = self.complete().map(count).min().unwrap_or(0);
        self.is_collecting(node)
            && self.member(node).is_some_and(|own| count(own) * (SLOW_FACTOR as usize) < others)
    }

    /// How many copies of the block the client did not have to send.
    pub(super) fn saved_count(&self) -> usize {
        self.complete().count().saturating_sub(1)
    }

    fn complete(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| matches!(*member.stage.lock(), Stage::Storing(_)))
    }
}
