//! Handles what peers send: decodes it, checks whether this node may answer, hands it
//! to openraft, and replies.
//!
//! `service` calls this module for each frame with a consensus message. Holds: a node that does not know yet
//! whether it is a member answers only questions about itself and the members; a node that joins with
//! an empty disk gives no vote.

use bytes::Bytes;
use openraft::errors::RaftError;
use openraft::raft::{AppendEntriesRequest, VoteRequest};

use super::log::MemberStanding;
use super::machine::Snapshot;
use super::messages::{
    Appended, Candidacy, SnapshotBegin, SnapshotEnd, SnapshotStep, SnapshotTurn, kind, pack, unpack,
    unpack_append,
};
use super::types::{TypeConfig, Vote};
use super::{Consensus, Leader, RaftOf};
use crate::net::Reply;
use crate::runtime;
use crate::types::NodeId;
use crate::wire::RpcError;

fn failed(error: impl ToString) -> RpcError {
    RpcError::Internal { reason: format!("consensus: {}", error.to_string()) }
}

fn api<T>(result: Result<T, RaftError<TypeConfig>>) -> Result<T, RpcError> {
    result.map_err(failed)
}

fn reply<T: serde::Serialize>(message: &T) -> Result<Reply, RpcError> {
    Ok(Reply { meta: pack(message)?.into(), ..Reply::default() })
}

async fn own_vote(raft: &RaftOf) -> Result<Vote, RpcError> {
    raft.with_raft_state(|state| *state.vote_ref()).await.map_err(failed)
}

impl Consensus {
    /// Answers one consensus message of a peer. Append messages of a connection must be passed in the order
    /// of their arrival: whatever depends on that order is done before the first await. Only the first
    /// appends of a new leader wait; if one overtakes another then, the leader sends it again.
    ///
    /// # Errors
    /// The bytes cannot be decoded, or this node is not ready or has stopped.
    pub async fn handle_peer(&self, kind: u16, meta: Bytes, payload: Bytes) -> Result<Reply, RpcError> {
        if kind == kind::PROBE {
            return reply(&self.probed());
        }
        if kind == kind::ROSTER {
            return reply(&self.roster().await);
        }
        if kind == kind::COMPARE {
            return reply(&self.compared(&unpack(&meta)?));
        }
        let standing = *self.shared.standing.lock();
        let not_ready = |reason: &str| Err(RpcError::NotReady { reason: reason.into() });
        let raft = if standing == MemberStanding::Blank { None } else { self.shared.raft.get() };
        let Some(raft) = raft else {
            return not_ready(
                "its disk is empty; it is still asking the other metadata servers whether it is a member of a cluster",
            );
        };
        match kind {
            kind::APPEND | kind::HEARTBEAT => self.follow(raft, unpack_append(&meta, &payload)?).await,
            kind::VOTE | kind::PRE_VOTE | kind::TRANSFER if standing == MemberStanding::Joining => {
                not_ready("it came with an empty disk and does not vote before it has caught up")
            }
            kind::VOTE => {
                let _ballot = self.shared.network.vote_sync.ballot();
                let _vote = self.may_vote().await;
                reply(&api(raft.vote(self.candidacy(raft, &meta).await?).await)?)
            }
            kind::PRE_VOTE if runtime::now() < self.shared.restart_delay.until() => {
                not_ready("it has just started, and does not vote yet")
            }
            kind::PRE_VOTE if self.shared.network.vote_sync.is_voting(&self.shared.config.timers) => {
                not_ready("it has just voted, and that election may still succeed")
            }
            kind::PRE_VOTE => {
                let request = self.candidacy(raft, &meta).await?;
                if self.shared.network.tolerance.opposes(NodeId(request.vote.leader_id.voted_for)) {
                    return not_ready("its leaders have lately been late, and it still waits for this one");
                }
                reply(&api(raft.pre_vote(request).await)?)
            }
            kind::TRANSFER => reply(&raft.handle_transfer_leader(unpack(&meta)?).await.map_err(failed)?),
            kind::REACH => {
                let among = unpack(&meta)?;
                reply(&(standing == MemberStanding::Member && self.reaches_majority(among).await))
            }
            kind::FETCH => {
                let (fetched, payload) = self.answer_fetch(unpack(&meta)?, payload).await?;
                Ok(Reply { payload, ..reply(&fetched)? })
            }
            _ => {
                let answer = self.receive_snapshot(raft, kind, meta, payload).await;
                answer.inspect_err(|error| self.shared.receiver.failed(error))
            }
        }
    }

    async fn receive_snapshot(
        &self,
        raft: &RaftOf,
        kind: u16,
        meta: Bytes,
        payload: Bytes,
    ) -> Result<Reply, RpcError> {
        match kind {
            kind::SNAPSHOT_BEGIN => {
                let begin: SnapshotBegin = unpack(&meta)?;
                self.admit(begin.vote).await?;
                match own_vote(raft).await? {
                    own if own > begin.vote => reply(&SnapshotTurn::Outvoted(own)),
                    _ => reply(&self.shared.receiver.begin(begin).await?),
                }
            }
            kind::SNAPSHOT_PART => {
                self.shared.heard.note();
                reply(&self.shared.receiver.part(unpack(&meta)?, payload).await?)
            }
            kind::SNAPSHOT_STEP => self.snapshot_step(raft, unpack(&meta)?, payload).await,
            kind::SNAPSHOT_END => {
                let SnapshotEnd { vote, id, meta } = unpack(&meta)?;
                self.admit(vote).await?;
                let snapshot = Snapshot { meta, snapshot: self.shared.receiver.end(id).await? };
                let path = snapshot.snapshot.path.clone();
                let installed = raft.install_full_snapshot(vote, snapshot).await;
                // An installed file has been renamed by now; this removes one that was refused.
                self.shared.receiver.dispose(path).await;
                reply(&installed.map_err(failed)?)
            }
            other => Err(RpcError::Refused { reason: format!("no consensus message has kind {other:#x}") }),
        }
    }

    async fn snapshot_step(
        &self,
        raft: &RaftOf,
        step: SnapshotStep,
        message: Bytes,
    ) -> Result<Reply, RpcError> {
        self.admit(step.vote).await?;
        let own = own_vote(raft).await?;
        if own > step.vote {
            return reply(&Some(own));
        }
        self.shared.heard.note();
        let machine = self.shared.machine.clone();
        let answer =
            runtime::blocking("receive snapshot", move || machine.receive(&step.id, message)).await?;
        Ok(Reply { payload: answer.into(), ..reply(&None::<Vote>)? })
    }

    /// Decodes the request of a candidate. An error if the candidate has another history.
    async fn candidacy(&self, raft: &RaftOf, meta: &[u8]) -> Result<VoteRequest<TypeConfig>, RpcError> {
        let candidacy: Candidacy = unpack(meta)?;
        self.shared.comparisons.check(candidacy.vote)?;
        Ok(candidacy.request(own_vote(raft).await?))
    }

    /// Answers an append or a heartbeat. The payload of the answer says for how many milliseconds this node
    /// now votes for nobody else.
    async fn follow(
        &self,
        raft: &RaftOf,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Result<Reply, RpcError> {
        self.admit(request.vote).await?;
        self.shared.heard.note();
        let id = request.vote.leader_id;
        self.shared.network.tolerance.heard(Leader { node: NodeId(id.voted_for), term: id.term });
        // openraft waits only for the entries that the request names, so a slow disk delays no heartbeat.
        let response = Appended::of(api(raft.append_entries(request).await)?);
        let millis = u32::try_from(self.shared.config.timers.election_max.as_millis()).unwrap_or(u32::MAX);
        Ok(Reply { payload: Bytes::copy_from_slice(&millis.to_le_bytes()), ..reply(&response)? })
    }
}
