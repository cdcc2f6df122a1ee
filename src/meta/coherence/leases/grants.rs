//! Which client has leases on which inodes: one entry for each client and range of inodes.
//!
//! Holds: an entry leaves only by eviction or with its client, so both tables list the same entries.
//! Not here: when a lease may be given or evicted (`table/granting`, `table/eviction`).

use std::collections::{BTreeMap, HashMap, VecDeque};

use crate::config::resources;
use crate::runtime::cache;
use crate::types::InodeId;
use crate::work_division::{Mask, Range};

/// Number of entries from which on the leader evicts, for each 2 GiB of memory. Each takes about 80 bytes.
const ENTRIES_MAX: usize = 1_000_000;
/// The limit of entries for one client, whose entries are all removed under one lock when it leaves.
const OF_CLIENT_MAX: usize = 262_144;

#[derive(Debug)]
pub(super) struct Grants {
    masks: BTreeMap<(Range, u64), Mask>,
    /// The ranges of each client, the oldest first.
    ranges: HashMap<u64, VecDeque<Range>>,
    len_max: usize,
}

impl Default for Grants {
    fn default() -> Self {
        Self::within(cache::bound(resources::scale(ENTRIES_MAX), 8))
    }
}

impl Grants {
    pub(super) fn within(len_max: usize) -> Self {
        Self { masks: BTreeMap::new(), ranges: HashMap::new(), len_max }
    }

    pub(super) fn has(&self, client: u64, inode: InodeId) -> bool {
        let (range, bit) = Range::of(inode);
        self.masks.get(&(range, client)).is_some_and(|mask| mask & bit != 0)
    }

    pub(super) fn add(&mut self, client: u64, (range, inodes): (Range, Mask)) {
        *self.masks.entry((range, client)).or_insert_with(|| {
            self.ranges.entry(client).or_default().push_back(range);
            0
        }) |= inodes;
    }

    /// Ends the leases on an inode, except that of `spared`. Returns their clients.
    pub(super) fn revoke(&mut self, inode: InodeId, spared: Option<u64>) -> Vec<u64> {
        let (range, bit) = Range::of(inode);
        let mut clients = Vec::new();
        for ((_, client), mask) in self.masks.range_mut((range, 0)..=(range, u64::MAX)) {
            if *mask & bit != 0 && Some(*client) != spared {
                *mask &= !bit;
                clients.push(*client);
            }
        }
        clients
    }

    /// The entries as a part of their bound.
    #[expect(clippy::cast_precision_loss, reason = "a ratio for people")]
    pub(super) fn fill(&self) -> f64 {
        self.masks.len() as f64 / self.len_max as f64
    }

    /// The number of a client's entries.
    pub(super) fn len_of(&self, client: u64) -> usize {
        self.ranges.get(&client).map_or(0, VecDeque::len)
    }

    /// True if a client has more than an equal share of a full table, or too much for any table.
    pub(super) fn exceeds_share(&self, client: u64) -> bool {
        let client_count = if self.masks.len() > self.len_max { self.ranges.len() } else { 1 };
        self.len_of(client) > self.len_max.div_ceil(client_count).min(OF_CLIENT_MAX)
    }

    /// True if evictions have fallen behind, because the clients that exceed their share are idle or slow.
    pub(super) fn overflows(&self) -> bool {
        self.masks.len() > self.len_max + self.len_max / 4
    }

    /// Removes the oldest entry of a client, if the client exceeds its share.
    pub(super) fn evict(&mut self, client: u64) -> Option<(Range, Mask)> {
        let is_due = self.exceeds_share(client);
        let ranges = self.ranges.get_mut(&client)?;
        if !is_due {
            return None;
        }
        if ranges.capacity() > 4 * ranges.len() {
            ranges.shrink_to_fit();
        }
        let range = ranges.pop_front()?;
        Some((range, self.masks.remove(&(range, client))?))
    }

    pub(super) fn forget(&mut self, client: u64) {
        for range in self.ranges.remove(&client).unwrap_or_default() {
            self.masks.remove(&(range, client));
        }
    }
}
