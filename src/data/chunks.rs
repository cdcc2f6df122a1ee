//! Blocks that arrive in chunks: some from their writer, the others from other members (decision 0056).
//!
//! `service` passes the requests on, and stores a complete block from the memory of its chunks.
//! Holds: a chunk is only in memory, unverified, and no reader gets it. So it may be dropped at any time: its
//! writer then sends the whole block. The bytes of the blocks in memory are bounded.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::runtime::{self, Instant, StopSignal};
use crate::types::{BLOCK_LEN_MAX, BlockId, BlockRef, NodeAddress};
use crate::wire::RpcError;

/// A block is dropped if no chunk of it has come for this long. On the slowest supported link, a writer's
/// chunks reach each of a dozen servers twice in that time.
const IDLE_MAX: Duration = Duration::from_mins(1);
/// The chunks of so many stored blocks stay for so long, for members that lag. Later they come from the disk.
const STORED_MAX: usize = 8;
const STORED_FOR: Duration = Duration::from_secs(3);
/// A shorter block counts with this length, because its bytes may keep a longer buffer alive.
const COUNTED_LEN_MIN: u32 = 256 << 10;

/// The chunks that a server holds.
#[derive(Debug)]
pub(super) struct Chunks {
    blocks: Mutex<BTreeMap<BlockId, Arriving>>,
    len_max: u64,
    address: NodeAddress,
}

#[derive(Debug)]
struct Arriving {
    block: BlockRef,
    chunks: BTreeMap<u32, Bytes>,
    is_stored: bool,
    until: Instant,
}

/// The bytes of `block` that chunk `index` has.
pub(super) fn range(block: BlockRef, index: u32) -> Result<Range<u32>, RpcError> {
    block.chunk(index).ok_or_else(|| refused(format!("a block of {} bytes has no chunk {index}", block.len)))
}

impl Chunks {
    /// Room for `blocks_max` full blocks, or for more short ones.
    pub(super) fn new(blocks_max: usize, address: NodeAddress) -> Self {
        let len_max = (blocks_max as u64).saturating_mul(BLOCK_LEN_MAX.into());
        Self { blocks: Mutex::default(), len_max, address }
    }

    pub(super) fn put(&self, block: BlockRef, index: u32, bytes: Bytes) -> Result<(), RpcError> {
        let len = range(block, index)?.len();
        if bytes.len() != len {
            return Err(refused(format!("chunk {index} has {} bytes instead of {len}", bytes.len())));
        }
        let mut blocks = self.blocks.lock();
        while !blocks.contains_key(&block.id) && held_len(&blocks) + counted_len(block) > self.len_max {
            if !drop_oldest(&mut blocks) {
                return Err(RpcError::Busy { peer: self.address.clone() });
            }
        }
        let until = runtime::now() + IDLE_MAX;
        let new = Arriving { block, chunks: BTreeMap::new(), is_stored: false, until };
        let arriving = blocks.entry(block.id).or_insert(new);
        if arriving.block != block {
            return Err(refused(format!("other bytes arrive as block {}", block.id)));
        }
        arriving.is_stored = false;
        arriving.until = until;
        arriving.chunks.insert(index, bytes);
        Ok(())
    }

    pub(super) fn get(&self, block: BlockRef, index: u32) -> Option<Bytes> {
        self.blocks.lock().get(&block.id).filter(|held| held.block == block)?.chunks.get(&index).cloned()
    }

    /// True if the block has begun to arrive, and lacks this chunk.
    pub(super) fn awaits(&self, block: BlockRef, index: u32) -> bool {
        let lacks = |held: &Arriving| held.block == block && !held.chunks.contains_key(&index);
        block.chunk(index).is_some() && self.blocks.lock().get(&block.id).is_some_and(lacks)
    }

    /// All chunks of a block, in order.
    pub(super) fn all(&self, block: BlockRef) -> Result<Vec<Bytes>, RpcError> {
        let chunks: Option<Vec<Bytes>> = (0..block.chunk_count()).map(|at| self.get(block, at)).collect();
        chunks.ok_or(RpcError::BlockNotFound { block: block.id })
    }

    /// Notes that this server needs the chunks of a block no longer, whether its put has succeeded or not.
    pub(super) fn release(&self, id: BlockId) {
        let mut blocks = self.blocks.lock();
        let Some(held) = blocks.get_mut(&id) else { return };
        held.is_stored = true;
        held.until = runtime::now() + STORED_FOR;
        if blocks.values().filter(|held| held.is_stored).count() > STORED_MAX {
            drop_oldest(&mut blocks);
        }
    }

    /// Drops the blocks whose time is over, until the server stops.
    pub(super) async fn expire(&self, stop: StopSignal) {
        while runtime::timeout(STORED_FOR, stop.stopped()).await.is_err() {
            let now = runtime::now();
            self.blocks.lock().retain(|_, held| now < held.until);
        }
    }
}

fn counted_len(block: BlockRef) -> u64 {
    block.len.max(COUNTED_LEN_MIN).into()
}

/// The room that `blocks` take when all their chunks have come.
fn held_len(blocks: &BTreeMap<BlockId, Arriving>) -> u64 {
    blocks.values().map(|held| counted_len(held.block)).sum()
}

/// Drops the chunks of the block that was stored first. False if none is stored.
fn drop_oldest(blocks: &mut BTreeMap<BlockId, Arriving>) -> bool {
    let oldest = blocks.values().filter(|held| held.is_stored).min_by_key(|held| held.until);
    oldest.map(|held| held.block.id).is_some_and(|id| blocks.remove(&id).is_some())
}

fn refused(reason: String) -> RpcError {
    RpcError::Refused { reason }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Checksum, GroupId, SessionId};

    #[test]
    fn short_blocks_share_the_room_of_a_full_one() {
        let chunks = Chunks::new(1, NodeAddress("data".into()));
        let id = |index| BlockId { session: SessionId(1), index };
        let put = |index| {
            let block = BlockRef { id: id(index), group: GroupId(1), len: 1, checksum: Checksum(0) };
            chunks.put(block, 0, Bytes::from_static(b"x"))
        };
        let count = u64::from(BLOCK_LEN_MAX / COUNTED_LEN_MIN);
        assert!((0..count).all(|index| put(index).is_ok()));
        std::assert_matches!(put(count), Err(RpcError::Busy { .. }));
        chunks.release(id(0));
        assert!(put(count).is_ok());
    }
}
