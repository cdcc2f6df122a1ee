//! Answers the requests by which followers share the leader's work.
//!
//! Holds: a follower admits a question for records by the same rules as the leader.
//! Not here: subleases (`coherence/leases`), the job of the rewriter (`rewrite`).

use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::{Service, encode};
use crate::admission;
use crate::jobs::rewrite::Coordinator;
use crate::net::{PeerInfo, Reply};
use crate::rights::guard::Admitted;
use crate::runtime::Instant;
use crate::types::codec;
use crate::wire::RpcError;
use crate::wire::message::{MetaReply, MetaRequest};
use crate::wire::rights::detach;
use crate::work_division::{Division, RANGES_MAX};

impl Service {
    /// True once this server has taken over the leader's duties.
    pub(crate) fn leads(&self) -> bool {
        self.leader.borrow().is_some()
    }

    /// Answers a client whose leases hold, without the leader. An empty reply declines.
    pub(super) async fn answer_on_sublease(
        &self,
        caller: &PeerInfo,
        bytes: Bytes,
        deadline: Instant,
    ) -> Result<Reply, RpcError> {
        let (mut request, tokens) = detach(&bytes)?;
        admission::admit(caller.cluster, &self.reader, &self.consensus, &self.peer_health)?;
        let pass = match self.guard.admit(&caller.proof, &mut request, &tokens, deadline).await? {
            Admitted::AsItIs | Admitted::Changed => None,
            Admitted::Confined(pass) => Some(pass),
            // This server may lag, so the leader decides.
            Admitted::Answered(..) => return Ok(Reply::default()),
        };
        let records = match request {
            _ if self.consensus.is_tie_breaker() => None,
            MetaRequest::Records(asked) => {
                let read =
                    || self.coherence.leases.read_async(&asked.cred, std::slice::from_ref(&asked.query));
                self.coherence.leases.follower.answer(&asked.holder, asked.epoch, read).await?
            }
            _ => None,
        };
        let Some(records) = records else {
            self.counts.declined.fetch_add(1, Ordering::Relaxed);
            return Ok(Reply::default());
        };
        self.counts.on_sublease.fetch_add(1, Ordering::Relaxed);
        self.signed(pass, MetaReply::Records(records), deadline).await
    }

    /// Answers another metadata server.
    pub(super) async fn divide(&self, bytes: &[u8]) -> Result<Reply, RpcError> {
        let meta = match codec::decode(bytes).map_err(|e| RpcError::Refused { reason: e.to_string() })? {
            Division::Sublease { ranges, .. } if ranges.len() > RANGES_MAX => {
                Err(RpcError::Refused { reason: format!("more than {RANGES_MAX} ranges") })
            }
            Division::Sublease { .. } if !self.leads() => Err(RpcError::NoLeader),
            Division::Sublease { sublessee, lease_epoch, ranges } => {
                self.consensus.hurry_followers();
                encode(&self.coherence.leases.sublease_ranges(sublessee, lease_epoch, &ranges).await?)
            }
            Division::Collect { table_id, ranges } => {
                encode(&self.coherence.leases.follower.hand_over(table_id, &ranges)?)
            }
            Division::Rewrite(node, request) => encode(&self.coordinator().answer(node, request).await?),
            Division::MakeRoom => encode(&self.coordinator().make_room_here()?),
        };
        Ok(Reply { meta: meta?.into(), ..Reply::default() })
    }

    pub(crate) fn coordinator(&self) -> Coordinator {
        Coordinator {
            consensus: self.consensus.clone(),
            peers: self.peers.clone(),
            reader: self.reader.clone(),
            proposer: self.proposer.clone(),
            coherence: self.coherence.clone(),
            recovery: self.recovery.clone(),
            assignment: self.assignment.clone(),
            shortage: self.shortage.clone(),
        }
    }
}
