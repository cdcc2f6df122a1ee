//! This client's updates in flight, and which cached answers they may invalidate.

use std::collections::HashMap;
use std::sync::Arc;

use super::own_publishes::PublishedWrite;
use super::shared_names::SharedNames;
use crate::namespace::{Footprint, Partial, Touched};
use crate::types::{Cookie, FsResult, InodeId, Payload, Query, QueryReply, Update};

/// What one update touches.
#[derive(Debug, Default)]
pub(super) struct Touching {
    /// Inodes whose own records may change.
    pub(super) inodes: Vec<InodeId>,
    /// The slots (directory and cookie) of the dentries that may change.
    pub(super) slots: Vec<(InodeId, Cookie)>,
    /// Queries that are sent along with the update. The leader answers them after applying the update, so
    /// that its reply contains the new records.
    pub(super) then: Vec<Query>,
    /// True if only the attributes of `inodes` change, so that their extents stay valid.
    pub(super) only_attrs: bool,
    /// True if only the access times of `inodes` change. No lease covers those, so all records stay in use.
    pub(super) only_access_times: bool,
    /// Set for a buffered publish, which follows the rules of `own_publishes`.
    pub(super) written: Option<Arc<PublishedWrite>>,
}

impl Touching {
    /// Works out what `update` touches. Returns `None` in three cases:
    ///
    /// - The update touches no record.
    /// - This client does not know the slot of a name in the update.
    /// - The update may have too many names for a reply to contain their records (`UnlinkMany`, `Resend`).
    pub(super) fn by(update: &Update, part: &Partial, shared: &SharedNames) -> Option<Self> {
        let touched = Touched::by(update);
        if touched == Touched::default() {
            return None;
        }
        let mut touching = Self {
            inodes: touched.inodes.clone(),
            only_attrs: matches!(update, Update::Claim { .. } | Update::ClaimRanges(..)),
            written: PublishedWrite::by(update, part),
            ..Self::default()
        };
        match update.describe().payload {
            Payload::Unlinks(_) | Payload::Deletion(_) | Payload::Resend(_) => return None,
            // The reply to this update contains the new attributes anyway, so `then` needs no query.
            Payload::Reads(_) => return Some(Self { only_access_times: true, ..touching }),
            // When a holder takes inodes, it fetches their records with a separate request.
            Payload::Delegation(_) if touched.names.is_empty() => return Some(touching),
            Payload::Delegation(_)
            | Payload::Plain(_)
            | Payload::Extents(_)
            | Payload::Object(_)
            | Payload::Sessions(_) => {}
        }
        for (dir, name) in touched.names {
            touching.slots.push(part.slot(dir, &name)?);
            if touched.targets {
                // If the name leads to another inode by now, the leader recalls that one.
                let last_seen = || shared.file(dir, &name).map(|(file, _)| file);
                touching.inodes.extend(part.target(dir, &name).unwrap_or_else(last_seen));
            }
            touching.then.push(Query::Here { start: dir, names: vec![name] });
        }
        let others = touched.inodes.iter().map(|inode| Query::Here { start: *inode, names: Vec::new() });
        touching.then.extend(others);
        Some(touching)
    }

    /// Inodes whose cached records may be untrue while the update is in flight.
    pub(super) fn doubted(&self) -> &[InodeId] {
        if self.only_access_times { &[] } else { &self.inodes }
    }

    /// Inodes whose cached records this client invalidates itself, so the leader need not send it a recall.
    pub(super) fn own(&self) -> Vec<InodeId> {
        self.inodes.iter().copied().chain(self.slots.iter().map(|(dir, _)| *dir)).collect()
    }
}

/// All updates of this client that are on their way.
#[derive(Debug, Default)]
pub(super) struct OwnUpdates {
    inodes: HashMap<InodeId, u32>,
    slots: HashMap<InodeId, Vec<Cookie>>,
}

impl OwnUpdates {
    pub(super) fn begin(&mut self, touching: &Touching) {
        for inode in touching.doubted() {
            *self.inodes.entry(*inode).or_default() += 1;
        }
        for (dir, slot) in &touching.slots {
            self.slots.entry(*dir).or_default().push(*slot);
        }
    }

    pub(super) fn end(&mut self, touching: &Touching) {
        for inode in touching.doubted() {
            if let Some(count) = self.inodes.get_mut(inode) {
                *count -= 1;
                if *count == 0 {
                    self.inodes.remove(inode);
                }
            }
        }
        for (dir, slot) in &touching.slots {
            if let Some(slots) = self.slots.get_mut(dir) {
                if let Some(at) = slots.iter().position(|other| other == slot) {
                    slots.swap_remove(at);
                }
                if slots.is_empty() {
                    self.slots.remove(dir);
                }
            }
        }
    }

    /// True if an update in flight may change any record of an inode.
    pub(super) fn touch(&self, inode: InodeId) -> bool {
        self.inodes.contains_key(&inode)
    }

    /// True if an update in flight may change a name in a directory.
    pub(super) fn touch_names(&self, dir: InodeId) -> bool {
        self.slots.contains_key(&dir)
    }

    /// True if an update in flight may make an answer untrue.
    pub(super) fn are_in_the_way(
        &self,
        query: &Query,
        footprint: &Footprint,
        reply: &FsResult<QueryReply>,
    ) -> bool {
        if self.inodes.is_empty() && self.slots.is_empty() {
            return false;
        }
        let changes_slot = |(dir, slot): &(InodeId, Cookie)| {
            self.touch(*dir) || self.slots.get(dir).is_some_and(|slots| slots.contains(slot))
        };
        let shown = if matches!(query, Query::Permissions { .. }) { None } else { reply.as_ref().ok() };
        footprint.inodes.iter().any(|inode| self.touch(*inode))
            || footprint.slots.iter().any(changes_slot)
            || footprint.listed.iter().any(|dir| self.touch(*dir) || self.touch_names(*dir))
            // The reply may show the size and times of a directory. These change when a name in the directory
            // changes.
            || shown.is_some_and(|reply| reply.attrs().iter().any(|attr| self.touch_names(attr.inode)))
    }
}
