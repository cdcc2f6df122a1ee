//! The write set of an update: the inodes and names that it may change, as far as the update itself shows.
//!
//! Before the leader proposes an update, it recalls the leases that other clients have on the touched records
//! (`meta/coherence`). The client that sends the update stops using its own copies of these records until the
//! reply has arrived (`client/coherence`). Neither happens for a report of access times.
//!
//! Holds: if an update changes records of an inode, [`Touched`] lists the inode or one of its names. The
//! exceptions are inodes that the update itself makes, and the delegated inodes and ended claims of a batch.
//! `audit` checks this in all tests.

pub(super) mod audit;

use std::collections::BTreeSet;

use super::inodes::lookup::hash_rule;
use super::txn::for_caller;
use super::{View, ViewError, dentry};
use crate::types::{Description, InodeId, Name, Payload, Update};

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
    #[deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
    pub fn by(update: &Update) -> Self {
        let Description { reach, payload, .. } = update.describe();
        let mut inodes = Vec::from_iter(update.subject());
        let mut names =
            Vec::from_iter(reach.names.into_iter().flatten().map(|(dir, name)| (dir, name.clone())));
        let mut targets = reach.targets;
        match payload {
            Payload::Plain(_) | Payload::Sessions(_) | Payload::Extents(_) | Payload::Object(_) => {}
            Payload::Deletion(delete) => {
                names.extend(delete.seen.names.iter().map(|seen| (seen.parent, seen.name.clone())));
                targets = true;
            }
            Payload::Unlinks(unlinks) => {
                names.extend(unlinks.iter().map(|unlink| (unlink.parent, unlink.name.clone())));
                targets = true;
            }
            Payload::Reads(reads) => inodes.extend(reads.iter().map(|read| read.inode)),
            // Only the inodes that the holder takes count. A batch changes delegated inodes, and nobody has a
            // lease on those.
            Payload::Delegation(update) => inodes.extend(update.taken()),
            Payload::Resend(resend) => {
                let each = Vec::from_iter(resend.updates().map(|update| Self::by(&update)));
                inodes.extend(BTreeSet::from_iter(each.iter().flat_map(|touched| &touched.inodes)));
                names.extend(BTreeSet::from_iter(each.into_iter().flat_map(|touched| touched.names)));
                targets = !names.is_empty();
            }
        }
        Self { inodes, names, targets }
    }

    /// The inodes that the names lead to now, if they may change.
    ///
    /// # Errors
    /// When the view cannot be read.
    pub fn find_targets(&self, view: &dyn View) -> Result<Vec<InodeId>, ViewError> {
        if !self.targets {
            return Ok(Vec::new());
        }
        // Until the cluster is founded, no name exists.
        let Ok(rule) = for_caller(hash_rule(view))? else { return Ok(Vec::new()) };
        let mut targets = Vec::new();
        for (parent, name) in &self.names {
            targets.extend(dentry::find(view, rule, *parent, name)?.map(|(_, entry)| entry.inode));
        }
        Ok(targets)
    }
}
