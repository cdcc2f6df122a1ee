//! Questions about snapshots, and their answers. New variants go to the end.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::mirrors::{MirrorEnd, Unstored};
use super::objects::Notes;
use super::shelves::{HistoryAnswer, HistoryQuery};
use super::snapshots::{Schedule, Snapshot, Touches, Which};
use super::{InodeId, Name, Query, QueryReply};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PastQuery {
    /// A page of the snapshots with numbers up to `upto`, the newest first.
    List { which: Which, name: Option<String>, upto: u32 },
    /// A query of the state that a snapshot shows. `skipped` is 0, or comes from [`PastAnswer::Skipped`].
    At { number: u32, query: Query, skipped: u64 },
    /// A page of what may differ between two snapshots of one directory.
    Touched { older: u32, newer: u32, after: Option<Bytes> },
    /// The paths of inodes below the directory of a snapshot. The answer may cover only the first inodes.
    Paths { number: u32, inodes: Vec<InodeId> },
    /// A page of schedules.
    Schedules { after: InodeId },
    /// The notes of an inode; none if the caller may not read it.
    Notes { number: u32, inode: InodeId },
    /// A page of the directories of a snapshot that had settings when they were removed.
    Removed { number: u32, after: InodeId },
    /// As `Touched`, below a directory that both snapshots contain. They may be of different directories.
    TouchedBelow { top: InodeId, older: u32, newer: u32, after: Option<Bytes> },
    /// As `Paths`, below a directory that the snapshot contains.
    PathsBelow { top: InodeId, number: u32, inodes: Vec<InodeId> },
    /// The ends of mirrors: all, or those whose trees contain an inode.
    Mirrors(Option<InodeId>),
    /// Who may have changes in a directory that are not stored. Only for root.
    Unstored(InodeId),
    /// A question about the histories in a snapshot, or in its part below `top`.
    History { number: u32, top: Option<InodeId>, query: HistoryQuery },
}

impl PastQuery {
    /// Most snapshots, schedules, differences or inodes that one answer looks at.
    pub const PAGE: usize = 256;
    /// Most paths of one inode. An answer also ends when it has so many.
    pub const PATHS_MAX: usize = 1024;
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PastAnswer {
    /// With the `upto` of the next page.
    List(Vec<Snapshot>, Option<u32>),
    At(QueryReply),
    /// The server has passed over many younger records, and found nothing yet.
    Skipped(u64),
    Touched(Touches),
    Paths(Vec<Vec<Vec<Name>>>),
    /// With the `after` of the next page.
    Schedules(Vec<Schedule>, Option<InodeId>),
    Notes(Notes),
    /// Each directory with its path, and the `after` of the next page.
    Removed(Vec<(InodeId, Vec<Name>)>, Option<InodeId>),
    Mirrors(Vec<MirrorEnd>),
    Unstored(Unstored),
    History(HistoryAnswer),
}
