//! Finds reads that jump through a file, but follow each other in its blocks.
//!
//! Writers that share a file by records each pack their own records into their blocks. A reader of one
//! writer's records looks random to `sequential_runs`, and yet reads whole blocks in order.
//!
//! Holds: only speed depends on this file. A run fetches at most as much ahead as it has consumed.

use super::extents::ReadPiece;
use crate::types::{BLOCK_LEN_MAX, BlockId};

/// A whole block costs its server one request to the disk and one checksum, and the client no copy.
const UNIT_MAX: u64 = BLOCK_LEN_MAX as u64;

/// The last reads of one reader.
#[derive(Debug, Default)]
pub(super) struct BlockRun {
    /// Where the last read has ended in the file.
    file_end: u64,
    /// Where it has ended in its block; `None` at the end of that block.
    block_end: Option<(BlockId, u32)>,
    consumed: u64,
}

impl BlockRun {
    /// Notes a read. Returns the unit in which to fetch its bytes: a power of two up to `room`.
    pub(super) fn note(&mut self, pieces: &[ReadPiece], room: u64) -> Option<u32> {
        let first = pieces.first()?;
        let last = pieces.last()?;
        let (block, begun) = first.part()?;
        let (last_block, ended) = last.part()?;
        let follows = self.block_end.map_or(begun.start == 0, |end| end == (block.id, begun.start));
        let earned = if follows && first.offset > self.file_end { self.consumed } else { 0 };
        *self = Self {
            file_end: last.end(),
            block_end: (ended.end < last_block.len).then_some((last_block.id, ended.end)),
            consumed: earned.saturating_add(last.end() - first.offset),
        };
        Some(1 << earned.min(room).min(UNIT_MAX).checked_ilog2()?)
    }
}
