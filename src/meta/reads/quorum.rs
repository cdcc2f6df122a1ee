//! Linearizable reads without the leader: a majority of the voters says how far its logs reach.
//!
//! `linearizer` tries this first, and asks the leader for a read index (`raft`) if it fails. An update is
//! acknowledged once a majority of the voters has its entry, so any majority that is asked later has a member
//! with this entry in its log. If this server has applied everything up to the end of the longest log in a
//! majority, it shows all updates that were acknowledged before the majority was asked. (Quorum reads:
//! Charapko, Ailijiang, Demirbas, "Linearizable Quorum Reads in Paxos", HotStorage 2019.)
//!
//! With three servers, the cost is one message to one other server. The read needs no round of the leader and
//! no clock, and works while there is no leader. But the read fails while an update is in flight. A read
//! index from the leader works in that case too, and need not wait for the update.
//! Holds: only servers that remember everything they ever accepted are counted; the voters are those of the
//! applied state, the same before and after the questions.
//! Not here: sharing one round among readers (`runtime/rounds`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;

use crate::peers::Peers;
use crate::raft::Consensus;
use crate::types::{LogIndex, NodeId};

/// Longest wait for one server before another one is asked. A server answers from memory: if it takes longer,
/// it is gone or overloaded.
const PATIENCE: Duration = Duration::from_millis(50);

/// Which server to ask first.
#[derive(Debug, Default)]
pub struct Quorum {
    /// Counts the failures of servers. After each failure, the following round asks the next server first.
    turn: AtomicUsize,
}

impl Quorum {
    /// An index that this server has applied, and that covers every update acknowledged before the call. None
    /// if no majority confirms such an index now.
    pub async fn index(&self, consensus: &Consensus, peers: &Peers) -> Option<LogIndex> {
        let voters = consensus.voters()?;
        let own = consensus.accepted()?;
        if own > consensus.applied() {
            return None;
        }
        let longest = self.longest(consensus, &voters, own, peers).await?;
        let unchanged = consensus.voters().is_some_and(|now| Arc::ptr_eq(&now, &voters));
        (unchanged && longest <= consensus.applied()).then_some(longest)
    }

    /// The end of the longest log in a majority that includes this server.
    async fn longest(
        &self,
        consensus: &Consensus,
        voters: &BTreeSet<NodeId>,
        own: LogIndex,
        peers: &Peers,
    ) -> Option<LogIndex> {
        let turn = self.turn.load(Ordering::Relaxed);
        let mut others = in_turn(consensus.node(), voters, turn);
        if let Some(sites) = consensus.sites() {
            // The tie-breaker is far away, but a better choice than an absent site.
            let is_absent = |node| sites.site_of(node).is_some_and(|site| !sites.required().contains(&site));
            others.sort_by_key(|node| (is_absent(*node), sites.is_tie_breaker(*node)));
        }
        let mut waiting = others.into_iter();
        let mut missing = voters.len() / 2;
        let ask = |node| peers.accepted(node, PATIENCE);
        let mut asked: FuturesUnordered<_> = waiting.by_ref().take(missing).map(ask).collect();
        let mut longest = own;
        // If this future is dropped, the questions on their way are cancelled.
        while missing > 0 {
            match asked.next().await? {
                Ok(index) => {
                    longest = longest.max(index);
                    missing -= 1;
                }
                Err(error) => {
                    logs::debug!(%error, "a metadata server does not say how far its log reaches");
                    // Make the next round begin with the next server. If `turn` has changed meanwhile,
                    // another round has already done so.
                    let _ = self.turn.compare_exchange(
                        turn,
                        turn.wrapping_add(1),
                        Ordering::Relaxed,
                        Ordering::Relaxed,
                    );
                    asked.push(ask(waiting.next()?));
                }
            }
        }
        Some(longest)
    }
}

/// This server's share of a majority read in which the client itself asks the `witnesses`. Returns the index
/// that this server has applied. Returns `None` if this server and the witnesses are no majority, or if this
/// server has not applied its whole log. Read the state *after* this call. The answer is then linearizable on
/// two conditions: the client asks the witnesses after its query began, and no log of a witness reaches
/// beyond the returned index.
pub fn beside(consensus: &Consensus, witnesses: &[NodeId]) -> Option<LogIndex> {
    // Read the applied index before the voters. Then, if an entry up to that index changes the voters,
    // `voters` shows the change.
    let applied = consensus.applied();
    let own = consensus.accepted()?;
    let voters = consensus.voters()?;
    (own <= applied && are_majority(consensus.node(), witnesses, &voters)).then_some(applied)
}

/// True if `own` and the witnesses together are more than half of the voters. `own` is a voter. A server that
/// is named twice counts once.
fn are_majority(own: NodeId, witnesses: &[NodeId], voters: &BTreeSet<NodeId>) -> bool {
    let named = |voter: &&NodeId| **voter == own || witnesses.contains(voter);
    voters.iter().filter(named).count() > voters.len() / 2
}

/// The other voters in the order of their ids, beginning after `own`, so that not all servers ask the same
/// one. `turn` moves the beginning further on.
fn in_turn(own: NodeId, voters: &BTreeSet<NodeId>, turn: usize) -> Vec<NodeId> {
    let behind = voters.iter().filter(|id| **id > own);
    let mut others: Vec<NodeId> = behind.chain(voters.iter().filter(|id| **id < own)).copied().collect();
    if !others.is_empty() {
        let by = turn % others.len();
        others.rotate_left(by);
    }
    others
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_server_asks_the_next_voter_first_and_then_rotates() {
        let voters: BTreeSet<NodeId> = [1, 2, 3].map(NodeId).into();
        assert_eq!(in_turn(NodeId(1), &voters, 0), [2, 3].map(NodeId));
        assert_eq!(in_turn(NodeId(2), &voters, 0), [3, 1].map(NodeId));
        assert_eq!(in_turn(NodeId(3), &voters, 0), [1, 2].map(NodeId));
        assert_eq!(in_turn(NodeId(3), &voters, 1), [2, 1].map(NodeId));
        assert_eq!(in_turn(NodeId(1), &[NodeId(1)].into(), 7), []);
    }

    #[test]
    fn a_majority_counts_only_voters_and_each_voter_once() {
        let voters: BTreeSet<NodeId> = [1, 2, 3].map(NodeId).into();
        assert!(are_majority(NodeId(1), &[NodeId(3)], &voters));
        assert!(!are_majority(NodeId(1), &[], &voters));
        assert!(!are_majority(NodeId(1), &[NodeId(1), NodeId(4), NodeId(4)], &voters));
        let five: BTreeSet<NodeId> = [1, 2, 3, 4, 5].map(NodeId).into();
        assert!(!are_majority(NodeId(1), &[NodeId(2), NodeId(2)], &five));
        assert!(are_majority(NodeId(1), &[NodeId(2), NodeId(5)], &five));
        assert!(are_majority(NodeId(1), &[], &[NodeId(1)].into()));
    }
}
