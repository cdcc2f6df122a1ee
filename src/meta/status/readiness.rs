//! Whether one metadata server can do its work, and if not, what it waits for.

use crate::admission::REMOVED;
use crate::namespace::{RestoringInfo, SuperblockInfo};
use crate::peer_health::{Called, DOUBLE};
use crate::raft::{RaftState, RaftStatus};

/// A server is ready if it knows a leader and has applied the entries that it knows to be committed. A voter
/// must also be able to vote. The reason: an operator who restarts or wipes servers one by one stops the next
/// server as soon as this server is ready. If this server could not vote yet, the cluster would then lose its
/// majority.
pub(super) fn readiness(
    raft: &RaftStatus,
    superblock: Option<&SuperblockInfo>,
    address: &str,
) -> (bool, String) {
    let lag = raft.committed.0.saturating_sub(raft.applied.0);
    let restoring = superblock.and_then(|s| s.restoring);
    match () {
        () if raft.failure.is_some() => (false, raft.failure.clone().unwrap_or_default()),
        () if raft.state == RaftState::Removed => (false, REMOVED.into()),
        () if raft.state == RaftState::Stranger => (
            false,
            format!(
                "it is not a member of the cluster: `pohmelfs cluster add {} {address} --promote` makes it one",
                raft.node
            ),
        ),
        () if raft.state == RaftState::Blank => {
            let reason = "its disk is empty, and it waits until all other voters have answered: start them. If one is \
                          gone for good, take it out with `pohmelfs cluster remove NAME`, while a majority \
                          runs. If all servers in its `peers` were replaced, write the current servers into \
                          `peers`. If the cluster is lost, `pohmelfs restore` needs only the servers in `peers`";
            (false, reason.into())
        }
        () if raft.leader.is_none() => {
            (false, "no leader is known: a majority of metadata servers must run, and reach this one at the address that `pohmelfs cluster members` shows".into())
        }
        () if raft.state == RaftState::Joining => {
            (false, "it started with an empty disk and has no vote until it has caught up: leave the other servers running".into())
        }
        () if superblock.is_none() => {
            (false, "the cluster is being founded, or its log has not arrived here yet".into())
        }
        () if restoring.is_some() => (false, restoring.map(|r| come_so_far(&r)).unwrap_or_default()),
        // A small lag is normal: some entries are always in flight.
        () if lag > 1000 => (false, format!("catching up: {lag} log entries are not applied yet")),
        () => (true, String::new()),
    }
}

/// Why the other metadata servers do not reach a member.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Unreached {
    /// They reach another server with its id.
    Double,
    /// They call it at these addresses, where it does not serve.
    Moved(Vec<String>),
    /// Nothing is known but that it hears no leader.
    CutOff,
}

impl Unreached {
    /// Why the server at the address `own` hears no leader.
    pub(super) fn of(called: &Called, own: &str) -> Self {
        if called.is_double {
            return Self::Double;
        }
        let elsewhere = Vec::from_iter(called.addresses.iter().map(|a| a.0.clone()).filter(|a| a != own));
        if elsewhere.is_empty() { Self::CutOff } else { Self::Moved(elsewhere) }
    }

    /// The reason for "not ready".
    pub(super) fn reason(&self, own: &str) -> String {
        match self {
            Self::Double => DOUBLE.into(),
            Self::Moved(elsewhere) => format!(
                "no leader speaks to this server: the others call it at {}, but it serves at {own}. \
                 Start it there; or write the new address into `peers` of the other metadata servers, and \
                 restart them one by one",
                elsewhere.join(", ")
            ),
            Self::CutOff => format!(
                "no leader speaks to this server: check that a majority of the metadata servers runs, and \
                 that they reach it at {own}"
            ),
        }
    }
}

/// A sentence for people that says how far a restore has come.
pub(super) fn come_so_far(restoring: &RestoringInfo) -> String {
    format!(
        "the cluster is being restored from a dump: {} of {} records have come",
        restoring.records, restoring.dump.tally.records
    )
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::types::{ClusterId, Epoch, InodeId, LogIndex, NodeId, SessionId, Timestamp};

    /// A server is not ready while it cannot vote, even if the membership lists it as a voter. Otherwise an
    /// operator would go on to stop the next server, and the cluster would lose its majority.
    #[test]
    fn a_server_without_its_vote_is_not_ready() {
        let status = |state| RaftStatus {
            node: NodeId(4),
            state,
            term: 2,
            leader: Some(NodeId(1)),
            last_log: LogIndex(9),
            committed: LogIndex(9),
            applied: LogIndex(9),
            purged: LogIndex(0),
            snapshot: LogIndex(0),
            members: BTreeMap::new(),
            voters: BTreeSet::new(),
            matched: BTreeMap::new(),
            log_bytes: 0,
            failure: None,
        };
        let founded = SuperblockInfo {
            cluster: ClusterId(7),
            hash_seed: 0,
            epoch: Epoch(1),
            newest: Timestamp::default(),
            next_inode: InodeId(2),
            next_session: SessionId(1),
            inode_count: 1,
            used: 0,
            restoring: None,
        };
        let (ready, reason) = readiness(&status(RaftState::Joining), Some(&founded), "h:1");
        assert!(!ready && reason.contains("no vote"), "{reason}");
        for state in [RaftState::Follower, RaftState::Learner, RaftState::Leader] {
            assert_eq!(readiness(&status(state), Some(&founded), "h:1"), (true, String::new()));
        }
    }

    /// A server gets no log entries if the other servers do not know its address. Such a server is not ready,
    /// and its status names the address that the others use for it.
    #[test]
    fn a_server_that_gets_no_calls_names_the_address_that_the_others_use() {
        let called = |at: &[&str]| {
            let addresses = at.iter().map(|a| crate::types::NodeAddress((*a).to_owned())).collect();
            Unreached::of(&Called { addresses, is_double: false }, "new:1")
        };
        assert_eq!(called(&["old:1"]), Unreached::Moved(vec!["old:1".into()]));
        assert_eq!(called(&["new:1"]), Unreached::CutOff);
    }
}
