//! Decides which leases leave a full table: the oldest ones (FIFO) of each client that has more than an equal
//! share.
//!
//! The leader never sees the hits in a client's cache, so it cannot evict by use. An eviction is a recall,
//! and updates wait until the client has confirmed it. A silent client loses all its leases at once.
//! Not here: the size of the table and of a share (`grants`).

use super::{CROWDED_SILENCE_MAX, EVICTIONS_MAX, LeaseTable, RECALLS_MAX, SILENCE_MAX};
use crate::runtime::Instant;

impl LeaseTable {
    /// Recalls the oldest leases of a client that exceeds its share. Call this before the client gets an
    /// answer: the recalls then cost no message, and none piles up for an idle client.
    pub(in crate::coherence::leases) fn evict(&mut self, client: u64, now: Instant) {
        let Some(holder) = self.holders.get_mut(&client) else { return };
        while holder.recalls.len() < EVICTIONS_MAX
            && let Some((range, inodes)) =
                self.grants.evict(client).or_else(|| self.permissions.evict(client))
        {
            let last = range.inodes(inodes).fold(None, |_, inode| holder.recall(client, inode, now));
            if let Some(wait) = last {
                self.evicted.entry(range).or_default().push((inodes, wait));
            }
        }
    }

    /// Forgets a client that was silent for long or has missed too many recalls, once its leases have ended.
    /// Such a client begins anew when it comes back. False if the client stays.
    pub(in crate::coherence::leases) fn forget_if_silent(&mut self, client: u64, now: Instant) -> bool {
        let crowds = self.grants.overflows() && self.grants.exceeds_share(client);
        let silence_max = if crowds { CROWDED_SILENCE_MAX } else { SILENCE_MAX };
        let is_gone = self.holders.get(&client).is_some_and(|holder| {
            let is_silent = now.saturating_duration_since(holder.heard) > silence_max;
            holder.until <= now && (is_silent || holder.recalls.len() > RECALLS_MAX)
        });
        if is_gone {
            self.holders.remove(&client);
            self.grants.forget(client);
            self.permissions.forget(client);
        }
        is_gone
    }
}
