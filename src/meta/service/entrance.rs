//! Takes requests from `net`, and hands each on by its kind. Answers those of the other metadata servers.

use std::sync::Arc;

use super::{FORGETFUL, Service, encode, json};
use crate::net::{Handler, PeerInfo, Proof, Reply, Request};
use crate::runtime::{self, Handle, Instant};
use crate::types::codec;
use crate::wire::message::{Introduction, MetaReply, PeerRequest, kind};
use crate::wire::needs::Need;
use crate::wire::{Role, RpcError};

/// The wrapper through which `net` hands requests to the service.
#[derive(Clone)]
pub struct Entrance(pub Arc<Service>);

impl Handler for Entrance {
    /// Keep-alives and status requests are exempt from the rate limit, so that a session does not end because
    /// its client sends many requests.
    fn is_urgent(&self, request: &Request) -> bool {
        // The first byte of a request is the position of its variant in `MetaRequest`
        // (`docs/internals/protocol.md`).
        request.kind == kind::META && matches!(request.meta.first(), Some(2 | 10 | 50))
    }

    fn consensus_runtime(&self) -> Option<Handle> {
        runtime::consensus_runtime().cloned()
    }

    async fn handle(&self, from: &PeerInfo, request: Request) -> Result<Reply, RpcError> {
        let Self(service) = self;
        if let Proof::Key(key) = &from.proof {
            // For a `MetaRequest`, check only the caller's role here; the guard checks the request later.
            // All other kinds need a server's key.
            let is_meta = matches!(request.kind, kind::META | kind::LEASED);
            if is_meta { Need::of_role(from.role) } else { Need::Server }.check(key)?;
        }
        if let (Role::Data, Some(node)) = (from.role, from.node) {
            service.data_servers.note_caller(node, &from.program);
        }
        match request.kind {
            kind::LEASED if !service.leads() => {
                service.answer_on_sublease(from, request.meta, request.deadline).await
            }
            kind::META | kind::LEASED => service.meta(from, request.meta, request.deadline).await,
            kind::PEER | kind::DIVISION | kind::RAFT_FIRST..=kind::RAFT_LAST if from.role != Role::Meta => {
                Err(RpcError::Refused {
                    reason: format!("a {} may not speak for a metadata server", from.role),
                })
            }
            kind::DIVISION => {
                service.require_serving(request.deadline).await?;
                Box::pin(service.divide(&request.meta)).await
            }
            kind::PEER => {
                let reply = service.peer(from, &request.meta, request.deadline).await?;
                Ok(Reply { meta: reply.into(), ..Reply::default() })
            }
            kind::RAFT_FIRST..=kind::RAFT_LAST => {
                if let (Some(_), Some(node)) = (from.cluster, from.node) {
                    service.consensus.note_caller(node, None);
                }
                Box::pin(service.consensus.handle_peer(request.kind, request.meta, request.payload)).await
            }
            other => Err(RpcError::Refused {
                reason: format!("kind {other:#x} is not known to a metadata server"),
            }),
        }
    }
}

impl Service {
    async fn peer(
        self: &Arc<Self>,
        from: &PeerInfo,
        bytes: &[u8],
        deadline: Instant,
    ) -> Result<Vec<u8>, RpcError> {
        let request = codec::decode(bytes).map_err(|e| RpcError::Refused { reason: e.to_string() })?;
        match request {
            PeerRequest::Forward(request) => {
                let request = self.forwarded(&request)?;
                // The sender may run a release that serves clients at a lower level.
                self.admit_by_migration(from.role, &request, deadline).await?;
                // Never forward a request a second time. Finding the leader is the job of the server that the
                // client asked first.
                match self.consensus.leader() {
                    Some(leader) if leader.node == self.node => encode(&Box::pin(self.lead(request)).await?),
                    _ => Err(RpcError::NoLeader),
                }
            }
            PeerRequest::ReadIndex => match self.consensus.leader() {
                Some(leader) if leader.node == self.node => {
                    self.consensus.hurry_followers();
                    encode(&self.consensus.read_index().await?)
                }
                _ => Err(RpcError::NoLeader),
            },
            PeerRequest::Accepted => match self.consensus.accepted() {
                Some(index) => encode(&index),
                None => Err(RpcError::NotReady { reason: FORGETFUL.into() }),
            },
            PeerRequest::Status => encode(&MetaReply::Status(json(&self.status()?.for_peer())?)),
            PeerRequest::Health(process) => {
                if from.cluster.is_some() {
                    self.consensus.note_caller(process.node, Some(&process.address));
                }
                encode(&self.peer_health.answer(process, from.remote.ip(), &self.consensus, &self.peers))
            }
            PeerRequest::Introduce => encode(&Introduction {
                server: self.own.clone(),
                cluster: self.cluster(),
                is_empty: self.consensus.is_empty(),
            }),
        }
    }
}
