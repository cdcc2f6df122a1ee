//! Looks for the files of a shared block among the inodes around one of them, which saves a crawl.
//!
//! A holder puts the short files of a batch into one block, and files that are made together get adjacent
//! numbers. Holds: the block's count of references tells whether all were found. A search is bounded.

use std::collections::BTreeSet;

use super::rules::is_wasteful;
use crate::namespace::contents::dump_retention;
use crate::namespace::store::keys::{self, Range};
use crate::namespace::store::records::{Record, StoredExtent};
use crate::namespace::store::view::page;
use crate::namespace::{View, ViewError};
use crate::types::{BlockId, DelegationUpdate, ExtentSource, InodeId};

/// The longest new file that a holder puts into a shared block. Later extents are passed over.
pub(super) const SHORT_MAX: u64 = 512 << 10;
/// The inodes on each side that one call reads.
const STRIDE: u64 = 32;
/// A batch makes fewer files than this.
pub(super) const DISTANCE_MAX: u64 = DelegationUpdate::STEPS_MAX as u64;
/// The extents that are read at a time, and the number of such pages for one stride.
const PAGE: usize = 64;
const PAGES_MAX: u64 = STRIDE;

/// A search for the references to one block.
#[derive(Debug)]
pub struct Neighbours {
    block: BlockId,
    near: InodeId,
    distance: u64,
    block_len: u32,
    /// The start and the end of each reference in the block, and its file.
    found: Vec<(u64, u64, InodeId)>,
    /// The number of references when the search began.
    pub extent_count: u64,
}

impl Neighbours {
    /// Begins at the file `near`, which may be gone.
    pub fn begin(view: &dyn View, block: BlockId, near: InodeId) -> Result<Self, ViewError> {
        let extent_count = dump_retention::extent_count(view, block)?;
        Ok(Self { block, near, distance: 0, block_len: 0, found: Vec::new(), extent_count })
    }

    /// Reads the next inodes on both sides. False at the end of the search.
    pub fn step(&mut self, view: &dyn View) -> Result<bool, ViewError> {
        let near = self.near.0;
        let from = self.distance;
        let to = self.distance + STRIDE;
        self.read(view, near.saturating_add(from), near.saturating_add(to))?;
        self.read(view, near.saturating_sub(to), near.saturating_sub(from))?;
        self.distance = to;
        Ok(to < DISTANCE_MAX && (self.found.len() as u64) < dump_retention::extent_count(view, self.block)?)
    }

    fn read(&mut self, view: &dyn View, from: u64, to: u64) -> Result<(), ViewError> {
        let [from, to] = [from, to].map(|inode| keys::extent(InodeId(inode), 0).to_vec());
        let mut range = Range { from, to };
        for _ in 0..PAGES_MAX {
            let extents = page(view, &range, PAGE)?;
            for (key, value) in &extents {
                let extent = StoredExtent::decode(value)?;
                if let ExtentSource::Block { block, block_offset } = extent.source
                    && block.id == self.block
                {
                    let start = u64::from(block_offset);
                    self.found.push((start, start + extent.len, keys::subject(key).unwrap_or_default()));
                    self.block_len = block.len;
                }
            }
            let Some((last, _)) = extents.get(PAGE - 1) else { break };
            let end = keys::second(last).filter(|end| *end <= SHORT_MAX).unwrap_or(u64::MAX);
            range = range.behind(&keys::extent(keys::subject(last).unwrap_or_default(), end));
        }
        Ok(())
    }

    /// The files that should leave the block: all if it is wasteful, or else none. `None` if only a crawl can
    /// tell.
    pub fn finish(mut self, view: &dyn View) -> Result<Option<BTreeSet<InodeId>>, ViewError> {
        self.found.sort_unstable();
        let (live, _) = self.found.iter().fold((0, 0), |(live, end), &(from, to, _)| {
            (live + to.saturating_sub(from.max(end)), to.max(end))
        });
        if live > 0 && !is_wasteful(self.block_len, live) {
            return Ok(Some(BTreeSet::new()));
        }
        let has_all = self.found.len() as u64 >= dump_retention::extent_count(view, self.block)?;
        Ok(has_all.then(|| self.found.iter().map(|(.., file)| *file).collect()))
    }
}
