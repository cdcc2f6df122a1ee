//! A Bloom filter (B. H. Bloom, 1970) of the keys of one page.
//!
//! Most commands ask for absent keys, such as the name that a create is about to take, and a key that exists
//! is absent from most runs of its partition. The filters answer for these without a page.

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

/// Bits for each key. With the 70 keys of a usual page, one in thirty absent keys passes.
const PROBES: u32 = 4;
pub(super) const FILTER_LEN: usize = 64;

/// 512 bits. They are bytes, because the codec would lengthen numbers.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Filter([[u8; 32]; 2]);

/// The hash of a key.
#[derive(Clone, Copy)]
pub(super) struct Probe(u64);

impl Probe {
    pub(super) fn of(key: &[u8]) -> Self {
        Self(xxh3_64(key))
    }

    /// Eight bits that the filter does not use.
    pub(super) const fn mark(self) -> u8 {
        self.0.to_be_bytes()[0]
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
        keys.flat_map(|key| Probe::of(key).bits())
            .for_each(|(byte, mask)| filter.0.as_flattened_mut()[byte] |= mask);
        filter
    }

    pub(super) fn bytes(&self) -> &[u8] {
        self.0.as_flattened()
    }
}
