//! Snapshots of directories, and their schedules (decision 0048).

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::mirrors::MirrorStep;
use super::{BlockRef, InodeId, Name, SessionId, SwapPiece, Timestamp, copies};

/// A directory and all below it, as it was at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Snapshot {
    /// Counts the snapshots of the cluster, from 1. Numbers may repeat only after a restore from a dump.
    pub number: u32,
    /// Drawn at random. A received snapshot has the id of its source, unless it lacks files or has shelves.
    pub id: u128,
    /// The directory. A snapshot follows it through renames, and outlives it.
    pub dir: InodeId,
    /// The path that the directory had, cut after [`Snapshot::PATH_LEN_MAX`] bytes.
    pub path: String,
    /// Unique among the snapshots of the directory.
    pub name: String,
    /// When it was taken. A received snapshot has the time of its source.
    pub taken: Timestamp,
    /// The user who took it.
    pub uid: u32,
    /// If a schedule took it: the period, in seconds.
    pub period_secs: Option<u32>,
    /// Nobody can remove it until an admin releases it.
    pub is_held: bool,
    /// It was sent or received.
    pub is_backup: bool,
    /// The mounts that did not confirm that their writes were stored. The snapshot may lack their last
    /// writes.
    pub silent: Vec<String>,
    /// The bytes of the extents that were changed or removed between this snapshot and the next one.
    pub kept_bytes: u64,
    /// The number of metadata records that were changed in that time.
    pub kept_records: u64,
    /// The running time of the cluster when it was taken (`namespace/contents/dump_history`), or
    /// [`Snapshot::ELSEWHERE`].
    pub(crate) ran_ms: u64,
    /// If the last stream of this snapshot was incremental: the number of that stream's base.
    pub(crate) sent_since: Option<u32>,
}

impl Snapshot {
    /// Most snapshots that users may take of one directory. A schedule may keep as many again.
    pub const OF_DIR_MAX: usize = 1024;
    /// Users may take a snapshot while the cluster has fewer. Schedules go on up to twice this number.
    pub const OF_CLUSTER_MAX: u32 = 32_000;
    /// Longest name, in bytes.
    pub const NAME_LEN_MAX: usize = 200;
    /// Most bytes of [`Snapshot::path`].
    pub const PATH_LEN_MAX: usize = 1024;
    /// The mark on a directory that was restored from its own backup: the number of the restored snapshot, as
    /// four big-endian bytes. Nothing else tells such a source from a target whose streams have stopped.
    pub const RESTORED_MARK: &str = "user.pohmelfs.mark.restored";
    /// The running time of a received snapshot: this cluster has not taken it.
    pub(crate) const ELSEWHERE: u64 = u64::MAX;

    /// The id of a copy that lacks files of the snapshot `id`. Only the id of such a copy stays the same.
    #[must_use]
    pub const fn incomplete_id(id: u128) -> u128 {
        copies::incomplete_id(id)
    }

    /// True if a stream has brought it, at format level 5 or later.
    #[must_use]
    pub const fn is_received(&self) -> bool {
        self.ran_ms == Self::ELSEWHERE
    }

    /// True if it was received no later than the restore in its directory's [`Snapshot::RESTORED_MARK`].
    #[must_use]
    pub fn is_restored(&self, mark: &[u8]) -> bool {
        let restored = <[u8; 4]>::try_from(mark).map(u32::from_be_bytes);
        self.is_received() && restored.is_ok_and(|restored| self.number <= restored)
    }

    /// What is wrong with `name` as the name of a snapshot, if anything.
    #[must_use]
    pub fn flaw_of_name(name: &str) -> Option<&'static str> {
        if name.is_empty() || name.len() > Self::NAME_LEN_MAX {
            Some("the name of a snapshot has 1 to 200 bytes")
        } else if name.contains(|c: char| c.is_control() || c == '/' || c == '@') {
            Some("the name of a snapshot must not contain '/', '@' or control characters")
        } else {
            matches!(name, "." | "..").then_some("the name of a snapshot must not be '.' or '..'")
        }
    }
}

/// One rule of a schedule: a snapshot is taken in each period, and the newest ones are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Period {
    /// The length. Periods are counted from 1970-01-01 00:00 UTC.
    pub secs: u32,
    /// How many snapshots are kept.
    pub keep: u16,
}

impl Period {
    /// Most periods of one schedule.
    pub const OF_DIR_MAX: usize = 8;
    /// The lengths that have a word.
    pub const WORDS: [(&str, u32); 4] =
        [("hourly", 3600), ("daily", 86_400), ("weekly", 7 * 86_400), ("monthly", 30 * 86_400)];

    /// A rule for a period of whole seconds.
    #[must_use]
    pub fn new(every: Duration, keep: u16) -> Self {
        Self { secs: u32::try_from(every.as_secs()).unwrap_or(u32::MAX), keep }
    }

    /// The word with which the names of its snapshots begin.
    #[must_use]
    pub fn word(self) -> String {
        match Self::WORDS.iter().find(|(_, secs)| *secs == self.secs) {
            Some((word, _)) => (*word).to_owned(),
            None if self.secs.is_multiple_of(3600) => format!("every-{}h", self.secs / 3600),
            None if self.secs.is_multiple_of(60) => format!("every-{}m", self.secs / 60),
            None => format!("every-{}s", self.secs),
        }
    }

    /// What is wrong with `periods` as a schedule, if anything.
    #[must_use]
    pub fn flaw_of_schedule(periods: &[Self]) -> Option<&'static str> {
        let repeats =
            |(at, period): (usize, &Self)| periods[..at].iter().any(|other| other.secs == period.secs);
        if periods.len() > Self::OF_DIR_MAX || periods.iter().enumerate().any(repeats) {
            Some("a schedule has at most 8 periods, all of different lengths")
        } else if periods.iter().any(|period| period.secs == 0 || period.keep == 0) {
            Some("a period lasts at least a second, and keeps at least one snapshot")
        } else {
            let kept: usize = periods.iter().map(|period| usize::from(period.keep)).sum();
            (kept > Snapshot::OF_DIR_MAX).then_some("a schedule keeps at most 1024 snapshots")
        }
    }
}

/// When the cluster takes snapshots of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Schedule {
    /// The directory.
    pub dir: InodeId,
    /// Its path at the last snapshot.
    pub path: String,
    /// Each period, with the time at which its next snapshot is due.
    pub periods: Vec<(Period, Timestamp)>,
}

/// A snapshot to take.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSnapshot {
    pub dir: InodeId,
    pub name: String,
    pub id: u128,
    /// If it was received: when its source was taken.
    pub received: Option<Timestamp>,
    pub silent: Vec<String>,
}

/// What a client changes. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotUpdate {
    Create(NewSnapshot),
    /// Removes a snapshot that the caller has taken.
    Remove {
        dir: InodeId,
        number: u32,
    },
    MarkSent {
        dir: InodeId,
        number: u32,
        since: Option<u32>,
    },
    /// Removes any snapshot that is not held.
    ForceRemove(u32),
    Hold(u32, bool),
    /// No periods end the schedule.
    Schedule(InodeId, Vec<Period>),
    /// Takes a snapshot, and begins the session's rebuild of its directory. `WouldBlock` during another one.
    BeginRebuild(NewSnapshot),
    /// Takes a snapshot, and ends the rebuild. `WouldBlock` if another session has changed the tree.
    FinishRebuild(NewSnapshot),
    /// Gives the settings of a `removed` directory of a snapshot to the directory that has its path now, as
    /// far as that has none.
    Inherit {
        dir: InodeId,
        number: u32,
        removed: InodeId,
    },
    /// Changes the end of a mirror that this directory is.
    Mirror(InodeId, MirrorStep),
}

impl SnapshotUpdate {
    /// About how many bytes it takes in the log.
    pub(super) const fn weight(&self) -> usize {
        match self {
            Self::Create(new) | Self::BeginRebuild(new) | Self::FinishRebuild(new) => {
                new.name.len() + copies::len_of_labels(new.silent.as_slice())
            }
            Self::Mirror(_, step) => step.weight(),
            Self::Schedule(_, periods) => size_of_val(periods.as_slice()),
            Self::Remove { .. }
            | Self::MarkSent { .. }
            | Self::ForceRemove(_)
            | Self::Hold(..)
            | Self::Inherit { .. } => 0,
        }
    }
}

/// What the leader does. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotStep {
    /// Tells some inodes of an older format level their names.
    Name,
    /// Frees some records of removed snapshots.
    Sweep,
    /// Takes the snapshot that was `due`, and removes those that the period no longer keeps.
    Take { new: Box<NewSnapshot>, period_secs: u32, due: Timestamp, next: Timestamp },
    /// Enters these old extents into the index of staged extents.
    ListStaged(Vec<OldPlace>),
    /// Lets old extents refer to `block`. Each piece is a whole extent, and comes with its era.
    Swap { block: BlockRef, pieces: Vec<(u32, SwapPiece)> },
}

/// Names an extent that only snapshots have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldPlace {
    pub file: InodeId,
    pub era: u32,
    /// The first byte of the file after the extent.
    pub end: u64,
}

/// Which snapshots to list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Which {
    /// All for root, and their own for other users.
    All,
    Of(InodeId),
    /// Those that contain this directory.
    Showing(InodeId),
    Number(u32),
}

/// Something that may differ between two snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Touch {
    Inode(InodeId),
    Name(InodeId, Name),
}

/// A page of differences, and the cursor of the next page.
pub type Touches = (Vec<Touch>, Option<Bytes>);

/// A round in which the mounts store their writes. It travels between the leader and whoever takes the
/// snapshot, so a new leader continues it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flush {
    /// Drawn at random.
    pub round: u64,
    /// How often the leader has waited.
    pub wait_count: u32,
    /// The sessions that have not answered, with their labels.
    pub waiting: BTreeMap<SessionId, String>,
    /// The sessions that will not confirm.
    pub failed: BTreeMap<SessionId, String>,
}

impl Flush {
    /// The label of a mount begins so. A session that has declared no kind counts as a mount by that.
    pub const MOUNT: &str = "mount at ";
    /// Most entries of [`Snapshot::silent`].
    pub const SILENT_MAX: usize = 16;
    /// Most bytes of such an entry.
    pub const LABEL_LEN_MAX: usize = 160;
    /// Half a minute. The session of a dead mount ends earlier.
    const WAITS_MAX: u32 = 60;

    #[must_use]
    pub fn is_over(&self) -> bool {
        self.wait_count >= Self::WAITS_MAX || (self.wait_count > 0 && self.waiting.is_empty())
    }

    /// The value for [`Snapshot::silent`].
    #[must_use]
    pub fn silent(&self) -> Vec<String> {
        let all = self.waiting.iter().chain(&self.failed);
        let mut all: Vec<_> =
            all.map(|(id, label)| format!("session {id} {label}").trim_end().to_owned()).collect();
        if all.len() > Self::SILENT_MAX {
            let more = all.split_off(Self::SILENT_MAX - 1).len();
            all.push(format!("{more} more"));
        }
        all
    }
}
