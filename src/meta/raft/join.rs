//! How a node with an empty disk joins a cluster without breaking promises that it no longer remembers.
//!
//! A voter must remember the votes that it gave and the entries that it stored. If its disk was wiped, it
//! comes back under its old id and has forgotten both. If it voted or counted in majorities at once, an entry
//! that it had helped to commit could be lost. So a node with an empty log first asks the others who the
//! members are, and neither votes nor stores until the answers show one of these cases:
//!
//! - No configured server has ever seen a leader: nothing can have been committed. If this node is a founder,
//!   it makes the cluster. Others may be a step ahead and campaign already. This node then refuses the terms
//!   that they have used, because it may have voted in them. The same holds if a leader was elected, but
//!   none of the other servers has stored its first entry. The cluster may have outgrown the configuration,
//!   so the servers in `former_voters` must have answered too.
//! - The newest membership that any server knows lists this node as a voter: the node was wiped. It waits
//!   until *all* other voters have answered, and refuses all terms up to the highest that any of them knows.
//!   (It cannot have voted in a higher term, because a candidate stores its term before it asks.) Then it
//!   joins: it takes entries or a snapshot, and asks its leader how far the leader's log reaches. It neither
//!   votes nor campaigns until it has applied all of that log. That is enough: either this leader was elected
//!   without relying on the log that the node has lost, or the lost log came from this very leader.
//!   The node cannot miss a newer membership. An entry that changes the voters is in the logs of a majority
//!   of the previous voters, so at least one of the asked voters has that entry.
//! - A leader that a majority has confirmed lists this node as a learner: the node has promised nothing that
//!   counts, and joins in the same way.
//! - A leader that a majority has confirmed does not list this node as a member. If the node was removed, it
//!   stops here; otherwise it is a stranger and waits to be added.
//!
//! All this is safe with one wiped voter at a time. A wiped voter waits as long as any other voter does not
//! answer, because the silent voter may be the only server that remembers what was promised. If two of three
//! are wiped at once, nothing is overwritten, but the cluster may stay without a leader until it is restored
//! (docs/guide/troubleshooting/lost-majority.md).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::entry::RaftEntry;
use openraft::errors::RaftError;
use openraft::storage::RaftLogStorageExt;
use openraft::{BasicNode, EntryPayload};

use super::log::{EntryId, MemberStanding, StoredVote};
use super::membership::OwnMembership;
use super::messages::{Probed, Roster, kind, pack, unpack};
use super::store::{LogStore, log_id};
use super::types::{Membership, RaftEntryOf};
use super::{Consensus, Leader, MetricsWatch, StoreError, leader_of, log_index_of};
use crate::runtime::{self, Failures};
use crate::types::{LogIndex, NodeAddress, NodeId};
use crate::wire::RpcError;

/// Pause between two rounds of questions. A cluster that starts waits for its slowest server anyway.
const ASK_AGAIN: Duration = Duration::from_millis(200);
/// Longest wait for one answer.
const ANSWER_MAX: Duration = Duration::from_secs(2);

/// What a node with an empty log concludes from the answers of the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    /// There is no cluster: make it.
    Found,
    /// Other servers are making the cluster, from another list of founders or addresses. This node waits for
    /// the first entry of their leader, and refuses all terms up to `floor`.
    Follow { floor: u64 },
    /// Other servers have voted. A server needs the first entry to campaign, and the only one that has it may
    /// fail, or was wiped. So this node writes the same entry, and refuses all terms up to `floor`.
    FoundAgain { floor: u64 },
    /// There is a cluster, and this node is a member of it. The node refuses all terms up to `floor`.
    Join { floor: u64 },
    /// There may be a cluster, but no reliable answer lists this node as a member.
    Stranger,
    /// The node was a member and was removed.
    Removed,
    /// Not all required servers have answered.
    Wait,
}

/// Derives the verdict from the last answer of each server. If this node is a founder, `founders` holds the
/// configured servers with which it would make a new cluster.
fn judge(
    me: u64,
    founders: Option<&BTreeMap<NodeId, NodeAddress>>,
    answers: &BTreeMap<u64, Roster>,
) -> Verdict {
    let floor = answers.values().map(|roster| roster.probed.term).max().unwrap_or(0);
    let newest = answers.values().filter(|roster| roster.at.is_some()).max_by_key(|roster| roster.at);
    let seen_leader = answers.values().any(|roster| roster.probed.has_seen_leader);
    if seen_leader && let Some(newest) = newest {
        let mut voters = newest.voters.iter().flatten();
        if newest.voters.iter().any(|set| set.contains(&me)) {
            let all = voters.all(|voter| *voter == me || answers.contains_key(voter));
            return if all { Verdict::Join { floor } } else { Verdict::Wait };
        }
        let confirmed = answers.values().find(|roster| roster.confirmed && roster.at == newest.at);
        return match confirmed {
            Some(roster) if roster.addresses.contains_key(&me) => Verdict::Join { floor },
            Some(roster) if roster.removed.contains(&me) => Verdict::Removed,
            Some(_) => Verdict::Stranger,
            None => Verdict::Wait,
        };
    }
    let Some(founders) = founders else { return Verdict::Stranger };
    let own = || founders.iter().map(|(node, address)| (&node.0, &address.0));
    let all_agree = answers.values().all(|roster| roster.at.is_none() || own().eq(&roster.addresses));
    match founders.keys().all(|node| node.0 == me || answers.contains_key(&node.0)) {
        // Some server has a state or entries, but shows no list of members yet: ask again.
        true if answers.values().any(has_history) => Verdict::Wait,
        true if floor > 0 && all_agree => Verdict::FoundAgain { floor },
        true if floor > 0 => Verdict::Follow { floor },
        true => Verdict::Found,
        false => Verdict::Wait,
    }
}

/// False for a server that has at most heard of a leader, and has stored nothing but its vote. A server that
/// has seen a leader without ever voting has a state without a log.
fn has_history(Roster { probed, .. }: &Roster) -> bool {
    probed.has_seen_leader && (probed.last.is_some() || probed.term == 0)
}

fn nodes_of(voters: &BTreeMap<NodeId, NodeAddress>) -> BTreeMap<u64, BasicNode> {
    voters.iter().map(|(node, address)| (node.0, BasicNode::new(address))).collect()
}

impl Consensus {
    /// Makes this node part of the cluster. Every server calls this at every start, with the servers of its
    /// configuration, once it listens for its peers. If the node is already part of the cluster, the call
    /// does nothing. If `founds` is true and there is no cluster yet, `servers` make a new one. A founder
    /// must itself be one of `servers`.
    ///
    /// A node with an empty disk asks these servers who the members are. It founds a cluster only after all
    /// of them have answered that there is none, so the first start needs all configured servers at once. A
    /// node that is not a member waits until it is added.
    ///
    /// # Errors
    /// The log cannot be written, consensus was stopped meanwhile, or this founder is not in the list.
    pub async fn bootstrap(
        &self,
        servers: BTreeMap<NodeId, NodeAddress>,
        founds: bool,
    ) -> Result<(), StoreError> {
        let joined = self.join(servers, founds).await;
        if let Err(error) = &joined
            && !self.shared.tasks.stopping().is_stopping()
        {
            self.shared.failure.send_replace(Some(error.clone()));
        }
        joined
    }

    async fn join(&self, servers: BTreeMap<NodeId, NodeAddress>, founds: bool) -> Result<(), StoreError> {
        self.shared.former_voters.lock().founds_alone = founds && servers.len() == 1;
        let _one = self.shared.bootstrapping.lock().await;
        if self.shared.raft.get().is_some() {
            return Ok(());
        }
        let me = self.shared.config.node;
        let failed = |reason: String| StoreError::new("joining the cluster", reason);
        if founds && !servers.contains_key(&me) {
            return Err(failed(format!("node {me} is not among the configured voters")));
        }
        let stopping = self.shared.tasks.stopping();
        // `ask_until_clear` is safe to cancel.
        let verdict = tokio::select! {
            verdict = self.ask_until_clear(&servers, founds) => verdict,
            () = stopping.stopped() => return Err(failed("stopped".into())),
        };
        logs::info!(node = %me, ?verdict, "the other metadata servers have answered");
        let promise = |floor| StoredVote { term: floor, node: me.0, committed: false };
        let (standing, floor) = match verdict {
            Verdict::Found => (MemberStanding::Member, None),
            Verdict::Follow { floor } | Verdict::FoundAgain { floor } => {
                (MemberStanding::Member, Some(promise(floor)))
            }
            Verdict::Join { floor } => (MemberStanding::Joining, Some(promise(floor))),
            Verdict::Removed => {
                self.retire(LogIndex(0)).await;
                return Ok(());
            }
            Verdict::Stranger | Verdict::Wait => {
                return Err(failed(
                    "the other metadata servers have not said whether this one is a member".into(),
                ));
            }
        };
        if standing == MemberStanding::Member && self.shared.machine.position().index > LogIndex(0) {
            return Err(failed(
                "this server has the state of a cluster, but no log, and no other server knows a cluster: \
                 restore the others, or put this directory aside and start with an empty one"
                    .into(),
            ));
        }
        if floor.is_some() {
            let note = self.shared.log.update_durably(|hard| {
                hard.standing = standing;
                hard.vote = floor;
            });
            note.await.map_err(|e| failed(e.to_string()))?;
        }
        if matches!(verdict, Verdict::FoundAgain { .. }) {
            self.found_again(&servers).await?;
        }
        self.set_own_membership(OwnMembership::Unknown);
        self.take_part(standing).await?;
        if verdict == Verdict::Found {
            self.found(&servers).await?;
        }
        Ok(())
    }

    /// Writes the first entry, which is the same on every founder, and notes that this node is a member.
    async fn found(&self, voters: &BTreeMap<NodeId, NodeAddress>) -> Result<(), StoreError> {
        let failed = |reason: String| StoreError::new("making the cluster", reason);
        let raft = self.raft().map_err(|e| failed(e.to_string()))?;
        match raft.initialize(nodes_of(voters)).await {
            Ok(()) => logs::info!(voters = voters.len(), "cluster made"),
            // Another voter was faster, and its entry is already here.
            Err(RaftError::APIError(e)) => logs::info!(reason = %e, "another server made the cluster"),
            Err(RaftError::Fatal(e)) => return Err(failed(e.to_string())),
        }
        let note = self.shared.log.update_durably(|hard| hard.standing = MemberStanding::Member);
        note.await.map_err(|e| failed(e.to_string()))
    }

    /// Stores the first entry before openraft starts, because `initialize` refuses a node that has a vote.
    async fn found_again(&self, voters: &BTreeMap<NodeId, NodeAddress>) -> Result<(), StoreError> {
        let members = EntryPayload::Membership(Membership::from(nodes_of(voters)));
        let first = RaftEntryOf::new(log_id(EntryId { term: 0, index: 0 }), members);
        let stored = LogStore(self.shared.log.clone(), self.shared.network.vote_sync.clone())
            .blocking_append([first])
            .await;
        stored.map_err(|e| StoreError::new("making the cluster", e.to_string()))
    }

    /// Asks all servers that this node learns of, again and again, until the answers give a verdict.
    async fn ask_until_clear(&self, servers: &BTreeMap<NodeId, NodeAddress>, founds: bool) -> Verdict {
        let me = self.shared.config.node;
        let mut known = servers.clone();
        // The answers are kept across rounds: at the first start, a server that has once said that it knows
        // no cluster need not say so again.
        let mut answered: BTreeMap<u64, Roster> = BTreeMap::new();
        let failures = Failures::new();
        let mut removed = BTreeSet::new();
        let began = runtime::now();
        loop {
            self.shared.former_voters.lock().add_to(&mut known);
            let mut silent = Vec::new();
            for (node, answer) in self.ask_rosters(&known).await {
                match answer {
                    // A removed server that was left running may tell of a cluster that is gone.
                    Ok(roster) if roster.removed.contains(&node.0) && !servers.contains_key(&node) => {
                        answered.remove(&node.0);
                        removed.insert(node);
                    }
                    Ok(roster) => {
                        for (id, address) in &roster.addresses {
                            known.entry(NodeId(*id)).or_insert_with(|| NodeAddress(address.clone()));
                        }
                        answered.insert(node.0, roster);
                    }
                    Err(e) => {
                        // The server does not answer now. If its earlier answer said that it has seen a
                        // leader, forget that answer: it may be outdated.
                        answered.retain(|id, roster| *id != node.0 || !roster.probed.has_seen_leader);
                        silent.push((node, e));
                    }
                }
            }
            let verdict = judge(me.0, founds.then_some(servers), &answered);
            let has_answered =
                |node: NodeId| node == me || answered.contains_key(&node.0) || removed.contains(&node);
            let may_found =
                self.shared.former_voters.lock().allow_founding(has_answered, began, runtime::now());
            match verdict {
                Verdict::Wait => {}
                Verdict::Found | Verdict::FoundAgain { .. } | Verdict::Follow { .. } if !may_found => {}
                Verdict::Stranger => {
                    if self.set_own_membership(OwnMembership::Stranger) {
                        logs::warn!(
                            node = %me, command = format!("pohmelfs cluster add {me} ADDRESS"),
                            "this server is not a member of the cluster: it waits until it is added"
                        );
                    }
                }
                clear => return clear,
            }
            let list: Vec<String> =
                silent.iter().map(|(node, error)| format!("node {node}: {error}")).collect();
            let silent = list.join("; ");
            if !list.is_empty()
                && let Some(rounds) = failures.failed(&silent)
            {
                logs::warn!(
                    %silent, rounds,
                    "this server's disk is empty: it waits for the other metadata servers to say whether there is a cluster"
                );
            }
            runtime::sleep(ASK_AGAIN).await;
        }
    }

    pub(super) async fn ask(&self, node: NodeId, address: &NodeAddress) -> Result<Probed, RpcError> {
        let address = self.shared.network.address(node.0, Some(&address.0));
        let channel = self.shared.network.control_channel(node, &address);
        let reply = channel.call(kind::PROBE, pack(&())?, Bytes::new(), ANSWER_MAX).await?;
        let answer: Probed = unpack(&reply.meta)?;
        if answer.node != node.0 {
            return Err(RpcError::WrongNode { expected: node, found: NodeId(answer.node) });
        }
        Ok(answer)
    }

    /// What this node knows of a cluster, from its own log.
    pub(super) fn probed(&self) -> Probed {
        let hard = self.shared.log.hard();
        let led = |vote: StoredVote| vote.committed && vote.term > 0;
        Probed {
            node: self.shared.config.node.0,
            term: hard.vote.map_or(0, |vote| vote.term).max(hard.last.map_or(0, |last| last.term)),
            has_seen_leader: hard.vote.is_some_and(led)
                || hard.last.is_some_and(|last| last.term > 0)
                || hard.standing == MemberStanding::Joining
                || self.shared.machine.position().index > LogIndex(1),
            leads: self.leader().is_some_and(|leader| {
                leader.node == self.shared.config.node
                    && hard.vote.is_some_and(|vote| vote.term == leader.term)
            }),
            last: hard.last.map(log_id),
        }
    }

    /// The task of a joining node. It ends when the node has applied everything that its leader had.
    pub(super) async fn catch_up(self) {
        let stopping = self.shared.tasks.stopping();
        // Stopping cancels the requests to other nodes; this node asks again after its next start.
        tokio::select! {
            () = stopping.stopped() => {}
            () = self.catch_up_with_a_leader() => {}
        }
    }

    async fn catch_up_with_a_leader(&self) {
        let Ok(raft) = self.raft() else { return };
        let mut metrics = raft.metrics();
        loop {
            runtime::sleep(ASK_AGAIN).await;
            let now = leader_of(&metrics.borrow_watched());
            let Some(leader) = now else { continue };
            let Some(address) = self.address(leader.node) else { continue };
            let answer = match self.ask(leader.node, &address).await {
                Ok(answer) if answer.leads && answer.term == leader.term => answer,
                Ok(_) => continue,
                Err(error) => {
                    logs::debug!(%error, leader = %leader.node, "the leader does not say how far its log goes");
                    continue;
                }
            };
            let target = log_index_of(answer.last.as_ref());
            if !self.reaches(target, leader, &mut metrics).await {
                continue;
            }
            if let Err(e) =
                self.shared.log.update_durably(|hard| hard.standing = MemberStanding::Member).await
            {
                logs::error!(error = %e, "cannot note that this server has caught up");
                return;
            }
            *self.shared.standing.lock() = MemberStanding::Member;
            self.update_elect();
            logs::info!(index = %target, leader = %leader.node, "caught up after a start with an empty disk: this server votes again");
            return;
        }
    }

    /// Waits until this node has applied `target`. Returns false if `leader` stops leading before that.
    async fn reaches(&self, target: LogIndex, leader: Leader, metrics: &mut MetricsWatch) -> bool {
        loop {
            {
                let now = metrics.borrow_watched();
                if leader_of(&now) != Some(leader) {
                    return false;
                }
                if log_index_of(now.last_applied.as_ref()) >= target {
                    return true;
                }
            }
            if metrics.changed().await.is_err() {
                return false;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::LogId;

    fn answer(node: u64, term: u64, has_seen_leader: bool) -> Roster {
        Roster {
            probed: Probed { node, term, has_seen_leader, leads: false, last: None },
            confirmed: false,
            at: None,
            voters: Vec::new(),
            addresses: BTreeMap::new(),
            removed: BTreeSet::new(),
        }
    }

    /// The answer of a node that knows these voters and learners since entry `at`.
    fn member(node: u64, term: u64, at: u64, voters: &[&[u64]], learners: &[u64]) -> Roster {
        let sets: Vec<BTreeSet<u64>> = voters.iter().map(|set| set.iter().copied().collect()).collect();
        let all = sets.iter().flatten().chain(learners).map(|id| (*id, format!("meta-{id}:1")));
        Roster {
            at: Some(LogId::new_term_index(1, at)),
            addresses: all.collect(),
            voters: sets,
            ..answer(node, term, true)
        }
    }

    fn judged(me: u64, founders: &[u64], answers: &[Roster]) -> Verdict {
        let founders = founders.iter().map(|id| (NodeId(*id), NodeAddress::default())).collect();
        let answers = answers.iter().map(|roster| (roster.probed.node, roster.clone())).collect();
        judge(me, Some(&founders).filter(|f: &&BTreeMap<_, _>| !f.is_empty()), &answers)
    }

    #[test]
    fn a_cluster_is_made_only_if_no_server_has_seen_one() {
        assert_eq!(judged(1, &[1], &[]), Verdict::Found);
        assert_eq!(judged(1, &[1, 2, 3], &[answer(2, 0, false)]), Verdict::Wait);
        assert_eq!(judged(1, &[1, 2, 3], &[answer(2, 0, false), answer(3, 0, false)]), Verdict::Found);
        assert_eq!(
            judged(1, &[1, 2, 3], &[answer(2, 0, false), answer(3, 2, false)]),
            Verdict::FoundAgain { floor: 2 }
        );
        let candidate = Roster { at: Some(LogId::new_term_index(0, 0)), ..answer(3, 2, false) };
        let same = Roster { addresses: (1..=3).map(|id| (id, String::new())).collect(), ..candidate.clone() };
        assert_eq!(judged(1, &[1, 2, 3], &[answer(2, 0, false), same]), Verdict::FoundAgain { floor: 2 });
        assert_eq!(judged(1, &[1, 2, 3], &[answer(2, 0, false), candidate]), Verdict::Follow { floor: 2 });
        assert_eq!(judged(1, &[], &[answer(2, 0, false), answer(3, 0, false)]), Verdict::Stranger);
    }

    /// The first leader lost its disk before any other founder had stored its first entry.
    #[test]
    fn a_leader_that_left_no_entry_behind_does_not_stop_the_founding() {
        let with = |third| judged(1, &[1, 2, 3], &[answer(2, 1, true), third]);
        assert_eq!(with(answer(3, 1, true)), Verdict::FoundAgain { floor: 1 });
        assert_eq!(with(answer(3, 0, false)), Verdict::FoundAgain { floor: 1 });
        assert_eq!(with(answer(3, 0, true)), Verdict::Wait, "it has a state");
        let mut stored = answer(3, 1, true);
        stored.probed.last = Some(LogId::new_term_index(1, 4));
        assert_eq!(with(stored), Verdict::Wait);
        assert_eq!(judged(1, &[1, 2, 3], &[answer(2, 1, true)]), Verdict::Wait);
    }

    #[test]
    fn a_wiped_voter_waits_for_all_others_of_the_newest_membership() {
        let all = &[&[1_u64, 2, 3][..]];
        let [two, three] = [member(2, 7, 0, all, &[]), member(3, 4, 0, all, &[])];
        assert_eq!(judged(1, &[1, 2, 3], std::slice::from_ref(&two)), Verdict::Wait);
        assert_eq!(judged(1, &[1, 2, 3], &[two.clone(), three]), Verdict::Join { floor: 7 });
        // Node 3 was replaced by node 4 meanwhile: 3 need not answer any more, and 4 must.
        let now = member(2, 7, 9, &[&[1, 2, 4]], &[]);
        assert_eq!(judged(1, &[1, 2, 3], std::slice::from_ref(&now)), Verdict::Wait);
        assert_eq!(
            judged(1, &[1, 2, 3], &[now, member(4, 8, 9, &[&[1, 2, 4]], &[])]),
            Verdict::Join { floor: 8 }
        );
        // During a change of voters, both sets must answer.
        let joint = member(2, 7, 8, &[&[1, 2, 3], &[1, 2, 4]], &[]);
        assert_eq!(judged(1, &[], &[joint.clone(), member(3, 1, 0, all, &[])]), Verdict::Wait);
        let both =
            [joint.clone(), member(3, 1, 0, all, &[]), Roster { probed: answer(4, 9, true).probed, ..joint }];
        assert_eq!(judged(1, &[], &both), Verdict::Join { floor: 9 });
    }

    /// A learner joins as soon as a confirmed leader lists it, even if a voter is dead: it may have been
    /// added to replace that voter.
    #[test]
    fn a_new_server_needs_only_the_answer_of_a_confirmed_leader() {
        let unsure = member(2, 5, 9, &[&[1, 2, 3]], &[4]);
        assert_eq!(judged(4, &[], std::slice::from_ref(&unsure)), Verdict::Wait);
        let sure = Roster { confirmed: true, removed: [8].into(), ..unsure.clone() };
        assert_eq!(judged(4, &[], std::slice::from_ref(&sure)), Verdict::Join { floor: 5 });
        assert_eq!(judged(5, &[], std::slice::from_ref(&sure)), Verdict::Stranger);
        assert_eq!(judged(8, &[], std::slice::from_ref(&sure)), Verdict::Removed);
        let newer = member(3, 6, 11, &[&[1, 2, 3]], &[]);
        assert_eq!(
            judged(4, &[], &[sure, newer]),
            Verdict::Wait,
            "that leader does not know the newest membership"
        );
        assert_eq!(
            judged(5, &[3, 4, 5], &[Roster { confirmed: true, ..unsure }]),
            Verdict::Stranger,
            "it makes no cluster either"
        );
    }
}
