//! The order to a data server to compose a new block from ranges of stored ones (decision 0068).

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::types::{BLOCK_LEN_MAX, BlockId, BlockRef, Checksum, GroupId, NodeId};

/// A new block: what it holds, and where it goes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Composition {
    pub id: BlockId,
    pub len: u32,
    pub spans: Vec<Span>,
    /// The pieces whose bytes are in the payload of the request.
    pub inline: Vec<Piece>,
    pub destination: Destination,
}

/// Where a new block is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Destination {
    pub group: GroupId,
    /// The stayers of the group, in their order. Replicas may go to a write quorum only.
    pub keepers: Vec<NodeId>,
    /// The block frees more than it takes, so it may use a part of each keeper's reserve.
    pub may_borrow: bool,
}

/// One read of a stored block.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    pub block: BlockRef,
    pub range: Range<u32>,
    /// What is wanted of the bytes that were read.
    pub pieces: Vec<Piece>,
}

/// `len` bytes that go from the offset `from` of a source to the offset `to` of the new block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Piece {
    pub from: u32,
    pub len: u32,
    pub to: u32,
}

/// The answer once all keepers have stored the block. It also says how much such work the server takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Composed {
    pub checksum: Checksum,
    /// Blocks at a time.
    pub parallel_max: u32,
    /// Bytes that are read and written in a second.
    pub rate_max: u64,
    /// Clients keep the server busy.
    pub is_busy: bool,
}

impl Composition {
    /// True if each range lies within its source and within the new block, and each shard has a keeper.
    #[must_use]
    pub fn is_valid(&self, payload_len: usize) -> bool {
        let fit = |pieces: &[Piece], source_len: usize| {
            let ends_by = |start: u32, len: u32, end: usize| u64::from(start) + u64::from(len) <= end as u64;
            pieces
                .iter()
                .all(|p| ends_by(p.from, p.len, source_len) && ends_by(p.to, p.len, self.len as usize))
        };
        let is_readable = |Span { block, range, pieces }: &Span| {
            !range.is_empty() && range.end <= block.len.min(BLOCK_LEN_MAX) && fit(pieces, range.len())
        };
        let Destination { group, keepers, .. } = &self.destination;
        (1..=BLOCK_LEN_MAX).contains(&self.len)
            && self.id.shard_number().is_none()
            && !keepers.is_empty()
            && (group.class().code().is_none()
                || group.class().width().map(usize::from) == Some(keepers.len()))
            && fit(&self.inline, payload_len)
            && self.spans.iter().all(is_readable)
    }
}

/// Copies `pieces` of `source` into `block`.
///
/// # Panics
/// If a piece lies outside either of them.
pub fn copy_pieces(pieces: &[Piece], source: &[u8], block: &mut [u8]) {
    for &Piece { from, len, to } in pieces {
        block[to as usize..][..len as usize].copy_from_slice(&source[from as usize..][..len as usize]);
    }
}
