//! The data servers a client talks to: a connection to each, how fast each has answered lately, and which to
//! avoid for now.
//!
//! `upload` and `download` choose servers here before each exchange, and report its result afterwards. Holds:
//! the client has a pool of bulk connections to each server, and one more for short requests. The connections
//! live in the client's own runtime, even if a call comes from another runtime. A server that failed is
//! avoided for some seconds, then tried again.
//! Not here: the state of a server as the cluster sees it (the cluster map), and the further connections for
//! short reads (`short_reads`).

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use parking_lot::{Mutex, MutexGuard};

use crate::net::{Channel, ChannelOptions, ChannelPool, Key, Reply};
use crate::runtime::{self, Failures, Handle, Instant};
use crate::types::{
    BLOCK_LEN_MAX, BlockId, Checksum, ClusterMap, DataNode, NodeAddress, NodeId, Unreferenced, codec,
};
use crate::wire::message::{DataReply, DataRequest, kind};
use crate::wire::{Class, Hello, Role, RpcError};

use super::read_rate::{self, ReadRate};
use super::read_time::{ReadTime, averaged};
use super::short_reads::{QUICK_MAX, ShortReads};
use crate::connection::tokens::Tokens;
use crate::connection::{Connection, Observer};

/// How long a server that failed or stayed silent is avoided: longer than a restart takes, and short enough
/// to notice soon that it is back.
const AVOID: Duration = Duration::from_secs(5);
/// The maximum duration of a call that transfers a block: enough for 4 MiB at about 10 kbit/s. The caller
/// gives up much earlier if no bytes move.
pub(super) const MOVING_MAX: Duration = Duration::from_hours(1);
/// The longest pause in a transfer that is merely slow. After a longer pause the transfer counts as stopped.
pub(super) const MOVING_GAP: Duration = Duration::from_millis(500);
/// How long a server may work on a request that it has received.
const HEARD_MAX: Duration = Duration::from_secs(10);

/// A request that moves up to this many bytes is short: a fault in a mapping, or a small file. It takes a
/// second connection while blocks occupy the first. On a slow link it would otherwise wait for minutes.
pub(super) const SHORT_LEN: u64 = 128 << 10;
/// Requests up to this length pass blocks too, if they leave the second connection far emptier than the
/// first: the first read after a seek, or a batch of the write-back log.
const PASSING_LEN: usize = 1 << 20;

/// Whether somebody waits for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Urgency {
    Now,
    /// The request passes no other one.
    Ahead,
}

impl Urgency {
    /// True if the time of a read of `len` bytes depends on the server's rate, and not on its latency.
    pub(super) fn is_long(self, len: u32) -> bool {
        self == Self::Ahead || u64::from(len) > SHORT_LEN
    }
}

/// Bytes that count in the load of a connection until this value is dropped.
struct Load<'a>(&'a AtomicU64, u64);

impl<'a> Load<'a> {
    fn add(to: &'a AtomicU64, len: u64) -> Self {
        to.fetch_add(len, Ordering::Relaxed);
        Self(to, len)
    }
}

impl Drop for Load<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

/// The two kinds of exchange; the usual time is measured for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Work {
    Put,
    Get,
}

#[derive(Debug, Default)]
struct Record {
    /// Moving average of the time that a put takes.
    put: Option<Duration>,
    get: ReadTime,
    /// Moving average of the number of bytes that a get returned; 0 before the first get.
    get_len: u32,
    avoid_until: Option<Instant>,
    /// Until this time new blocks go to other servers, because this server had no room. Reads still use this
    /// server.
    full_until: Option<Instant>,
}

/// Blocks of failed uploads that data servers may have stored, until `abandoned` reports them.
#[derive(Debug, Default)]
pub(super) struct Abandoned {
    pub(super) blocks: Mutex<Vec<Unreferenced>>,
    pub(super) added: tokio::sync::Notify,
}

/// What a data server answered.
#[derive(Debug)]
pub(crate) struct DataAnswer {
    pub(crate) reply: DataReply,
    pub(super) payload: Bytes,
    /// Checksum of the payload, computed while it arrived.
    pub(super) payload_crc: Option<Checksum>,
}

/// One data server.
#[derive(Debug)]
pub(crate) struct DataServer {
    pub(super) node: NodeId,
    pub(super) address: NodeAddress,
    bulk: ChannelPool,
    /// See [`SHORT_LEN`].
    passing: Channel,
    /// The bytes that the unanswered requests on `bulk` and on `passing` move, in either direction.
    load: AtomicU64,
    passing_load: AtomicU64,
    read_rate: Mutex<ReadRate>,
    short_reads: ShortReads,
    tokens: Arc<Tokens>,
    record: Mutex<Record>,
    failures: Failures,
    /// Failures to store a block.
    pub(super) refusals: Failures,
    /// Bytes that were requested from this server and have not arrived yet.
    awaited_len: AtomicU64,
    /// Carries the bytes of chunks. Each answer frees a slot of a short window, so it must not queue behind
    /// blocks that are read.
    chunks: ChannelPool,
}

impl DataServer {
    /// Sends a request and waits at most `timeout` for the answer.
    ///
    /// # Errors
    /// If the server answers with an error, or if the exchange fails.
    pub(crate) async fn call(
        &self,
        request: &DataRequest,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<DataAnswer, RpcError> {
        self.call_as(Urgency::Now, request, payload, timeout).await
    }

    pub(super) async fn call_as(
        &self,
        urgency: Urgency,
        request: &DataRequest,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<DataAnswer, RpcError> {
        let meta = self.tokens.encode(request)?;
        let answer = self.exchange(urgency, request, meta, payload, timeout).await;
        let Reply { meta, payload, payload_crc } = answer.inspect_err(|e| self.tokens.refused(request, e))?;
        let reply = codec::decode(&meta)
            .map_err(|e| RpcError::BadFrame { peer: self.address.clone(), reason: e.to_string() })?;
        Ok(DataAnswer { reply, payload, payload_crc: payload_crc.map(Checksum) })
    }

    /// Sends an encoded request over the connection that suits it.
    async fn exchange(
        &self,
        urgency: Urgency,
        request: &DataRequest,
        meta: Vec<u8>,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<Reply, RpcError> {
        if matches!(request, DataRequest::PutChunk { from: None, .. }) {
            let channel = self.chunks.pick(payload.len() as u64);
            return channel.call(kind::DATA, meta, payload, timeout).await.inspect(|_| channel.succeeded());
        }
        let is_local = self.channel().is_local();
        if (is_local || self.usual(Work::Get).is_some_and(|usual| usual <= QUICK_MAX))
            && let Some(channel) = self.short_reads.channel_for(request, &self.address, is_local)
        {
            let answer = Box::pin(channel.call(kind::DATA, meta.clone(), Bytes::new(), timeout)).await;
            // If the server did not accept this extra connection, go on below and use the main connection.
            if answer.is_ok() || channel.is_connected() {
                return answer;
            }
        }
        // The checksum of a block is also the payload checksum of its frame, so it is not computed again.
        let known = if let DataRequest::Put { checksum, .. } = request { Some(checksum.0) } else { None };
        let len =
            if let DataRequest::Get { len, .. } = request { u64::from(*len) } else { payload.len() as u64 };
        if urgency == Urgency::Now && payload.len() < PASSING_LEN && self.should_pass(len) {
            let _load = Load::add(&self.passing_load, len);
            let call = self.passing.call_knowing(kind::DATA, meta.clone(), payload.clone(), known, timeout);
            let answer = Box::pin(call).await;
            if answer.is_ok() || self.passing.is_connected() {
                return answer;
            }
        }
        let _load = Load::add(&self.load, len);
        if self.load.load(Ordering::Relaxed) >= PASSING_LEN as u64 {
            // Only begin to connect. Once blocks fill the link, each round trip of a connect takes long.
            self.passing.settle().now_or_never();
        }
        let channel = self.bulk.pick(len);
        channel.call_knowing(kind::DATA, meta, payload, known, timeout).await.inspect(|_| channel.succeeded())
    }

    /// True if a request that moves `len` bytes should take the second connection.
    fn should_pass(&self, len: u64) -> bool {
        let load = match self.load.load(Ordering::Relaxed) {
            // A block that was given up halfway still has to pass.
            0 if self.bulk.any(|c| c.is_receiving(self.gap())) || self.is_backed_up() => BLOCK_LEN_MAX.into(),
            load => load,
        };
        let is_light =
            len <= PASSING_LEN as u64 && 4 * (self.passing_load.load(Ordering::Relaxed) + len) <= load;
        load > SHORT_LEN && (len <= SHORT_LEN || is_light)
    }

    /// The long reads from this server, up to this moment.
    pub(super) fn read_rate(&self) -> MutexGuard<'_, ReadRate> {
        let mut read_rate = self.read_rate.lock();
        read_rate.look(runtime::now(), self.received_len());
        read_rate
    }

    /// See [`ReadRate::proven_rate`].
    pub(super) fn proven_rate(&self) -> Option<u64> {
        self.read_rate().proven_rate(runtime::now(), self.channel().round_trip())
    }

    /// When a long read of `len` bytes would end, if the server sends `rate` bytes a second.
    pub(super) fn finish_in(&self, len: u32, rate: u64) -> Duration {
        read_rate::time_for(self.read_rate().owed() + u64::from(len), rate)
    }

    /// What the link adds to the wait for an answer, with the round trips of a connect if one is due.
    pub(super) fn lag(&self, connection: &Connection) -> Duration {
        connection.servers.lag() * if self.channel().is_connected() { 1 } else { 3 }
    }

    /// The main connection, for what it knows about the server.
    pub(super) const fn channel(&self) -> &Channel {
        self.bulk.first()
    }

    fn is_backed_up(&self) -> bool {
        let (pushed, taken) = self.bulk.sending_progress();
        pushed.saturating_sub(taken) > PASSING_LEN as u64 && !self.channel().is_local()
    }

    /// The longest pause in a transfer that is merely slow. TCP may wait for a round trip or two.
    pub(super) fn gap(&self) -> Duration {
        MOVING_GAP + 2 * self.channel().round_trip()
    }

    fn is_receiving(&self) -> bool {
        let gap = self.gap();
        self.bulk.any(|c| c.is_receiving(gap))
            || self.passing.is_receiving(gap)
            || self.short_reads.is_receiving(gap)
    }

    /// True if bytes that the socket has taken are still on their way, and advance.
    pub(super) fn is_delivering(&self) -> bool {
        let delivers = |channel: &Channel| channel.is_delivering(3 * self.gap());
        self.bulk.any(delivers) || delivers(&self.passing) || self.chunks.any(delivers)
    }

    /// True if the server has just said that blocks of this client wait for a disk that is busy, not hung.
    pub(super) fn is_queued(&self) -> bool {
        let is_queued = |channel: &Channel| channel.is_queued(self.gap());
        self.bulk.any(is_queued) || is_queued(&self.passing)
    }

    fn received_len(&self) -> u64 {
        self.bulk.received_len() + self.passing.received_len()
    }

    /// Records that an exchange succeeded.
    pub(super) fn answered(&self) {
        if self.record.lock().avoid_until.take().is_some()
            && let Some((failures, lasted)) = self.failures.ended()
        {
            logs::info!(server = %self.address, failures, ?lasted, "data server answers again");
        }
    }

    /// Records that an exchange succeeded and took this long.
    pub(super) fn took(&self, work: Work, time: Duration) {
        self.answered();
        let mut record = self.record.lock();
        match work {
            Work::Put => {
                record.full_until = None;
                record.put = Some(averaged(record.put, time));
            }
            Work::Get => record.get.note(time),
        }
    }

    /// The usual time of an exchange of the kind `work`; `None` before the first such exchange.
    pub(super) fn usual(&self, work: Work) -> Option<Duration> {
        let record = self.record.lock();
        match work {
            Work::Put => record.put,
            Work::Get => record.get.usual(),
        }
    }

    /// See [`ReadTime::bid`].
    pub(super) fn bid(&self, now: Instant) -> Duration {
        self.record.lock().get.bid(now)
    }

    /// Records that the server took `time` for a short read of `len` bytes.
    pub(super) fn gave(&self, len: u32, time: Duration) {
        self.took(Work::Get, time);
        let mut record = self.record.lock();
        record.get_len = if record.get_len == 0 { len } else { (record.get_len * 7 + len) / 8 };
    }

    /// The usual time for a get of `len` bytes, if known. If `len` is above the average length of a get, the
    /// time is scaled up in proportion.
    pub(super) fn usual_for(&self, len: u32) -> Option<Duration> {
        let record = self.record.lock();
        let usual_len = record.get_len.max(1);
        record.get.usual().map(|usual| usual * len.max(usual_len) / usual_len)
    }

    /// Avoids the server for some seconds.
    pub(super) fn avoid(&self) {
        self.record.lock().avoid_until = Some(runtime::now() + AVOID);
        if let Some(failures) = self.failures.failed("") {
            logs::info!(server = %self.address, failures, "data server failed or is silent: others are asked first");
        }
    }

    /// Records that the server has no room: for some seconds other servers get the new blocks.
    pub(super) fn has_no_room(&self) {
        self.record.lock().full_until = Some(runtime::now() + AVOID);
    }

    /// True while other servers get the new blocks, because this one had no room.
    pub(super) fn is_full(&self) -> bool {
        self.record.lock().full_until.is_some_and(|until| runtime::now() < until)
    }

    /// True while the server is avoided.
    pub(super) fn is_avoided(&self) -> bool {
        self.record.lock().avoid_until.is_some_and(|until| runtime::now() < until)
    }
}

/// Bytes of a block that were requested from a server. They count as awaited until this value is dropped.
#[derive(Debug)]
pub(super) struct Awaited {
    pub(super) server: Arc<DataServer>,
    len: u64,
    /// The requested bytes should have arrived once the connection has received this many bytes in total.
    due: u64,
    /// The request has arrived at the latest when the connection has delivered this many bytes in total.
    sent: u64,
    /// For a long read: the bytes received in total at its end, if replies keep their order.
    ends_at: Option<u64>,
    /// The bytes received in total at the last call of `is_coming`.
    seen: u64,
}

impl Awaited {
    /// Call this right before sending the request.
    pub(super) fn new(server: Arc<DataServer>, len: u32, is_long: bool) -> Self {
        let len = u64::from(len);
        let before = server.awaited_len.fetch_add(len, Ordering::Relaxed);
        // The reply queues behind the bytes that were requested earlier. Replies to cancelled requests arrive
        // too, although they no longer count as awaited. So allow for twice the awaited bytes.
        let due = server.received_len() + 2 * (before + len);
        let sent = server.bulk.delivered_len() + 2 * PASSING_LEN as u64;
        let seen = server.received_len();
        let ends_at = is_long.then(|| {
            let mut read_rate = server.read_rate();
            read_rate.begin(runtime::now(), len);
            seen + read_rate.owed()
        });
        if !is_long {
            server.record.lock().get.ask(runtime::now());
        }
        Self { server, len, due, sent, ends_at, seen }
    }

    /// For a long read: the rate of its server, and the time that the read still needs.
    pub(super) fn outlook(&self) -> Option<(u64, Duration)> {
        let ends_at = self.ends_at?;
        let read_rate = *self.server.read_rate();
        // A read that others have overtaken may be the last one.
        let left = ends_at.checked_sub(self.server.received_len()).unwrap_or(read_rate.owed());
        let rate = read_rate.rate()?;
        Some((rate, read_rate::time_for(left, rate)))
    }

    /// True if a long read waits for a busy disk.
    pub(super) fn is_queued(&self) -> bool {
        self.ends_at.is_some() && self.server.is_queued()
    }

    /// True if the awaited bytes are late because of a slow network, and not because of a slow server. On a
    /// slow link, bytes arrive all the time, and the awaited reply only queues behind earlier replies. But if
    /// replies to later requests have overtaken the awaited reply, the server is slow.
    pub(super) fn is_coming(&mut self) -> bool {
        let server = &self.server;
        let waits_to_leave = self.server.bulk.any(|c| c.is_delivering(self.server.gap()));
        let before = std::mem::replace(&mut self.seen, server.received_len());
        // A queue of long reads also moves between two replies, and a disk finishes them in any order.
        let (has_moved, disorder) = match self.ends_at {
            Some(_) => (self.seen > before + SHORT_LEN, 4 * u64::from(BLOCK_LEN_MAX)),
            None => (false, 0),
        };
        (has_moved || server.is_receiving() || (waits_to_leave && server.bulk.delivered_len() < self.sent))
            && self.seen < self.due + disorder
    }
}

impl Drop for Awaited {
    fn drop(&mut self) {
        self.server.awaited_len.fetch_sub(self.len, Ordering::Relaxed);
        if self.ends_at.is_some() {
            self.server.read_rate().end(self.len);
        }
    }
}

/// A block that was sent to a server which has not answered yet.
#[derive(Debug)]
pub(super) struct Leaving {
    pub(super) server: Arc<DataServer>,
    began: Instant,
    progress: SendProgress,
}

/// How far the upload of a block had come at the last call of [`Leaving::is_coming`].
#[derive(Debug, Default)]
struct SendProgress {
    /// The block has left this machine once the socket has taken this many bytes in total. The first call of
    /// `is_coming` sets the number to all bytes that were queued by then. The number never grows afterwards.
    /// Otherwise this block would seem to be moving as long as later blocks are sent, even if the server
    /// hangs.
    due: Option<u64>,
    /// True if the block had not left this machine at the last call of `is_coming`.
    is_here: bool,
}

impl Leaving {
    /// Call this when the block is sent.
    pub(super) fn new(server: Arc<DataServer>) -> Self {
        Self { server, began: runtime::now(), progress: SendProgress::default() }
    }

    /// True if the block is late because the network is slow, and not because the server is. Call this after
    /// each wait for the answer; `pause` is the length of that wait.
    pub(super) fn is_coming(&mut self, pause: Duration) -> bool {
        // Bytes that the socket took right after the send do not count, because even a server that hangs
        // accepts the first bytes. So leave out the first `pause / 4` after the send.
        let moment = self.began.elapsed().saturating_sub(pause / 4).min(pause * 3 / 4);
        let bulk = &self.server.bulk;
        let (pushed, taken) = bulk.sending_progress();
        let is_delivering = self.server.is_delivering();
        // The buffer of the socket alone may hold many seconds of a slow link.
        self.progress.look(pushed, taken, is_delivering || bulk.any(|c| c.is_sending(moment)))
            || (is_delivering && !self.server.is_backed_up())
    }

    /// True if the block had not even left this machine when [`Leaving::is_coming`] was last called.
    pub(super) const fn is_here(&self) -> bool {
        self.progress.is_here
    }
}

impl SendProgress {
    /// True if the block is still on its way. `pushed` counts the bytes that were queued for sending, and
    /// `taken` counts the bytes that the socket has taken; `moves` is true if the socket took bytes lately.
    fn look(&mut self, pushed: u64, taken: u64, moves: bool) -> bool {
        let is_first = self.due.is_none();
        let is_here = taken < *self.due.get_or_insert(pushed);
        let was_here = std::mem::replace(&mut self.is_here, is_here);
        // A block that has left this machine since the last call still needs time to arrive and be stored. So
        // this call still reports the block as on its way. The first call has no earlier call to compare
        // with, so it returns `moves`.
        if is_here || is_first { moves } else { was_here }
    }
}

/// All data servers that the client has connections to.
#[derive(Debug)]
pub(crate) struct DataServers {
    label: String,
    key: Option<Key>,
    tokens: Arc<Tokens>,
    home: Handle,
    open: Mutex<HashMap<NodeId, Arc<DataServer>>>,
    /// A random value that makes the results of [`DataServers::draw`] differ between clients.
    seed: u64,
    pub(super) abandoned: Arc<Abandoned>,
}

impl DataServers {
    /// Starts without connections. Connections that are opened later run their tasks in the runtime `home`.
    pub(crate) fn new(label: String, key: Option<Key>, tokens: Arc<Tokens>, home: Handle) -> Self {
        Self {
            label,
            key,
            tokens,
            home,
            open: Mutex::new(HashMap::new()),
            seed: runtime::random_u64(),
            abandoned: Arc::default(),
        }
    }

    /// A random number below 1024 that is always the same for a given block and server. Replicas are ranked
    /// with this number, so the short reads of one block all go to the same server. That saves work:
    /// after the first read, that server has the block's checksums in memory.
    pub(super) fn draw(&self, block: BlockId, node: NodeId) -> u64 {
        let words = [block.session.0, block.index, node.0].map(u64::to_le_bytes);
        xxhash_rust::xxh3::xxh3_64_with_seed(words.as_flattened(), self.seed) % 1024
    }

    /// The connection to a data server; it is established at the first call.
    pub(crate) fn get(&self, map: &ClusterMap, node: &DataNode) -> Arc<DataServer> {
        let mut open = self.open.lock();
        if let Some(server) = open.get(&node.node).filter(|s| s.address == node.address) {
            return server.clone();
        }
        let hello = Hello { cluster: Some(map.cluster), ..Hello::new(Role::Client, self.label.clone()) };
        let _home = self.home.enter();
        let options = ChannelOptions {
            node: Some(node.node),
            told_max: HEARD_MAX,
            ..ChannelOptions::with_key(self.key.as_ref())
        };
        let channel = || Channel::new(node.address.clone(), hello.clone(), Class::Bulk, options.clone());
        let server = Arc::new(DataServer {
            node: node.node,
            address: node.address.clone(),
            chunks: ChannelPool::new(channel()),
            short_reads: ShortReads::new(hello.clone(), options.clone()),
            passing: channel(),
            bulk: ChannelPool::new(channel()),
            load: AtomicU64::new(0),
            passing_load: AtomicU64::new(0),
            read_rate: Mutex::default(),
            tokens: self.tokens.clone(),
            record: Mutex::new(Record::default()),
            failures: Failures::default(),
            refusals: Failures::default(),
            awaited_len: AtomicU64::new(0),
        });
        open.insert(node.node, server.clone());
        server
    }

    /// True while blocks are being transferred over a slow network or wait for a busy disk, at any server.
    pub(crate) fn is_moving(&self) -> bool {
        // A socket takes outgoing bytes in large portions, but delivers incoming bytes in small portions. So
        // on a slow network the pauses are longer while sending than while receiving.
        let sends = |s: &DataServer| s.bulk.any(|c| c.is_sending(MOVING_GAP * 3));
        self.open.lock().values().any(|s| sends(s) || s.is_delivering() || s.is_receiving() || s.is_queued())
    }

    /// Servers that get no new blocks for now, as long as others can take them.
    pub(super) fn avoided(&self) -> Vec<NodeId> {
        self.open.lock().values().filter(|s| s.is_avoided() || s.is_full()).map(|s| s.node).collect()
    }
}

impl Observer for DataServers {
    /// Drops the connections to servers that were removed or have a new address.
    fn follow_map(&self, map: &ClusterMap) {
        let stays = |s: &DataServer| map.data.get(&s.node).is_some_and(|n| n.address == s.address);
        self.open.lock().retain(|_, s| stays(s));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A block counts as moving only until it has left this machine, and for one more pause. Later blocks
    /// that move to the same server do not extend that time: a server with a hanging disk goes on accepting
    /// bytes.
    #[test]
    fn a_block_counts_as_moving_until_one_pause_after_it_left() {
        let mut progress = SendProgress::default();
        assert!(progress.look(900, 100, true) && progress.look(2000, 899, true));
        assert!(progress.look(3000, 900, true), "the block has just left");
        assert!(!progress.look(4000, 3500, true), "only later blocks move");

        let mut progress = SendProgress::default();
        assert!(progress.look(900, 900, true), "the block may have left a moment ago");
        assert!(!progress.look(3000, 2500, true), "only later blocks move");

        let mut progress = SendProgress::default();
        assert!(progress.look(900, 100, true));
        assert!(!progress.look(900, 200, false), "nothing moves");
    }
}
