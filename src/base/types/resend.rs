//! The changes that were left in a holder's log when its session ended, as it sends them in a later session.
//!
//! No delegation protects these changes any more, so each one says what the holder saw (decision 0031).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Attr, Cred, FileKind, InodeId, SessionId, Timestamp, Version};

/// Changes of a delegation that has ended with its session. They run in order, up to the first conflict.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resend {
    /// The session that has ended.
    pub session: SessionId,
    pub delegation: u64,
    pub changes: Vec<Resent>,
}

impl Resend {
    /// Maximum number of changes. The leader recalls the leases for all of them at once.
    pub const CHANGES_MAX: usize = 256;
}

/// One change of a [`Resend`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resent {
    pub at: Timestamp,
    pub cred: Cred,
    /// The encoded `Update`. It is kept as bytes, so that updates cannot nest without a bound.
    pub update: Bytes,
    pub expected: Expected,
}

impl Resent {
    /// Maximum number of bytes that the change takes in a message.
    pub fn weight(&self) -> usize {
        64 + 20 * self.expected.targets.len() + 5 * self.cred.groups.len() + self.update.len()
    }
}

/// What a holder found when it made a change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expected {
    /// The inode that the update names by its id. `None` accepts any version.
    pub subject: Option<(InodeId, Version)>,
    /// For each name of the update, the inode that it led to.
    pub targets: Vec<Option<(InodeId, Version)>>,
    /// The id that the new inode got.
    pub made: Option<InodeId>,
}

impl Expected {
    /// True if the update may change its subject, which has the attributes `now`.
    pub fn allows_subject(&self, now: &Attr) -> bool {
        self.subject.is_none_or(|subject| subject == (now.inode, now.version))
    }

    /// True if the update may move or remove the inode behind its name number `index`. A directory may have
    /// changed: a move keeps its names, and a removal fails unless it is empty.
    pub fn allows_target(&self, index: usize, now: &Attr) -> bool {
        self.targets.get(index).copied().flatten().is_some_and(|(inode, version)| {
            inode == now.inode && (version == now.version || now.kind == FileKind::Dir)
        })
    }
}
