//! [`ClientError`]: why a call of the library failed.
//!
//! Holds: each error has an errno for the mount, and a text that says what happened, where, and what to do
//! next.
//! Not here: retries. The library returns an error only after it has tried everything it can.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::types::{BlockId, FsError, NodeAddress, NodeId, RetryClass, SessionId};
use crate::wire::rights::Denial;
use crate::wire::{Applied, RpcError};

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The namespace refused the call: a definite answer.
    #[error("{0}")]
    Fs(#[from] FsError),
    /// No server answered before the deadline, or a server gave an error that another attempt would not
    /// change.
    #[error("{last} (tried {attempts} times in {after:.1?}{})", match .applied {
        Applied::No => "; nothing was changed",
        Applied::Maybe => "; the call may have taken effect: check before you repeat it",
    })]
    Rpc {
        /// The error of the last attempt.
        last: Box<RpcError>,
        /// How often the request was sent.
        attempts: u32,
        /// Time since the call began.
        after: Duration,
        /// Whether the request may have taken effect.
        applied: Applied,
    },
    /// The session of this call or handle is over. The next call opens a new one.
    #[error(
        "session {session} has expired: open its files again (what they had not flushed is lost); new calls use a new session"
    )]
    SessionExpired {
        /// Which session.
        session: SessionId,
        /// Whether the call may have taken effect before the session ended.
        applied: Applied,
    },
    /// The client was closed.
    #[error("this client was closed: connect again")]
    Closed,
    /// No address was given, or none can be used.
    #[error("no metadata server address: name at least one, for instance --cluster meta-1:7000,meta-2:7000")]
    NoServers,
    /// A block could not be made durable on as many replicas as the write rule asks.
    #[error(
        "no group of data servers stored the block within {after:.1?} ({last}): the file was not changed; see `pohmelfs status` for servers that are down or full"
    )]
    NotDurable {
        /// Time since the upload began.
        after: Duration,
        /// The last failure.
        last: String,
    },
    /// An update of an open file has no answer yet; later updates wait for it.
    #[error(
        "no metadata server confirmed the write within {after:.1?}: the data is kept in memory; flush again once `pohmelfs status` shows a leader"
    )]
    Unsettled {
        /// How long the call waited.
        after: Duration,
    },
    /// The client has given up on a change. The change may have taken effect already; if it has not, it never
    /// will. There are two causes. Either a change of an open file got no answer in time. Or the answer to a
    /// change of the root directory's attributes was lost, and the next attempt was denied.
    #[error(
        "after {after:.1?}, the outcome of the change is still unknown: it has taken effect or never will; check, and repeat it if needed, once `pohmelfs status` shows a leader"
    )]
    GivenUp {
        /// How long the call waited.
        after: Duration,
    },
    /// No replica of a block could be read.
    #[error(
        "block {block} cannot be read from any of its servers ({}): bring one of them back, or restore the file; `pohmelfs check --deep` lists what else is affected",
        list(.tried)
    )]
    BlockLost {
        /// Which block.
        block: BlockId,
        /// Each server that was asked, and its answer.
        tried: Vec<(NodeId, NodeAddress, String)>,
    },
    /// Reading the local source or writing the local target failed.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The path is not valid.
    #[error("{0}")]
    BadName(#[from] crate::types::NameError),
    /// The answer of a server does not fit the request.
    #[error("unexpected answer ({0}): this is a defect or a mix of versions; please report it")]
    Protocol(String),
    /// An error with the path it is about.
    #[error("{}: {source}", path.display())]
    At {
        /// The path.
        path: PathBuf,
        /// The error that occurred at this path.
        source: Box<ClientError>,
    },
    /// A transfer failed partway, and some of its changes remain.
    #[error("{source}; {left}")]
    Partial {
        /// What was changed, and what to do about it.
        left: String,
        /// What failed.
        source: Box<ClientError>,
    },
}

/// A seal has refused a change. The namespace says EPERM, because it has no EROFS.
#[derive(Debug, thiserror::Error)]
enum Sealed {
    #[error("read-only file system (EROFS): {0}; see `pohmelfs versioning list`")]
    Bucket(String),
    #[error("read-only file system (EROFS): {0}; see `pohmelfs mirror status`")]
    Mirror(String),
}

fn list(tried: &[(NodeId, NodeAddress, String)]) -> String {
    if tried.is_empty() {
        return "its group is not in the cluster map".into();
    }
    let each: Vec<String> =
        tried.iter().map(|(node, address, said)| format!("node {node} at {address}: {said}")).collect();
    each.join("; ")
}

impl ClientError {
    pub(crate) fn sealed(reason: String) -> Self {
        io::Error::new(io::ErrorKind::ReadOnlyFilesystem, Sealed::Bucket(reason)).into()
    }

    pub(crate) fn sealed_by_mirror(reason: String) -> Self {
        io::Error::new(io::ErrorKind::ReadOnlyFilesystem, Sealed::Mirror(reason)).into()
    }

    fn seal(&self) -> Option<&Sealed> {
        match self {
            Self::Io(e) => e.get_ref()?.downcast_ref(),
            Self::At { source, .. } | Self::Partial { source, .. } => source.seal(),
            _ => None,
        }
    }

    /// True if the call would have changed a bucket that keeps versions, or a sealed end of a mirror.
    #[must_use]
    #[macros::internal]
    pub fn is_sealed(&self) -> bool {
        self.seal().is_some()
    }

    /// True if the call would have changed a sealed end of a mirror.
    #[must_use]
    #[macros::internal]
    pub fn is_sealed_by_mirror(&self) -> bool {
        matches!(self.seal(), Some(Sealed::Mirror(_)))
    }

    /// The same error with the path it is about. A path that the error already has stays.
    #[must_use]
    pub fn at(self, path: impl AsRef<Path>) -> Self {
        match self {
            Self::At { .. } => self,
            other => Self::At { path: path.as_ref().to_owned(), source: Box::new(other) },
        }
    }

    /// The definite answer of the namespace, if the error is one.
    #[must_use]
    pub fn fs(&self) -> Option<FsError> {
        match self {
            Self::Fs(e) => Some(*e),
            Self::Io(_) if self.is_sealed() => Some(FsError::NotOwner),
            Self::BadName(crate::types::NameError::TooLong(_)) => Some(FsError::NameTooLong),
            Self::BadName(_) => Some(FsError::Invalid),
            Self::At { source, .. } | Self::Partial { source, .. } => source.fs(),
            _ => None,
        }
    }

    /// The Linux errno for this error.
    #[must_use]
    pub fn errno(&self) -> i32 {
        const EIO: i32 = 5;
        const EROFS: i32 = 30;
        const ETIMEDOUT: i32 = 110;
        const ENOTCONN: i32 = 107;
        const EOPNOTSUPP: i32 = 95;
        match self {
            Self::Rpc { last, .. } if matches!(**last, RpcError::Refused { .. }) => EIO,
            Self::Rpc { last, .. } if matches!(**last, RpcError::LevelTooLow { .. }) => EOPNOTSUPP,
            Self::Rpc { last, .. } if last.denial() == Some(Denial::ReadOnly) => EROFS,
            Self::Rpc { last, .. } if last.is_about_key() || last.is_barred() => {
                rustix::io::Errno::ACCESS.raw_os_error()
            }
            Self::Rpc { .. } | Self::Unsettled { .. } | Self::GivenUp { .. } => ETIMEDOUT,
            Self::Closed | Self::NoServers => ENOTCONN,
            Self::Io(_) if self.is_sealed() => EROFS,
            Self::Io(e) if e.kind() == io::ErrorKind::InvalidInput => FsError::Invalid.errno(),
            Self::Io(e) => e.raw_os_error().unwrap_or(EIO),
            Self::At { source, .. } | Self::Partial { source, .. } => source.errno(),
            other => other.fs().map_or(EIO, FsError::errno),
        }
    }

    /// The kind that `std::fs` would report.
    #[must_use]
    pub fn kind(&self) -> io::ErrorKind {
        match self {
            Self::Io(e) => e.kind(),
            Self::At { source, .. } | Self::Partial { source, .. } => source.kind(),
            // These errors have the errno EAGAIN, which asynchronous code would mistake for a socket that is
            // not ready.
            Self::Fs(FsError::Restoring | FsError::TooManyInFlight) => io::ErrorKind::ResourceBusy,
            other => io::Error::from_raw_os_error(other.errno()).kind(),
        }
    }

    /// True if the namespace answered that the file or name does not exist.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        self.fs() == Some(FsError::NotFound)
    }

    /// True if the servers have refused the request itself, for example as too long or malformed. Nothing was
    /// changed.
    #[must_use]
    pub fn is_refusal(&self) -> bool {
        match self {
            Self::Rpc { last, .. } => last.is_refusal(),
            Self::At { source, .. } | Self::Partial { source, .. } => source.is_refusal(),
            _ => false,
        }
    }

    /// True if the servers or a quota are full.
    #[must_use]
    #[macros::internal]
    pub fn is_lack_of_room(&self) -> bool {
        matches!(self.fs(), Some(FsError::NoSpace | FsError::Quota))
    }

    /// True if the servers refuse this client's key, or if the key lacks the right to make the call.
    #[must_use]
    pub fn is_about_key(&self) -> bool {
        match self {
            Self::Rpc { last, .. } => last.is_about_key(),
            Self::At { source, .. } | Self::Partial { source, .. } => source.is_about_key(),
            _ => false,
        }
    }

    /// True if the call may succeed once servers are back or can be reached again.
    #[must_use]
    #[macros::internal]
    pub fn is_outage(&self) -> bool {
        match self {
            // In another network, a login page or another cluster may answer at the servers' addresses.
            Self::Rpc { last, .. } => {
                (last.retry() != RetryClass::Never || last.is_by_stranger()) && !last.is_about_key()
            }
            Self::Fs(error) => error.retry() != RetryClass::Never,
            Self::SessionExpired { .. }
            | Self::NotDurable { .. }
            | Self::Unsettled { .. }
            | Self::GivenUp { .. }
            | Self::BlockLost { .. } => true,
            Self::At { source, .. } | Self::Partial { source, .. } => source.is_outage(),
            _ => false,
        }
    }

    /// True if the namespace answered that the name exists already.
    #[must_use]
    pub fn is_exists(&self) -> bool {
        self.fs() == Some(FsError::Exists)
    }
}

/// Keeps kind and message. [`io::Error::downcast`] gives the [`ClientError`] back.
impl From<ClientError> for io::Error {
    fn from(error: ClientError) -> Self {
        Self::new(error.kind(), error)
    }
}

/// Adds a path to the error of a result.
pub(crate) trait At<T> {
    /// The same result, with `path` added to its error.
    fn at(self, path: impl AsRef<Path>) -> Result<T, ClientError>;
}

impl<T> At<T> for Result<T, ClientError> {
    fn at(self, path: impl AsRef<Path>) -> Self {
        self.map_err(|e| e.at(path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_keeps_its_errno_and_first_path_on_the_way_up() {
        let e = ClientError::from(FsError::NotFound).at("/a/b").at("/a");
        assert_eq!(e.errno(), 2);
        assert!(e.is_not_found());
        assert!(e.to_string().starts_with("/a/b: "), "{e}");
    }

    #[test]
    fn an_error_says_that_the_outcome_is_unknown() {
        let last = Box::new(RpcError::NoLeader);
        let e =
            ClientError::Rpc { last, attempts: 3, after: Duration::from_secs(30), applied: Applied::Maybe };
        assert!(e.to_string().contains("may have taken effect"), "{e}");
        assert_eq!(e.errno(), 110);
    }
}
