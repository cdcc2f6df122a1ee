//! A *mirror* keeps a directory of another cluster current, one snapshot after the other (decision 0117).
//!
//! Each of the two directories has a record, its *end* of the mirror. The ends learn of each other only from
//! the records that a client carries between them.
//!
//! ```text
//!            Leave             HandOver            meets a source
//! Source ------------> Leaving ----------> Handed ----------------> Target
//!   ^  ^                  |  \------------------ Demote ----------->  | |
//!   |  '----- Reopen -----'                                           | |
//!   |-------------------------- meets an end that has handed over ----' |
//!   '----------- Open ----------- Promoting <---------- Promote --------'
//! ```
//!
//! Not here: the rules (`namespace/snapshots/mirrors`), and the order of the steps (`client/backup/mirror`).

use serde::{Deserialize, Serialize};

use super::copies::{incomplete_id, len_of_labels};
use super::{Claim, InodeId, Timestamp};

/// A mirror is late after so many seconds, or after so many intervals if that is longer.
const LATE_SECS_MIN: u64 = 120;
const LATE_INTERVALS: u64 = 3;

/// What a directory is to its mirror. New variants go to the end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum MirrorRole {
    /// The only role that is not sealed.
    #[default]
    Source,
    /// A source that was sealed at this time, for a switch or a demotion.
    Leaving(Timestamp),
    /// A former source, which has not yet heard that the other end has taken over.
    Handed,
    Target,
    /// A target that takes no more rounds, and is being rolled back to its complete one.
    Promoting,
}

impl MirrorRole {
    /// True if rounds begin at this end.
    #[must_use]
    pub const fn sends(self) -> bool {
        matches!(self, Self::Source | Self::Leaving(_))
    }

    /// True if the other end is the source, or is about to become it.
    #[must_use]
    pub const fn receives(self) -> bool {
        matches!(self, Self::Handed | Self::Target)
    }

    /// The word for people and for JSON.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Source => "source",
            Self::Leaving(_) => "leaving",
            Self::Handed => "handed-over",
            Self::Target => "target",
            Self::Promoting => "promoting",
        }
    }
}

/// A snapshot that a mirror needs. Nobody else can remove it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorRound {
    pub number: u32,
    /// The same at both ends, unless the copy lacks files.
    pub id: u128,
    /// The latest time at which the source is known to have been equal to the snapshot.
    pub at: Timestamp,
    /// The snapshot stays when the mirror no longer needs it.
    pub is_kept: bool,
}

impl MirrorRound {
    /// True if this round is `original`, or a copy of it that lacks files.
    #[must_use]
    pub const fn is_copy_of(&self, original: &Self) -> bool {
        self.id == original.id || self.id == incomplete_id(original.id)
    }

    #[must_use]
    pub const fn lacks_files(&self) -> bool {
        self.id == incomplete_id(self.id)
    }
}

/// One end of a mirror.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorEnd {
    pub dir: InodeId,
    /// The path of the directory at the last step.
    pub path: String,
    /// The same at both ends.
    pub id: u128,
    /// Rises with each switch and promotion. Of two sources, that with the lower term is superseded.
    pub term: u64,
    pub role: MirrorRole,
    /// The term of the other end, if that is a source too, and a later one.
    pub superseded_by: Option<u64>,
    /// The other end, in words.
    pub peer: String,
    /// The pause between rounds that was last reported.
    pub interval_secs: u32,
    /// The oldest first.
    pub rounds: Vec<MirrorRound>,
    /// The id of the newest round that the target has whole.
    pub complete_id: Option<u128>,
    /// The target has every change from before this time. At first, it is the time of the set-up.
    pub as_of: Timestamp,
    /// At a target: no round of this term with a lower number at the source can arrive any more.
    pub admitted: u32,
    /// Why the last round has failed, or lacks files.
    pub trouble: Option<String>,
}

impl MirrorEnd {
    /// The name under which the complete round can be found, beside its own.
    pub const LATEST: &str = "mirror-latest";
    /// The names of rounds begin so.
    pub const NAME_START: &str = "mirror-";
    /// Most ends in a cluster. The sealed ones share a record, which each update reads.
    pub const COUNT_MAX: usize = 256;
    /// Most bytes of `peer` and of `trouble`.
    pub const TEXT_LEN_MAX: usize = 1024;

    /// The newest round that the target has whole.
    #[must_use]
    pub fn complete(&self) -> Option<&MirrorRound> {
        self.rounds.iter().find(|round| Some(round.id) == self.complete_id)
    }

    /// The newest round of `target` whose original this end has, and that original.
    #[must_use]
    pub fn common<'t>(&self, target: &'t Self) -> Option<(&'t MirrorRound, &MirrorRound)> {
        let original = |copy: &MirrorRound| self.rounds.iter().find(|own| copy.is_copy_of(own));
        target.rounds.iter().rev().find_map(|copy| Some((copy, original(copy)?)))
    }

    /// The seconds of changes that the target may lack.
    #[must_use]
    pub fn lag_secs(&self, now: Timestamp) -> u64 {
        u64::try_from(now.secs().saturating_sub(self.as_of.secs())).unwrap_or(0)
    }

    /// The lag beyond which the mirror is late.
    #[must_use]
    pub fn late_secs(&self) -> u64 {
        LATE_SECS_MIN.max(LATE_INTERVALS * u64::from(self.interval_secs))
    }

    /// What an operator should know, if the mirror does not simply work.
    #[must_use]
    pub fn alarm(&self, now: Timestamp) -> Option<String> {
        let words = match (self.role, &self.trouble) {
            (MirrorRole::Source, _) if self.superseded_by.is_some() => {
                "the other side was promoted, and changes here no longer reach it: run `pohmelfs mirror demote` \
                 here, or there if that was only a drill"
            }
            (MirrorRole::Leaving(_), _) => {
                "it is read-only for a switch or a demotion: if that command has ended, repeat it"
            }
            (MirrorRole::Handed, _) => {
                "the other side has not confirmed the switch: repeat `pohmelfs mirror switch` here"
            }
            (MirrorRole::Promoting, _) => "the promotion is not finished: repeat `pohmelfs mirror promote`",
            (_, Some(trouble)) => trouble,
            _ if self.lag_secs(now) <= self.late_secs() => return None,
            _ if self.complete_id.is_none() => "its first round is not complete yet",
            _ => "it is late: see whether `pohmelfs mirror run` works for the source",
        };
        Some(words.to_owned())
    }

    /// About how many bytes it takes in the log.
    const fn weight(&self) -> usize {
        let trouble_len = if let Some(trouble) = &self.trouble { trouble.len() } else { 0 };
        64 + self.path.len() + self.peer.len() + trouble_len + size_of_val(self.rounds.as_slice())
    }
}

/// The snapshot of a round, before it is taken.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewRound {
    pub name: String,
    pub id: u128,
    /// The mounts that have not confirmed the flush.
    pub silent: Vec<String>,
    /// The target does not equal the last round, as after its demotion. So an idle source takes one too.
    pub is_forced: bool,
}

/// A change of one end. Only root may send it. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MirrorStep {
    /// Makes the directory a source, or an empty one a target. Does nothing if it is an end of this mirror.
    SetUp { id: u128, peer: String, is_target: bool },
    /// Takes back the set-up of a source that has taken no round.
    Withdraw,
    /// Learns from the record of the other end.
    Meet(MirrorEnd),
    /// Notes how the rounds of a source go.
    Report { interval_secs: u32, trouble: Option<String> },
    /// Takes the snapshot of a round, unless the source still equals its complete round and none is forced.
    Take(NewRound),
    /// As `Meet`, and lets the caller's session alone change the target, for the round with this number at
    /// the source.
    Admit(MirrorEnd, u32),
    /// Seals the source for a switch.
    Leave,
    /// Lifts the seal of a source that was sealed at this time.
    Reopen(Timestamp),
    /// Gives up the role of a source that was sealed at this time, whose last round the target has whole.
    HandOver { sealed: Timestamp, last_id: u128 },
    /// Seals the source for a demotion.
    Retire,
    /// Makes a sealed source a target. The snapshot keeps what it has not sent, if there is anything.
    Demote(NewRound),
    /// Refuses all further rounds, and lets the caller's session alone change the target. A sealed source
    /// is opened at once.
    Promote,
    /// Ends the caller's promotion.
    Open,
    /// Removes the end, and its snapshots.
    End,
}

impl MirrorStep {
    /// The word in the audit log. The steps that each round repeats have none.
    #[must_use]
    pub const fn word(&self) -> Option<&'static str> {
        Some(match self {
            Self::Meet(_) | Self::Report { .. } | Self::Take(_) | Self::Admit(..) => return None,
            Self::SetUp { .. } => "mirror_setup",
            Self::Withdraw | Self::End => "mirror_end",
            Self::Leave | Self::Retire => "mirror_seal",
            Self::Reopen(_) | Self::Open => "mirror_open",
            Self::HandOver { .. } => "mirror_switch",
            Self::Demote(_) => "mirror_demote",
            Self::Promote => "mirror_promote",
        })
    }

    /// True if only an admin's key may send it. The key with which a source reaches its target is none.
    #[must_use]
    pub const fn needs_admin(&self) -> bool {
        matches!(self, Self::Retire | Self::Demote(_) | Self::Promote | Self::Open | Self::End)
    }

    /// About how many bytes it takes in the log.
    pub(super) const fn weight(&self) -> usize {
        match self {
            Self::SetUp { peer: text, .. } | Self::Report { trouble: Some(text), .. } => text.len(),
            Self::Meet(peer) | Self::Admit(peer, _) => peer.weight(),
            Self::Take(new) | Self::Demote(new) => new.name.len() + len_of_labels(new.silent.as_slice()),
            _ => 0,
        }
    }
}

/// The end after a step. After a refusal, the step has changed nothing.
pub type MirrorRuling = Result<MirrorEnd, MirrorRefusal>;

/// Why an end stays as it is. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum MirrorRefusal {
    #[error("it is no end of a mirror: see `pohmelfs mirror status` and `pohmelfs mirror setup`")]
    Unknown,
    #[error("only root may change a mirror, because a mirror keeps the owners of all files")]
    NotRoot,
    #[error("it is not empty: name a new or empty directory")]
    NotEmpty,
    #[error(
        "it is the target of another mirror ({0}): name another directory. To reverse that mirror, run \
         `pohmelfs mirror switch` at its source"
    )]
    OtherTarget(String),
    #[error("it is the source of another mirror ({0}): name another directory, or run `pohmelfs mirror end`")]
    OtherSource(String),
    #[error("mirrors cannot be nested, and {0} is an end of one: the two must lie side by side")]
    Nested(String),
    #[error("a cluster has at most 256 ends of mirrors: end some, or mirror a directory above several")]
    TooMany,
    #[error("a bucket at, above or below it keeps versions, so it cannot be a target: end that versioning")]
    HasVersions,
    #[error("it is no source: run this at the other side")]
    NotSource,
    #[error("it is no target any more, and takes no rounds: see `pohmelfs mirror status` on both sides")]
    NotTarget,
    #[error(
        "the other side was promoted: run `pohmelfs mirror demote` here, or there if that was only a drill"
    )]
    Superseded,
    #[error("another command has changed the mirror meanwhile: try again")]
    Overtaken,
    #[error("it has no complete round yet: wait for one, or give the mirror up with `pohmelfs mirror end`")]
    NoCompleteRound,
    #[error("it is read-only: first make it writable with `pohmelfs mirror promote`")]
    Sealed,
    #[error("it has a snapshot named mirror-latest, and a mirror needs that name: remove the snapshot")]
    NameTaken,
}

/// Who may have changes in a directory that have returned, but are not stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unstored {
    /// Some of the claims and delegations there.
    pub claims: Vec<Claim>,
    /// Some of the clients that make a switch unsafe, in words.
    pub doubtful: Vec<String>,
}
