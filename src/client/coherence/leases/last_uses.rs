//! When queries have last used the cached records, which decides what a full cache evicts.
//!
//! Holds: only speed depends on this file. Records share stamps by a hash, so an unused one may stay longer.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::namespace::{Footprint, Partial};
use crate::types::{Cookie, InodeId};

/// There is one stamp for this many bytes of the cache.
const LEN_PER_STAMP: usize = 256;

/// Empty until the cache is half full, so that most clients pay nothing.
#[derive(Debug, Default)]
pub(super) struct LastUses(Box<[AtomicU64]>);

impl LastUses {
    /// Notes that a query has read records of `part`.
    pub(super) fn note(&self, part: &Partial, footprint: &Footprint) {
        let inodes = footprint.inodes.iter().map_while(|inode| self.stamp(*inode, None));
        let slots = footprint.slots.iter().map_while(|(dir, slot)| self.stamp(*dir, Some(*slot)));
        // Compare first: a store by every query would bounce the cache line between cores.
        for stamp in inodes.chain(slots).filter(|stamp| stamp.load(Relaxed) != part.learnt_len()) {
            stamp.store(part.learnt_len(), Relaxed);
        }
    }

    /// See [`Partial::evict`].
    pub(super) fn evict(&mut self, part: &mut Partial, len_max: usize) -> usize {
        let count = len_max / LEN_PER_STAMP;
        if part.len() > len_max / 2 && self.0.len().abs_diff(count) > count / 2 {
            self.0 = std::iter::repeat_with(AtomicU64::default).take(count).collect();
        }
        part.evict(len_max, |inode, slot| self.stamp(inode, slot).map_or(0, |stamp| stamp.load(Relaxed)))
    }

    fn stamp(&self, inode: InodeId, slot: Option<Cookie>) -> Option<&AtomicU64> {
        let hash = xxh3_64_with_seed(&inode.0.to_le_bytes(), slot.map_or(0, |slot| slot.0));
        self.0.get(usize::try_from(hash.checked_rem(self.0.len() as u64)?).ok()?)
    }
}
