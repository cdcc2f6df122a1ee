//! Handles what peers send: decodes it, checks whether this node may answer, hands it
//! to openraft, and replies.
//!
//! `service` calls this module for each frame with a consensus message. Holds: a node that does not know yet
//! whether it is a member answers only questions about itself and the members; a node that joins with
//! an empty disk gives no vote.

use bytes::Bytes;
use openraft::RaftState;
use openraft::errors::RaftError;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest};
use tokio::sync::oneshot;

use super::log::Standing;
use super::machine::Snapshot;
use super::messages::{SnapshotBegin, SnapshotEnd, SnapshotTurn, kind, pack, unpack, unpack_append};
use super::types::{TypeConfig, Vote};
use super::{Consensus, RaftOf};
use crate::net::Reply;
use crate::runtime;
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
        let Some(raft) = self.shared.raft.get().filter(|_| standing != Standing::Blank) else {
            return not_ready(
                "its disk is empty; it is still asking the other metadata servers whether it is a member of a cluster",
            );
        };
        match kind {
            kind::APPEND | kind::HEARTBEAT => self.follow(raft, kind, unpack_append(&meta, &payload)?).await,
            kind::VOTE | kind::PRE_VOTE | kind::TRANSFER if standing == Standing::Joining => {
                not_ready("it came with an empty disk and does not vote before it has caught up")
            }
            kind::VOTE => {
                let _ballot = self.shared.network.syncs.ballot();
                let _vote = self.may_vote().await;
                reply(&api(raft.vote(self.candidacy(&meta)?).await)?)
            }
            kind::PRE_VOTE if runtime::now() < self.shared.quiet.until() => {
                not_ready("it has just started, and does not vote yet")
            }
            kind::PRE_VOTE if self.shared.network.syncs.is_voting(&self.shared.config.timers) => {
                not_ready("it has just voted, and that election may still succeed")
            }
            kind::PRE_VOTE => reply(&api(raft.pre_vote(self.candidacy(&meta)?).await)?),
            kind::TRANSFER => reply(&raft.handle_transfer_leader(unpack(&meta)?).await.map_err(failed)?),
            kind::SNAPSHOT_BEGIN => {
                let begin: SnapshotBegin = unpack(&meta)?;
                self.admit(begin.vote).await?;
                match self.outvoted(raft, begin.vote).await? {
                    Some(vote) => reply(&SnapshotTurn::Outvoted(vote)),
                    None => reply(&self.shared.receiver.begin(begin).await?),
                }
            }
            kind::SNAPSHOT_PART => {
                self.shared.heard.note();
                reply(&self.shared.receiver.part(unpack(&meta)?, payload).await?)
            }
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

    /// Decodes the request of a candidate. An error if the candidate has another history.
    fn candidacy(&self, meta: &[u8]) -> Result<VoteRequest<TypeConfig>, RpcError> {
        let request: VoteRequest<TypeConfig> = unpack(meta)?;
        self.shared.comparisons.check(request.vote).map(|()| request)
    }

    /// Answers an append or a heartbeat. The payload of the answer says for how many milliseconds this node
    /// now votes for nobody else.
    async fn follow(
        &self,
        raft: &RaftOf,
        kind: u16,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Result<Reply, RpcError> {
        self.admit(request.vote).await?;
        self.shared.heard.note();
        let response = match kind {
            kind::HEARTBEAT => self.heartbeat(raft, request).await?,
            _ => api(raft.append_entries(request).await)?,
        };
        let millis = u32::try_from(self.shared.config.timers.election_max.as_millis()).unwrap_or(u32::MAX);
        Ok(Reply { payload: Bytes::copy_from_slice(&millis.to_le_bytes()), ..reply(&response)? })
    }

    /// openraft answers an append, including a heartbeat, only when everything that it accepted is on disk.
    /// That wait is right for an append with entries. But a heartbeat only asks whether this node still
    /// follows the sender, and waiting for a slow sync could make the leader's lease (`election_max`) run
    /// out. So this function answers as soon as openraft's core has processed the heartbeat and follows the
    /// sender.
    async fn heartbeat(
        &self,
        raft: &RaftOf,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RpcError> {
        if !request.entries.is_empty() {
            return Err(RpcError::Refused { reason: "a heartbeat carries entries".into() });
        }
        let (vote, prev) = (request.vote, request.prev_log_id);
        let append = raft.append_entries(request);
        tokio::pin!(append);
        // Ask openraft's core whether it follows the sender. The question goes into the same queue as the
        // heartbeat, behind it, so the answer comes after the heartbeat is processed.
        let (tx, follows) = oneshot::channel();
        let follows = async {
            // If the append is answered first, the receiver of `tx` is gone. openraft's own method for
            // reading its state would report that as an error. So use `external_request`, and ignore a failed
            // `send`.
            let ask = move |state: &RaftState<TypeConfig>| {
                let _ = tx.send(*state.vote_ref() == vote && state.log_ids.last().copied() >= prev);
            };
            raft.external_request(ask).await.map_err(failed)?;
            follows.await.map_err(|_| failed("it has stopped"))
        };
        let follows = tokio::select! {
            biased;
            answer = &mut append => return api(answer),
            follows = follows => follows?,
        };
        // If `follows` is true, the future `append` is dropped unfinished. That is harmless: openraft has
        // already processed the heartbeat, and only its answer is lost.
        if follows { Ok(AppendEntriesResponse::Success) } else { api(append.await) }
    }

    /// The vote of this node, if it beats `vote`.
    async fn outvoted(&self, raft: &RaftOf, vote: Vote) -> Result<Option<Vote>, RpcError> {
        let mine = raft.with_raft_state(|state| *state.vote_ref()).await.map_err(failed)?;
        Ok((mine > vote).then_some(mine))
    }
}
