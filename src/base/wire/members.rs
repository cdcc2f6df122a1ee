//! Changes of the members of the metadata cluster: what an operator can ask for, and why a request is
//! refused.
//!
//! `MetaRequest::Members` and `MetaReply::Members` carry these types, `meta/membership/rules.rs` decides, and
//! `cli/cluster` shows the outcome. Holds: new variants go to the end, because their position is their
//! encoding; each refusal says what to do. Not here: the list of members (`status`).

use serde::{Deserialize, Serialize};

use crate::types::{ClusterId, Level, NodeAddress, NodeId};

/// Maximum number of members (voters and learners together). Seven voters survive three failures; each
/// further voter slows down every commit.
pub const MEMBERS_MAX: usize = 7;
/// Maximum number of log entries that a learner may lack when it becomes a voter: about as many as a busy
/// cluster appends in a moment.
pub const PROMOTE_LAG_MAX: u64 = 500;

/// A change that an operator asks for. It is idempotent, so it may be sent again. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembersRequest {
    /// A server that waits with an empty disk becomes a learner.
    Add {
        /// Its id, never used before.
        node: NodeId,
        /// Its address.
        address: NodeAddress,
    },
    /// A learner that has caught up becomes a voter.
    Promote {
        /// The learner.
        node: NodeId,
    },
    /// A voter or learner leaves the cluster, for good.
    Remove {
        /// The member that leaves.
        node: NodeId,
    },
    /// A learner that has caught up takes the place of a voter, in one change.
    Replace {
        /// The voter that leaves.
        old: NodeId,
        /// The learner that takes its place. It has to be added first.
        new: NodeId,
    },
    /// Another voter becomes leader.
    TransferLeader {
        /// The leader that the operator saw. If another voter leads by now, nothing is left to do.
        from: NodeId,
        /// The new leader. `None`: the voter with the longest log.
        to: Option<NodeId>,
    },
    /// From now on the cluster works at the newest format level that all members know. This cannot be undone.
    RaiseLevel,
}

/// The outcome of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembersOutcome {
    /// The change was made.
    Done,
    /// There was nothing to change.
    Already,
}

/// Why a change was refused. Nothing was changed. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// There is no such member.
    #[error("metadata server {node} is not a member: see `pohmelfs cluster members`")]
    Unknown {
        /// The server in the request.
        node: NodeId,
    },
    /// The server is a member already, at another address.
    #[error(
        "metadata server {node} is a member already, at {address}: remove it first if it is gone for good, or give the new server an id of its own"
    )]
    Present {
        /// The server.
        node: NodeId,
        /// Its address.
        address: NodeAddress,
    },
    /// Another member has this address.
    #[error(
        "{address} is the address of metadata server {node}: give the address of the new server. If it is \
         {node} itself with a new disk, start it with its old id and an empty directory: it rejoins by \
         itself. If an earlier command added {node} and you do not need that server, remove it with \
         `pohmelfs cluster remove {node}`"
    )]
    AddressTaken {
        /// The address.
        address: NodeAddress,
        /// The member that has it.
        node: NodeId,
    },
    /// The server was a member earlier.
    #[error(
        "metadata server {node} was removed, and its id is never used again: give the server another node id and an empty directory, start it, and add it under the new id"
    )]
    Removed {
        /// The server.
        node: NodeId,
    },
    /// The id is not allowed, or belongs to a data server.
    #[error(
        "{node} is not an id that a metadata server can have: take a number from 1 on that no server has, data servers included"
    )]
    BadId {
        /// The id.
        node: NodeId,
    },
    /// The server does not answer.
    #[error(
        "metadata server {node} does not answer at {address} ({reason}): start it, or correct the address, and send the command again"
    )]
    Unreachable {
        /// The server.
        node: NodeId,
        /// Its address.
        address: NodeAddress,
        /// Why it could not be reached.
        reason: String,
    },
    /// Another server answers at this address.
    #[error(
        "server {found} answers at {address}, not server {expected}: correct the id, the address, or `node` in its configuration"
    )]
    OtherNode {
        /// The address.
        address: NodeAddress,
        /// The server that was expected.
        expected: NodeId,
        /// The server that answers.
        found: NodeId,
    },
    /// The server belongs to another cluster.
    #[error(
        "metadata server {node} belongs to cluster {theirs}: take a server that belongs to none, with an empty directory"
    )]
    OtherCluster {
        /// The server.
        node: NodeId,
        /// Its cluster.
        theirs: ClusterId,
    },
    /// The server already has a log.
    #[error(
        "metadata server {node} is not new, its directory holds a log: give it an empty directory and a node id that was never used, and start it again"
    )]
    NotEmpty {
        /// The server.
        node: NodeId,
    },
    /// Another change of the members is running.
    #[error(
        "another change of the members is under way ({what}): wait until it is done, and send the command again"
    )]
    Changing {
        /// A description of the running change.
        what: String,
    },
    /// After the change too few voters would be ready.
    #[error(
        "after this change only {answering} of the {voters} voters could work, but a majority is {}: start the others first, or wait until they have caught up (not ready: {})",
        voters / 2 + 1,
        list(silent)
    )]
    NoMajority {
        /// Number of voters that are ready.
        answering: u32,
        /// Number of voters after the change.
        voters: u32,
        /// The voters that are not ready.
        silent: Vec<NodeId>,
    },
    /// The server lacks too many log entries.
    #[error(
        "metadata server {node} has not caught up, it lacks {lag} log entries ({PROMOTE_LAG_MAX} may be missing): send the command again in a while (`pohmelfs cluster promote {node} --wait` waits for it)"
    )]
    Behind {
        /// The server.
        node: NodeId,
        /// Number of log entries that it lacks.
        lag: u64,
    },
    /// The server has an emptied or new disk, or was just started, and has not caught up.
    #[error(
        "metadata server {node} has not caught up yet: send the command again in a while (`pohmelfs cluster promote {node} --wait` waits for it)"
    )]
    Joining {
        /// The server.
        node: NodeId,
    },
    /// The server is a learner, but the request needs a voter.
    #[error(
        "metadata server {node} is a learner: only a voter can do that; `pohmelfs cluster promote {node}` makes it a voter"
    )]
    NotVoter {
        /// The server.
        node: NodeId,
    },
    /// The cluster has as many members as it may have.
    #[error(
        "there are {MEMBERS_MAX} members already, and there may not be more, not even during a replacement: remove one first"
    )]
    TooMany,
    /// No voter would be left.
    #[error("metadata server {node} is the only voter: add and promote another one first")]
    LastVoter {
        /// The only voter.
        node: NodeId,
    },
    /// The chosen voter did not become leader.
    #[error(
        "metadata server {to} did not take over leadership in time: look at its log, or name another voter"
    )]
    NotTakenOver {
        /// The voter that should have become leader.
        to: NodeId,
    },
    /// No voter could take over leadership.
    #[error("no other voter could lead: {reason}")]
    NoSuccessor {
        /// Why not.
        reason: String,
    },
    /// Another server has this name.
    #[error(
        "server {node} is called {name} already: give the new server a name of its own in its configuration, and start it again"
    )]
    NameTaken {
        /// The name.
        name: String,
        /// The server that has it.
        node: NodeId,
    },
    /// The server to replace and its replacement are the same.
    #[error("a server cannot take its own place: give the new server an id of its own")]
    SameNode,
    /// Some members run programs that do not know a newer level.
    #[error(
        "the cluster stays at format level {active}, because {}: install a newer program there, start it, and send the command again",
        older.join("; ")
    )]
    OlderPrograms {
        /// The level of the cluster.
        active: Level,
        /// The members with older programs, each with the program that it runs.
        older: Vec<String>,
    },
    /// The program of a new server does not know the level of the cluster.
    #[error(
        "metadata server {node} runs {program}, and the cluster works at format level {active}: install the program of the other servers there, and start it again"
    )]
    WrongProgram {
        /// The server.
        node: NodeId,
        /// Its program.
        program: String,
        /// The level of the cluster.
        active: Level,
    },
}

fn list(nodes: &[NodeId]) -> String {
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

impl Refusal {
    /// True if waiting may help, because the server will catch up or the other change will end.
    #[must_use]
    pub const fn mends_itself(&self) -> bool {
        matches!(self, Self::Behind { .. } | Self::Joining { .. } | Self::Changing { .. })
    }
}

/// A warning for the operator about the number of voters, if there is a reason for one.
#[must_use]
pub fn warning(voters: usize, silent: usize) -> Option<String> {
    // `voters` is 0 on a server that is not a member. There is no warning then.
    let spare = voters.checked_sub(1)? / 2;
    if voters == 1 {
        return Some("one voter survives no failure: add two more".into());
    }
    if voters.is_multiple_of(2) {
        return Some(format!(
            "{voters} voters survive {spare} failures, as many as {} voters: add or remove one",
            voters - 1
        ));
    }
    (silent > 0 && silent >= spare).then(|| {
        format!(
            "{silent} of {voters} voters do not answer or have no vote yet: one more failure stops writes; start or replace them"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operators_are_warned_of_even_numbers_of_voters_and_of_silent_ones() {
        assert_eq!(warning(3, 0), None);
        assert_eq!(warning(5, 1), None);
        assert_eq!(warning(0, 0), None);
        for (voters, silent, word) in
            [(1, 0, "add two"), (4, 0, "4 voters survive 1 failures"), (3, 1, "1 of 3"), (5, 2, "2 of 5")]
        {
            let said = warning(voters, silent).unwrap();
            assert!(said.contains(word), "{said}");
        }
    }

    #[test]
    fn a_refusal_names_the_silent_voters() {
        let refusal = Refusal::NoMajority { answering: 1, voters: 3, silent: vec![NodeId(2), NodeId(3)] };
        let said = refusal.to_string();
        assert!(
            said.contains("1 of the 3") && said.contains("majority is 2") && said.contains("2, 3"),
            "{said}"
        );
    }
}
