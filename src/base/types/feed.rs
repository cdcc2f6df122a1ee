//! The feed of changes: cursors, and what readers and writers exchange with the servers (decision 0063).

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::audit::{Deed, Effect, Stamp};
use super::{Cred, FileKind, InodeId, Name, RequestId, SessionId};

/// A reader renews its mark this often.
pub const RENEW_MS: u64 = 5 * 60_000;
/// So a mark outlives its reader by at least an hour.
pub const MARK_MS: u64 = 60 * 60_000 + RENEW_MS;
/// The writer of an audit log reports its progress at least this often.
pub const REPORT_MS: u64 = 60_000;
/// The most files in one [`FeedUpdate::Closed`]: as many as a batch can write.
pub const CLOSED_MAX: usize = super::DelegationUpdate::STEPS_MAX;

/// What a client promises with the request id of its `OpenSession`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionPromise {
    Nothing = 0,
    /// It reports when it closes a watched file.
    ReportsCloses = 0xc105e,
}

impl SessionPromise {
    #[must_use]
    pub const fn encode(self) -> RequestId {
        RequestId(self as u64)
    }

    #[must_use]
    pub fn decode(id: RequestId) -> Self {
        if id == Self::ReportsCloses.encode() { Self::ReportsCloses } else { Self::Nothing }
    }
}

/// A log index, and the number of an event among those of that entry.
pub type Position = (u64, u64);

/// A position in the changes of one directory. It is valid on every metadata server, and may be kept as text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Cursor {
    /// Tells the directory's mark from earlier ones, and from those of other directories and clusters.
    pub(crate) mark: u64,
    /// The first event that was not read.
    pub(crate) next: Position,
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{:x}-{:x}", self.mark, self.next.0, self.next.1)
    }
}

/// A text is not a [`Cursor`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a cursor: give one from an earlier watch, such as 18c5e1f3a2b4d607-4f2-1")]
#[non_exhaustive]
pub struct CursorError;

impl FromStr for Cursor {
    type Err = CursorError;

    fn from_str(text: &str) -> Result<Self, CursorError> {
        match Vec::from_iter(text.splitn(3, '-').map(|part| u64::from_str_radix(part, 16)))[..] {
            [Ok(mark), Ok(index), Ok(number)] => Ok(Self { mark, next: (index, number) }),
            _ => Err(CursorError),
        }
    }
}

/// What has happened to a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ChangeKind {
    /// It was made, linked, restored, or moved into the tree.
    Created,
    /// The bytes or the size have changed, and the writer may go on.
    Modified,
    /// The writer has closed the file, or has stored it in one step. Its bytes can be read.
    Written,
    /// Attributes or extended attributes have changed.
    Changed,
    /// It has moved within the tree.
    Renamed,
    /// It has changed places with another name in the tree.
    Exchanged,
    /// It was removed, or moved out of the tree.
    Removed,
}

impl fmt::Display for ChangeKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Created => "created",
            Self::Modified => "modified",
            Self::Written => "written",
            Self::Changed => "changed",
            Self::Renamed => "renamed",
            Self::Exchanged => "exchanged",
            Self::Removed => "removed",
        })
    }
}

/// New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FeedUpdate {
    /// Marks a directory as watched, or renews its mark.
    Mark(InodeId),
    /// The session has closed these files, and reports its closes from now on.
    Closed(Vec<InodeId>),
    /// Lets a directory outlive its last object, because it is the root of a mount or of a key.
    Pin(InodeId),
    /// Like `Mark`. While it lasts, all events get their actors.
    Audit(InodeId),
    /// Tells the status how far an audit log has come.
    Logged(Box<LogProgress>),
}

/// Asks for the changes below a marked directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedQuery {
    pub cred: Cred,
    pub dir: InodeId,
    /// `None` asks only for the cursor of the present.
    pub since: Option<Cursor>,
    /// True if the server should wait a while for a change.
    pub waits: bool,
}

/// New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FeedAnswer {
    Page {
        changes: Vec<Reported>,
        next: Cursor,
        has_more: bool,
    },
    /// This server lacks events since the cursor. Another one may have them.
    Forgotten,
    /// The directory has not been marked all the time since the cursor.
    Unmarked,
    /// Holds its position. No server sends it.
    Audited {
        entries: Vec<Audited>,
        next: Cursor,
        has_more: bool,
    },
    /// Takes the place of `Page` and `Forgotten` for an audit.
    AuditPage(AuditPage),
}

/// Entries of an audit with their effects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditPage {
    /// Set if events may be missing. The entries then begin here, at the oldest event that the server has
    /// after the reader's cursor.
    pub gap: Option<Cursor>,
    pub entries: Vec<(Audited, Vec<Effect>)>,
    pub next: Cursor,
    pub has_more: bool,
    /// The position after the server's newest event, in whichever directory.
    pub newest: Position,
}

impl AuditPage {
    /// A page without entries, at `next`.
    #[must_use]
    pub const fn empty(next: Cursor) -> Self {
        Self { gap: None, entries: Vec::new(), next, has_more: false, newest: (0, 0) }
    }

    /// True if the server has events after `cursor`.
    #[must_use]
    pub fn has_events_after(&self, cursor: Cursor) -> bool {
        cursor.next < self.newest
    }
}

/// How far an audit log has come.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogProgress {
    /// The host and the path of its file.
    pub name: String,
    /// All lines before this cursor are durable.
    pub cursor: Cursor,
    /// True if its writer ends in good order.
    pub is_stopped: bool,
}

impl LogProgress {
    /// Enough for a host name and a usual path.
    pub const NAME_LEN_MAX: usize = 512;
}

/// One entry of an audit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Audited {
    pub fact: Fact,
    pub stamp: Stamp,
}

/// New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fact {
    Change(Reported),
    Deed(Deed, Cursor),
}

/// A name below the watched directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedName {
    /// The way from the watched directory to `parent`.
    pub dirs: Vec<Name>,
    pub parent: InodeId,
    pub name: Name,
}

/// One change as a reader gets it. The client's `Change` explains the fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reported {
    pub kind: ChangeKind,
    pub file: (InodeId, FileKind),
    pub at: ReportedName,
    pub from: Option<ReportedName>,
    pub replaced: Option<(InodeId, FileKind)>,
    pub lives_on: bool,
    pub moved: bool,
    pub session: SessionId,
    pub cursor: Cursor,
}
