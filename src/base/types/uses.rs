//! Which inodes a request names by number, and what it does with each.
//!
//! For a confined key, the client sends their tokens, and `namespace/confined_keys` judges each use.
//! Holds: no `match` here has a wildcard arm, so a new kind of request does not compile until its uses are
//! listed.
//! Not here: the uses of updates (`update_properties`).

use super::space::{Account, SpaceQuery, SpaceUpdate};
use super::{Cred, InodeId, KeyInfo, KeyUsers, Name, Query};

/// What a request does with an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Use<'r> {
    /// The request reads the attributes, and follows these names from there.
    Walk(&'r [Name]),
    /// The request needs no permission, or the namespace checks the permission.
    Checked,
    /// The request reads contents. The namespace checks no permission, because the client checked it at
    /// `open`.
    Read,
    /// The request changes contents. The namespace checks no permission, because the client checked it at
    /// `open`.
    Write,
    /// The request takes a lock, which needs the permission to read or to write.
    Lock,
}

impl Query {
    /// The inode that the query names.
    #[must_use]
    pub fn uses(&self) -> Option<(InodeId, Use<'_>)> {
        let used = match self {
            Self::Lookup { name, .. } => Use::Walk(std::slice::from_ref(name)),
            Self::Walk { names, .. } | Self::Steps { names, .. } | Self::Here { names, .. } => {
                Use::Walk(names)
            }
            Self::Permissions { name, .. } => Use::Walk(name.as_slice()),
            Self::GetAttr { .. } | Self::Parent { .. } | Self::Seal { or_below: false, .. } => Use::Walk(&[]),
            Self::Seal { or_below: true, .. } => Use::Checked,
            Self::Access { .. }
            | Self::ReadLink { .. }
            | Self::GetXattr { .. }
            | Self::ListXattr { .. }
            | Self::TestLock { .. }
            | Self::LockWaits { .. } => Use::Checked,
            Self::ReadDir { .. }
            | Self::List { .. }
            | Self::Extents { .. }
            | Self::Object(..)
            | Self::Versions(..) => Use::Read,
            Self::Cuts { .. } => Use::Write,
            Self::StatFs | Self::Map { .. } | Self::Ahead { .. } | Self::AccessKeys => return None,
        };
        self.subject().map(|inode| (inode, used))
    }

    /// As [`Query::uses`], with the many inodes of a [`Query::Ahead`].
    pub(crate) fn all_uses(&self) -> Vec<(InodeId, Use<'_>)> {
        let Self::Ahead { pages, files } = self else { return Vec::from_iter(self.uses()) };
        pages.iter().map(|(dir, ..)| dir).chain(files).map(|inode| (*inode, Use::Read)).collect()
    }
}

impl SpaceUpdate {
    /// The inodes by which a confined key is judged.
    pub(super) fn uses(&self) -> Vec<(InodeId, Use<'static>)> {
        match self {
            Self::Reserve { payer, .. } => Vec::from_iter(payer.dir.map(|dir| (dir, Use::Walk(&[])))),
            Self::Restore { below, parent: dir, .. } | Self::RestoreMarker { below, dir, .. } => {
                vec![(*below, Use::Checked), (*dir, Use::Checked)]
            }
            Self::PublishAccepted(publish) => vec![(publish.inode, Use::Write)],
            // These name no inode, or need an admin's key.
            Self::SetLimit { .. } | Self::Release(_) | Self::SetTrash { .. } | Self::Empty(_) => Vec::new(),
        }
    }
}

impl SpaceQuery {
    /// The inodes by which a confined key is judged. `None` if such a key may not ask.
    #[must_use]
    pub fn uses(&self) -> Option<Vec<(InodeId, Use<'static>)>> {
        match *self {
            Self::Payer(inode) | Self::Room(inode) => Some(vec![(inode, Use::Walk(&[]))]),
            Self::Quota(Account::Dir(dir))
            | Self::Trash { below: dir, .. }
            | Self::Removals { below: dir, .. }
            | Self::QuotasAt(dir)
            | Self::Keep(dir) => Some(vec![(dir, Use::Checked)]),
            Self::Quota(Account::User(_) | Account::Group(_)) | Self::Quotas { .. } => None,
        }
    }
}

impl KeyInfo {
    /// True if the key is bound to a directory or to users, so that it may not read every file.
    #[must_use]
    pub fn is_confined(&self) -> bool {
        self.path.is_some() || self.users != KeyUsers::Any
    }
}

impl KeyUsers {
    /// The user and the group that a squashed root counts as.
    pub const NOBODY: u32 = 65_534;

    /// Turns the credentials that a client states into those that the cluster uses. A client whose key is
    /// bound to users cannot vouch for a caller ([`Cred::vouched`]), so its callers have no capabilities.
    #[must_use]
    pub fn map(self, cred: &Cred) -> Cred {
        match self {
            Self::Any => cred.clone(),
            Self::Only { uid, gid } => Cred { uid, gid, groups: Vec::new() },
            Self::SquashRoot => {
                let squash = |id| if id == 0 || id == u32::MAX { Self::NOBODY } else { id };
                let groups = cred.groups.iter().copied().filter(|id| squash(*id) == *id).collect();
                Cred { uid: squash(cred.uid), gid: squash(cred.gid), groups }
            }
        }
    }
}
