//! Every metadata server knows its role: voters and learners have the same state at the same index, and
//! servers that were removed or never added say so.

use pohmelfs_base::types::NodeId;
use pohmelfs_base::wire::status::MetaStatus;
use pohmelfs_base::wire::status::states::RaftState;

/// Checks the statuses of the running metadata servers, and returns what is wrong. `voters` are the expected
/// voters.
pub fn broken(voters: &[NodeId], statuses: &[(NodeId, &MetaStatus)]) -> Vec<String> {
    let leading = statuses.iter().filter(|(_, status)| status.raft_state == RaftState::Leader);
    let Some((_, leader)) = leading.max_by_key(|(_, status)| status.term) else {
        return vec![format!("no server leads: {:?}", shown(statuses))];
    };
    let counted: Vec<NodeId> = leader.members.iter().filter(|m| m.voter).map(|m| m.node).collect();
    let mut broken = Vec::new();
    if counted != voters {
        broken.push(format!("the voters are {counted:?}, and should be {voters:?}"));
    }
    for voter in voters.iter().filter(|voter| !statuses.iter().any(|(node, _)| node == *voter)) {
        broken.push(format!("voter {voter} is down"));
    }
    let at = |status: &MetaStatus| (status.applied, status.state_hash.clone());
    for (node, status) in statuses {
        let member = leader.members.iter().find(|member| member.node == *node);
        let fits: &[RaftState] = match member {
            Some(member) if member.voter => &[RaftState::Leader, RaftState::Follower],
            Some(_) => &[RaftState::Learner],
            None if leader.removed.contains(node) => &[RaftState::Removed],
            None => &[RaftState::Stranger],
        };
        if !fits.contains(&status.raft_state) {
            broken.push(format!(
                "{node} says that it is {}, but is {}",
                status.raft_state,
                Vec::from_iter(fits.iter().map(|state| state.word())).join(" or ")
            ));
        }
        if member.is_some() && at(status) != at(leader) {
            broken.push(format!("the metadata servers do not reach the same state: {:?}", shown(statuses)));
        }
    }
    broken
}

fn shown(statuses: &[(NodeId, &MetaStatus)]) -> Vec<(NodeId, RaftState, u64, u64)> {
    statuses.iter().map(|(node, s)| (*node, s.raft_state, s.term, s.applied)).collect()
}

#[cfg(test)]
mod tests {
    use pohmelfs_base::wire::status::MemberStatus;

    use super::*;

    fn status(raft_state: RaftState, applied: u64) -> MetaStatus {
        let member = |(node, voter)| MemberStatus { node: NodeId(node), voter, ..MemberStatus::default() };
        MetaStatus {
            raft_state,
            applied,
            members: [(1, true), (2, true), (4, false)].map(member).into(),
            removed: vec![NodeId(3)],
            ..MetaStatus::default()
        }
    }

    #[test]
    fn a_server_in_the_wrong_role_is_named() {
        let good = [
            (1, RaftState::Leader, 9),
            (2, RaftState::Follower, 9),
            (3, RaftState::Removed, 7),
            (4, RaftState::Learner, 9),
            (5, RaftState::Stranger, 0),
        ];
        let judged = |servers: &[(u64, RaftState, u64)]| {
            let all: Vec<_> =
                servers.iter().map(|(node, state, at)| (NodeId(*node), status(*state, *at))).collect();
            let all: Vec<_> = all.iter().map(|(node, status)| (*node, status)).collect();
            broken(&[1, 2].map(NodeId), &all)
        };
        assert_eq!(judged(&good), Vec::<String>::new());
        for (at, bad, word) in [
            (0, (1, RaftState::Follower, 9), "no server leads"),
            (1, (2, RaftState::Follower, 8), "same state"),
            (1, (6, RaftState::Stranger, 0), "2 is down"),
            (2, (3, RaftState::Follower, 7), "is removed"),
            (3, (4, RaftState::Follower, 9), "is learner"),
            (4, (5, RaftState::Blank, 0), "is stranger"),
        ] {
            let mut servers = good;
            servers[at] = bad;
            let told = judged(&servers);
            assert!(told.iter().any(|line| line.contains(word)), "{word}: {told:?}");
        }
    }
}
