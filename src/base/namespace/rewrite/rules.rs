//! The rules that decide which bytes are worth a rewrite.
//!
//! A file is judged in *windows*: aligned ranges of one block length. Holds: a rewritten block has no
//! flaw, and each folding lowers the number of extents. So rewriting terminates. A folding copies only
//! what the writes since the last one have paid for (decision 0112).

use std::collections::BTreeMap;

use super::tier_and_class::StorageTarget;
use crate::namespace::inodes::policies::losses_max;
use crate::types::{BlockId, BlockRef, Extent, ExtentSource, INLINE_LEN_MAX, PAGE_LEN};

/// Folding must save at least this many extents.
const SAVED_MIN: u64 = 8;
/// Folding may copy at most this many bytes for each extent that it saves. Extents that are longer than this
/// need no folding, because they are read nearly as fast as whole blocks.
const COPIED_PER_SAVED_MAX: u64 = 128 << 10;
/// Each written byte pays for the copying of this many. So scattered overwrites are folded when they have
/// replaced a quarter of a block, which is when [`Reason::Dead`] copies the rest of it anyway.
const COPIED_PER_WRITTEN_MAX: u64 = 4;
/// If a window has at least this many inline bytes, they move into a block, even if holes lie between them.
const INLINE_MIN: u64 = 64 << 10;
/// The longest file that is packed.
pub(super) const SMALL_MAX: u64 = INLINE_LEN_MAX as u64;

/// Why bytes are rewritten; the most urgent reason first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// Their block's class differs from the class in the policy.
    Class,
    /// More than a quarter of their block is dead. With this rule, blocks take at most 4/3 of the space that
    /// their live bytes need.
    Dead,
    /// Their block's length differs from the length in the policy.
    Length,
    /// They lie in many small extents.
    Fragments,
}

impl StorageTarget {
    /// True if the bytes of `extent` would not survive as many lost servers as this target asks for.
    pub(super) fn exposes(&self, extent: &Extent) -> bool {
        let losses = |class| losses_max(class, self.cluster);
        block_of(extent)
            .is_some_and(|block| losses(block.group.class()) < losses(self.class).min(losses(self.also)))
    }

    /// True if a lock keeps the file's bytes in `block`, which is safer than a new one would be.
    pub(super) fn pins(&self, block: &BlockRef) -> bool {
        self.is_locked && losses_max(self.class, self.cluster) < losses_max(block.group.class(), self.cluster)
    }

    /// The reason to rewrite a block of which `live` bytes are in use. The length of the block is not checked
    /// here.
    pub(super) fn flaw(&self, block: &BlockRef, live: u64) -> Option<Reason> {
        if self.pins(block) {
            return None;
        }
        if ![Some(self.class), Some(self.also), self.fast].contains(&Some(block.group.class())) {
            return Some(Reason::Class);
        }
        is_wasteful(block.len, live).then_some(Reason::Dead)
    }
}

/// See [`Reason::Dead`].
pub(super) fn is_wasteful(block_len: u32, live: u64) -> bool {
    live * 4 < u64::from(block_len) * 3
}

/// An extent, and what speaks for copying it.
struct Piece {
    extent: Extent,
    flaw: Option<Reason>,
    /// It is inline or packed, and joins any new block.
    is_loose: bool,
    /// Why it is merged with its neighbours.
    folding: Option<Reason>,
}

impl Piece {
    fn new(extent: Extent, live: Option<u64>, target: &StorageTarget) -> Self {
        let flaw = block_of(&extent).zip(live).and_then(|(block, live)| {
            target.flaw(block, live).or((block.len > target.block_len).then_some(Reason::Length))
        });
        Self { extent, flaw, is_loose: live.is_none(), folding: None }
    }

    fn reason(&self) -> Option<Reason> {
        self.flaw.into_iter().chain(self.folding).min()
    }

    fn is_in(&self, block: Option<BlockId>) -> bool {
        block_of(&self.extent).is_some_and(|own| Some(own.id) == block)
    }

    const fn touches(&self, next: &Self) -> bool {
        self.extent.end() == next.extent.offset
    }

    /// How many copied bytes the write of this piece pays for. A short one counts as a page, which bounds the
    /// extents of a window. A long one is probably the rest of an old block, and no recent write.
    fn credit(&self) -> u64 {
        let written = self.extent.len.max(PAGE_LEN.into());
        (written * COPIED_PER_WRITTEN_MAX).min(COPIED_PER_SAVED_MAX)
    }
}

/// Chooses the extents of one window that go into a new block. Each extent comes with a number: how many
/// bytes of its block are in use. Inline and packed extents have none, and join any new block. The caller
/// must leave out reserved zeros and extents in other shared blocks.
pub(super) fn choose(
    mut extents: Vec<(Extent, Option<u64>)>,
    target: &StorageTarget,
) -> Option<(Reason, Vec<Extent>)> {
    extents.retain(|(extent, _)| !block_of(extent).is_some_and(|block| target.pins(block)));
    let mut pieces =
        Vec::from_iter(extents.into_iter().map(|(extent, live)| Piece::new(extent, live, target)));
    mark_foldings(&mut pieces, target);
    let inline_len = total_len(pieces.iter().filter(|piece| block_of(&piece.extent).is_none()));
    let of_inline = (inline_len >= INLINE_MIN).then_some(Reason::Fragments);
    let reason = pieces.iter().filter_map(Piece::reason).chain(of_inline).min()?;
    pieces.retain(|piece| piece.is_loose || piece.reason().is_some());
    Some((reason, pieces.into_iter().map(|piece| piece.extent).collect()))
}

/// Folds the whole window, or else the runs of pieces outside its main block, such as the end of a log.
fn mark_foldings(pieces: &mut [Piece], target: &StorageTarget) {
    if pays_to_fold(pieces) {
        mark(pieces, Reason::Fragments);
    } else if fills_chosen_len(pieces, target) {
        mark(pieces, Reason::Length);
    } else {
        let main = main_block(pieces);
        for run in pieces.chunk_by_mut(|a, b| a.touches(b) && !a.is_in(main) && !b.is_in(main)) {
            if pays_to_fold(run) {
                mark(run, Reason::Fragments);
            }
        }
    }
}

fn mark(pieces: &mut [Piece], reason: Reason) {
    for piece in pieces {
        piece.folding = Some(reason);
    }
}

/// True if folding saves enough extents, and the pieces outside the main block pay for the copy.
fn pays_to_fold(pieces: &[Piece]) -> bool {
    let saved = seam_count(pieces);
    if saved < SAVED_MIN || total_len(pieces.iter()) > saved * COPIED_PER_SAVED_MAX {
        return false;
    }
    let main = main_block(pieces);
    let credit: u64 = pieces.iter().filter(|piece| !piece.is_in(main)).map(Piece::credit).sum();
    // Flawed pieces are copied anyway.
    total_len(pieces.iter().filter(|piece| piece.flaw.is_none())) <= credit
}

/// True if several whole blocks make up one of the length that an operator has chosen.
fn fills_chosen_len(pieces: &[Piece], target: &StorageTarget) -> bool {
    let is_whole_block =
        |piece: &Piece| block_of(&piece.extent).is_some_and(|block| u64::from(block.len) == piece.extent.len);
    let is_full = total_len(pieces.iter()) == u64::from(target.block_len);
    target.is_len_chosen && is_full && seam_count(pieces) > 0 && pieces.iter().all(is_whole_block)
}

/// The block that holds most of the bytes. A folding leaves one block, so the others count as written since.
fn main_block(pieces: &[Piece]) -> Option<BlockId> {
    let mut shares = BTreeMap::<BlockId, u64>::new();
    for piece in pieces {
        if let Some(block) = block_of(&piece.extent) {
            *shares.entry(block.id).or_default() += piece.extent.len;
        }
    }
    shares.into_iter().max_by_key(|(_, share)| *share).map(|(block, _)| block)
}

/// The number of extents that folding would save.
fn seam_count(pieces: &[Piece]) -> u64 {
    pieces.iter().zip(pieces.iter().skip(1)).filter(|(a, b)| a.touches(b)).count() as u64
}

fn total_len<'a>(pieces: impl Iterator<Item = &'a Piece>) -> u64 {
    pieces.map(|piece| piece.extent.len).sum()
}

pub(super) fn block_of(extent: &Extent) -> Option<&BlockRef> {
    match &extent.source {
        ExtentSource::Block { block, .. } => Some(block),
        ExtentSource::Inline(_) | ExtentSource::Zero => None,
    }
}
