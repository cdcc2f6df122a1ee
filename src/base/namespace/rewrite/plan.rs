//! The plan for one new block: which ranges of files it holds, and the steps that swap it in.

use super::rules::{Reason, block_of};
use crate::namespace::contents::dump_retention;
use crate::namespace::contents::routes::Routes;
use crate::namespace::ops::rewrite::{clone_count, copied, range_now};
use crate::namespace::snapshots::old_extents;
use crate::namespace::{View, ViewError};
use crate::types::snapshots::{OldPlace, SnapshotStep};
use crate::types::{BlockId, BlockRef, Extent, GroupId, InodeId, RewriteStep, StorageClass, SwapPiece};

/// A range of a file, and its place in a new block. Where clones share bytes, their parts overlap in the
/// block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    /// The file.
    pub inode: InodeId,
    /// The range, and where its bytes are now.
    pub extent: Extent,
    /// Where its bytes begin in the new block.
    pub block_offset: u32,
    pub(super) clone_count: u64,
    /// The era of the extent, if only snapshots have it.
    pub(super) era: Option<u32>,
}

impl Part {
    fn piece(&self) -> Option<SwapPiece> {
        let Self { inode, block_offset, clone_count, .. } = *self;
        let Extent { offset, len, .. } = self.extent;
        Some(SwapPiece { inode, clone_count, offset, len, was: copied(&self.extent)?, block_offset })
    }
}

/// A block to write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rewrite {
    /// Why it is written.
    pub reason: Reason,
    /// How to store it.
    pub class: StorageClass,
    /// Its length in bytes.
    pub len: u32,
    /// Its contents, in the order of files and offsets.
    pub parts: Vec<Part>,
    /// If the bytes come from a shared block: the id of that block, and the number of references to it.
    pub(super) shared: Option<(BlockId, u64)>,
    /// It is a pack. A clone of one of its many files does not make the plan useless.
    pub(super) is_pack: bool,
    /// Until it is done, some bytes are less safe than their policy says.
    pub adds_safety: bool,
}

impl Rewrite {
    pub(super) const fn empty(reason: Reason, class: StorageClass) -> Self {
        Self { reason, class, len: 0, parts: Vec::new(), shared: None, is_pack: false, adds_safety: false }
    }

    /// Updates the plan with the groups that hold the source blocks now. Call this once, right before the
    /// copy. Returns `None` if a clone has made the plan useless. A plan for a shared block also gives `None`
    /// if the planned bytes have changed.
    ///
    /// # Errors
    /// When the view cannot be read.
    pub fn confirm(mut self, view: &dyn View) -> Result<Option<Self>, ViewError> {
        if let Some((id, refs)) = self.shared
            && dump_retention::extent_count(view, id)? > refs
        {
            return Ok(None);
        }
        if self.shared.is_some() && !self.is_current(view)? {
            return Ok(None);
        }
        let mut routes = Routes::new(view);
        for part in &mut self.parts {
            // A changed clone count means that a clone was made since the planning. A plan for a shared block
            // has no counts yet, so it only stores them here. For such a plan, the check of the block's
            // references above has already ruled out a clone.
            let count = clone_count(view, part.inode)?;
            if std::mem::replace(&mut part.clone_count, count) != count
                && self.shared.is_none()
                && !self.is_pack
            {
                return Ok(None);
            }
            routes.resolve(std::slice::from_mut(&mut part.extent))?;
        }
        Ok(Some(self))
    }

    /// The group that now holds the block from which most bytes come in one piece.
    ///
    /// # Errors
    /// When the view cannot be read.
    pub fn source_group(&self, view: &dyn View) -> Result<Option<GroupId>, ViewError> {
        let sources = self.parts.iter().filter_map(|part| Some((part.extent.len, block_of(&part.extent)?)));
        let longest = sources.max_by_key(|(len, _)| *len);
        longest.map(|(_, block)| Routes::new(view).group(block.id, block.group)).transpose()
    }

    /// True if the files still have the planned bytes in all ranges.
    ///
    /// # Errors
    /// When the view cannot be read.
    pub fn is_current(&self, view: &dyn View) -> Result<bool, ViewError> {
        for Part { inode, extent, era, .. } in &self.parts {
            let now = match *era {
                Some(era) => old_extents::at(view, OldPlace { file: *inode, era, end: extent.end() })?,
                None => range_now(view, *inode, extent)?,
            };
            if now.is_none_or(|now| copied(&now) != copied(extent)) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The steps that swap in `block`, which has the planned contents.
    #[must_use]
    pub fn swaps(&self, block: BlockRef) -> Vec<RewriteStep> {
        let pieces =
            Vec::from_iter(self.parts.iter().filter(|part| part.era.is_none()).filter_map(Part::piece));
        pieces
            .chunks(RewriteStep::ITEMS_MAX)
            .map(|some| RewriteStep::Swap { block, pieces: some.to_vec() })
            .collect()
    }

    /// True if only snapshots have some of the bytes.
    #[must_use]
    pub fn has_old_extents(&self) -> bool {
        self.parts.iter().any(|part| part.era.is_some())
    }

    /// As [`Rewrite::swaps`], for the extents that only snapshots have.
    #[must_use]
    pub fn old_swaps(&self, block: BlockRef) -> Vec<SnapshotStep> {
        let pieces = Vec::from_iter(self.parts.iter().filter_map(|part| Some((part.era?, part.piece()?))));
        pieces
            .chunks(RewriteStep::ITEMS_MAX)
            .map(|some| SnapshotStep::Swap { block, pieces: some.to_vec() })
            .collect()
    }
}

/// The length of an extent in a block, or of an inline extent.
pub(super) fn short_len(extent: &Extent) -> u32 {
    u32::try_from(extent.len).expect("an extent with bytes is no longer than a block")
}
