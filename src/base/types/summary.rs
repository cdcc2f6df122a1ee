//! Summaries of sets of blocks, by which two servers find their differences without listing all blocks.
//!
//! Holds: the summary of a set is the sum of the summaries of its parts. Servers of different releases
//! compare digests, so the hash is a part of the protocol.

use std::ops::AddAssign;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::shard::INDEX_MASK;
use super::{BlockId, BlockRef, Checksum, SessionId};

/// The blocks after one id, up to and including another. A shard is in the range of its block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdRange {
    pub after: Option<BlockId>,
    pub last: BlockId,
}

impl IdRange {
    pub const ALL: Self =
        Self { after: None, last: BlockId { session: SessionId(u64::MAX), index: u64::MAX } };

    #[must_use]
    pub fn contains(self, id: BlockId) -> bool {
        self.after < Some(id.whole()) && id.whole() <= self.last
    }

    /// The part of the range after `id`, unless it is empty.
    #[must_use]
    pub fn behind(self, id: BlockId) -> Option<Self> {
        (id < self.last).then_some(Self { after: Some(id), ..self })
    }

    /// A walk over stored ids has met `id`, which is outside the range. Returns the id after which the walk
    /// goes on, or `None` at its end. Walks must skip, because the shards of a session sort by their number
    /// first.
    #[must_use]
    pub fn skip(self, id: BlockId) -> Option<BlockId> {
        let index = match self.after {
            Some(after) if id.whole() <= after => id.index & !INDEX_MASK | after.index.min(INDEX_MASK),
            _ => id.index | INDEX_MASK,
        };
        (id.session <= self.last.session).then_some(BlockId { index, ..id })
    }
}

/// The number of some replicas and shards, and the sum of the hashes of their ids, lengths and checksums.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    pub count: u64,
    pub digest: u64,
}

impl Summary {
    /// The summary of one stored replica or shard.
    #[must_use]
    pub fn of_stored(id: BlockId, len: u32, checksum: Checksum) -> Self {
        let Some(number) = id.shard_number() else { return Self::hash(id, len, checksum) };
        // A crc is affine, so this turns the checksum of any shard into that of shard 0.
        let crc = |number: u8| Checksum::of(&u32::from(number).to_le_bytes()).0;
        Self::hash(id.shard(0), len, Checksum(checksum.0 ^ crc(number) ^ crc(0))).for_shard(number.into())
    }

    /// The summary of a replica of `block`, or of its shard 0.
    #[must_use]
    pub fn of_block(block: BlockRef) -> Self {
        let BlockRef { id, len, checksum, .. } = block.shards().next().unwrap_or(block);
        Self::hash(id, len, checksum)
    }

    /// Turns the summary of the shards 0 of some blocks into that of their shards `number`. So one summary
    /// serves all members of a coded group.
    #[must_use]
    pub const fn for_shard(self, number: usize) -> Self {
        Self { digest: self.digest.wrapping_mul(2 * number as u64 + 1), ..self }
    }

    fn hash(id: BlockId, len: u32, checksum: Checksum) -> Self {
        let words = [id.session.0, id.index, u64::from(len) << 32 | u64::from(checksum.0)];
        Self { count: 1, digest: xxh3_64(words.map(u64::to_le_bytes).as_flattened()) }
    }
}

impl AddAssign for Summary {
    fn add_assign(&mut self, other: Self) {
        self.count += other.count;
        self.digest = self.digest.wrapping_add(other.digest);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::types::StorageClass;

    fn id(session: u64, index: u64) -> BlockId {
        BlockId { session: SessionId(session), index }
    }

    #[test]
    fn the_summary_of_each_shard_follows_from_that_of_its_block() {
        let group = *"4+2".parse::<StorageClass>().unwrap().group_ids().start();
        let block = BlockRef { id: id(7, 300), group, len: 100_000, checksum: Checksum(0xdead_beef) };
        let stored = Vec::from_iter(block.shards().map(|s| Summary::of_stored(s.id, s.len, s.checksum)));
        assert_eq!(stored, Vec::from_iter((0..6).map(|number| Summary::of_block(block).for_shard(number))));
        assert_eq!(BTreeSet::from_iter(stored.iter().map(|summary| summary.digest)).len(), 6);
    }

    #[test]
    fn a_walk_that_skips_meets_every_id_of_its_range() {
        let blocks = Vec::from_iter((1..4).flat_map(|s| [0, 1, 5, 9, u64::MAX].map(|index| id(s, index))));
        let stored = BTreeSet::from_iter(blocks.iter().flat_map(|id| [*id, id.shard(0), id.shard(3)]));
        for after in blocks.iter().copied().map(Some).chain([None]) {
            for &last in blocks.iter().filter(|last| after < Some(**last)) {
                let range = IdRange { after, last };
                let mut at = after;
                let mut met = Vec::new();
                while let Some(&id) = stored.iter().find(|id| Some(**id) > at) {
                    met.extend(range.contains(id).then_some(id));
                    at = if range.contains(id) { Some(id) } else { range.skip(id) };
                    if at.is_none() {
                        break;
                    }
                }
                assert_eq!(met, Vec::from_iter(stored.iter().copied().filter(|id| range.contains(*id))));
            }
        }
    }
}
