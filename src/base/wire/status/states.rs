//! States and roles as enums. The released types of the status keep them as words.
//!
//! Holds: only this file parses and prints these words. An empty word, or one of a newer program, reads as
//! `None`.

use serde::{Deserialize, Serialize};

use super::clients::{LockStatus, SessionStatus};
use super::{DataNodeStatus, DirectoryStatus, MetaNodeStatus, MetaStatus, WorkStatus};
use crate::types::NodeState;

macro_rules! words {
    ($(#[$about:meta])+ $kind:ident: $($(#[$doc:meta])+ $name:ident = $word:literal,)+) => {
        $(#[$about])+
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $kind {
            $($(#[$doc])+ $name,)+
        }

        impl $kind {
            /// Every value.
            pub const ALL: &[Self] = &[$(Self::$name,)+];

            /// Its word in JSON and in metrics.
            #[must_use]
            pub const fn word(self) -> &'static str {
                match self {
                    $(Self::$name => $word,)+
                }
            }

            fn parse(word: &str) -> Option<Self> {
                Self::ALL.iter().copied().find(|value| value.word() == word)
            }
        }
    };
}

words! {
    /// What a metadata server is now in consensus.
    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    RaftState:
    /// The node has an empty disk, and does not know yet whether it is a member. It neither votes nor stores
    /// entries.
    Blank = "blank",
    /// The node has an empty disk, and is not a member of the cluster. It waits to be added.
    Stranger = "stranger",
    /// The node was a member and no longer is.
    Removed = "removed",
    /// The node joined an existing cluster with an empty disk. It stores entries, but does not vote until it
    /// has all that the leader had.
    Joining = "joining",
    /// Follows a leader, or waits for one.
    Follower = "follower",
    /// Asks for votes.
    Candidate = "candidate",
    /// Leads.
    Leader = "leader",
    /// Stores entries, but does not count in majorities.
    Learner = "learner",
    /// Stopped on request or by a failure.
    Stopped = "stopped",
}

words! {
    /// The role of a metadata server among the members.
    MemberRole:
    /// Counts in majorities.
    Voter = "voter",
    /// Is a voter until a change of the members ends.
    Leaving = "leaving",
    /// Stores the log, but does not vote.
    Learner = "learner",
    /// Was a member.
    Removed = "removed",
}

words! {
    /// The state of a background job.
    WorkState:
    /// Has no work.
    Idle = "idle",
    /// Works.
    Running = "running",
    /// Has work that it cannot do now.
    Waiting = "waiting",
    /// An operator has paused it.
    Paused = "paused",
}

words! {
    /// The state of a directory of a server.
    DiskCondition:
    /// Takes blocks.
    Ok = "ok",
    /// Works, and is being emptied.
    Draining = "ok, draining",
    /// Works, and has been emptied.
    Drained = "ok, drained",
    /// Has no room for a block.
    Full = "full",
    /// Can only be read.
    ReadOnly = "read-only",
    /// Gives errors.
    Failed = "failed",
    /// Is not there.
    Missing = "missing",
    /// Does not answer.
    Silent = "silent",
}

words! {
    /// The state of the session of a client.
    SessionState:
    /// Is open.
    Active = "active",
    /// Has run out.
    Lapsed = "lapsed",
    /// Is evicted, but still open.
    Evicting = "evicting",
    /// Is evicted and closed.
    Evicted = "evicted",
}

words! {
    /// The state of a lock in the list of all locks.
    ListedLockState:
    /// Its client holds it.
    Held = "held",
    /// Its client waits for it.
    Waiting = "waiting",
    /// The session of its client has run out.
    Lapsed = "lapsed",
    /// Its client has lost it, and fences its holders.
    Fenced = "fenced",
}

/// The word for the state of a data server in JSON.
#[must_use]
pub const fn state_word(state: NodeState) -> &'static str {
    match state {
        NodeState::Up => "up",
        NodeState::Suspect => "suspect",
        NodeState::Down => "down",
        NodeState::Draining => "draining",
        NodeState::Removed => "removed",
    }
}

impl DataNodeStatus {
    /// Its `state`.
    #[must_use]
    pub fn state(&self) -> Option<NodeState> {
        use NodeState::{Down, Draining, Removed, Suspect, Up};
        [Up, Suspect, Down, Draining, Removed].into_iter().find(|state| state_word(*state) == self.state)
    }

    /// True if it is no member any more.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        self.state() == Some(NodeState::Removed)
    }
}

impl MetaNodeStatus {
    /// Its `role`.
    #[must_use]
    pub fn role(&self) -> Option<MemberRole> {
        MemberRole::parse(&self.role)
    }

    /// Its `raft_state`.
    #[must_use]
    pub fn raft_state(&self) -> Option<RaftState> {
        RaftState::parse(&self.raft_state)
    }

    /// True if it is no member any more.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        self.role() == Some(MemberRole::Removed)
    }
}

impl MetaStatus {
    /// Its `raft_state`.
    #[must_use]
    pub fn raft_state(&self) -> Option<RaftState> {
        RaftState::parse(&self.raft_state)
    }
}

impl WorkStatus {
    /// Its `state`.
    #[must_use]
    pub fn state(&self) -> Option<WorkState> {
        WorkState::parse(&self.state)
    }
}

impl DirectoryStatus {
    /// Its `state`, without the reason that may follow.
    #[must_use]
    pub fn state(&self) -> Option<DiskCondition> {
        DiskCondition::parse(self.state.split(':').next()?)
    }
}

impl SessionStatus {
    /// Its `state`.
    #[must_use]
    pub fn state(&self) -> Option<SessionState> {
        SessionState::parse(&self.state)
    }
}

impl LockStatus {
    /// Its `state`.
    #[must_use]
    pub fn state(&self) -> Option<ListedLockState> {
        ListedLockState::parse(&self.state)
    }
}

impl DiskCondition {
    /// The value of [`DirectoryStatus::state`].
    #[must_use]
    pub fn with_reason(self, reason: Option<&str>) -> String {
        reason.map_or_else(|| self.word().to_owned(), |reason| format!("{}: {reason}", self.word()))
    }

    /// True if nothing is wrong with the directory.
    #[must_use]
    pub const fn is_ok(self) -> bool {
        matches!(self, Self::Ok | Self::Draining | Self::Drained)
    }

    /// True if its blocks can be read.
    #[must_use]
    pub const fn is_readable(self) -> bool {
        self.is_ok() || matches!(self, Self::Full | Self::ReadOnly)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_of_a_directory_is_read_whatever_its_reason_says() {
        let read = |state| DirectoryStatus { state, ..DirectoryStatus::default() }.state();
        for state in DiskCondition::ALL {
            for reason in [None, Some("ok: full")] {
                assert_eq!(read(state.with_reason(reason)), Some(*state));
            }
        }
        assert_eq!(read("newer".into()), None);
    }
}
