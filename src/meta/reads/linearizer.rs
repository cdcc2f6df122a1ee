//! Linearizable reads, by a quorum read or by Raft's ReadIndex: waits until the state of this server shows
//! every update that was acknowledged before a read began. The read writes nothing to the log, and any server
//! can answer it.
//!
//! Readers share rounds of questions. A round asks a majority how far its logs reach (`quorum`); if that
//! fails, it asks the leader for a read index. Holds: a reader gets the answer of a round that began after
//! the reader's call. Not here: reading the state (`reader`).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::quorum::Quorum;
use crate::failover::{LEADER_PATIENCE, LEADER_POLL, another_leader, while_leading};
use crate::peers::Peers;
use crate::raft::Consensus;
use crate::runtime::{self, Instant, Rounds};
use crate::types::LogIndex;
use crate::wire::RpcError;

/// Maximum number of rounds at the same time.
const ROUNDS_MAX: usize = 3;

/// Makes reads of this server linearizable.
pub struct Linearizer {
    consensus: Consensus,
    peers: Arc<Peers>,
    /// Longest wait for a leader.
    leader_wait_max: Duration,
    quorum: Quorum,
    rounds: Rounds<Result<LogIndex, RpcError>>,
    counts: RoundCounts,
}

/// How many rounds of questions for a read index this server has run since its start.
#[derive(Default)]
pub struct RoundCounts {
    /// All rounds. One round serves all readers that waited for it.
    pub all: AtomicU64,
    /// Rounds that asked the leader.
    pub by_leader: AtomicU64,
}

impl Linearizer {
    /// Makes a linearizer that asks through `consensus` and `peers`, and waits for a leader no longer than
    /// `leader_wait_max`.
    pub(crate) fn new(consensus: Consensus, peers: Arc<Peers>, leader_wait_max: Duration) -> Self {
        Self {
            consensus,
            peers,
            leader_wait_max,
            quorum: Quorum::default(),
            rounds: Rounds::new(ROUNDS_MAX),
            counts: RoundCounts::default(),
        }
    }

    /// How many rounds of questions for a read index this server has run since its start.
    pub(crate) fn counts(&self) -> &RoundCounts {
        &self.counts
    }

    /// Waits until this server's state holds every write acknowledged before the call.
    ///
    /// # Errors
    /// When there is no leader before the deadline, or within `leader_wait_max`.
    pub(crate) async fn linearize(self: &Arc<Self>, deadline: Instant) -> Result<LogIndex, RpcError> {
        let leader_by = deadline.min(runtime::now() + self.leader_wait_max);
        loop {
            let known = self.consensus.watch_leader();
            let linearizer = self.clone();
            let round = self.rounds.join(move || {
                let linearizer = linearizer.clone();
                // In a box, or its kilobytes would be part of every request, and be copied with it.
                Box::pin(async move { linearizer.round().await })
            });
            let failed = match runtime::timeout_at(leader_by, round).await {
                Ok(Ok(index)) => {
                    self.consensus.wait_applied(index, deadline).await?;
                    return Ok(index);
                }
                Ok(Err(_)) if self.consensus.has_ended() => RpcError::Stopping,
                Ok(Err(e)) => e,
                Err(_) => return Err(RpcError::NoLeader),
            };
            if matches!(failed, RpcError::Stopping) || runtime::now() + LEADER_POLL >= leader_by {
                return Err(failed);
            }
            another_leader(known, LEADER_POLL).await;
        }
    }

    /// Asks once for all waiting readers which index they need. The question goes to a majority, or else to
    /// the leader, which may be this server.
    async fn round(&self) -> Result<LogIndex, RpcError> {
        self.counts.all.fetch_add(1, Ordering::Relaxed);
        if let Some(index) = self.quorum.index(&self.consensus, &self.peers).await {
            return Ok(index);
        }
        self.counts.by_leader.fetch_add(1, Ordering::Relaxed);
        match self.consensus.leader() {
            Some(leader) if leader.node == self.consensus.node() => {
                self.consensus.read_index().await.map_err(Into::into)
            }
            // An index of a leader with another history says nothing about the state of this server.
            Some(leader) if !self.consensus.agrees_with(leader.node) => Err(RpcError::NoLeader),
            Some(leader) => {
                let asked = self.peers.read_index(leader.node, LEADER_PATIENCE);
                while_leading(&self.consensus, leader, asked).await
            }
            None => Err(RpcError::NoLeader),
        }
    }
}
