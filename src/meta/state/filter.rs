//! Bloom filters (B. H. Bloom, 1970) of the keys of one page, and of a whole table.
//!
//! Most commands ask for absent keys, such as the name that a create is about to take, and a key that exists
//! is absent from most runs of its partition. The filters answer for these without a page.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

/// Bits for each key. With the 70 keys of a usual page, one in thirty absent keys passes.
const PROBES: u32 = 4;
pub(super) const FILTER_LEN: usize = 64;
/// Keys for each block of a [`TableFilter`]. Fewer than one in a hundred absent keys pass.
const BLOCK_KEYS: usize = 40;

/// 512 bits. They are bytes, because the codec would lengthen numbers.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Filter([[u8; 32]; 2]);

/// The hash of a key.
#[derive(Clone, Copy)]
pub(super) struct KeyHash(u64);

impl KeyHash {
    pub(super) fn of(key: &[u8]) -> Self {
        Self(xxh3_64(key))
    }

    /// Eight bits that the filter does not use.
    pub(super) const fn mark(self) -> u8 {
        self.0.to_be_bytes()[0]
    }

    /// One of `count` blocks, chosen by bits that the filter in the block does not use.
    const fn block(self, count: usize) -> usize {
        (self.0 >> 40) as usize % count
    }

    /// False if the filter with these bytes lacks the key.
    pub(super) fn passes(self, filter: &[u8]) -> bool {
        self.bits().all(|(byte, mask)| filter[byte] & mask != 0)
    }

    /// The bits of the key, each as the index of a byte and a mask.
    fn bits(self) -> impl Iterator<Item = (usize, u8)> {
        (0..PROBES).map(move |i| self.0 >> (9 * i)).map(|bits| (((bits >> 3) & 63) as usize, 1 << (bits & 7)))
    }
}

impl Filter {
    pub(super) fn of<'a>(keys: impl Iterator<Item = &'a [u8]>) -> Self {
        let mut filter = Self::default();
        keys.for_each(|key| filter.add(KeyHash::of(key)));
        filter
    }

    fn add(&mut self, probe: KeyHash) {
        probe.bits().for_each(|(byte, mask)| self.0.as_flattened_mut()[byte] |= mask);
    }

    pub(super) fn bytes(&self) -> &[u8] {
        self.0.as_flattened()
    }
}

/// Bounds the memory of all [`TableFilter`]s.
pub(super) struct FilterBudget {
    bytes_max: u64,
    bytes: AtomicU64,
}

impl FilterBudget {
    pub(super) const fn new(bytes_max: u64) -> Self {
        Self { bytes_max, bytes: AtomicU64::new(0) }
    }

    pub(super) fn used_bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }
}

/// A blocked Bloom filter of all keys of a table, deleted ones included. It exists only in memory.
///
/// It answers with one access to memory. The filter of a page is found only by a search of the index, and
/// with the hundred dentries of a page, it lets one in eleven absent keys pass.
pub(super) struct TableFilter {
    blocks: Vec<Filter>,
    budget: Arc<FilterBudget>,
}

impl TableFilter {
    /// `None` if the budget has no room, or if the keys are so few that the filters of the pages do as well.
    pub(super) fn of(probes: &[KeyHash], budget: &Arc<FilterBudget>) -> Option<Self> {
        if probes.len() <= BLOCK_KEYS {
            return None;
        }
        let count = probes.len().div_ceil(BLOCK_KEYS);
        let len = (count * FILTER_LEN) as u64;
        // Tables are written one at a time, so nobody takes the room between the check and the addition.
        if budget.used_bytes() + len > budget.bytes_max {
            return None;
        }
        budget.bytes.fetch_add(len, Ordering::Relaxed);
        let mut blocks: Vec<Filter> = std::iter::repeat_with(Filter::default).take(count).collect();
        for &probe in probes {
            blocks[probe.block(count)].add(probe);
        }
        Some(Self { blocks, budget: budget.clone() })
    }

    /// True if the table certainly has neither a value nor a tombstone for the key.
    pub(super) fn lacks(&self, probe: KeyHash) -> bool {
        !probe.passes(self.blocks[probe.block(self.blocks.len())].bytes())
    }
}

impl Drop for TableFilter {
    fn drop(&mut self) {
        self.budget.bytes.fetch_sub((self.blocks.len() * FILTER_LEN) as u64, Ordering::Relaxed);
    }
}
