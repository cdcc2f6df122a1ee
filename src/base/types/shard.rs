//! Shards: the parts in which a coded block is stored (decision 0032).
//!
//! ```text
//! block, 2+1:  | piece 0 | piece 1, padded with zeros |
//! shards:      | piece 0 | seal |   | piece 1 | seal |   | parity | seal |
//! ```
//!
//! A data server stores a shard like any block. Holds: id, length and checksum of each shard follow from the
//! reference to its block, so the namespace stores nothing about shards. Not here: the bytes of shards
//! (`placement/coding`).

use super::{BlockId, BlockRef, Checksum, Code};

/// Marks a [`BlockId`] as the id of a shard: the highest byte of `index` has this value, and the next byte is
/// the shard's number. No whole block has the mark, because a session counts its blocks upwards and never
/// gets that far.
const MARK: u8 = 0xec;
pub(super) const INDEX_MASK: u64 = (1 << 48) - 1;
/// The erasure code works on runs of this many bytes. Each run is coded independently of the others.
pub const RUN_LEN: u32 = 64;
const SEAL_LEN: u32 = 4;

impl BlockId {
    /// The id of a shard of this block.
    #[must_use]
    pub fn shard(self, number: u8) -> Self {
        Self { index: u64::from(MARK) << 56 | u64::from(number) << 48 | self.index & INDEX_MASK, ..self }
    }

    /// True if this id, or that of its shards, is also the id of a shard of another block.
    pub(crate) const fn is_ambiguous(self) -> bool {
        self.index > INDEX_MASK
    }

    /// The number of the shard with this id; none for the id of a block.
    #[must_use]
    pub fn shard_number(self) -> Option<u8> {
        let [mark, number, ..] = self.index.to_be_bytes();
        (mark == MARK).then_some(number)
    }

    /// The id of the block that this shard belongs to. The id of a whole block is returned unchanged.
    #[must_use]
    pub fn whole(self) -> Self {
        self.shard_number().map_or(self, |_| Self { index: self.index & INDEX_MASK, ..self })
    }
}

impl BlockRef {
    /// The erasure code of this block; none if it has replicas, or is itself a shard.
    #[must_use]
    pub fn code(&self) -> Option<Code> {
        if self.id.shard_number().is_none() { self.group.class().code() } else { None }
    }

    /// The number of bytes that each stayer of the block's group stores for this block.
    #[must_use]
    pub fn stored_len(&self) -> u32 {
        self.code().map_or(self.len, |_| self.piece_len() + SEAL_LEN)
    }

    /// The shards of this block, data before parity; none if it has replicas.
    pub fn shards(self) -> impl Iterator<Item = Self> {
        let count = self.code().map_or(0, |code| code.data_count + code.parity_count);
        (0..count).map(move |number| Self {
            id: self.id.shard(number),
            group: self.group,
            len: self.stored_len(),
            checksum: Checksum::of(&self.stamp(number).to_le_bytes()),
        })
    }

    /// How many bytes of a coded block each data shard holds, with padding; at least 1.
    pub fn piece_len(&self) -> u32 {
        let len = self.len.max(1);
        self.code().map_or(len, |code| len.div_ceil(code.data_count.into()).next_multiple_of(RUN_LEN))
    }

    /// Cuts a range of the block at the borders between its pieces. Gives the offset in the block and the
    /// length of each part.
    pub fn cut(self, offset: u32, len: u32) -> impl Iterator<Item = (u32, u32)> {
        let piece_len = self.piece_len();
        let end = offset + len;
        (offset / piece_len..end.div_ceil(piece_len)).map(move |number| {
            let start = offset.max(number * piece_len);
            (start, end.min((number + 1) * piece_len) - start)
        })
    }

    /// The last bytes of a shard, which give it the checksum that [`BlockRef::shards`] names. This works
    /// because `crc(B + (crc(B) xor X)) == crc(X)` for any bytes B and any four bytes X, where `+` joins
    /// bytes.
    pub(crate) fn seal(&self, number: u8, piece: &[u8]) -> [u8; SEAL_LEN as usize] {
        (Checksum::of(piece).0 ^ self.stamp(number)).to_le_bytes()
    }

    fn stamp(&self, number: u8) -> u32 {
        self.checksum.0 ^ u32::from(number)
    }
}
