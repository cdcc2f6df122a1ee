//! The metadata servers that a client knows, and the choice of the server for each attempt.
//!
//! `retry` calls [`MetaServers::pick`] before each attempt and reports the outcome.
//! Holds: a server that has failed is *suspect*, and gets no calls until a probe succeeds. So a silent server
//! delays only the calls that were sent before its silence was noticed. If all servers are suspect, they all
//! get calls.
//! Not here: retries (`retry`), and the probe itself (`workers`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

use crate::net::{Channel, ChannelOptions, Key, Reply};
use crate::runtime::{self, Failures, Instant, Rounds, RuntimeId, current_runtime};
use crate::types::sites::{Site, Sites};
use crate::types::{ClusterId, ClusterMap, InodeId, LogIndex, MetaNode, NodeAddress, NodeId, codec};
use crate::wire::message::{MetaReply, MetaRequest, kind};
use crate::wire::{Applied, Class, Hello, Role, RpcError};

use super::bypass::Bypass;
use super::nearness::{Nearness, Places};
use crate::connection::link_speed::Lately;
use crate::connection::tokens::Tokens;
use crate::options::{ClientOptions, Spread};

/// A client asks a server where its log ends with `MetaRequest::Accepted`. At most this many of these
/// requests are in flight to one server.
const ACCEPTED_ROUNDS_MAX: usize = 2;
/// Longest wait for a server to say where its log ends. The server answers from memory, so this time is
/// enough even for a busy server. It is also so short that a silent server hardly delays a reader.
const ACCEPTED_PATIENCE: Duration = Duration::from_millis(200);
/// Longest round trip that a client reckons with: a satellite link with a full queue.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(2);

/// The connections from one async runtime to one server. All tasks of the runtime share them. Each runtime
/// has its own connections, so that the thread that waits for an answer also reads the socket. Then no other
/// thread has to be woken.
struct Line {
    runtime: RuntimeId,
    channels: Vec<Channel>,
    turn: AtomicUsize,
    accepted: Rounds<Result<LogEnd, RpcError>>,
}

impl Line {
    /// Connections for the runtime of the caller.
    fn new(address: &NodeAddress, hello: &Hello, channel_count: usize, options: &ChannelOptions) -> Self {
        let open = |_| Channel::new(address.clone(), hello.clone(), Class::Metadata, options.clone());
        Self {
            runtime: current_runtime(),
            channels: (0..channel_count.max(1)).map(open).collect(),
            turn: AtomicUsize::new(0),
            accepted: Rounds::new(ACCEPTED_ROUNDS_MAX),
        }
    }

    /// The next connection in turn.
    fn channel(&self) -> Channel {
        let turn = if self.channels.len() == 1 { 0 } else { self.turn.fetch_add(1, Ordering::Relaxed) };
        self.channels[turn % self.channels.len()].clone()
    }
}

/// What a server says about its own log.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogEnd {
    /// The server that answered.
    pub(super) node: NodeId,
    /// The index of the last entry in the server's log.
    pub(super) index: LogIndex,
    /// The leader, as far as this server knows.
    pub(super) leader: Option<NodeId>,
}

/// Timeout of a call while no server answers. It is long enough for one attempt, in case a server has just
/// come back.
const PATIENCE_IN_VAIN: Duration = Duration::from_secs(1);

/// How long after an update a client sends its queries to the leader: a few round trips, after which the
/// other servers have heard of the update.
const UPDATED_LATELY_MS: u64 = 20;

/// One metadata server.
pub(crate) struct MetaServer {
    address: NodeAddress,
    hello: Mutex<Hello>,
    /// Connections of the runtime that the client was made in.
    home: Arc<Line>,
    /// The way of urgent requests past the long ones on `home`.
    bypass: Bypass,
    /// Connections of each other runtime from which the client has been called.
    others: RwLock<Vec<Arc<Line>>>,
    /// Options of all connections.
    options: ChannelOptions,
    suspect: AtomicBool,
    /// True once a map has named the server.
    was_voter: AtomicBool,
    failures: Failures,
    /// How long signs of life take.
    round_trip: Lately,
    /// How long they were awaited in vain. The link may be slow, or the server may have stood still. So any
    /// quicker answer lowers this time, or else one silence would delay the discovery of the next.
    unanswered: Lately,
    /// True after a sign of life was awaited in vain, until the next quick answer. The first such wait does
    /// not count as `unanswered`, because it would delay the calls that are about to leave a silent server.
    has_missed: AtomicBool,
    /// Notified when this server is silent while another one answers.
    pub(super) found_silent: Notify,
}

impl MetaServer {
    fn new(address: NodeAddress, hello: &Hello, channel_count: usize, key: Option<&Key>) -> Self {
        let options = ChannelOptions::with_key(key);
        Self {
            home: Arc::new(Line::new(&address, hello, channel_count, &options)),
            bypass: Bypass::default(),
            others: RwLock::default(),
            hello: Mutex::new(hello.clone()),
            address,
            options,
            suspect: AtomicBool::new(false),
            was_voter: AtomicBool::new(false),
            failures: Failures::default(),
            round_trip: Lately::default(),
            unanswered: Lately::default(),
            has_missed: AtomicBool::new(false),
            found_silent: Notify::new(),
        }
    }

    /// The number of runtimes that have connections to the server.
    #[cfg(test)]
    pub(crate) fn line_count(&self) -> usize {
        1 + self.others.read().len()
    }

    /// The connections of the caller's runtime.
    fn line(&self) -> Arc<Line> {
        let runtime = current_runtime();
        if self.home.runtime == runtime {
            return self.home.clone();
        }
        let of_this =
            |line: &&Arc<Line>| line.runtime == runtime && line.channels.iter().all(Channel::is_kept);
        if let Some(line) = self.others.read().iter().find(of_this) {
            return line.clone();
        }
        // Check again under the write lock, so that a runtime gets only one `Line`. Also drop the connections
        // of runtimes that have ended.
        let mut others = self.others.write();
        if let Some(line) = others.iter().find(of_this) {
            return line.clone();
        }
        others.retain(|line| line.channels.iter().all(Channel::is_kept));
        let hello = self.hello.lock().clone();
        let line = Arc::new(Line::new(&self.address, &hello, 1, &self.options));
        others.push(line.clone());
        line
    }

    /// The server's address.
    pub(crate) fn address(&self) -> &NodeAddress {
        &self.address
    }

    /// The next connection in turn, of those that belong to the caller's runtime.
    pub(crate) fn channel(&self) -> Channel {
        self.line().channel()
    }

    /// A connection on which a request waits behind few bytes. Keep-alives and recalls use it.
    pub(crate) fn urgent_channel(&self) -> Channel {
        self.bypass.channel().unwrap_or_else(|| self.channel())
    }

    /// What the link adds to each wait for this server: two round trips.
    pub(crate) fn lag(&self) -> Duration {
        let of_connect = || self.home.channels.iter().map(Channel::round_trip).max();
        let measured = self.round_trip.get().or_else(of_connect);
        2 * measured.max(self.unanswered.get()).unwrap_or_default().min(ROUND_TRIP_MAX)
    }

    /// Sends a request. Fails after `patience` without progress, or at `deadline`.
    pub(crate) async fn call(
        &self,
        meta: Vec<u8>,
        patience: Duration,
        deadline: Instant,
    ) -> Result<Reply, RpcError> {
        self.call_on(self.channel(), meta, patience, deadline).await
    }

    /// As [`MetaServer::call`], on one of this server's connections.
    pub(super) async fn call_on(
        &self,
        channel: Channel,
        meta: Vec<u8>,
        patience: Duration,
        deadline: Instant,
    ) -> Result<Reply, RpcError> {
        let open = || {
            let hello = self.hello.lock().clone();
            Channel::new(self.address.clone(), hello, Class::Metadata, self.options.clone())
        };
        let is_in_way = meta.len() >= Bypass::LONG_LEN_MIN
            && current_runtime() == self.home.runtime
            && !channel.is_local();
        let _counted = is_in_way.then(|| self.bypass.count(meta.len(), open));
        let began = runtime::now();
        let patience = patience + self.lag();
        let left = deadline.saturating_duration_since(began);
        let note = |_: &Reply| self.note_answer(began.elapsed());
        if left <= patience {
            return channel.call(kind::META, meta, Bytes::new(), left).await.inspect(note);
        }
        let call = channel.call_patiently(kind::META, meta, Bytes::new(), None, patience);
        let reply = runtime::timeout_at(deadline, call).await.unwrap_or_else(|_| {
            Err(RpcError::TimedOut { peer: self.address.clone(), after: left, applied: Applied::Maybe })
        });
        reply.inspect(note)
    }

    /// Notes that an answer came after `took`. The round trip was not longer.
    fn note_answer(&self, took: Duration) {
        self.round_trip.note_at_most(took);
        self.unanswered.note_at_most(took);
        // Read first: a store by every call would bounce the cache line between cores.
        if took < ACCEPTED_PATIENCE && self.has_missed.load(Ordering::Relaxed) {
            self.has_missed.store(false, Ordering::Relaxed);
        }
    }

    /// True if the last exchange with the server failed and no probe has succeeded since.
    pub(crate) fn is_suspect(&self) -> bool {
        self.suspect.load(Ordering::Relaxed)
    }

    /// True if the last exchange failed, or there was none yet.
    pub(crate) fn is_to_be_probed(&self) -> bool {
        self.is_suspect() || self.node().is_none()
    }

    /// Notes that the server answered.
    pub(crate) fn answered(&self) {
        // Read first: a store by every call would bounce the cache line between cores.
        if self.is_suspect() {
            self.suspect.store(false, Ordering::Relaxed);
            if let Some((failures, lasted)) = self.failures.ended() {
                logs::info!(server = %self.address, failures, ?lasted, "metadata server answers again");
            }
        }
    }

    /// Notes that the server failed; true if it was not suspect yet.
    pub(crate) fn failed(&self, error: &RpcError) -> bool {
        let is_new = !self.suspect.swap(true, Ordering::Relaxed);
        if let Some(failures) = self.failures.failed(error) {
            logs::info!(server = %self.address, %error, failures, "metadata server is avoided");
        }
        is_new
    }

    /// Asks the server for the end of its log. Concurrent callers share one request, but a caller never
    /// shares a request that was sent before its own call began.
    ///
    /// # Errors
    /// If the exchange fails, or if the server answers that it does not know where its log ends.
    pub(super) async fn accepted(self: &Arc<Self>) -> Result<LogEnd, RpcError> {
        let end = self.sign_of_life().await;
        if end.is_ok() {
            self.answered();
        }
        end
    }

    /// Like [`MetaServer::accepted`], but a suspect server stays suspect after it has answered. The answer
    /// does not prove that the server works: even a server that is cut off from the others answers this
    /// request.
    ///
    /// # Errors
    /// As [`MetaServer::accepted`].
    pub(super) async fn sign_of_life(self: &Arc<Self>) -> Result<LogEnd, RpcError> {
        let server = self.clone();
        let ask = move || {
            let server = server.clone();
            async move { server.ask_accepted().await }
        };
        self.line().accepted.join(ask).await
    }

    async fn ask_accepted(&self) -> Result<LogEnd, RpcError> {
        let internal = |reason: String| RpcError::Internal { reason };
        let meta = codec::encode(&MetaRequest::Accepted).map_err(|e| internal(e.to_string()))?;
        let channel = self.channel();
        let began = runtime::now();
        let patience = ACCEPTED_PATIENCE + self.lag();
        let is_behind = channel.is_delivering(patience) || channel.is_receiving(patience);
        let reply = if is_behind {
            // The question or its answer waits for a long message on a slow link.
            channel.call_patiently(kind::META, meta, Bytes::new(), None, patience).await
        } else {
            let is_connected = channel.is_connected();
            let had_missed = self.has_missed.load(Ordering::Relaxed);
            let reply = channel.call(kind::META, meta, Bytes::new(), patience).await;
            let took = began.elapsed().min(patience).min(ROUND_TRIP_MAX);
            if is_connected && reply.is_ok() {
                self.round_trip.note(took);
                self.note_answer(took);
            } else if is_connected && had_missed && matches!(reply, Err(RpcError::TimedOut { .. })) {
                self.unanswered.note(took);
            }
            reply
        };
        if matches!(reply, Err(RpcError::TimedOut { .. })) {
            self.has_missed.store(true, Ordering::Relaxed);
        }
        match codec::decode(&reply?.meta) {
            Ok(MetaReply::Accepted { node, index, leader }) => Ok(LogEnd { node, index, leader }),
            Ok(other) => Err(internal(format!("{other:?} to Accepted"))),
            Err(e) => Err(internal(e.to_string())),
        }
    }

    /// From now on, connections to this address accept only a server of `cluster`.
    fn set_cluster(&self, cluster: ClusterId) {
        self.hello.lock().cluster = Some(cluster);
        self.home.channels.iter().for_each(|channel| channel.set_cluster(cluster));
        self.bypass.set_cluster(cluster);
        for line in self.others.read().iter() {
            line.channels.iter().for_each(|channel| channel.set_cluster(cluster));
        }
    }

    /// The cluster that the server belongs to; none before the first connection.
    fn cluster(&self) -> Option<ClusterId> {
        self.of_peer(Channel::peer_cluster)
    }

    /// The server's node id; none before the first connection.
    pub(super) fn node(&self) -> Option<NodeId> {
        self.of_peer(Channel::peer_node)
    }

    /// What the server has said about itself on any connection.
    fn of_peer<T>(&self, said: impl Fn(&Channel) -> Option<T>) -> Option<T> {
        let at_home = self.home.channels.iter().find_map(&said);
        at_home.or_else(|| self.others.read().iter().flat_map(|line| &line.channels).find_map(said))
    }
}

/// Servers that together have seen every acknowledged update.
pub(crate) struct Majority {
    /// The server that answers.
    pub(super) asked: Arc<MetaServer>,
    /// The other servers of the majority, each with its node id.
    pub(super) witnesses: Vec<(NodeId, Arc<MetaServer>)>,
}

/// All metadata servers that a client knows.
pub(crate) struct MetaServers {
    pub(crate) key: Option<Key>,
    hello: Mutex<Hello>,
    channel_count: usize,
    spread: Spread,
    pub(crate) tokens: Arc<Tokens>,
    given: Vec<NodeAddress>,
    places: Places,
    /// The number of voters in the newest map; 0: not known.
    voter_count: AtomicUsize,
    list: RwLock<Arc<Vec<Arc<MetaServer>>>>,
    /// Given servers that no map has named. They are asked only for records (`sources`).
    pub(super) learners: RwLock<Vec<Arc<MetaServer>>>,
    turn: AtomicUsize,
    /// The node id of the leader, as a server reported it lately; 0: not known. The leader may have changed
    /// since.
    leader: AtomicU64,
    /// True if a call has needed the leader since the last [`MetaServers::check_leader`].
    needs_leader: AtomicBool,
    /// When this client's latest update was answered, in milliseconds since `began`.
    updated: AtomicU64,
    /// The longest time that a call may take.
    call_timeout: Duration,
    /// True after a call has spent most of `call_timeout` without reaching a server.
    in_vain: AtomicBool,
    /// How long the servers need for an update, which includes syncs of their disks.
    pub(super) update_time: Lately,
    began: Instant,
}

impl MetaServers {
    /// The servers at `addresses`, in random order, so that clients spread over the servers.
    pub(crate) fn new(addresses: &[NodeAddress], options: &ClientOptions, key: Option<Key>) -> Self {
        let mut given = addresses.to_vec();
        given.sort();
        given.dedup();
        runtime::shuffle(&mut given);
        let hello = Hello::new(Role::Client, options.label.clone());
        let open = |a: &NodeAddress| {
            Arc::new(MetaServer::new(a.clone(), &hello, options.channel_count, key.as_ref()))
        };
        let list = given.iter().map(open).collect();
        Self {
            tokens: Arc::new(Tokens::new(key.as_ref().map(Key::info))),
            key,
            hello: Mutex::new(hello),
            channel_count: options.channel_count,
            spread: options.spread,
            given,
            places: Places::default(),
            voter_count: AtomicUsize::new(0),
            list: RwLock::new(Arc::new(list)),
            learners: RwLock::default(),
            turn: AtomicUsize::new(0),
            leader: AtomicU64::new(0),
            needs_leader: AtomicBool::new(false),
            updated: AtomicU64::new(0),
            call_timeout: options.call_timeout,
            in_vain: AtomicBool::new(false),
            update_time: Lately::default(),
            began: runtime::now(),
        }
    }

    /// From now on prefers the servers of the client's `own` site, and avoids the tie-breaker.
    pub(crate) fn follow_sites(&self, sites: Option<&Sites>, own: Option<Site>) {
        self.places.follow(sites, own);
    }

    pub(super) fn nearness(&self, server: &MetaServer) -> Nearness {
        if self.places.has_sites() { self.places.of(server.node()) } else { Nearness::Near }
    }

    fn serves(&self, server: &MetaServer) -> bool {
        !server.is_suspect() && self.nearness(server) != Nearness::TieBreaker
    }

    /// The first list position from `start` on that has a healthy server in the client's site, if any has.
    fn near_from(&self, start: usize) -> usize {
        if !self.places.has_sites() {
            return start;
        }
        let list = self.list.read();
        let is_near = |server: &MetaServer| !server.is_suspect() && self.nearness(server) == Nearness::Near;
        (0..list.len())
            .map(|i| start.wrapping_add(i))
            .find(|at| is_near(&list[at % list.len()]))
            .unwrap_or(start)
    }

    /// Notes that a call gave up because no server answered. `so_long` is the time that the call has spent.
    pub(super) fn tried_in_vain(&self, so_long: Duration) {
        if so_long * 2 > self.call_timeout && self.list.read().iter().all(|s| !self.serves(s)) {
            self.in_vain.store(true, Ordering::Relaxed);
        }
    }

    /// The timeout of a call that begins now. Once a call has spent most of its timeout without reaching a
    /// server, later calls wait only briefly, until a server answers again. Otherwise a program that makes
    /// its calls one after the other would wait the full timeout for each.
    pub(crate) fn patience(&self) -> Duration {
        if !self.in_vain.load(Ordering::Relaxed) {
            return self.call_timeout;
        }
        if self.list.read().iter().any(|s| self.serves(s)) {
            self.in_vain.store(false, Ordering::Relaxed);
            return self.call_timeout;
        }
        self.call_timeout.min(PATIENCE_IN_VAIN)
    }

    /// The addresses of [`Self::list`].
    pub(crate) fn known_addresses(&self) -> Vec<NodeAddress> {
        self.list().iter().map(|server| server.address.clone()).collect()
    }

    /// What the link adds to a wait for any server: the least [`MetaServer::lag`] of those that have
    /// answered.
    pub(crate) fn lag(&self) -> Duration {
        self.list.read().iter().filter(|s| s.node().is_some()).map(|s| s.lag()).min().unwrap_or_default()
    }

    /// The shortest round trip of a connect. Unlike [`Self::lag`], it does not grow with a server's load.
    pub(crate) fn distance(&self) -> Duration {
        let list = self.list.read();
        let channels = list.iter().flat_map(|server| &server.home.channels);
        channels.filter(|channel| channel.is_connected()).map(Channel::round_trip).min().unwrap_or_default()
    }

    /// The current list of servers.
    pub(crate) fn list(&self) -> Arc<Vec<Arc<MetaServer>>> {
        self.list.read().clone()
    }

    /// The list position of the first server to ask in a call that changes nothing.
    ///
    /// Shortly after an update, the leader is asked first, because it has already applied the update. The
    /// other servers do not know that the update is committed until they get the next log entry.
    pub(super) fn start(&self) -> usize {
        if self.has_updated_lately() { self.start_of_update() } else { self.next_turn() }
    }

    /// See [`UPDATED_LATELY_MS`].
    pub(super) fn has_updated_lately(&self) -> bool {
        self.since_began() < self.updated.load(Ordering::Relaxed) + UPDATED_LATELY_MS
    }

    /// The list position of the first server to ask in an update. With `Spread::Pin` this is the leader, if
    /// it is known and not suspect, because any other server would only forward the update to the leader.
    pub(crate) fn start_of_update(&self) -> usize {
        if !self.needs_leader.load(Ordering::Relaxed) {
            self.needs_leader.store(true, Ordering::Relaxed);
        }
        let leader = NodeId(self.leader.load(Ordering::Relaxed));
        if self.spread == Spread::Even || leader == NodeId(0) {
            return self.next_turn();
        }
        let at_leader = self.list.read().iter().position(|s| s.node() == Some(leader) && !s.is_suspect());
        at_leader.unwrap_or_else(|| self.next_turn())
    }

    /// Asks a server who the leader is, but only if a call has needed the leader since the last check.
    /// Majority reads also tell the client who leads. But that is not enough: a client that answers from
    /// leased records makes hardly any majority reads.
    pub(crate) async fn check_leader(&self) {
        if self.spread == Spread::Even || !self.needs_leader.load(Ordering::Relaxed) {
            return;
        }
        let server = self.pick(self.start_of_update(), 0);
        self.needs_leader.store(false, Ordering::Relaxed);
        // Ignore a failure: if the server does not answer, the calls that go to it will notice.
        if let Ok(LogEnd { leader: Some(leader), .. }) = server.sign_of_life().await {
            self.note_leader(Some(leader));
        }
    }

    fn next_turn(&self) -> usize {
        self.near_from(match self.spread {
            Spread::Pin => self.turn.load(Ordering::Relaxed),
            Spread::Even => self.turn.fetch_add(1, Ordering::Relaxed),
        })
    }

    /// Notes the leader that a server named.
    pub(super) fn note_leader(&self, leader: Option<NodeId>) {
        let leader = leader.map_or(0, |node| node.0);
        // Read first: a store by every call would bounce the cache line between cores.
        if self.leader.load(Ordering::Relaxed) != leader {
            self.leader.store(leader, Ordering::Relaxed);
        }
    }

    /// Notes that an update was answered after `took`.
    pub(super) fn note_update(&self, took: Duration) {
        // A time below half a second changes no timeout, and would only make the cores share a store.
        self.update_time.note(took.max(Duration::from_millis(500)));
        self.updated.store(self.since_began(), Ordering::Relaxed);
    }

    fn since_began(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// As [`MetaServers::start`], for a query about `subject`.
    pub(super) fn start_about(&self, subject: Option<InodeId>) -> usize {
        match (self.spread, subject) {
            #[expect(clippy::cast_possible_truncation, reason = "any part of the number spreads")]
            (Spread::Even, Some(InodeId(number))) => self.near_from(number as usize),
            _ => self.start(),
        }
    }

    /// The server for attempt `attempt` (from 0) of a call that began at list position `start`. This is the
    /// server at position `start + attempt`, or the next one that is not suspect. If all servers are suspect,
    /// none is skipped. Only then is the tie-breaker asked, which can tell why the others fail.
    pub(crate) fn pick(&self, start: usize, attempt: usize) -> Arc<MetaServer> {
        let list = self.list.read();
        let first = start.wrapping_add(attempt);
        let at = |i: usize| &list[first.wrapping_add(i) % list.len()];
        let healthy = (0..list.len()).map(at).find(|s| self.serves(s));
        healthy.unwrap_or_else(|| at(0)).clone()
    }

    /// Chooses the servers for a majority read: the first server from list position `start` on that is not
    /// suspect, and enough witnesses to make a majority with it. Returns `None` if there are too few
    /// witnesses. A witness must not be suspect, and must have identified itself as a node of the same
    /// cluster.
    pub(crate) fn majority(&self, start: usize) -> Option<Majority> {
        let list = self.list.read();
        let at = |i: usize| &list[start.wrapping_add(i) % list.len()];
        let healthy = || (0..list.len()).map(at).filter(|s| !s.is_suspect());
        let asked = healthy().find(|s| self.serves(s))?.clone();
        let cluster = asked.cluster()?;
        // Prefer the map's number of voters to the length of the list: the list may have an address from the
        // options at which there is no server.
        let others = match self.voter_count.load(Ordering::Relaxed) {
            0 => list.len() / 2,
            voters => voters / 2,
        };
        let by_nearness = [Nearness::Near, Nearness::Far, Nearness::TieBreaker]
            .into_iter()
            .flat_map(|nearness| healthy().filter(move |s| self.nearness(s) == nearness));
        let beside = by_nearness.filter(|s| !Arc::ptr_eq(s, &asked) && s.cluster() == Some(cluster));
        let witnesses: Vec<_> = beside.filter_map(|s| Some((s.node()?, s.clone()))).take(others).collect();
        (witnesses.len() == others).then_some(Majority { asked, witnesses })
    }

    /// With `Spread::Pin`, switches the client from the server at `start` to the next server, unless another
    /// call has already done so.
    pub(super) fn leave(&self, start: usize) {
        if self.spread == Spread::Pin {
            self.note_leader(None);
            let next = start.wrapping_add(1);
            // If `compare_exchange` fails, another call has already switched the client.
            let _ = self.turn.compare_exchange(start, next, Ordering::Relaxed, Ordering::Relaxed);
        }
    }

    /// Adds the new servers of a map to the list, and removes servers that are no longer in the map. An
    /// address from the options stays until its server is known to have left the cluster. The client may
    /// depend on that address, because the host names in the map may resolve only inside the cluster's own
    /// network.
    pub(crate) fn learn(&self, map: &ClusterMap) {
        let mut list = self.list.write();
        let mut hello = self.hello.lock().clone();
        if hello.cluster.is_none() && map.cluster != ClusterId::default() {
            hello.cluster = Some(map.cluster);
            *self.hello.lock() = hello.clone();
            // New connections then reject a server of another cluster, even if it is the first to answer.
            list.iter().for_each(|server| server.set_cluster(map.cluster));
        }
        self.voter_count.store(map.meta.len(), Ordering::Relaxed);
        let is_gone = |s: &Arc<MetaServer>| {
            !map.has_meta_at(&s.address) && s.node().is_some_and(|node| map.has_left(node))
        };
        let mut learners = self.learners.write();
        learners.retain(is_gone);
        for server in list.iter().filter(|s| self.given.contains(&s.address)) {
            if map.has_meta_at(&server.address)
                || server.node().is_some_and(|node| map.meta.contains_key(&node))
            {
                server.was_voter.store(true, Ordering::Relaxed);
            } else if is_gone(server) && !server.was_voter.load(Ordering::Relaxed) {
                learners.push(server.clone());
            }
        }
        let mut new: Vec<Arc<MetaServer>> =
            list.iter().filter(|s| self.given.contains(&s.address) && !is_gone(s)).cloned().collect();
        // If a server is suspect and the map has another address for it, the server has most likely moved. So
        // add the map's address to the list. If the old address answers again, the next call of this function
        // removes the added address.
        let known = |s: &Arc<MetaServer>, meta: &MetaNode| {
            s.address == meta.address || (!s.is_suspect() && s.node() == Some(meta.node))
        };
        let missing: Vec<_> = map.meta.values().filter(|meta| !new.iter().any(|s| known(s, meta))).collect();
        // A server at an address from the options may appear in the map under another address, and should not
        // be listed twice. Only the node id shows whether the two are the same server. But the client learns
        // a node id only when it connects. So count the addresses from the options that may still turn out to
        // be a server of the map, and leave out that many servers of the map for now. `workers` calls this
        // function again later.
        let is_named = |s: &Arc<MetaServer>| map.has_meta_at(&s.address);
        let may_be = new.iter().filter(|s| s.node().is_none() && !s.is_suspect() && !is_named(s)).count();
        for meta in missing.into_iter().skip(may_be) {
            let kept = list.iter().find(|s| s.address == meta.address).cloned();
            // The list may already have this node under another address. If the node is silent at that
            // address, the node may be dead. So the new address starts as suspect, and gets no calls until a
            // probe succeeds.
            let is_silent = new.iter().any(|s| s.is_suspect() && s.node() == Some(meta.node));
            new.push(kept.unwrap_or_else(|| {
                let server =
                    MetaServer::new(meta.address.clone(), &hello, self.channel_count, self.key.as_ref());
                server.suspect.store(is_silent, Ordering::Relaxed);
                Arc::new(server)
            }));
        }
        if !new.is_empty() {
            *list = Arc::new(new);
        }
    }
}

#[cfg(test)]
mod tests;
