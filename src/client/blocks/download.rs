//! Reads one block with hedged requests.
//!
//! The client first asks the nearest replica unless that is far slower than another, or else the one that it
//! expects to finish first. If the answer is late, it asks another replica too, and takes the first good
//! answer. To ask both at once would double the load, and to wait for a timeout would let one slow server
//! stall every reader.
//!
//! `paced_read` calls [`Transfers::read_range`]. Holds: the result has exactly the requested length. The
//! server has verified the bytes; a whole block is also compared with its extent's checksum. A silent server
//! delays the read only by the *hedge delay*, the wait before a second replica is asked too. A server on a
//! bad link delays the read only a little longer than a silent server does. If the link is slow to all
//! servers, the read takes as long as the link needs.
//! Not here: what to do when no replica can be read (`file/extents` checks whether the file has changed).

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use futures::stream::FuturesUnordered;

use crate::runtime::{self, Buffer, Instant};
use crate::types::{BlockRef, Checksum, ClusterMap, NodeId, NodeState, SECTOR_LEN};
use crate::wire::RpcError;
use crate::wire::message::{DataReply, DataRequest};

use super::data_servers::{Awaited, DataAnswer, DataServer, MOVING_GAP, MOVING_MAX, Urgency, Work};
use super::fetches::Unread;
use super::nearby::Distance;
use super::read_rate::time_for;
use super::transfers::Transfers;

/// The hedge delay (the wait before a second replica is asked too) of a long read, and if the usual time of
/// the first replica is unknown.
const HEDGE_UNKNOWN: Duration = Duration::from_millis(500);
/// Bounds of the hedge delay. Within these bounds, the delay is four times the best replica's usual time for
/// a get. With a shorter delay, ordinary variation would cause second requests and double the load. With a
/// longer delay, readers would wait needlessly.
const HEDGE_MIN: Duration = Duration::from_millis(100);
const HEDGE_MAX: Duration = Duration::from_secs(1);
/// The hedge delay before a replica in the other site is asked. The link is too scarce for mere slowness.
const HEDGE_ACROSS: Duration = Duration::from_secs(2);
/// Longest wait for a server that sends nothing.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// Each step of [`Distance`] counts like a queue of this length. So only a near server that is far behind, or
/// far slower, sends a reader to other machines or racks.
const DISTANCE_COST: Duration = Duration::from_secs(2);
/// The bytes a second that servers are assumed to send before any is measured.
const RATE_UNKNOWN: u64 = 1 << 30;
/// A replica is far slower than another if it needs this multiple of the other's time, and this margin more.
/// The margin keeps a reader from leaving its machine because of noise.
const SLOWER_FACTOR: u32 = 4;
const SLOWER_MARGIN: Duration = Duration::from_millis(5);
/// A near server is compared with this rate while another replica was never measured. So a reader tries that
/// replica only if the near one gives less than 16 MiB a second, which no sound disk does.
const RATE_UNTRIED: u64 = 64 << 20;

fn hedge_after(usual: Option<Duration>) -> Duration {
    usual.map_or(HEDGE_UNKNOWN, |usual| (usual * 4).clamp(HEDGE_MIN, HEDGE_MAX))
}

/// How long to wait before a second replica is asked while bytes are still arriving from the first. `usual`
/// is the time that the second replica usually needs for a read of this length. If the link to all servers is
/// slow, `usual` is long, and so is the wait. If `usual` is unknown, the link is assumed to be slow.
fn overtake_after(usual: Option<Duration>) -> Duration {
    usual.map_or(ATTEMPT_TIMEOUT, |usual| (usual * 4).max(HEDGE_MAX))
}

/// True if `next` should be asked too, although bytes arrive for the `asked` requests. It has to be far
/// faster: if the client's own link is the limit, a second copy only slows down the first.
fn should_overtake(next: &DataServer, asked: &[Awaited], len: u32, waited: Duration) -> bool {
    let best = asked.iter().filter_map(Awaited::outlook).min_by_key(|(_, left)| *left);
    let next_rate = next.read_rate().rate();
    match best.zip(next_rate) {
        Some(((rate, left), next_rate)) => {
            next_rate / 4 > rate && next.finish_in(len, next_rate) + MOVING_GAP < left
        }
        None => waited >= overtake_after(next.usual_for(len)),
    }
}

/// The expected time of a short read. `draw` (0 to 1023) distributes readers over servers that are alike.
fn short_time(usual: Duration, draw: u64) -> Duration {
    usual * u32::try_from(512 + draw).unwrap_or(512) / 512
}

/// The distance that counts for a replica that needs `own` for a read, if the best one needs `best`.
fn counted_distance(distance: Distance, own: Duration, best: Duration) -> Distance {
    if own > best * SLOWER_FACTOR + SLOWER_MARGIN { Distance::Far } else { distance }
}

/// The rank of a replica that is expected to need `time`; replicas with a lower rank are asked first.
fn rank(state: NodeState, avoided: bool, distance: Distance, time: Duration) -> (u8, Duration) {
    let class = match state {
        NodeState::Up | NodeState::Draining if !avoided => 0,
        NodeState::Up | NodeState::Draining => 1,
        NodeState::Suspect => 2,
        NodeState::Down => 3,
        NodeState::Removed => 4,
    };
    (class, time + DISTANCE_COST * distance as u32)
}

impl Transfers {
    /// True if `node` is in an absent site or, while both sites work, not in the client's.
    fn is_across(&self, node: NodeId) -> bool {
        self.connection.sites().is_some_and(|sites| {
            let near = sites.only().or_else(|| self.connection.own_site());
            near.is_some() && sites.site_of(node) != near
        })
    }

    /// True if `next` is silent in an absent site, and the servers asked so far lack the block. They have
    /// searched all servers that answer, so this also holds if `map` is old.
    fn is_futile(&self, map: &ClusterMap, next: NodeId, unread: &Unread) -> bool {
        !(unread.tried.is_empty() || unread.transient || unread.is_damaged)
            && self.connection.sites().is_some_and(|sites| sites.is_absent(next))
            && map.data.get(&next).is_some_and(|server| !server.state.answers())
    }

    /// False if `next` is across the link, and a server on this side may still answer.
    fn may_hedge(&self, next: &DataServer, asked: &[Awaited], waited: Duration, is_coming: bool) -> bool {
        !self.is_across(next.node)
            || (waited >= HEDGE_ACROSS && !is_coming)
            || asked.iter().all(|to| self.is_across(to.server.node) || (to.server.is_avoided() && !is_coming))
    }

    /// True if a reader would use `server` if it were the fastest.
    fn is_rival(&self, map: &ClusterMap, server: &DataServer) -> bool {
        map.data.get(&server.node).is_some_and(|n| matches!(n.state, NodeState::Up | NodeState::Draining))
            && !server.is_avoided()
            && !self.is_across(server.node)
    }

    /// The usual time of `server` for a short read, or less if one of the `others` shows that its disk could
    /// be faster. `None` before its first answer.
    fn fair_time(
        &self,
        map: &ClusterMap,
        server: &DataServer,
        others: &[Arc<DataServer>],
    ) -> Option<Duration> {
        let own = server.usual(Work::Get)?;
        if own * 4 <= HEDGE_MIN {
            return Some(own);
        }
        let rivals = others.iter().filter(|other| self.is_rival(map, other));
        let best = rivals.filter_map(|other| other.usual(Work::Get)).min();
        Some(best.map_or(own, |best| own.min(best + server.channel().round_trip())))
    }

    /// The map for a read of `block`, once the client knows which servers are near.
    async fn map_for(&self, block: &BlockRef, deadline: Instant) -> Arc<ClusterMap> {
        let mut map = self.connection.map();
        if !map.groups.contains_key(&block.group)
            && let Ok(newer) = self.connection.refresh_map(deadline).await
        {
            map = newer;
        }
        self.nearby.follow(&map, &self.connection.home).await;
        self.await_own_site().await;
        map
    }

    /// The members of the block's group, in the order in which to ask them. `long_len` is the length of a
    /// long read.
    fn replicas(
        &self,
        map: &ClusterMap,
        block: &BlockRef,
        offset: u32,
        long_len: Option<u32>,
    ) -> Vec<Arc<DataServer>> {
        // Any member of the group can answer for a coded block. The keeper of the wanted shard is preferred,
        // because the keeper can answer without asking other servers.
        let shard = block.shards().nth((offset / block.piece_len()) as usize);
        let keeper = shard.and_then(|shard| map.keeper(&shard)).map(|keeper| keeper.node);
        let members = map.members(block.group).filter(|n| n.state != NodeState::Removed);
        let now = runtime::now();
        // Each member comes with the time that it would need for this read if it had no other.
        let mut ranked = Vec::from_iter(members.map(|n| {
            let server = self.data.get(map, n);
            let alone = match long_len {
                Some(len) => time_for(len.into(), server.read_rate().rate().unwrap_or(RATE_UNTRIED)),
                None => server.bid(now),
            };
            (n, server, alone)
        }));
        let rivals = ranked.iter().filter(|(_, server, _)| self.is_rival(map, server));
        let best_alone = rivals.map(|(_, _, alone)| *alone).min();
        // A server of unknown speed counts as one of the fastest, so that it gets measured.
        let best =
            long_len.and_then(|_| ranked.iter().filter_map(|(_, server, _)| server.proven_rate()).max());
        ranked.sort_by_cached_key(|(n, server, alone)| {
            let draw = self.data.draw(block.id, n.node);
            let rate = long_len.and_then(|_| server.proven_rate());
            let time = match long_len {
                Some(len) => server.finish_in(len, rate.or(best).unwrap_or(RATE_UNKNOWN)),
                None => short_time(*alone, draw),
            };
            let mut distance = self.nearby.distance(map, n);
            if long_len.is_none() || rate.is_some() {
                distance = counted_distance(distance, *alone, best_alone.unwrap_or(*alone));
            }
            let (class, time) = rank(n.state, server.is_avoided(), distance, time);
            let class = (!n.state.answers(), self.is_across(n.node), class);
            (class, Some(n.node) != keeper, time, rate.is_some(), draw)
        });
        ranked.into_iter().map(|(_, server, _)| server).collect()
    }

    /// Reads `len` bytes of a block from `offset` on, asking each replica once. If a replica is damaged and
    /// no other one works, the range is read in parts: each part may be intact on some server.
    ///
    /// # Errors
    /// [`Unread`] if no replica returns the right bytes in time. The read waits beyond `deadline` while a
    /// replica is still sending.
    pub(super) async fn read_range(
        &self,
        block: &BlockRef,
        offset: u32,
        len: u32,
        urgency: Urgency,
        deadline: Instant,
    ) -> Result<Bytes, Unread> {
        if block.code().is_some() && block.cut(offset, len).count() > 1 {
            return Box::pin(self.read_pieces(block, offset, len, urgency, deadline)).await;
        }
        let unread = match self.read_replica(block, offset, len, urgency, deadline).await {
            Err(unread) if unread.is_damaged => unread,
            Err(_) if Box::pin(self.connection.has_new_token(block.id, deadline)).await => {
                return self.read_replica(block, offset, len, urgency, deadline).await;
            }
            done => return done,
        };
        let Some(first) = first_part(offset % block.piece_len(), len) else { return Err(unread) };
        // Boxed, because the function is recursive.
        let mut parts = BytesMut::with_capacity(len as usize);
        let head = Box::pin(self.read_range(block, offset, first, Urgency::Now, deadline));
        parts.extend_from_slice(&head.await?);
        let rest = Box::pin(self.read_range(block, offset + first, len - first, Urgency::Now, deadline));
        parts.extend_from_slice(&rest.await?);
        let bytes = parts.freeze();
        let is_whole = offset == 0 && len == block.len;
        if is_whole && Checksum::of(&bytes) != block.checksum { Err(unread) } else { Ok(bytes) }
    }

    /// Reads a range of a coded block: in parallel from each shard that holds a part of the range.
    async fn read_pieces(
        &self,
        block: &BlockRef,
        offset: u32,
        len: u32,
        urgency: Urgency,
        deadline: Instant,
    ) -> Result<Bytes, Unread> {
        let parts = block
            .cut(offset, len)
            .map(|(offset, len)| self.read_range(block, offset, len, urgency, deadline));
        let parts = futures::future::try_join_all(parts).await?;
        let mut whole = Buffer::new(len as usize, 0, 0);
        let mut filled = 0;
        for part in parts {
            whole[filled..][..part.len()].copy_from_slice(&part);
            filled += part.len();
        }
        let bytes = whole.freeze(filled);
        if len == block.len && Checksum::of(&bytes) != block.checksum {
            // One of the shards gave wrong bytes, but the checksum does not say which. Ask the members of the
            // group, one after the other, for the whole block. Then an error can name the faulty server.
            return self.read_replica(block, offset, len, urgency, deadline).await;
        }
        Ok(bytes)
    }

    /// `len` bytes of a block from one of its replicas.
    #[macros::boxed]
    async fn read_replica(
        &self,
        block: &BlockRef,
        offset: u32,
        len: u32,
        urgency: Urgency,
        deadline: Instant,
    ) -> Result<Bytes, Unread> {
        let map = self.map_for(block, deadline).await;
        let is_long = urgency.is_long(len);
        let mut waiting = self.replicas(&map, block, offset, is_long.then_some(len)).into_iter();
        let mut unread = Unread::default();
        let request = DataRequest::Get { block: *block, offset, len };
        let ask = |server: Arc<DataServer>| {
            let request = &request;
            async move {
                let began = runtime::now();
                let result = server.call_as(urgency, request, Bytes::new(), MOVING_MAX).await;
                (server, began.elapsed(), result.and_then(|answer| verify(block, offset, len, answer)))
            }
        };
        let mut running = FuturesUnordered::new();
        let mut silent: Vec<Awaited> = Vec::new();
        // `pause` is the time until the next progress check, and `patience` is the time until the read fails.
        // Each check subtracts only `pause` from `patience`, even if much more time has passed. So when a
        // suspended process resumes, it reads the answers that have arrived meanwhile, instead of timing out.
        let mut pause = Duration::ZERO;
        let mut patience = Duration::ZERO;
        // Time since the last replica was asked.
        let mut waited = Duration::ZERO;
        let mut look_at = runtime::now();
        loop {
            let now = runtime::now();
            if running.is_empty() || now >= look_at {
                patience = patience.saturating_sub(pause);
                waited += pause;
                let is_coming = silent.iter_mut().any(Awaited::is_coming);
                if is_coming || silent.iter().any(Awaited::is_queued) {
                    unread.is_slow = true;
                    patience = ATTEMPT_TIMEOUT;
                    // Look again soon, to notice when the bytes stop arriving.
                    pause = pause.min(MOVING_GAP);
                }
                // While bytes arrive, do not ask another replica too early: it would probably send the same
                // bytes over the same slow link, and neither copy would arrive in time.
                let is_due = |next: &Arc<DataServer>| {
                    self.may_hedge(next, &silent, waited, is_coming)
                        && !self.is_futile(&map, next.node, &unread)
                        && (!is_coming || should_overtake(next, &silent, len, waited))
                };
                if (running.is_empty() || !patience.is_zero())
                    && waiting.as_slice().first().is_some_and(is_due)
                    && let Some(server) = waiting.next()
                {
                    // Ask the next replica: no request is running, or the running ones have been silent or
                    // slow for too long.
                    waited = Duration::ZERO;
                    let usual =
                        if is_long { None } else { self.fair_time(&map, &server, waiting.as_slice()) };
                    pause = hedge_after(usual) + server.lag(&self.connection);
                    patience = patience.max(deadline.saturating_duration_since(now).min(ATTEMPT_TIMEOUT));
                    silent.push(Awaited::new(server.clone(), len, is_long));
                    running.push(ask(server));
                } else if running.is_empty() {
                    return Err(unread);
                } else if patience.is_zero() {
                    for Awaited { server, .. } in &silent {
                        logs::debug!(block = %block.id, replica = server.node.0, step = "get", reason = "silent", "no replica answered in time");
                        server.avoid();
                        unread.tried.push((server.node, server.address.clone(), "no answer".to_owned()));
                    }
                    unread.transient = true;
                    return Err(unread);
                }
                look_at = now + pause.min(patience);
            }
            let (server, time, result) = tokio::select! {
                // An answer that has arrived counts, even if the time is over.
                biased;
                Some(done) = running.next() => done,
                // When this timer fires, no request is cancelled: the unanswered requests stay in `running`.
                () = runtime::sleep_until(look_at) => continue,
            };
            let earlier_count =
                silent.iter().take_while(|awaited| awaited.server.node != server.node).count();
            silent.retain(|awaited| awaited.server.node != server.node);
            match result {
                Ok(bytes) => {
                    if is_long {
                        self.downloads.moved(len);
                        server.answered()
                    } else {
                        server.gave(len, time)
                    }
                    for Awaited { server: slow, .. } in
                        silent[..earlier_count].iter().filter(|to| !to.is_queued())
                    {
                        logs::debug!(block = %block.id, replica = slow.node.0, step = "get", "silent replica is avoided");
                        slow.avoid();
                    }
                    return Ok(bytes);
                }
                Err(error) => {
                    logs::debug!(block = %block.id, replica = server.node.0, step = "get", reason = %error, "cannot read a replica: asking the next server");
                    let definite = matches!(
                        error,
                        RpcError::BlockNotFound { .. }
                            | RpcError::BlockCorrupt { .. }
                            | RpcError::Refused { .. }
                    );
                    unread.transient |= !definite;
                    unread.is_busy |= matches!(error, RpcError::Busy { .. });
                    unread.is_damaged |= matches!(error, RpcError::BlockCorrupt { .. });
                    if !definite && !error.is_busy() && error.denial().is_none() {
                        server.avoid();
                    }
                    // A member answers for all shards of a coded block, and its own may be whole.
                    let said = match error {
                        RpcError::BlockNotFound { .. } if block.code().is_some() => {
                            "it finds too few shards in the cluster".to_owned()
                        }
                        error => error.to_string(),
                    };
                    unread.tried.push((server.node, server.address.clone(), said));
                    look_at = runtime::now();
                }
            }
        }
    }
}

/// The length of the first part when a range has to be read in two parts: about half, ending at a sector
/// boundary. `None` if the range lies within one sector.
fn first_part(offset: u32, len: u32) -> Option<u32> {
    let middle = (offset + len / 2) / SECTOR_LEN * SECTOR_LEN;
    let middle = if middle > offset { middle } else { offset / SECTOR_LEN * SECTOR_LEN + SECTOR_LEN };
    (middle < offset + len).then(|| middle - offset)
}

/// The payload, if it is what was requested.
fn verify(block: &BlockRef, offset: u32, len: u32, answer: DataAnswer) -> Result<Bytes, RpcError> {
    let DataAnswer { reply, payload: bytes, payload_crc } = answer;
    if !matches!(reply, DataReply::Bytes) || bytes.len() != len as usize {
        return Err(RpcError::Refused {
            reason: format!("{} bytes instead of {len}, {reply:?}", bytes.len()),
        });
    }
    if offset == 0 && len == block.len {
        // Use the checksum that was computed while the bytes arrived, if there is one.
        let checksum = payload_crc.unwrap_or_else(|| Checksum::of(&bytes));
        if checksum != block.checksum {
            return Err(RpcError::BlockCorrupt { block: block.id });
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PutOptions;
    use crate::testing::Fake;

    /// A read may take longer than the timeout of a call as long as bytes arrive.
    #[tokio::test]
    async fn a_read_goes_on_while_bytes_arrive() {
        let fake = Fake::start(1, 3).await;
        let data = vec![7_u8; 60_000];
        fake.client().await.put(&data[..], "/f", PutOptions::default()).await.unwrap();
        // Reading the block takes three seconds, but the timeout of a call is only two seconds.
        fake.slow_down(3, Duration::from_millis(50)).await;
        let client = fake.client_within(Duration::from_secs(2)).await;
        let mut read = Vec::new();
        client.get("/f", &mut read).await.unwrap();
        assert!(read == data);
    }

    /// If one server is on a bad link, another one is asked although bytes still arrive from the first.
    #[tokio::test]
    async fn another_server_is_asked_while_bytes_arrive_slowly() {
        let fake = Fake::start(1, 3).await;
        let data = vec![7_u8; 60_000];
        fake.client().await.put(&data[..], "/f", PutOptions::default()).await.unwrap();
        // With this delay, reading the block from the slow server would take seven seconds.
        fake.slow_down(1, Duration::from_millis(120)).await;
        let client = fake.client().await;
        let map = client.map();
        for node in map.data.values().skip(1) {
            let server = client.core.transfers.data.get(&map, node);
            server.gave(60_000, Duration::from_millis(1));
            // The client avoids the fast servers, so that it asks the slow server first.
            server.avoid();
        }
        let began = runtime::now();
        let mut read = Vec::new();
        client.get("/f", &mut read).await.unwrap();
        assert!(read == data && began.elapsed() < Duration::from_secs(5), "{:?}", began.elapsed());
    }

    /// Each transfer waits for the throttle far longer than a call may take.
    #[tokio::test]
    async fn a_limit_slows_a_put_and_a_get_without_a_timeout() {
        let fake = Fake::start(1, 3).await;
        let data = Vec::from_iter((0..=250_u8).cycle().take(330_000));
        let client = fake.client_within(Duration::from_secs(2)).await;
        client.limit_rate(100_000);
        let began = runtime::now();
        client.put(&data[..], "/f", PutOptions::default()).await.unwrap();
        assert!(began.elapsed() >= Duration::from_secs(3));
        let began = runtime::now();
        let mut read = Vec::new();
        client.get("/f", &mut read).await.unwrap();
        assert!(began.elapsed() >= Duration::from_secs(3));
        assert!(read == data);
    }

    #[test]
    fn a_read_is_split_at_sector_boundaries() {
        let sector = SECTOR_LEN;
        assert_eq!(first_part(0, 16 * sector), Some(8 * sector));
        assert_eq!(first_part(sector, 2 * sector - 1), Some(sector));
        assert_eq!(first_part(sector - 10, 20), Some(10));
        assert_eq!(first_part(10, 2 * sector), Some(sector - 10));
        assert_eq!(first_part(sector, sector), None);
        assert_eq!(first_part(5, 1), None);
    }

    #[test]
    fn the_faster_another_replica_is_the_sooner_it_is_asked() {
        let secs = Duration::from_secs;
        assert_eq!(overtake_after(Some(Duration::from_millis(20))), HEDGE_MAX);
        assert_eq!(overtake_after(Some(secs(42))), secs(168));
        assert_eq!(overtake_after(None), ATTEMPT_TIMEOUT);
    }

    #[test]
    fn near_and_fast_servers_come_first_and_failed_ones_last() {
        let ranks = [
            (NodeState::Up, false, Distance::Machine, 500),
            (NodeState::Up, false, Distance::Domain, 100),
            (NodeState::Up, false, Distance::Far, 1),
            (NodeState::Up, false, Distance::Far, 10),
            (NodeState::Up, false, Distance::Machine, 9000),
            (NodeState::Up, true, Distance::Machine, 1),
            (NodeState::Suspect, false, Distance::Machine, 1),
            (NodeState::Down, false, Distance::Machine, 1),
        ]
        .map(|(state, avoided, distance, ms)| rank(state, avoided, distance, Duration::from_millis(ms)));
        assert!(ranks.is_sorted_by(|a, b| a < b), "{ranks:?}");
    }

    #[test]
    fn a_local_replica_comes_first_unless_it_is_far_slower() {
        let is_first = |own_micros, best_micros| {
            let [own, best] = [own_micros, best_micros].map(Duration::from_micros);
            let distance = counted_distance(Distance::Machine, own, best);
            rank(NodeState::Up, false, distance, own) < rank(NodeState::Up, false, Distance::Far, best)
        };
        assert!(is_first(3000, 200) && is_first(30_000, 8000));
        assert!(!is_first(10_000, 1000) && !is_first(80_000, 8000));
    }

    #[test]
    fn only_servers_that_are_alike_take_turns() {
        let ms = Duration::from_millis;
        assert!(short_time(ms(3), 0) < short_time(ms(2), 1000));
        assert!(short_time(ms(1), 1023) < short_time(ms(10), 0));
    }
}
