//! Requests about claims on files. The leader answers each request with a list of claims. Each request may be
//! repeated.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::{Claim, InodeId, SessionId, Timestamp};

/// A request about at most [`Claim::BATCH_MAX`] claims. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClaimsRequest {
    /// A writer waits until other clients need files that this session has claimed. The answer lists the
    /// claims on those files.
    Watch(SessionId),
    /// A reader waits until these claims have ended. The answer lists the claims that have not ended yet.
    Recall(Vec<Claim>),
    /// A writer has published its writes and ends these claims. The answer is empty.
    End(Vec<Claim>),
}

impl ClaimsRequest {
    /// The maximum time that a request waits at the leader. A follower that forwards the request waits twice
    /// as long for the leader's answer.
    pub const WAIT_MAX: Duration = Duration::from_millis(500);
}

/// A *peek* gets the size and the time of a claimed file from its writer, while the bytes are on their way.
///
/// The leader passes the question on in its answer to [`ClaimsRequest::Watch`], as a [`Claim::peek`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Peek {
    /// A reader asks about the file under this claim.
    Ask(Claim),
    /// The writer answers this question. `None`: it has no unpublished writes under a claim.
    Tell(Claim, Option<Written>),
    /// An fsync recalls the yielded claims on this file. The answer lists them, and comes at once.
    Yielded(InodeId),
}

/// The unpublished writes to a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Written {
    /// The offset after the last written byte.
    pub end: u64,
    /// The number of bytes.
    pub len: u64,
    /// The time of the last write.
    pub at: Timestamp,
    /// True if the writes clear setuid and setgid.
    pub unprivileged: bool,
}
