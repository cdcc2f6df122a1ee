//! Blocks that clones share, or into which a writer has put several files.
//!
//! No record leads from a block to its files, so a crawl of all files gathers the references, unless
//! `neighbours` finds them.
//!
//! Holds: bytes that files share are copied once, and stay shared. Two files are put into the same coded
//! block only if they share bytes. The reason is access: a client that may read a part of a coded block may
//! read all of it.

use std::collections::BTreeMap;

use super::neighbours::SHORT_MAX;
use super::plan::{Part, Rewrite, short_len};
use super::rules::{Reason, block_of};
use super::tier_and_class::StorageTarget;
use crate::types::{BlockId, Extent, ExtentSource, InodeId};

/// A reference to a shared block.
#[derive(Debug)]
pub struct SharedUse {
    pub(super) inode: InodeId,
    pub(super) extent: Extent,
    /// The era of the extent, if only snapshots have it.
    pub(super) era: Option<u32>,
    pub(super) refs: u64,
    pub(super) target: StorageTarget,
    /// True if the block would be rewritten if it belonged to this file alone.
    pub is_suspect: bool,
}

impl SharedUse {
    /// Its block, if that has the right class, and may be shared with the files around this one.
    #[must_use]
    pub fn block_of_neighbours(&self) -> Option<BlockId> {
        let block = block_of(&self.extent)?;
        if self.extent.end() > SHORT_MAX {
            return None;
        }
        self.target.flaw(block, block.len.into()).is_none().then_some(block.id)
    }

    /// True if its bytes are less safe than the policy of its file says.
    #[must_use]
    pub fn is_exposed(&self) -> bool {
        self.target.exposes(&self.extent)
    }
}

/// The references that a crawl has found so far.
#[derive(Debug)]
pub struct SharedBlocks {
    /// The blocks of which some references are still to be found.
    open: BTreeMap<BlockId, Vec<SharedUse>>,
    /// How many more references may be kept.
    room: usize,
    /// Blocks before this one are skipped.
    from: Option<BlockId>,
    /// The first block for which this crawl had no room. It and all later blocks are left to another crawl.
    pub rest: Option<BlockId>,
}

impl SharedBlocks {
    /// A crawl that gathers references to the blocks with ids of at least `from`. It keeps at most `room`
    /// references at a time.
    #[must_use]
    pub fn new(from: Option<BlockId>, room: usize) -> Self {
        Self { open: BTreeMap::new(), room, from, rest: None }
    }

    /// Notes a reference. If it is the last missing reference to a block, returns the rewrites that should
    /// replace the block.
    pub fn add(&mut self, found: SharedUse) -> Vec<Rewrite> {
        self.gather(found).and_then(replacements).unwrap_or_default()
    }

    /// Ends the crawl. The references that are still missing belong to snapshots or to removed files, which
    /// keep their blocks anyway. So compaction would free nothing, but live bytes must get their class.
    #[must_use]
    pub fn finish(self) -> Vec<Rewrite> {
        let all = self.open.into_values().filter_map(replacements).flatten();
        all.filter(|rewrite| rewrite.reason == Reason::Class).collect()
    }

    fn gather(&mut self, found: SharedUse) -> Option<Vec<SharedUse>> {
        let id = block_of(&found.extent)?.id;
        let refs = found.refs;
        if Some(id) < self.from || self.rest.is_some_and(|rest| id >= rest) {
            return None;
        }
        if self.room == 0 {
            let (last, uses) = self.open.pop_last()?;
            self.room += uses.len();
            // The block `last` was dropped to make room, and is left to another crawl. But if its references
            // alone exceed the limit, no crawl could gather them, so the block is skipped.
            let next = BlockId { index: last.index.saturating_add(1), ..last };
            if self.open.is_empty() && last == id {
                self.from = Some(next);
            } else {
                self.rest = Some(if Some(last) == self.from { next } else { last });
            }
            return self.gather(found);
        }
        self.room -= 1;
        let uses = self.open.entry(id).or_default();
        uses.push(found);
        if (uses.len() as u64) < refs {
            return None;
        }
        let uses = self.open.remove(&id)?;
        self.room += uses.len();
        Some(uses)
    }
}

/// Where the bytes of a reference begin and end in their block.
fn range(found: &SharedUse) -> (u32, u32) {
    match found.extent.source {
        ExtentSource::Block { block_offset, .. } => (block_offset, block_offset + short_len(&found.extent)),
        ExtentSource::Inline(_) | ExtentSource::Zero => (0, 0),
    }
}

/// The rewrites that a block needs. `uses` are the references of all files that have a name.
fn replacements(mut uses: Vec<SharedUse>) -> Option<Vec<Rewrite>> {
    let block = *block_of(&uses.first()?.extent)?;
    let refs = uses.first()?.refs.max(uses.len() as u64);
    uses.sort_by_key(range);
    // References that overlap form a run, which moves as a whole.
    let mut runs = Vec::<Vec<SharedUse>>::new();
    let mut end = 0;
    let mut live = 0;
    for found in uses {
        let (from, to) = range(&found);
        live += to.saturating_sub(from.max(end));
        match runs.last_mut() {
            Some(run) if from < end => run.push(found),
            _ => runs.push(vec![found]),
        }
        end = end.max(to);
    }
    let mut rewrites = BTreeMap::new();
    for run in runs {
        let target = run.iter().map(|found| found.target).max_by_key(StorageTarget::rank)?;
        let target = StorageTarget { is_locked: run.iter().any(|found| found.target.is_locked), ..target };
        let Some(reason) = target.flaw(&block, live.into()) else { continue };
        let class = target.class;
        let shared = Some((block.id, refs));
        let owner = class.code().and(run.iter().map(|found| found.inode).min());
        let new = rewrites.entry((class, owner)).or_insert(Rewrite {
            reason,
            class,
            len: 0,
            parts: Vec::new(),
            shared,
            is_pack: false,
            adds_safety: target.exposes(&run.first()?.extent),
        });
        let base = new.len;
        let start = range(run.first()?).0;
        for found in run {
            let (from, to) = range(&found);
            new.len = new.len.max(base + to - start);
            let block_offset = base + from - start;
            new.parts.push(Part {
                inode: found.inode,
                extent: found.extent,
                block_offset,
                clone_count: 0,
                era: found.era,
            });
        }
    }
    rewrites.values_mut().for_each(|new| new.parts.sort_by_key(|part| (part.inode, part.extent.offset)));
    Some(rewrites.into_values().collect())
}
