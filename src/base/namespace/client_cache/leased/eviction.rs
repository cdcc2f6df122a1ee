//! Decides which records leave a client's full cache. It approximates LRU, as the CLOCK algorithm does.
//!
//! A *hand* sweeps over the keys and evicts each record that is old enough, so a cache hit reorders no list.
//! The age of a record is the number of bytes that the cache has received since the record's last use. At
//! first, that age must be half the cache's capacity. Each full sweep that frees too little lowers it.

use std::ops::Bound::{Excluded, Unbounded};

use super::Partial;
use crate::namespace::store::keys::{self, subject};
use crate::types::{Cookie, InodeId};

/// Memory for the known ranges of an inode.
const RANGES_OVERHEAD: usize = 256;
/// An eviction frees at most this many bytes more than it must, because queries wait meanwhile.
const EVICTED_LEN_MAX: usize = 1 << 20;

impl Partial {
    /// Forgets records that no query has used lately, if the cache takes more than `len_max` bytes. Returns
    /// how many. `used` gives the clock at the last use of an inode, or of one of its slots.
    pub fn evict(&mut self, len_max: usize, used: impl Fn(InodeId, Option<Cookie>) -> u64) -> usize {
        let memory = |part: &Self| part.len + part.whole.len() * RANGES_OVERHEAD;
        if memory(self) <= len_max {
            return 0;
        }
        let goal = len_max - EVICTED_LEN_MAX.min(len_max / 16);
        let before = self.records.len();
        let mut age_min = len_max as u64 / 2;
        let mut has_wrapped = false;
        while memory(self) > goal {
            let mut rest = self.records.range((self.hand.take().map_or(Unbounded, Excluded), Unbounded));
            let cold = rest.find(|(key, known)| {
                let slot =
                    if key.starts_with(&[keys::DENTRY]) { keys::second(key).map(Cookie) } else { None };
                let last = subject(key).map_or(0, |inode| used(inode, slot)).max(known.learnt);
                self.learnt_len.saturating_sub(last) >= age_min
            });
            if let Some(key) = cold.map(|(key, _)| key.clone()) {
                self.forget_record(&key);
                self.hand = Some(key);
                continue;
            }
            // No query reads a range without the record of its inode.
            self.whole.retain(|inode, _| self.records.contains_key(&keys::inode(*inode)[..]));
            if std::mem::replace(&mut has_wrapped, true) {
                age_min /= 4;
            }
        }
        before - self.records.len()
    }
}
