//! Sends single requests to one server, with a key and tokens that the test chooses.

use bytes::Bytes;
use pohmelfs_base::types::{Cred, Epoch, KeyInfo, Query, RequestId, SessionId, Token, Update, codec};
use pohmelfs_base::wire::message::{DataRequest, MetaReply, MetaRequest, Reading, UpdateRequest, kind};
use pohmelfs_base::wire::rights::{Denial, attach};
use pohmelfs_base::wire::{Class, Hello, Role, RpcError};
use pohmelfs_kit::keyed::Keyed;
use pohmelfs_kit::{LONG, until};
use pohmelfs_transport::net::{Channel, ChannelOptions, Reply};

pub struct Caller(Channel);

impl Caller {
    /// A connection to the server with this index.
    pub fn new(keyed: &Keyed, server: usize, key: &KeyInfo, role: Role) -> Self {
        let class =
            if keyed.cluster.meta_indexes().contains(&server) { Class::Metadata } else { Class::Bulk };
        let options = ChannelOptions::with_key(Some(&keyed.key(key)));
        Self(Channel::new(
            keyed.cluster.nodes[server].node_address(),
            Hello::new(role, "rights"),
            class,
            options,
        ))
    }

    /// Sends a request and returns the server's answer. Tries again after a passing failure, such as a lost
    /// connection or a timeout.
    pub async fn send(&self, kind: u16, meta: Vec<u8>, payload: Bytes) -> Result<Reply, RpcError> {
        until("an answer", async || match self.0.call(kind, meta.clone(), payload.clone(), LONG).await {
            Err(
                e @ (RpcError::Unreachable { .. }
                | RpcError::Disconnected { .. }
                | RpcError::TimedOut { .. }
                | RpcError::NoLeader
                | RpcError::LeaderLost),
            ) if kind == kind::META || e != RpcError::NoLeader => Err(e.to_string()),
            answer => Ok(answer),
        })
        .await
    }

    pub async fn meta(
        &self,
        request: &MetaRequest,
        tokens: &[Token],
    ) -> Result<(MetaReply, Vec<Token>), RpcError> {
        self.meta_as(kind::META, request, tokens).await.map(Option::unwrap)
    }

    /// `None` if a follower declines.
    pub async fn meta_as(
        &self,
        kind: u16,
        request: &MetaRequest,
        tokens: &[Token],
    ) -> Result<Option<(MetaReply, Vec<Token>)>, RpcError> {
        let meta = attach(codec::encode(request).unwrap(), tokens).unwrap();
        let reply = self.send(kind, meta, Bytes::new()).await?;
        let tokens =
            if reply.payload.is_empty() { Vec::new() } else { codec::decode(&reply.payload).unwrap() };
        Ok((!reply.meta.is_empty()).then(|| (codec::decode(&reply.meta).unwrap(), tokens)))
    }

    /// Sends a request to a data server. A put carries [`STORED`] as its payload.
    pub async fn data(&self, request: &DataRequest, tokens: &[Token]) -> Result<Bytes, RpcError> {
        let meta = attach(codec::encode(request).unwrap(), tokens).unwrap();
        let payload = if matches!(request, DataRequest::Put { .. } | DataRequest::PutChunk { from: None, .. })
        {
            STORED
        } else {
            &[]
        };
        Ok(self.send(kind::DATA, meta, payload.into()).await?.payload)
    }
}

pub const STORED: &[u8] = b"stored";

pub fn query(query: Query) -> MetaRequest {
    MetaRequest::Query { cred: Cred::root(), query, epoch: Epoch(0), reading: Reading::Exact }
}

/// An update with root's credentials. Its request id is higher than any that the session's own client uses.
pub fn update(session: SessionId, update: Update) -> MetaRequest {
    let request = RequestId(2000);
    let lowest_unanswered = RequestId(0);
    MetaRequest::Update(UpdateRequest { session, request, lowest_unanswered, cred: Cred::root(), update })
}

#[track_caller]
pub fn assert_denied<T: std::fmt::Debug>(answer: Result<T, RpcError>, denial: Denial) {
    assert_eq!(answer.as_ref().err().and_then(RpcError::denial), Some(denial), "{answer:?}");
}
