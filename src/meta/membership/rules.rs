//! Which changes of the members are allowed. The decisions only look at a view of the members: nothing is
//! asked or done here.
//!
//! `execute` gathers the view on the leader and acts on the decision.
//! Holds: a change that was already made is no error, so a request may be sent again; after a change, the
//! voters that answer form a majority.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::raft::lead_rank;
use crate::types::sites::Sites;
use crate::types::{ClusterId, Level, NodeAddress, NodeId};
use crate::wire::Program;
use crate::wire::members::{MEMBERS_MAX, PROMOTE_LAG_MAX, Refusal};

/// The members as the leader sees them now.
#[derive(Clone, Debug, Default)]
pub(super) struct View {
    /// The leader, which has gathered the view.
    pub(super) leader: NodeId,
    /// Voters and learners.
    pub(super) members: BTreeMap<NodeId, MemberView>,
    /// Servers that were members once.
    pub(super) removed: BTreeSet<NodeId>,
    /// The sites, if the cluster has any.
    pub(super) sites: Option<Arc<Sites>>,
}

/// A member, as the leader sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct MemberView {
    /// The member's address.
    pub(super) address: NodeAddress,
    /// True for a voter, false for a learner.
    pub(super) is_voter: bool,
    /// True if the member answers now.
    pub(super) answers: bool,
    /// True if the member remembers everything it ever accepted. False for a server whose disk was emptied,
    /// until it has caught up.
    pub(super) remembers: bool,
    /// The number of entries in the leader's log that the member is not known to have.
    pub(super) lag: u64,
}

/// What a server says of itself when it is called at an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Stranger {
    /// The server's id.
    pub(super) node: NodeId,
    /// The server's cluster, if it belongs to one.
    pub(super) cluster: Option<ClusterId>,
    /// True if the server has no log.
    pub(super) is_empty: bool,
    /// The program that the server runs.
    pub(super) program: Program,
}

/// What to do about an allowed change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MembershipStep {
    /// Make the change.
    Go,
    /// Do nothing: the change is made already.
    Already,
}

type Decision = Result<MembershipStep, Refusal>;

impl View {
    pub(super) fn voters(&self) -> impl Iterator<Item = (NodeId, &MemberView)> {
        self.members.iter().filter(|(_, seen)| seen.is_voter).map(|(node, seen)| (*node, seen))
    }

    fn learner_or_voter(&self, node: NodeId) -> Result<&MemberView, Refusal> {
        match self.members.get(&node) {
            Some(seen) => Ok(seen),
            None if self.removed.contains(&node) => Err(Refusal::Removed { node }),
            None => Err(Refusal::Unknown { node }),
        }
    }

    /// Fails unless a majority of the voters answers, both after the change and before it. Without a majority
    /// before it, the change cannot be committed.
    fn can_go_on(&self, without: Option<NodeId>, with: Option<NodeId>) -> Result<(), Refusal> {
        let after = self
            .members
            .iter()
            .filter(|(node, seen)| (seen.is_voter && Some(**node) != without) || Some(**node) == with);
        majority(self.voters())?;
        majority(after.map(|(node, seen)| (*node, seen)))
    }

    /// Checks that the member answers, remembers what it accepted, and is at most a few entries behind.
    fn caught_up(node: NodeId, seen: &MemberView) -> Result<(), Refusal> {
        if !seen.answers {
            let reason = "it is silent".to_owned();
            return Err(Refusal::Unreachable { node, address: seen.address.clone(), reason });
        }
        if seen.lag > PROMOTE_LAG_MAX {
            return Err(Refusal::Behind { node, lag: seen.lag });
        }
        if seen.remembers { Ok(()) } else { Err(Refusal::Joining { node }) }
    }
}

fn majority<'a>(voters: impl Iterator<Item = (NodeId, &'a MemberView)>) -> Result<(), Refusal> {
    // Count a voter whose disk was wiped as silent, even if it answers. Such a voter takes no part in a
    // majority until it has caught up, and it may never catch up once the leaving members are gone.
    let (answering, silent): (Vec<_>, Vec<_>) = voters.partition(|(_, seen)| seen.answers && seen.remembers);
    if answering.len() > silent.len() {
        return Ok(());
    }
    let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
    Err(Refusal::NoMajority {
        answering: count(answering.len()),
        voters: count(answering.len() + silent.len()),
        silent: silent.into_iter().map(|(node, _)| node).collect(),
    })
}

/// Whether the new server `node` may become a learner at `address`. This check comes before the leader calls
/// that address.
pub(super) fn may_add(view: &View, node: NodeId, address: &NodeAddress) -> Decision {
    if node == NodeId(0) {
        return Err(Refusal::BadId { node });
    }
    if let Some(seen) = view.members.get(&node) {
        let same = seen.address == *address;
        return if same {
            Ok(MembershipStep::Already)
        } else {
            Err(Refusal::Present { node, address: seen.address.clone() })
        };
    }
    if view.removed.contains(&node) {
        return Err(Refusal::Removed { node });
    }
    if let Some((other, _)) = view.members.iter().find(|(_, seen)| seen.address == *address) {
        return Err(Refusal::AddressTaken { address: address.clone(), node: *other });
    }
    if view.members.len() >= MEMBERS_MAX {
        return Err(Refusal::TooMany);
    }
    view.can_go_on(None, None).map(|()| MembershipStep::Go)
}

/// Whether the server that answers at `address` may join `cluster` as a learner with the id `node`. `active`
/// is the cluster's format level.
pub(super) fn is_fit(
    node: NodeId,
    address: &NodeAddress,
    cluster: Option<ClusterId>,
    active: Level,
    stranger: &Stranger,
) -> Result<(), Refusal> {
    if stranger.node != node {
        return Err(Refusal::OtherNode { address: address.clone(), expected: node, found: stranger.node });
    }
    match stranger.cluster {
        Some(theirs) if Some(theirs) != cluster => Err(Refusal::OtherCluster { node, theirs }),
        _ if !stranger.is_empty => Err(Refusal::NotEmpty { node }),
        _ if !stranger.program.levels.has(active) => {
            Err(Refusal::WrongProgram { node, program: stranger.program.to_string(), active })
        }
        _ => Ok(()),
    }
}

/// Whether a learner may become a voter.
pub(super) fn may_promote(view: &View, node: NodeId) -> Decision {
    let seen = view.learner_or_voter(node)?;
    if seen.is_voter {
        return Ok(MembershipStep::Already);
    }
    View::caught_up(node, seen)?;
    view.can_go_on(None, Some(node)).map(|()| MembershipStep::Go)
}

/// Whether a member may be removed for ever.
pub(super) fn may_remove(view: &View, node: NodeId) -> Decision {
    let seen = match view.learner_or_voter(node) {
        Err(Refusal::Removed { .. }) => return Ok(MembershipStep::Already),
        found => found?,
    };
    if seen.is_voter && view.voters().count() == 1 {
        return Err(Refusal::LastVoter { node });
    }
    view.can_go_on(Some(node), None).map(|()| MembershipStep::Go)
}

/// True if the metadata would survive fewer lost servers without `node`. A silent voter protects nothing, and
/// the fourth or sixth one adds nothing to a majority.
pub(super) fn is_weaker_without(view: &View, node: NodeId) -> bool {
    let answering = Vec::from_iter(view.voters().filter(|(_, seen)| seen.answers).map(|(voter, _)| voter));
    answering.contains(&node) && (answering.len() == 2 || !answering.len().is_multiple_of(2))
}

/// The refusal of a removal after which locked versions would be [less safe](is_weaker_without).
pub(super) fn why_locks_keep_voter(view: &View) -> String {
    let loss = if view.voters().filter(|(_, seen)| seen.answers).count() == 2 {
        "only one running server would have their metadata"
    } else {
        "the metadata would survive fewer lost servers"
    };
    format!(
        "versions of S3 objects are locked, and {loss}: start a metadata server on another machine, and pass \
         the vote to it with `pohmelfs cluster replace`"
    )
}

/// Whether the learner `new` may take the place of the voter `old`.
pub(super) fn may_replace(view: &View, old: NodeId, new: NodeId) -> Decision {
    if old == new {
        return Err(Refusal::SameNode);
    }
    let is_in = view.members.get(&new).is_some_and(|seen| seen.is_voter);
    // Check `old` first: the command line may send this request before it adds `new`, only to learn whether
    // `old` can be replaced.
    let going = match view.learner_or_voter(old) {
        Err(Refusal::Removed { .. }) if is_in => return Ok(MembershipStep::Already),
        found => found?,
    };
    if !going.is_voter {
        return Err(Refusal::NotVoter { node: old });
    }
    let coming = view.learner_or_voter(new)?;
    if coming.is_voter {
        // `new` is a voter already, so the replacement would leave the cluster with one voter less.
        return Err(Refusal::Present { node: new, address: coming.address.clone() });
    }
    View::caught_up(new, coming)?;
    view.can_go_on(Some(old), Some(new)).map(|()| MembershipStep::Go)
}

/// The server that should lead instead of `from`, the leader that the operator saw. `None` if the wanted
/// change of leader has already happened.
pub(super) fn may_transfer(view: &View, from: NodeId, to: Option<NodeId>) -> Result<Option<NodeId>, Refusal> {
    if to == Some(view.leader) || (to.is_none() && from != view.leader) {
        return Ok(None);
    }
    if let Some(node) = to {
        let seen = view.learner_or_voter(node)?;
        if !seen.is_voter {
            return Err(Refusal::NotVoter { node });
        }
        if view.sites.as_ref().is_some_and(|sites| sites.is_tie_breaker(node)) {
            let reason = format!("metadata server {node} is the tie-breaker: name a voter of a site");
            return Err(Refusal::NoSuccessor { reason });
        }
        View::caught_up(node, seen)?;
        return Ok(Some(node));
    }
    successor(view).map(Some)
}

/// The voter that answers and lacks the fewest log entries, in the site where the lead belongs if possible.
pub(super) fn successor(view: &View) -> Result<NodeId, Refusal> {
    let fit =
        view.voters().filter(|(node, seen)| *node != view.leader && View::caught_up(*node, seen).is_ok());
    let best = fit
        .min_by_key(|(node, seen)| (lead_rank(view.sites.as_deref(), *node), seen.lag))
        .map(|(node, _)| node);
    best.ok_or_else(|| Refusal::NoSuccessor {
        reason: "no other voter that answers has the whole log: start the others".into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(node: u64) -> NodeAddress {
        NodeAddress(format!("meta-{node}:1"))
    }

    /// Voters and learners that answer and lack nothing; 1 leads.
    fn view(voters: &[u64], learners: &[u64]) -> View {
        let seen = |node: u64, is_voter| {
            let seen =
                MemberView { address: address(node), is_voter, answers: true, remembers: true, lag: 0 };
            (NodeId(node), seen)
        };
        let members = voters.iter().map(|n| seen(*n, true)).chain(learners.iter().map(|n| seen(*n, false)));
        View { leader: NodeId(1), members: members.collect(), removed: [NodeId(9)].into(), sites: None }
    }

    fn but(mut view: View, node: u64, change: impl FnOnce(&mut MemberView)) -> View {
        change(view.members.get_mut(&NodeId(node)).unwrap());
        view
    }

    fn silent(view: View, node: u64) -> View {
        but(view, node, |seen| seen.answers = false)
    }

    #[test]
    fn only_a_silent_or_a_spare_voter_leaves_the_metadata_as_safe() {
        let is_weaker = |count: u64, silent: u64| {
            let voter = |id| MemberView { is_voter: true, answers: id != silent, ..MemberView::default() };
            let members = (1..=count).map(|id| (NodeId(id), voter(id))).collect();
            is_weaker_without(&View { members, ..View::default() }, NodeId(1))
        };
        assert_eq!([2, 3, 4, 5].map(|count| is_weaker(count, 0)), [true, true, false, true]);
        assert!(!is_weaker(3, 1) && is_weaker(4, 2));
    }

    #[test]
    fn the_wording_for_two_voters_speaks_of_copies_because_they_survive_no_failure_anyway() {
        assert!(why_locks_keep_voter(&view(&[1, 2], &[])).contains("only one running server"));
        assert!(why_locks_keep_voter(&view(&[1, 2, 3], &[])).contains("fewer lost servers"));
    }

    #[test]
    fn a_new_id_at_a_new_address_may_be_added() {
        let add = |view: &View, node, at| may_add(view, NodeId(node), &address(at));
        let three = view(&[1, 2, 3], &[]);
        assert_eq!(add(&three, 4, 4), Ok(MembershipStep::Go));
        assert_eq!(add(&three, 3, 3), Ok(MembershipStep::Already));
        assert_eq!(add(&three, 3, 4), Err(Refusal::Present { node: NodeId(3), address: address(3) }));
        assert_eq!(add(&three, 4, 3), Err(Refusal::AddressTaken { address: address(3), node: NodeId(3) }));
        assert_eq!(add(&three, 9, 4), Err(Refusal::Removed { node: NodeId(9) }));
        assert_eq!(add(&three, 0, 4), Err(Refusal::BadId { node: NodeId(0) }));
        assert_eq!(add(&view(&[1, 2, 3, 4, 5], &[6, 7]), 8, 8), Err(Refusal::TooMany));
        assert_eq!(
            add(&silent(three.clone(), 3), 4, 4),
            Ok(MembershipStep::Go),
            "a server is often added because another one is dead"
        );
        let lost = silent(silent(three, 3), 2);
        std::assert_matches!(add(&lost, 4, 4), Err(Refusal::NoMajority { answering: 1, voters: 3, .. }));
    }

    #[test]
    fn only_an_empty_server_of_no_other_cluster_may_be_added() {
        let ours = Some(ClusterId(5));
        let fit = |stranger: Stranger| is_fit(NodeId(4), &address(4), ours, Level(2), &stranger);
        let new = Stranger { node: NodeId(4), cluster: None, is_empty: true, program: Program::this() };
        assert_eq!(fit(new.clone()), Ok(()));
        std::assert_matches!(
            fit(Stranger { node: NodeId(7), ..new.clone() }),
            Err(Refusal::OtherNode { .. })
        );
        std::assert_matches!(
            fit(Stranger { cluster: Some(ClusterId(6)), ..new.clone() }),
            Err(Refusal::OtherCluster { .. })
        );
        std::assert_matches!(
            fit(Stranger { is_empty: false, cluster: ours, ..new.clone() }),
            Err(Refusal::NotEmpty { .. })
        );
        let levels = crate::types::LevelRange { first: Level::FIRST, last: Level::FIRST };
        let older = fit(Stranger { program: Program { levels, ..Program::this() }, ..new }).unwrap_err();
        std::assert_matches!(older, Refusal::WrongProgram { active: Level(2), .. });
    }

    #[test]
    fn a_learner_is_promoted_when_it_has_caught_up() {
        let four = view(&[1, 2, 3], &[4]);
        let promote = |view: &View, node| may_promote(view, NodeId(node));
        assert_eq!(promote(&four, 4), Ok(MembershipStep::Go));
        assert_eq!(promote(&four, 3), Ok(MembershipStep::Already));
        assert_eq!(promote(&four, 5), Err(Refusal::Unknown { node: NodeId(5) }));
        assert_eq!(promote(&four, 9), Err(Refusal::Removed { node: NodeId(9) }));
        let behind = but(four.clone(), 4, |seen| seen.lag = 501);
        assert_eq!(promote(&behind, 4), Err(Refusal::Behind { node: NodeId(4), lag: 501 }));
        let joining = but(four.clone(), 4, |seen| seen.remembers = false);
        assert_eq!(promote(&joining, 4), Err(Refusal::Joining { node: NodeId(4) }));
        std::assert_matches!(promote(&silent(four.clone(), 4), 4), Err(Refusal::Unreachable { .. }));
        assert_eq!(promote(&silent(four, 3), 4), Ok(MembershipStep::Go), "3 of 4 answer");
    }

    #[test]
    fn the_remaining_voters_must_be_able_to_go_on() {
        let remove = |view: &View, node| may_remove(view, NodeId(node));
        let three = view(&[1, 2, 3], &[]);
        assert_eq!(remove(&three, 3), Ok(MembershipStep::Go));
        assert_eq!(remove(&silent(three.clone(), 3), 3), Ok(MembershipStep::Go), "the dead one goes");
        let told = remove(&silent(three.clone(), 3), 2);
        assert_eq!(told, Err(Refusal::NoMajority { answering: 1, voters: 2, silent: vec![NodeId(3)] }));
        assert_eq!(remove(&three, 9), Ok(MembershipStep::Already));
        assert_eq!(remove(&three, 5), Err(Refusal::Unknown { node: NodeId(5) }));
        assert_eq!(remove(&view(&[1], &[2]), 1), Err(Refusal::LastVoter { node: NodeId(1) }));
        assert_eq!(remove(&view(&[1], &[2]), 2), Ok(MembershipStep::Go));
        // Server 4 is dead for good, and server 5 was wiped and waits for server 4. If server 3 were removed,
        // only two of four voters would count, and nothing could be committed any more.
        let wiped = |view, node| but(view, node, |seen| seen.remembers = false);
        let five = wiped(silent(view(&[1, 2, 3, 4, 5], &[]), 4), 5);
        std::assert_matches!(remove(&five, 3), Err(Refusal::NoMajority { answering: 2, voters: 4, .. }));
        assert_eq!(remove(&five, 4), Ok(MembershipStep::Go));
        std::assert_matches!(remove(&wiped(three, 3), 2), Err(Refusal::NoMajority { answering: 1, .. }));
    }

    #[test]
    fn a_learner_takes_the_place_of_a_dead_voter() {
        let replace = |view: &View, old, new| may_replace(view, NodeId(old), NodeId(new));
        let dead = silent(view(&[1, 2, 3], &[4]), 3);
        assert_eq!(replace(&dead, 3, 4), Ok(MembershipStep::Go));
        assert_eq!(replace(&dead, 3, 3), Err(Refusal::SameNode));
        assert_eq!(replace(&dead, 4, 3), Err(Refusal::NotVoter { node: NodeId(4) }));
        assert_eq!(replace(&dead, 3, 5), Err(Refusal::Unknown { node: NodeId(5) }));
        let neither = replace(&dead, 6, 5);
        assert_eq!(
            neither,
            Err(Refusal::Unknown { node: NodeId(6) }),
            "the server that leaves is checked first"
        );
        let behind = but(dead.clone(), 4, |seen| seen.lag = 9_000);
        assert_eq!(replace(&behind, 3, 4), Err(Refusal::Behind { node: NodeId(4), lag: 9_000 }));
        std::assert_matches!(replace(&silent(dead, 2), 3, 4), Err(Refusal::NoMajority { .. }));
        assert_eq!(replace(&view(&[1, 2, 4], &[]), 9, 4), Ok(MembershipStep::Already));
        std::assert_matches!(
            replace(&view(&[1, 2, 3], &[]), 3, 2),
            Err(Refusal::Present { .. }),
            "two would be left"
        );
    }

    #[test]
    fn leadership_goes_to_a_voter_that_has_the_log() {
        let to = |view: &View, from, to: Option<u64>| may_transfer(view, NodeId(from), to.map(NodeId));
        let four = view(&[1, 2, 3], &[4]);
        assert_eq!(to(&four, 1, Some(2)), Ok(Some(NodeId(2))));
        assert_eq!(to(&four, 1, Some(1)), Ok(None));
        assert_eq!(to(&four, 3, None), Ok(None), "it has moved since the operator looked");
        assert_eq!(to(&four, 1, Some(4)), Err(Refusal::NotVoter { node: NodeId(4) }));
        let behind = but(four.clone(), 2, |seen| seen.lag = 9);
        assert_eq!(to(&behind, 1, None), Ok(Some(NodeId(3))));
        std::assert_matches!(to(&silent(silent(four, 2), 3), 1, None), Err(Refusal::NoSuccessor { .. }));
    }
}
