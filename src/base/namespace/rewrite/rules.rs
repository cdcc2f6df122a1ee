//! The rules that decide which bytes are worth a rewrite.
//!
//! A file is judged in *windows*: aligned ranges of one block length. Holds: a rewritten block has no
//! flaw, and each folding lowers the number of extents. So rewriting terminates.

use super::tier_and_class::StorageTarget;
use crate::namespace::inodes::policies::losses_max;
use crate::types::{BlockRef, Extent, ExtentSource, INLINE_LEN_MAX};

/// Folding must save at least this many extents.
const SAVED_MIN: u64 = 8;
/// Folding may copy at most this many bytes for each extent that it saves. Extents that are longer than this
/// need no folding, because they are read nearly as fast as whole blocks.
const COPIED_PER_SAVED_MAX: u64 = 128 << 10;
/// The same for a busy file, whose writer would soon undo the folding. An overwritten page adds two extents,
/// so folding copies at most 64 KiB for it.
const BUSY_COPIED_PER_SAVED_MAX: u64 = 32 << 10;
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

/// Chooses the extents of one window that go into a new block. Each extent comes with a number: how many
/// bytes of its block are in use. Inline and packed extents have none, and join any new block. The caller
/// must leave out reserved zeros and extents in other shared blocks.
pub(super) fn choose(
    mut extents: Vec<(Extent, Option<u64>)>,
    target: &StorageTarget,
    is_busy: bool,
) -> Option<(Reason, Vec<Extent>)> {
    extents.retain(|(extent, _)| !block_of(extent).is_some_and(|block| target.pins(block)));
    let flaw = |(extent, live): &(Extent, Option<u64>)| {
        let (block, live) = block_of(extent).zip(*live)?;
        target.flaw(block, live).or((block.len > target.block_len).then_some(Reason::Length))
    };
    let all = || extents.iter().map(|(extent, _)| extent);
    let len: u64 = all().map(|extent| extent.len).sum();
    let inline_len: u64 = all().filter(|extent| block_of(extent).is_none()).map(|extent| extent.len).sum();
    let saved = all().zip(all().skip(1)).filter(|(a, b)| a.end() == b.offset).count() as u64;
    let is_whole_block = |extent: &Extent| block_of(extent).is_some_and(|b| u64::from(b.len) == extent.len);
    // Flawed extents are copied anyway.
    let sound_len: u64 = extents.iter().filter(|item| flaw(item).is_none()).map(|item| item.0.len).sum();
    let can_wait = is_busy && sound_len > saved * BUSY_COPIED_PER_SAVED_MAX;
    let of_all = if saved >= SAVED_MIN && len <= saved * COPIED_PER_SAVED_MAX && !can_wait {
        Some(Reason::Fragments)
    } else {
        let is_full = len == u64::from(target.block_len);
        (target.is_len_chosen && is_full && saved > 0 && all().all(is_whole_block)).then_some(Reason::Length)
    };
    let of_inline = (inline_len >= INLINE_MIN).then_some(Reason::Fragments);
    let reason = extents.iter().filter_map(flaw).chain(of_all).chain(of_inline).min()?;
    let is_chosen =
        |item: &(Extent, Option<u64>)| of_all.is_some() || item.1.is_none() || flaw(item).is_some();
    Some((reason, extents.into_iter().filter(is_chosen).map(|(extent, _)| extent).collect()))
}

pub(super) fn block_of(extent: &Extent) -> Option<&BlockRef> {
    match &extent.source {
        ExtentSource::Block { block, .. } => Some(block),
        ExtentSource::Inline(_) | ExtentSource::Zero => None,
    }
}
