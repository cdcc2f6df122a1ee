//! The metadata servers that a data server talks to. A request goes to each server in turn, until one
//! answers.
//!
//! `membership` and the workers call [`MetaChannels::ask`]. Each attempt has a timeout, after which the
//! request goes to the next server. So a request may reach the metadata servers twice.
//!
//! Holds: a server that failed is asked last. Addresses from the cluster map are added to the configured
//! ones, and a configured address is dropped once its server was removed from the cluster. The only request
//! that goes to another cluster is a registration, and only when no server of this data server's own cluster
//! answers: that cluster may have been lost, and restored into the other one.
//! Not here: what is asked and how often.

use std::collections::HashMap;
use std::mem::{Discriminant, discriminant};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::net::{Channel, ChannelOptions, Key};
use crate::runtime::{self, AdaptiveTimeout};
use crate::types::{ClusterId, ClusterMap, NodeAddress, NodeId, NodeSpec, RetryClass, Tier, codec};
use crate::wire::history::HistoryRequest;
use crate::wire::message::{MetaReply, MetaRequest, kind};
use crate::wire::{Applied, Class, Hello, Role, RpcError};

/// Timeout for one server before the next is asked: enough for the leader's fsync on a busy disk, and for
/// most elections. It is about half of `timers.suspect_ms`, the time after which the cluster suspects a
/// silent data server.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(800);
/// The timeout doubles after each round in which it has run out in vain, up to this.
const ATTEMPT_MAX: Duration = Duration::from_secs(30);
/// The same for heartbeats. They wait for no disk, and several servers must be asked within `timers.down_ms`.
const HEARTBEAT_MAX: Duration = Duration::from_millis(3200);

/// The metadata servers, and how to introduce this server to them.
#[derive(Debug)]
pub(super) struct MetaChannels {
    state: Mutex<State>,
    key: Option<Key>,
}

#[derive(Debug)]
struct State {
    hello: Hello,
    given: Vec<NodeAddress>,
    /// A channel to each metadata server, in the order in which the servers are asked.
    channels: Vec<Channel>,
    /// The server of the last answer, and the number of the connection to it.
    answerer: Option<(NodeAddress, u64)>,
    /// See [`MetaChannels::take_interruption`].
    is_interrupted: bool,
    /// The timeout of each kind of request: some wait for the disks of a majority, others for nothing. The
    /// flag sets signatures, which are committed, apart from the other requests about the history.
    timeouts: HashMap<(Discriminant<MetaRequest>, bool), Arc<AdaptiveTimeout>>,
}

fn open(address: &NodeAddress, hello: &Hello, key: Option<&Key>) -> Channel {
    Channel::new(address.clone(), hello.clone(), Class::Metadata, ChannelOptions::with_key(key))
}

fn is_without_cluster(channel: &Channel) -> bool {
    channel.is_connected() && channel.peer_cluster().is_none()
}

impl MetaChannels {
    /// Starts with the configured addresses `given`, in random order, so that not all data servers ask the
    /// same metadata server first.
    pub(super) fn new(
        mut given: Vec<NodeAddress>,
        node: NodeId,
        name: &str,
        cluster: Option<ClusterId>,
        key: Option<Key>,
    ) -> Self {
        runtime::shuffle(&mut given);
        let hello = Hello { node: Some(node), cluster, ..Hello::new(Role::Data, name) };
        let channels = given.iter().map(|address| open(address, &hello, key.as_ref())).collect();
        let state =
            State { hello, given, channels, answerer: None, is_interrupted: false, timeouts: HashMap::new() };
        Self { state: Mutex::new(state), key }
    }

    /// True if, since the last call, a request has failed or an answer has come over another connection. The
    /// metadata servers may then have started from another state.
    pub(super) fn take_interruption(&self) -> bool {
        std::mem::take(&mut self.state.lock().is_interrupted)
    }

    /// From now on, connects to servers of `cluster` only.
    pub(super) fn set_cluster(&self, cluster: ClusterId) {
        let mut state = self.state.lock();
        if state.hello.cluster != Some(cluster) {
            state.hello.cluster = Some(cluster);
            state.channels =
                state.channels.iter().map(|c| open(c.address(), &state.hello, self.key.as_ref())).collect();
        }
    }

    /// Updates the list of metadata servers: adds those of `map`, and drops those that were removed from the
    /// cluster. It does no harm here if one server is listed twice, under two addresses. A client has
    /// stricter rules (`client/connection/metadata/servers`), because it must not count a server twice in a
    /// majority.
    pub(super) fn learn(&self, map: &ClusterMap) {
        let mut state = self.state.lock();
        let State { hello, given, channels, .. } = &mut *state;
        // The configuration and the map may name different addresses for one server. While the channel to the
        // configured address is connected, that channel is enough. Otherwise the server most likely has a new
        // address, so open a channel to its address in the map.
        let is_known = |c: &Channel, address: &NodeAddress, node| {
            c.address() == address || (c.is_connected() && c.peer_node() == Some(node))
        };
        // A removed server no longer belongs to the cluster, even if the configuration names it.
        let is_gone = |c: &Channel| c.peer_node().is_some_and(|node| map.has_left(node));
        channels.retain(|c| map.has_meta_at(c.address()) || (given.contains(c.address()) && !is_gone(c)));
        for meta in map.meta.values() {
            if !channels.iter().any(|c| is_known(c, &meta.address, meta.node)) {
                channels.push(open(&meta.address, hello, self.key.as_ref()));
            }
        }
    }

    /// Asks one server after the other until one answers; returns its address with the answer. Asks each
    /// server once; the caller must pause before another round.
    ///
    /// # Errors
    /// If no server answers, returns the error of one of them. If a server gives an error that all others
    /// would give too, returns that error without asking the others.
    pub(super) async fn ask(&self, request: &MetaRequest) -> Result<(MetaReply, NodeAddress), RpcError> {
        self.growing_round(request).await.map_err(|failed| failed.error)
    }

    /// As [`MetaChannels::ask`], with `timeout` for each server.
    ///
    /// # Errors
    /// As [`MetaChannels::ask`].
    pub(super) async fn ask_within(
        &self,
        request: &MetaRequest,
        timeout: Duration,
    ) -> Result<(MetaReply, NodeAddress), RpcError> {
        self.round(request, timeout).await.map_err(|failed| failed.error)
    }

    /// Registers this server with `cluster`, its current cluster.
    ///
    /// If no server of `cluster` answers, that cluster may have been lost and restored into a new one. So if
    /// a known address now leads to another cluster, this server asks to be admitted there. The other cluster
    /// agrees if it was restored from a dump of `cluster`, or of one of this server's earlier clusters, which
    /// `formerly` lists. This server never returns to an earlier cluster itself.
    ///
    /// # Errors
    /// As [`MetaChannels::ask`].
    pub(super) async fn register(
        &self,
        spec: &NodeSpec,
        tier: Tier,
        cluster: Option<ClusterId>,
        formerly: &[ClusterId],
    ) -> Result<(MetaReply, NodeAddress), RpcError> {
        let request = |cluster| match tier {
            Tier::Standard => MetaRequest::Register { spec: spec.clone(), cluster },
            Tier::Fast => MetaRequest::RegisterFast { spec: spec.clone(), cluster },
        };
        let Failed { mut error, strangers } = match self.growing_round(&request(cluster)).await {
            Ok(answer) => return Ok(answer),
            Err(failed) => failed,
        };
        for (address, _) in strangers.into_iter().filter(|(_, theirs)| !formerly.contains(theirs)) {
            let hello = Hello { cluster: None, ..self.state.lock().hello.clone() };
            let channel = open(&address, &hello, self.key.as_ref());
            for life in cluster.into_iter().chain(formerly.iter().copied()) {
                match call(&channel, &request(Some(life)), ATTEMPT_MAX).await {
                    Ok(reply) => return Ok((reply, address)),
                    Err(RpcError::WrongCluster { .. }) => {}
                    // The next server may still admit this one. A tie-breaker never does.
                    Err(refusal) => {
                        error = refusal;
                        break;
                    }
                }
            }
        }
        Err(error)
    }

    /// A round with the timeout that requests of this kind have lately needed.
    async fn growing_round(&self, request: &MetaRequest) -> Result<(MetaReply, NodeAddress), Failed> {
        let max = if matches!(request, MetaRequest::Heartbeat(_)) { HEARTBEAT_MAX } else { ATTEMPT_MAX };
        let new = || Arc::new(AdaptiveTimeout::new(ATTEMPT_TIMEOUT, max));
        let kind =
            (discriminant(request), matches!(request, MetaRequest::History(HistoryRequest::Sign { .. })));
        let adaptive = self.state.lock().timeouts.entry(kind).or_insert_with(new).clone();
        let timeout = adaptive.get();
        let began = runtime::now();
        let outcome = self.round(request, timeout).await;
        match (&outcome, began.elapsed()) {
            // A round may include the timeouts of dead servers, so it proves only that the time was enough.
            (Ok(_), took) => adaptive.answered(took.min(timeout / 2)),
            (Err(_), took) if took >= timeout => adaptive.ran_out(),
            (Err(_), _) => {}
        }
        outcome
    }

    async fn round(
        &self,
        request: &MetaRequest,
        timeout: Duration,
    ) -> Result<(MetaReply, NodeAddress), Failed> {
        let channels = self.state.lock().channels.clone();
        let mut last = RpcError::NoLeader;
        // `foreign` collects the servers of other clusters, to which `register` may switch. It must not
        // switch while this data server's own cluster may still exist. So if an error comes from a server
        // that might belong to that cluster, the error is kept in `own`, and `foreign` is not returned.
        let mut foreign = Vec::new();
        let mut own = None::<RpcError>;
        for channel in channels {
            let error = match call(&channel, request, timeout).await {
                Ok(reply) => {
                    self.note_answer(&channel);
                    return Ok((reply, channel.address().clone()));
                }
                Err(error) => error,
            };
            self.state.lock().is_interrupted = true;
            self.put_last(&channel);
            match error {
                // This address leads to another cluster. That may be just one mistake in the configuration,
                // so go on to the other addresses.
                RpcError::WrongCluster { server, .. } => foreign.push((channel.address().clone(), server)),
                RpcError::Unreachable { .. } => {}
                _ if error.is_wrong_service() => {}
                // A server with an empty disk has as little of the cluster as one that is down.
                RpcError::NotReady { .. } if is_without_cluster(&channel) => {}
                // The leader has said why, which the tie-breaker's refusal must not hide.
                _ if own.as_ref().is_some_and(RpcError::is_site_unavailable) => {}
                _ => own = Some(error.clone()),
            }
            if error.retry() == RetryClass::Never && !error.is_by_stranger() {
                return Err(Failed { error, strangers: Vec::new() });
            }
            // An error about a wrong cluster, service or key is more useful than that of an absent server.
            let is_absent = matches!(error, RpcError::Unreachable { .. } | RpcError::NotReady { .. });
            if !last.is_by_stranger() || !is_absent {
                last = error;
            }
        }
        if let Some(error) = own {
            return Err(Failed { error, strangers: Vec::new() });
        }
        Err(Failed { error: last, strangers: foreign })
    }

    fn note_answer(&self, channel: &Channel) {
        let mut state = self.state.lock();
        let answerer = Some((channel.address().clone(), channel.connection_count()));
        state.is_interrupted |= state.answerer != answerer;
        state.answerer = answerer;
    }

    fn put_last(&self, failed: &Channel) {
        let mut state = self.state.lock();
        if let Some(index) = state.channels.iter().position(|c| c.address() == failed.address()) {
            let channel = state.channels.remove(index);
            state.channels.push(channel);
        }
    }
}

/// A round in which no server gave an answer.
struct Failed {
    error: RpcError,
    /// The metadata servers of other clusters that the round has reached, with their cluster ids. The list is
    /// empty if any server that the round reached might belong to this data server's own cluster.
    strangers: Vec<(NodeAddress, ClusterId)>,
}

async fn call(channel: &Channel, request: &MetaRequest, timeout: Duration) -> Result<MetaReply, RpcError> {
    let meta = codec::encode(request).map_err(|e| RpcError::Refused { reason: e.to_string() })?;
    let reply = channel.call_patiently(kind::META, meta, Bytes::new(), None, timeout).await?;
    let peer = || channel.address().clone();
    codec::decode(&reply.meta).map_err(|e| RpcError::BadFrame { peer: peer(), reason: e.to_string() })
}

/// The error for a reply that does not belong to the request.
pub(super) fn unexpected(reply: &MetaReply) -> RpcError {
    RpcError::Other {
        code: 2011,
        text: format!("unexpected answer from a metadata server: {reply:?}"),
        retry: RetryClass::OtherNode,
        applied: Applied::Maybe,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::{Handler, Limits, PeerInfo, Reply, Request, Server};
    use crate::runtime::Tasks;
    use crate::types::{Capacity, DomainLabel, FsError, MetaNode};

    struct Leaderless;

    impl Handler for Leaderless {
        async fn handle(&self, _from: &PeerInfo, _request: Request) -> Result<Reply, RpcError> {
            Err(RpcError::NoLeader)
        }
    }

    /// Gives every request the same answer.
    struct Fixed(Result<MetaReply, RpcError>);

    impl Handler for Fixed {
        async fn handle(&self, _from: &PeerInfo, _request: Request) -> Result<Reply, RpcError> {
            Ok(Reply { meta: codec::encode(&self.0.clone()?).unwrap().into(), ..Reply::default() })
        }
    }

    #[tokio::test]
    async fn a_registration_passes_the_servers_of_a_restored_cluster_that_cannot_serve() {
        let tasks = Tasks::new();
        let any = NodeAddress("127.0.0.1:0".into());
        let tie_breaker = Err(RpcError::NotReady { reason: "the tie-breaker".into() });
        let mut addresses = Vec::new();
        for answer in [tie_breaker, Err(RpcError::NoLeader), Ok(MetaReply::Refused(FsError::Busy))] {
            let hello = Hello { cluster: Some(ClusterId(2)), ..Hello::new(Role::Meta, "meta") };
            let server = Server::bind(&any, hello, Fixed(answer), Limits::default(), &tasks).await.unwrap();
            addresses.push(NodeAddress(server.local_addr().to_string()));
        }
        let lost = Some(ClusterId(1));
        let servers = MetaChannels::new(addresses.clone(), NodeId(101), "data-1", lost, None);
        let spec = NodeSpec {
            node: NodeId(101),
            name: "data-1".into(),
            address: any.clone(),
            http: any,
            domain: DomainLabel("rack".into()),
            capacity: Capacity::default(),
        };

        // On a slow machine the first attempts may time out.
        let heard = async {
            loop {
                servers.state.lock().channels.sort_by_key(|c| *c.address() == addresses[2]);
                match servers.register(&spec, Tier::Standard, lost, &[]).await {
                    Ok((_, with)) => return with,
                    Err(_) => runtime::sleep(Duration::from_millis(5)).await,
                }
            }
        };
        assert_eq!(runtime::timeout(Duration::from_secs(30), heard).await.unwrap(), addresses[2]);
        tasks.stop().await;
    }

    /// When a metadata server changes its address, a running data server finds the new address in the map.
    /// This works even if all metadata servers do so, one after the other.
    #[tokio::test]
    async fn a_metadata_server_is_asked_at_its_new_address_in_the_map() {
        let tasks = Tasks::new();
        let hello = Hello { node: Some(NodeId(1)), ..Hello::new(Role::Meta, "meta-1") };
        let any = NodeAddress("127.0.0.1:0".into());
        let server = Server::bind(&any, hello, Leaderless, Limits::default(), &tasks).await.unwrap();
        let given = NodeAddress(server.local_addr().to_string());
        let servers = MetaChannels::new(vec![given.clone()], NodeId(101), "data-1", None, None);
        let named = NodeAddress("127.0.0.1:1".into());
        let meta =
            MetaNode { node: NodeId(1), name: "meta-1".into(), address: named.clone(), http: any.clone() };
        let map = ClusterMap { meta: [(meta.node, meta)].into(), ..ClusterMap::default() };
        let known = || servers.state.lock().channels.iter().map(|c| c.address().clone()).collect::<Vec<_>>();

        // On a slow machine the first attempts may time out.
        let heard = async {
            while !matches!(servers.ask(&MetaRequest::Status).await, Err(RpcError::NoLeader)) {
                runtime::sleep(Duration::from_millis(5)).await;
            }
        };
        runtime::timeout(Duration::from_secs(30), heard).await.unwrap();
        servers.learn(&map);
        assert_eq!(
            known(),
            std::slice::from_ref(&given),
            "the server still answers at its configured address"
        );
        tasks.stop().await;
        assert!(servers.ask(&MetaRequest::Status).await.is_err());
        for _ in 0..3 {
            servers.learn(&map);
        }
        assert_eq!(known(), [given, named], "the new address is added once");
    }
}
