//! Estimates how many bytes packing would take out of the metadata, from a sample of the inodes.
//!
//! Inode numbers have large gaps, so the sample halves the intervals that are not empty, the oldest first.

use std::collections::VecDeque;
use std::ops::Range;

use super::rules::SMALL_MAX;
use crate::namespace::contents::pending::UNPACKED_LEN_MAX;
use crate::namespace::store::keys;
use crate::namespace::store::records::Inode;
use crate::namespace::store::view::page;
use crate::namespace::{View, ViewError};
use crate::types::InodeId;

/// The sample has this many runs of adjacent inodes, of this length.
const RUNS: usize = 256;
const RUN_LEN: usize = 8;

/// A sample in the making.
#[derive(Debug)]
pub struct InlineSample {
    intervals: VecDeque<Range<u64>>,
    run_count: usize,
    inode_count: u64,
    len: u64,
}

impl InlineSample {
    /// A sample of the inodes below `next_inode`.
    #[must_use]
    pub fn new(next_inode: InodeId) -> Self {
        Self { intervals: std::iter::once(0..next_inode.0).collect(), run_count: 0, inode_count: 0, len: 0 }
    }

    /// Reads one run. False when the sample is complete.
    pub fn step(&mut self, view: &dyn View) -> Result<bool, ViewError> {
        let Some(Range { start, end }) = self.intervals.pop_front() else { return Ok(false) };
        let [from, to] = [start, end].map(|id| keys::inode(InodeId(id)).to_vec());
        let run = page(view, &keys::Range { from, to }, RUN_LEN)?;
        for (_, value) in &run {
            let Inode { home, size, used, .. } = Inode::decode(value)?;
            let is_inline = home.is_none() && size.max(used) <= SMALL_MAX && used > UNPACKED_LEN_MAX;
            self.len += if is_inline { used } else { 0 };
            self.inode_count += 1;
        }
        if let Some(last) = run.get(RUN_LEN - 1).and_then(|(key, _)| keys::first(key)) {
            let middle = (last + 1).midpoint(end);
            self.intervals.extend([last + 1..middle, middle..end]);
            self.run_count += 1;
        }
        Ok(self.run_count < RUNS)
    }

    /// The mean over all inodes.
    #[must_use]
    pub fn len_per_inode(&self) -> u64 {
        self.len / self.inode_count.max(1)
    }
}
