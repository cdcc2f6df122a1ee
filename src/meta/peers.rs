//! Channels to the other metadata servers: for requests that the leader must answer, and for questions about
//! the servers themselves. Consensus has its own channels.
//!
//! Holds: the channels lead to the members as of the applied state; `tasks` passes these members in. Until
//! that state has members, the channels lead to the configured servers. If the configuration has an address
//! for a member, that address is used instead of the one in the log, so that a server may move.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::RwLock;

use crate::net::{Channel, ChannelOptions, Key};
use crate::types::{ClusterId, LogIndex, NodeAddress, NodeId, codec};
use crate::wire::message::{
    HealthReply, Introduction, MetaReply, MetaRequest, PeerRequest, Process, Topic, kind,
};
use crate::wire::status::ClusterStatus;
use crate::wire::status::report_in;
use crate::wire::{Class, Hello, Program, RpcError};
use crate::work_division::Division;

/// The other metadata servers.
pub struct Peers {
    own: NodeId,
    key: Option<Key>,
    configured: BTreeMap<NodeId, NodeAddress>,
    state: RwLock<State>,
}

struct State {
    hello: Hello,
    channels: BTreeMap<NodeId, Channel>,
}

fn open(node: NodeId, address: &NodeAddress, hello: &Hello, key: Option<&Key>) -> Channel {
    let options = ChannelOptions { node: Some(node), ..ChannelOptions::with_key(key) };
    Channel::new(address.clone(), hello.clone(), Class::Metadata, options)
}

impl Peers {
    /// Channels to all `addresses` except that of `own`. They connect when they are first used.
    #[must_use]
    pub fn new(
        own: NodeId,
        addresses: &BTreeMap<NodeId, NodeAddress>,
        hello: &Hello,
        key: Option<Key>,
    ) -> Self {
        let others = addresses.iter().filter(|(node, _)| **node != own);
        let channels =
            others.map(|(node, address)| (*node, open(*node, address, hello, key.as_ref()))).collect();
        let state = RwLock::new(State { hello: hello.clone(), channels });
        Self { own, key, configured: addresses.clone(), state }
    }

    /// Makes the channels lead to these members from now on. Must be called inside a runtime.
    pub fn follow(&self, members: &BTreeMap<NodeId, NodeAddress>) {
        let mut state = self.state.write();
        let State { hello, channels } = &mut *state;
        channels.retain(|node, _| members.contains_key(node));
        for (node, address) in members.iter().filter(|(node, _)| **node != self.own) {
            let address = self.configured.get(node).unwrap_or(address);
            if channels.get(node).is_none_or(|channel| channel.address() != address) {
                channels.insert(*node, open(*node, address, hello, self.key()));
            }
        }
    }

    /// The key of this server, if it has one.
    pub fn key(&self) -> Option<&Key> {
        self.key.as_ref()
    }

    /// Ids of the other servers.
    pub fn ids(&self) -> Vec<NodeId> {
        self.state.read().channels.keys().copied().collect()
    }

    /// Passes an encoded request on, and returns the encoded reply.
    /// A request that `waits` for an event goes into the window of such requests. Each client has some at all
    /// times, and they must not hold up keep-alives and updates.
    ///
    /// # Errors
    /// When the exchange failed, or the other server answered with an error.
    pub async fn forward(
        &self,
        to: NodeId,
        request: Bytes,
        deadline: Duration,
        waits: bool,
    ) -> Result<Bytes, RpcError> {
        let channel = self.channel(to)?;
        let request = PeerRequest::Forward(request);
        if !waits {
            return call(&channel, &request, deadline).await;
        }
        Ok(channel.call_waiting(kind::PEER, encode(&request)?, deadline + channel.round_trip()).await?.meta)
    }

    /// Sends a request about divided work. `T` is the answer that [`Division`] names.
    pub(crate) async fn divide<T: serde::de::DeserializeOwned>(
        &self,
        to: NodeId,
        request: &Division,
        deadline: Duration,
    ) -> Result<T, RpcError> {
        let meta = encode(request)?;
        decode(&self.channel(to)?.call(kind::DIVISION, meta, Bytes::new(), deadline).await?.meta)
    }

    /// Asks the leader for the index that a linearizable read must wait for.
    ///
    /// # Errors
    /// When the exchange failed, or the other server does not lead.
    pub async fn read_index(&self, leader: NodeId, deadline: Duration) -> Result<LogIndex, RpcError> {
        let reply = self.call(leader, &PeerRequest::ReadIndex, deadline).await?;
        decode(&reply)
    }

    /// Asks a voter how far its log reaches.
    ///
    /// # Errors
    /// When the exchange failed, or the other server has forgotten what it accepted.
    pub async fn accepted(&self, of: NodeId, deadline: Duration) -> Result<LogIndex, RpcError> {
        let channel = self.channel(of)?;
        let meta = encode(&PeerRequest::Accepted)?;
        decode(&channel.call(kind::PEER, meta, Bytes::new(), deadline + channel.round_trip()).await?.meta)
    }

    /// Asks a member for its name and its addresses.
    ///
    /// # Errors
    /// When the exchange failed.
    pub async fn introduction(&self, of: NodeId, deadline: Duration) -> Result<Introduction, RpcError> {
        let reply = self.call(of, &PeerRequest::Introduce, deadline).await?;
        decode(&reply)
    }

    /// Asks a member which program it runs. The answer comes from the hello of the connection; the request
    /// only proves that the connection is current.
    ///
    /// # Errors
    /// When the exchange failed.
    pub async fn program(&self, of: NodeId, deadline: Duration) -> Result<Program, RpcError> {
        let channel = self.channel(of)?;
        call(&channel, &PeerRequest::Introduce, deadline).await?;
        program_of(&channel)
    }

    /// The program that each other server runs; `None` if this server has never been connected to it.
    pub fn programs(&self) -> Vec<(NodeId, Option<Program>)> {
        self.state.read().channels.iter().map(|(node, channel)| (*node, channel.peer_program())).collect()
    }

    /// The address at which this server calls `node`; none if `node` is not among the others.
    pub fn address(&self, node: NodeId) -> Option<NodeAddress> {
        self.state.read().channels.get(&node).map(|channel| channel.address().clone())
    }

    /// Asks a member for its disk, its clock and its process; `own` describes this server's process.
    ///
    /// # Errors
    /// When the exchange failed.
    pub async fn pulse(&self, of: NodeId, own: Process, deadline: Duration) -> Result<HealthReply, RpcError> {
        let reply = self.call(of, &PeerRequest::Health(own), deadline).await?;
        decode(&reply)
    }

    /// Asks the server at `address`, which should be `node`, for its name, its addresses and its program.
    ///
    /// # Errors
    /// When the exchange failed. It also fails if another node, or a server of another cluster, answers at
    /// `address`.
    pub async fn introduction_at(
        &self,
        node: NodeId,
        address: &NodeAddress,
        deadline: Duration,
    ) -> Result<(Introduction, Program), RpcError> {
        let hello = self.state.read().hello.clone();
        // Give the connection all the time until the deadline: a server that is still starting may take that
        // long to send its hello. A refused connection still fails at once.
        let options = ChannelOptions {
            node: Some(node),
            connect_timeout: deadline,
            ..ChannelOptions::with_key(self.key())
        };
        let channel = Channel::new(address.clone(), hello, Class::Metadata, options);
        let introduction = decode(&call(&channel, &PeerRequest::Introduce, deadline).await?)?;
        Ok((introduction, program_of(&channel)?))
    }

    /// The status of another metadata server in JSON, as its own status page shows it.
    ///
    /// # Errors
    /// When the exchange failed.
    pub async fn status(&self, of: NodeId, deadline: Duration) -> Result<String, RpcError> {
        match decode(&self.call(of, &PeerRequest::Status, deadline).await?)? {
            MetaReply::Status(json) => Ok(json),
            other => Err(RpcError::Internal { reason: format!("expected a status, but got {other:?}") }),
        }
    }

    /// The status of the cluster as another metadata server sees it, if that comes within `patience`.
    pub(crate) async fn cluster_status(&self, of: NodeId, patience: Duration) -> Option<ClusterStatus> {
        let channel = self.channel(of).ok()?;
        let request = encode(&MetaRequest::Status).ok()?;
        let reply = channel.call_patiently(kind::META, request, Bytes::new(), None, patience).await.ok()?;
        match decode(&reply.meta).ok()? {
            MetaReply::Status(json) => serde_json::from_str(&json).ok(),
            _ => None,
        }
    }

    /// A report of another metadata server, in JSON.
    ///
    /// # Errors
    /// When the exchange failed, or the other server cannot make the report.
    pub async fn report(&self, of: NodeId, topic: Topic, deadline: Duration) -> Result<String, RpcError> {
        let request = encode(&MetaRequest::Show(topic))?;
        let reply =
            self.channel(of)?.call_patiently(kind::META, request, Bytes::new(), None, deadline).await?;
        report_in(decode(&reply.meta)?).map_err(|e| RpcError::NotReady { reason: e.to_string() })
    }

    /// The status of each of the others, if it comes within `patience`.
    pub async fn statuses(&self, patience: Duration) -> Vec<(NodeId, Result<String, RpcError>)> {
        let asked =
            self.ids().into_iter().map(|node| async move { (node, self.status(node, patience).await) });
        futures::future::join_all(asked).await
    }

    /// Makes the channels connect only to servers of this cluster from now on.
    pub fn set_cluster(&self, cluster: ClusterId) {
        let mut state = self.state.write();
        state.hello.cluster = Some(cluster);
        state.channels.values().for_each(|channel| channel.set_cluster(cluster));
    }

    async fn call(&self, to: NodeId, request: &PeerRequest, deadline: Duration) -> Result<Bytes, RpcError> {
        call(&self.channel(to)?, request, deadline).await
    }

    fn channel(&self, to: NodeId) -> Result<Channel, RpcError> {
        let channel = self.state.read().channels.get(&to).cloned();
        channel.ok_or_else(|| RpcError::NotReady {
            reason: format!("metadata server {to} is not among the members that this one knows"),
        })
    }
}

/// The peer has `deadline` for its answer. The time that request and reply need on the link is added.
async fn call(channel: &Channel, request: &PeerRequest, deadline: Duration) -> Result<Bytes, RpcError> {
    let patience = deadline + channel.round_trip();
    Ok(channel.call_patiently(kind::PEER, encode(request)?, Bytes::new(), None, patience).await?.meta)
}

fn encode<T: serde::Serialize>(request: &T) -> Result<Vec<u8>, RpcError> {
    codec::encode(request).map_err(|e| RpcError::Refused { reason: e.to_string() })
}

/// Decodes the reply of a peer.
fn decode<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T, RpcError> {
    codec::decode(bytes).map_err(|e| RpcError::Internal { reason: e.to_string() })
}

/// The program that the peer has named in its hello. Call this after an answer on `channel`.
fn program_of(channel: &Channel) -> Result<Program, RpcError> {
    channel
        .peer_program()
        .ok_or_else(|| RpcError::Internal { reason: "an answer came without a hello".into() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Role;

    #[tokio::test]
    async fn channels_follow_the_members_and_a_configured_address_goes_first() {
        let address = |text: &str| NodeAddress(text.to_owned());
        let configured = BTreeMap::from([(NodeId(1), address("a:1")), (NodeId(2), address("moved:1"))]);
        let peers = Peers::new(NodeId(1), &configured, &Hello::new(Role::Meta, "meta-1"), None);
        assert_eq!(peers.ids(), [NodeId(2)]);
        let mut members: BTreeMap<_, _> =
            [(1, "a:1"), (2, "b:1"), (4, "d:1")].map(|(id, at)| (NodeId(id), address(at))).into();
        peers.follow(&members);
        assert_eq!(peers.ids(), [2, 4].map(NodeId));
        let at = |node| peers.state.read().channels[&NodeId(node)].address().0.clone();
        assert_eq!((at(2), at(4)), ("moved:1".to_owned(), "d:1".to_owned()));
        members.remove(&NodeId(2));
        peers.follow(&members);
        assert_eq!(peers.ids(), [NodeId(4)]);
    }
}
