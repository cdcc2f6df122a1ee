//! Short parts of blocks that many clients read. They are answered without a disk thread or a checksum.
//!
//! Holds: only verified bytes enter, and `read` asks only for blocks that the store has. Long reads rely on
//! the kernel's page cache instead (`recent_reads`).

use std::collections::BTreeSet;

use bytes::Bytes;
use quick_cache::Weighter;
use quick_cache::sync::Cache;

use crate::config::resources;
use crate::types::{BlockId, Checksum, SECTOR_LEN};

/// The memory for all parts, on a machine with 2 GiB.
const LEN_MAX: usize = 32 << 20;
/// The longest part: a small file may lie in two sectors.
const PART_LEN_MAX: usize = 2 * SECTOR_LEN as usize;
/// A part is kept at this read. Clients have caches, so it takes about as many clients.
const HOT_READS: u8 = 4;
/// The number of parts whose reads are counted.
const COUNTED_MAX: usize = 8192;
/// The memory that a part takes beside its bytes.
const OVERHEAD: u64 = 128;

/// A block, and the start and the end of a range in it.
type Part = (BlockId, Checksum, u32, u32);

#[derive(Clone, Debug)]
struct ByLength;

impl Weighter<Part, Bytes> for ByLength {
    fn weight(&self, _: &Part, bytes: &Bytes) -> u64 {
        bytes.len() as u64 + OVERHEAD
    }
}

#[derive(Debug)]
pub(super) struct HotSectors {
    reads: Cache<Part, u8>,
    kept: Cache<Part, Bytes, ByLength>,
}

impl Default for HotSectors {
    fn default() -> Self {
        Self {
            reads: Cache::new(COUNTED_MAX),
            kept: Cache::with_weighter(COUNTED_MAX / 8, resources::scale(LEN_MAX) as u64, ByLength),
        }
    }
}

impl HotSectors {
    pub(super) fn get(&self, part: &Part) -> Option<Bytes> {
        self.kept.get(part)
    }

    /// Drops all parts of `blocks`, in one pass over the cache.
    pub(super) fn forget(&self, blocks: &[BlockId]) {
        let blocks = BTreeSet::from_iter(blocks);
        self.kept.retain(|(id, ..), _| !blocks.contains(id));
    }

    /// Counts a read from the disk.
    pub(super) fn note(&self, part: Part, bytes: &[u8]) {
        if bytes.len() <= PART_LEN_MAX {
            match self.reads.get(&part).unwrap_or(0) + 1 {
                HOT_READS.. => self.kept.insert(part, Bytes::copy_from_slice(bytes)),
                count => self.reads.insert(part, count),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::SessionId;

    /// Otherwise a server's memory fills with the bytes of removed files, up to the bound of the cache.
    #[test]
    fn all_parts_of_a_deleted_block_go_and_others_stay() {
        let hot = HotSectors::default();
        let id = |index| BlockId { session: SessionId(1), index };
        let parts = [(1, 0), (1, 2), (2, 0)].map(|(index, at)| (id(index), Checksum(1), at, at + 2));
        for part in parts.repeat(HOT_READS.into()) {
            hot.note(part, b"ab");
        }
        assert_eq!(parts.map(|part| hot.get(&part).is_some()), [true; 3]);
        hot.forget(&[id(1)]);
        assert_eq!(parts.map(|part| hot.get(&part).is_some()), [false, false, true]);
    }

    #[test]
    fn only_a_part_that_is_read_again_and_again_is_kept() {
        let hot = HotSectors::default();
        let id = BlockId { session: SessionId(1), index: 1 };
        for _ in 0..HOT_READS {
            assert_eq!(hot.get(&(id, Checksum(1), 0, 2)), None);
            hot.note((id, Checksum(1), 0, 2), b"ab");
        }
        assert_eq!(hot.get(&(id, Checksum(1), 0, 2)).unwrap(), "ab");
        assert_eq!(hot.get(&(id, Checksum(2), 0, 2)), None);
    }
}
