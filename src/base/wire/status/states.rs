//! The states and roles in a status, with their words.
//!
//! Holds: only this file parses and prints these words. An empty word, or one of a newer program, reads as
//! `Unknown`.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::types::NodeState;

macro_rules! words {
    ($(#[$about:meta])+ $kind:ident: $($(#[$doc:meta])+ $name:ident = $word:literal,)+) => {
        $(#[$about])+
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
        pub enum $kind {
            $($(#[$doc])+ #[serde(rename = $word)] $name,)+
            /// Nobody has told it, or a newer program has.
            #[default]
            #[serde(rename = "", other)]
            Unknown,
        }

        impl $kind {
            /// Every known value.
            pub const ALL: &[Self] = &[$(Self::$name,)+];

            /// Its word in JSON and in metrics.
            #[must_use]
            pub const fn word(self) -> &'static str {
                match self {
                    $(Self::$name => $word,)+
                    Self::Unknown => "",
                }
            }
        }

        impl fmt::Display for $kind {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.word())
            }
        }
    };
}

words! {
    /// What a metadata server is now in consensus.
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

impl NodeState {
    /// Every value.
    pub const ALL: [Self; 5] = [Self::Up, Self::Suspect, Self::Down, Self::Draining, Self::Removed];

    /// Its word in a status and in metrics.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Suspect => "suspect",
            Self::Down => "down",
            Self::Draining => "draining",
            Self::Removed => "removed",
        }
    }
}

/// Encodes a [`NodeState`] as its word. A state that only a newer program knows counts as down.
pub(super) mod node_state {
    use serde::{Deserialize, Deserializer, Serializer};

    use crate::types::NodeState;

    pub fn serialize<S: Serializer>(state: &NodeState, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(state.word())
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<NodeState, D::Error> {
        let word = String::deserialize(from)?;
        Ok(NodeState::ALL.into_iter().find(|state| state.word() == word).unwrap_or_default())
    }
}

/// The condition of a directory, and why it has it. In JSON, the reason follows the word after a colon.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub struct DiskState {
    /// What the directory can do.
    pub condition: DiskCondition,
    /// The error that has led to it.
    pub reason: Option<String>,
}

impl From<DiskCondition> for DiskState {
    fn from(condition: DiskCondition) -> Self {
        Self { condition, reason: None }
    }
}

impl From<String> for DiskState {
    fn from(text: String) -> Self {
        let (word, reason) = text.split_once(": ").unzip();
        let word = word.unwrap_or(&text);
        let known = DiskCondition::ALL.iter().find(|condition| condition.word() == word);
        Self { condition: known.copied().unwrap_or_default(), reason: reason.map(str::to_owned) }
    }
}

impl From<DiskState> for String {
    fn from(state: DiskState) -> Self {
        state.to_string()
    }
}

impl fmt::Display for DiskState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.reason {
            Some(reason) => write!(f, "{}: {reason}", self.condition),
            None => self.condition.fmt(f),
        }
    }
}

impl DiskCondition {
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
    use serde_json::{from_value, json};

    use super::*;
    use crate::wire::status::{DataNodeStatus, MetaNodeStatus};

    #[test]
    fn the_state_of_a_directory_is_read_whatever_its_reason_says() {
        for &condition in DiskCondition::ALL {
            for reason in [None, Some("ok: full".to_owned())] {
                let state = DiskState { condition, reason };
                assert_eq!(from_value::<DiskState>(json!(state)).unwrap(), state);
            }
        }
        let failed = DiskState { condition: DiskCondition::ReadOnly, reason: Some("EROFS".into()) };
        assert_eq!(json!(failed), "read-only: EROFS");
        assert_eq!(from_value::<DiskState>(json!("newer")).unwrap().condition, DiskCondition::Unknown);
    }

    #[test]
    fn a_state_travels_as_its_word() {
        let line = MetaNodeStatus { role: MemberRole::Leaving, ..MetaNodeStatus::default() };
        assert_eq!([&json!(line)["role"], &json!(line)["raft_state"]], ["leaving", ""]);
        assert_eq!(from_value::<MetaNodeStatus>(json!(line)).unwrap(), line);
        for (state, word) in NodeState::ALL.into_iter().zip(["up", "suspect", "down", "draining", "removed"])
        {
            let line = DataNodeStatus { state, ..DataNodeStatus::default() };
            assert_eq!(json!(line)["state"], word);
            assert_eq!(from_value::<DataNodeStatus>(json!(line)).unwrap(), line);
        }
    }

    #[test]
    fn the_word_of_a_newer_program_does_not_spoil_a_status() {
        let newer = json!({ "role": "newer", "state": "newer" });
        assert_eq!(from_value::<MetaNodeStatus>(newer.clone()).unwrap().role, MemberRole::Unknown);
        assert_eq!(from_value::<DataNodeStatus>(newer).unwrap().state, NodeState::Down);
    }
}
