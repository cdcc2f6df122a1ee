//! Decides whether a client gets a lease.
//!
//! A client gets none while another client's update touches the inode, because the record is about to change.
//! It gets none for a moment after a recall, so that a busy writer does not wait for a recall each time. And
//! it gets none while it leaves too many evictions from a full table unconfirmed.
//!
//! A *firm* lease is given right after a recall too: its client needs it for the pages in its kernel.
//! A lease on the permissions of a directory is given even while names in that directory change.

use super::{EVICTIONS_MAX, LeaseTable};
use crate::runtime::Instant;
use crate::types::InodeId;
use crate::work_division::Range;

impl LeaseTable {
    /// Gives a client leases on the records of `inodes`. Returns the inodes for which the lease is refused.
    pub(in crate::coherence::leases) fn grant(
        &mut self,
        client: u64,
        inodes: impl IntoIterator<Item = InodeId>,
        now: Instant,
    ) -> Vec<InodeId> {
        self.grant_unless(client, inodes, |table, inode| table.is_cooling(inode, client, now))
    }

    /// As [`LeaseTable::grant`], but even right after a recall.
    pub(in crate::coherence::leases) fn grant_firmly(
        &mut self,
        client: u64,
        inodes: impl IntoIterator<Item = InodeId>,
    ) -> Vec<InodeId> {
        self.grant_unless(client, inodes, |_, _| false)
    }

    fn grant_unless(
        &mut self,
        client: u64,
        inodes: impl IntoIterator<Item = InodeId>,
        is_cooling: impl Fn(&Self, InodeId) -> bool,
    ) -> Vec<InodeId> {
        let mut refused = Vec::new();
        // A client that confirms no evictions must not make the table grow without a bound.
        let may_grow = self.holders.get(&client).is_some_and(|holder| {
            holder.recalls.len() < EVICTIONS_MAX || self.has_room() || !self.grants.exceeds_share(client)
        });
        for inode in inodes {
            let is_cooling = is_cooling(self, inode);
            let is_changing = self.marked.get(&inode).is_some_and(|marked| !marked.is_only_by(client));
            // A client keeps a lease that it has. If another client had updated the inode, the lease would
            // have been recalled.
            if may_grow && !is_cooling && !is_changing {
                self.grants.add(client, Range::of(inode));
            } else if !self.grants.has(client, inode) {
                refused.push(inode);
            }
        }
        refused
    }

    /// As [`LeaseTable::grant`], for leases on permissions alone.
    pub(in crate::coherence::leases) fn grant_permissions(
        &mut self,
        client: u64,
        inodes: impl IntoIterator<Item = InodeId>,
    ) -> Vec<InodeId> {
        let may_grow = self.holders.get(&client).is_some_and(|holder| holder.recalls.len() < EVICTIONS_MAX);
        let (granted, refused): (Vec<_>, _) = inodes.into_iter().partition(|inode| {
            may_grow && self.marked.get(inode).is_none_or(|marked| marked.whole_count == 0)
        });
        granted.into_iter().for_each(|inode| self.permissions.add(client, Range::of(inode)));
        refused
    }

    pub(in crate::coherence::leases) fn skip_cooling(&mut self, inodes: &[InodeId]) {
        for inode in inodes {
            self.cooling.remove(inode);
        }
    }

    fn is_cooling(&self, inode: InodeId, client: u64, now: Instant) -> bool {
        let lasts = |until: &Instant| *until > now;
        self.cooling.get(&inode).is_some_and(lasts)
            && (!self.name_changers.get(&(inode, client)).is_some_and(lasts)
                || self.permissions.has(client, inode))
    }
}
