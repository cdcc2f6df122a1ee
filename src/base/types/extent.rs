//! Extents: where the bytes of a file are.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::BlockRef;

/// Longest inline extent, in bytes: one page, the most common small write. Records then stay near 4 KiB, far
/// below the length at which the database would move a value to a file of its own.
pub const INLINE_LEN_MAX: usize = 4096;

/// A range of a file, and where its bytes are. The extents of a file never overlap; a range that no extent
/// covers is a hole.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    /// First byte of the file that the extent covers.
    pub offset: u64,
    /// Bytes covered, at least 1.
    pub len: u64,
    /// Where these bytes are.
    pub source: ExtentSource,
}

impl Extent {
    /// The first byte of the file after the extent.
    #[must_use]
    pub const fn end(&self) -> u64 {
        self.offset + self.len
    }
}

/// Where the bytes of an extent are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExtentSource {
    /// In a block, from `block_offset` on.
    Block {
        /// The block.
        block: BlockRef,
        /// The offset in the block at which the extent's bytes begin.
        block_offset: u32,
    },
    /// In the extent itself: as many bytes as it is long.
    Inline(Bytes),
    /// Reserved by fallocate and never written: reads as zeros, and counts as used.
    Zero,
}
