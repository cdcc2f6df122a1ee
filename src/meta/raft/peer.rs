//! Handles what peers send: decodes it, checks whether this node may answer, hands it
//! to openraft, and replies.
//!
//! `service` calls this module for each frame with a consensus message. Holds: a node that does not know yet
//! whether it is a member answers only probes and questions about who the members are; a node that joins with
//! an empty disk gives no vote.

use bytes::Bytes;
use openraft::RaftState;
use openraft::errors::RaftError;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use tokio::sync::oneshot;

use super::log::Standing;
use super::machine::Snapshot;
use super::messages::{SnapshotBegin, SnapshotEnd, SnapshotTurn, kind, pack, unpack, unpack_append};
use super::types::{TypeConfig, Vote};
use super::{Consensus, RaftOf};
use crate::net::Reply;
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
    /// of their arrival: whatever depends on that order is done before the first await.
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
        let standing = *self.shared.standing.lock();
        let not_ready = |reason: &str| Err(RpcError::NotReady { reason: reason.into() });
        let Some(raft) = self.shared.raft.get().filter(|_| standing != Standing::Blank) else {
            return not_ready(
                "its disk is empty; it is still asking the other metadata servers whether it is a member of a cluster",
            );
        };
        if matches!(kind, kind::APPEND | kind::HEARTBEAT | kind::SNAPSHOT_PART) {
            self.shared.heard.note();
        }
        match kind {
            kind::APPEND => reply(&api(raft.append_entries(unpack_append(&meta, &payload)?).await)?),
            kind::HEARTBEAT => reply(&self.heartbeat(raft, unpack_append(&meta, &payload)?).await?),
            kind::VOTE | kind::PRE_VOTE | kind::TRANSFER if standing == Standing::Joining => {
                not_ready("it came with an empty disk and does not vote before it has caught up")
            }
            kind::VOTE => {
                let _vote = self.may_vote().await;
                reply(&api(raft.vote(unpack(&meta)?).await)?)
            }
            kind::PRE_VOTE => reply(&api(raft.pre_vote(unpack(&meta)?).await)?),
            kind::TRANSFER => reply(&raft.handle_transfer_leader(unpack(&meta)?).await.map_err(failed)?),
            kind::SNAPSHOT_BEGIN => {
                let begin: SnapshotBegin = unpack(&meta)?;
                match self.outvoted(raft, begin.vote).await? {
                    Some(vote) => reply(&SnapshotTurn::Outvoted(vote)),
                    None => reply(&self.shared.receiver.begin(begin).await?),
                }
            }
            kind::SNAPSHOT_PART => reply(&self.shared.receiver.part(unpack(&meta)?, payload).await?),
            kind::SNAPSHOT_END => {
                let SnapshotEnd { vote, id, meta } = unpack(&meta)?;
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
