//! The inodes and names that an update may change, as far as the update itself shows.
//!
//! Before the leader proposes an update, it recalls the leases that other clients have on the touched records
//! (`meta::recalls`). The client that sends the update stops using its own copies of these records until the
//! reply has arrived (`client::records`).
//!
//! Holds: if an update changes records of an inode, [`Touched`] lists the inode or one of its names. The only
//! exception is an inode that the update itself makes.

use std::collections::BTreeSet;

use super::lookup::hash_rule;
use super::txn::Stop;
use super::{View, ViewError, dentry};
use crate::types::{InodeId, Name, Update};

/// Inodes and names that an update may change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Touched {
    /// Inodes whose attributes, extended attributes or extents may change.
    pub inodes: Vec<InodeId>,
    /// Names that may change, each with its directory. The size, times and link count of that directory
    /// change too.
    pub names: Vec<(InodeId, Name)>,
    /// True if the inodes that the names lead to may change, too.
    pub targets: bool,
}

impl Touched {
    /// The inodes and names that `update` may change.
    #[must_use]
    pub fn by(update: &Update) -> Self {
        let (names, targets) = match update {
            Update::Make(make) | Update::MakeClaimed { make, .. } => {
                (vec![(make.parent, make.name.clone())], false)
            }
            // Only the inodes that the owner takes count. A batch changes owned inodes, and nobody has a
            // lease on those.
            Update::Owner(update) => return Self { inodes: update.taken().to_vec(), ..Self::default() },
            Update::Accessed(reads) => {
                return Self { inodes: reads.iter().map(|read| read.inode).collect(), ..Self::default() };
            }
            Update::Resend(resend) => {
                let (mut inodes, mut names) = (BTreeSet::new(), BTreeSet::new());
                for touched in resend.updates().map(|update| Self::by(&update)) {
                    inodes.extend(touched.inodes);
                    names.extend(touched.names);
                }
                return Self {
                    targets: !names.is_empty(),
                    inodes: Vec::from_iter(inodes),
                    names: Vec::from_iter(names),
                };
            }
            Update::Link(link) => (vec![(link.parent, link.name.clone())], false),
            Update::Unlink(unlink) => (vec![(unlink.parent, unlink.name.clone())], true),
            Update::UnlinkMany(unlinks) => {
                (unlinks.iter().map(|unlink| (unlink.parent, unlink.name.clone())).collect(), true)
            }
            Update::Rename(rename) | Update::RenameWithWhiteout(rename) => {
                let from = (rename.from_parent, rename.from_name.clone());
                (vec![from, (rename.to_parent, rename.to_name.clone())], true)
            }
            Update::SetAttrs(_)
            | Update::SetXattr(_)
            | Update::RemoveXattr(_)
            | Update::Publish(_)
            | Update::Range(_)
            | Update::Clone(_)
            | Update::Replace(_)
            | Update::Claim { .. }
            | Update::MakeUnnamed(_)
            | Update::OpenSession(_)
            | Update::CloseSession
            | Update::Lock(_)
            | Update::Unlock(_)
            | Update::CancelLock(_)
            | Update::SetLabel(_) => (Vec::new(), false),
        };
        Self { inodes: update.subject().into_iter().collect(), names, targets }
    }

    /// The inodes that the names lead to now, if they may change.
    ///
    /// # Errors
    /// When the view cannot be read.
    pub fn find_targets(&self, view: &dyn View) -> Result<Vec<InodeId>, ViewError> {
        if !self.targets {
            return Ok(Vec::new());
        }
        let rule = match hash_rule(view) {
            Ok(rule) => rule,
            // The cluster is not founded yet, so no name exists.
            Err(Stop::Fs(_)) => return Ok(Vec::new()),
            Err(Stop::View(e)) => return Err(e),
        };
        let mut targets = Vec::new();
        for (parent, name) in &self.names {
            targets.extend(dentry::find(view, rule, *parent, name)?.map(|(_, entry)| entry.inode));
        }
        Ok(targets)
    }
}
