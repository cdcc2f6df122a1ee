//! Plans the rewrites of one file. A first pass counts the bytes that the file uses of each block, and a
//! second pass judges each window.
//!
//! A block of random writes lies in many windows, and is freed only after the last of them. So while space is
//! short, the first pass alone plans to *shrink* blocks: the live bytes of one old block become a new block.
//!
//! Holds: each call reads a bounded number of extents. Memory grows only with the extents whose blocks have
//! several references.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use super::gain::Waste;
use super::plan::{Part, Rewrite, short_len};
use super::rules::{Reason, SMALL_MAX, block_of, choose};
use super::search::{has_data, is_worth_a_scan};
use super::shared::SharedUse;
use super::tier_and_class::StorageTarget;
use crate::namespace::contents::{dump_retention, extents, pending};
use crate::namespace::edits::Edited;
use crate::namespace::inodes::lookup::inode_of;
use crate::namespace::inodes::policies::Policies;
use crate::namespace::ops::rewrite::clone_count;
use crate::namespace::store::records::Inode;
use crate::namespace::store::version_records;
use crate::namespace::{View, ViewError};
use crate::types::{BlockId, BlockRef, Extent, ExtentSource, InodeId, StoragePolicy, Timestamp};

/// The number of extents that the first pass reads in one call.
const PAGE: usize = 256;
/// Maximum number of extents that are judged together in one window. This is twice the number of 4 KiB writes
/// that fill a window of 4 MiB. A window with more extents is judged in parts.
const WINDOW_EXTENTS_MAX: usize = 2048;
/// The survivors of dead blocks in a window share a new block with those of other windows, unless they fill
/// this part of one.
const GATHERED_PARTS: u32 = 8;

/// The start and the end of an extent in its block, and its offset in the file.
type Used = (u32, u32, u64);

/// The file's use of a block that has several references.
#[derive(Debug)]
struct Uses {
    refs: u64,
    live: u64,
    /// The list is emptied once all references are found.
    ranges: Vec<Used>,
    /// All references come from this file, and no two of them name the same bytes.
    is_private: bool,
}

impl Uses {
    /// Notes that all references are found, and returns them.
    fn complete(&mut self) -> Vec<Used> {
        let mut ranges = std::mem::take(&mut self.ranges);
        ranges.sort_unstable();
        self.is_private = ranges.is_sorted_by(|a, b| a.1 <= b.0);
        ranges
    }
}

/// The result of the first look at an inode.
#[derive(Debug)]
pub enum Looked {
    /// The inode has nothing that could be rewritten.
    Nothing,
    /// The file's policy is unknown until a directory adopts the file.
    Unadopted,
    /// The file's extents are worth a scan.
    File(FileScan),
}

/// The work that one window of a file needs.
#[derive(Debug, Default)]
pub struct FileWindow {
    /// The block to write, if any.
    pub rewrite: Option<Rewrite>,
    /// The extents whose blocks are shared.
    pub shared: Vec<SharedUse>,
}

/// A scan of one file.
#[derive(Debug)]
pub struct FileScan {
    inode: InodeId,
    target: StorageTarget,
    /// The target of its bytes in packs.
    packed: StorageTarget,
    misplaced: Option<bool>,
    clone_count: u64,
    blocks: BTreeMap<BlockId, Uses>,
    /// The offset at which counting continues; none after the first pass.
    counted: Option<u64>,
    waste: Option<Waste>,
    /// Where the next window begins.
    pub offset: u64,
    /// The file has several names, which may have different policies.
    pub is_linked: bool,
}

impl FileScan {
    /// Begins a scan with the policy that holds at `now`.
    ///
    /// # Errors
    /// When the view cannot be read.
    pub fn begin(view: &dyn View, inode: InodeId, now: Timestamp) -> Result<Looked, ViewError> {
        let file = match inode_of(view, inode)? {
            Some(file) if is_worth_a_scan(view, inode, &file)? => file,
            _ => return Ok(Looked::Nothing),
        };
        let mut policies = Policies::new(view)?;
        let Some(policy) = policies.inherited_by(inode, &file)? else { return Ok(Looked::Unadopted) };
        Self::under(view, inode, &file, policy, &policies, now).map(Looked::File)
    }

    /// Begins a scan for [`FileScan::shrink_step`]. A shrunk block keeps its class, so the file needs no
    /// policy, and no name: a program may overwrite a file that it has removed.
    pub fn begin_shrinking(
        view: &dyn View,
        inode: InodeId,
        now: Timestamp,
    ) -> Result<Option<Self>, ViewError> {
        let Some(file) = inode_of(view, inode)?.filter(|file| has_data(file) && !file.freeing) else {
            return Ok(None);
        };
        Self::under(view, inode, &file, StoragePolicy::default(), &Policies::new(view)?, now).map(Some)
    }

    fn under(
        view: &dyn View,
        inode: InodeId,
        file: &Inode,
        policy: StoragePolicy,
        policies: &Policies<'_>,
        now: Timestamp,
    ) -> Result<Self, ViewError> {
        let fast_width =
            if policy.tier.is_some() { crate::namespace::servers::tiers::fast_width(view)? } else { 0 };
        let is_locked = version_records::is_locked(view, inode)?;
        let [target, packed] = [StorageTarget::of, StorageTarget::of_packed]
            .map(|of| StorageTarget { is_locked, ..of(file, policy, policies.cluster, fast_width, now) });
        // A pack becomes an ordinary shared block when a distant file clones from it.
        let may_be_packed = file.size <= SMALL_MAX && pending::packing(view)?.is_chosen;
        Ok(Self {
            inode,
            target: if may_be_packed { packed } else { target },
            packed,
            misplaced: None,
            clone_count: clone_count(view, inode)?,
            blocks: BTreeMap::new(),
            counted: Some(0),
            waste: None,
            offset: 0,
            is_linked: file.nlink > 1 && !policies.is_uniform,
        })
    }

    /// The time at which the file becomes cold. The file then needs another scan, even if it has not changed.
    #[must_use]
    pub fn cold_at(&self) -> Option<Timestamp> {
        self.target.cold_at
    }

    /// Takes over the first pass of an `earlier` scan of this file, unless the file was cloned since.
    pub fn resume(&mut self, earlier: Self) {
        if earlier.clone_count == self.clone_count {
            self.blocks = earlier.blocks;
            self.counted = earlier.counted;
        }
    }

    /// Adds `next` to the `plans` of this scan. A dead block of scattered pages leaves a few in each of many
    /// windows, and these go into one block again.
    pub fn gather(&self, plans: &mut Vec<Rewrite>, next: Rewrite) {
        let block_len = self.target.block_len;
        let is_sparse = |plan: &Rewrite| {
            let window = |part: &Part| part.extent.offset / u64::from(block_len);
            let is_gathered = plan.parts.first().map(window) != plan.parts.last().map(window);
            plan.reason == Reason::Dead && (is_gathered || plan.len < block_len / GATHERED_PARTS)
        };
        let open = plans.iter_mut().rev().find(|plan| is_sparse(plan)).filter(|open| {
            open.len + next.len <= block_len && open.parts.len() + next.parts.len() <= WINDOW_EXTENTS_MAX
        });
        match open {
            Some(open) if is_sparse(&next) => {
                let start = open.len;
                let moved = |part: Part| Part { block_offset: start + part.block_offset, ..part };
                open.parts.extend(next.parts.into_iter().map(moved));
                open.len += next.len;
                open.adds_safety |= next.adds_safety;
            }
            _ => plans.push(next),
        }
    }

    /// Does the next part of the scan. Returns `None` at the end of the file.
    ///
    /// # Errors
    /// When the view cannot be read.
    pub fn step(&mut self, view: &dyn View) -> Result<Option<FileWindow>, ViewError> {
        match self.counted {
            Some(from) => self.count(view, from).map(|_| Some(FileWindow::default())),
            None => self.window(view),
        }
    }

    /// Set if bytes of the file lie in a pack of the wrong class: true if they are less safe there.
    #[must_use]
    pub const fn misplaced(&self) -> Option<bool> {
        self.misplaced
    }

    /// The worst waste so far in a block that only this file uses.
    #[must_use]
    pub const fn waste(&self) -> Option<Waste> {
        self.waste
    }

    /// Does the next part of the first pass, and plans to shrink the wasteful blocks that it completes.
    /// Returns `None` at the end of that pass.
    ///
    /// # Errors
    /// When the view cannot be read.
    pub fn shrink_step(&mut self, view: &dyn View) -> Result<Option<Vec<(Waste, Rewrite)>>, ViewError> {
        let Some(from) = self.counted else { return Ok(None) };
        let wasteful = self.count(view, from)?;
        let plan = |(waste, block, mut ranges): (Waste, BlockRef, Vec<Used>)| {
            ranges.sort_unstable_by_key(|(.., offset)| *offset);
            let extent = |(block_offset, end, offset): Used| Extent {
                offset,
                len: (end - block_offset).into(),
                source: ExtentSource::Block { block, block_offset },
            };
            let plan = self.plan(Reason::Dead, ranges.into_iter().map(extent).collect());
            // The class of the policy may take more space.
            (waste, Rewrite { class: block.group.class(), adds_safety: false, ..plan })
        };
        Ok(Some(wasteful.into_iter().map(plan).collect()))
    }

    /// Returns the wasteful blocks of this file alone whose last extent is in this page.
    fn count(&mut self, view: &dyn View, from: u64) -> Result<Vec<(Waste, BlockRef, Vec<Used>)>, ViewError> {
        let (page, more) = extents::touching(&Edited(view), self.inode, from, u64::MAX, PAGE)?;
        self.counted = if more { page.last().map(|last| last.end()) } else { None };
        let mut wasteful = Vec::new();
        for extent in &page {
            let ExtentSource::Block { block, block_offset } = extent.source else { continue };
            if is_packed(view, extent)? {
                let flaw = self.packed.flaw(&block, block.len.into());
                self.misplaced = self.misplaced.max(flaw.map(|_| self.packed.exposes(extent)));
                continue;
            }
            let used = (block_offset, block_offset + short_len(extent), extent.offset);
            let uses = match self.blocks.entry(block.id) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(free) => match dump_retention::extent_count(view, block.id)? {
                    refs @ 2.. => free.insert(Uses { refs, live: 0, ranges: Vec::new(), is_private: false }),
                    _ => {
                        wasteful
                            .extend(Waste::of(&block, extent.len).map(|waste| (waste, block, vec![used])));
                        continue;
                    }
                },
            };
            uses.live += extent.len;
            uses.ranges.push(used);
            if uses.ranges.len() as u64 == uses.refs {
                let ranges = uses.complete();
                let waste = if uses.is_private { Waste::of(&block, uses.live) } else { None };
                wasteful.extend(waste.map(|waste| (waste, block, ranges)));
            }
        }
        self.waste = self.waste.max(wasteful.iter().map(|(waste, ..)| *waste).max());
        Ok(wasteful)
    }

    /// Corrects what the first pass has learnt of the block of `extent`, because a writer goes on meanwhile.
    fn recount(&mut self, view: &dyn View, extent: &Extent) -> Result<(), ViewError> {
        let Some(block) = block_of(extent) else { return Ok(()) };
        match self.blocks.get_mut(&block.id) {
            Some(uses) if uses.is_private || uses.ranges.is_empty() => {}
            // The missing references may have been overwritten before the pass came to them.
            Some(uses) => {
                if uses.ranges.len() as u64 >= dump_retention::extent_count(view, block.id)? {
                    uses.complete();
                }
            }
            None if extent.len == u64::from(block.len) || is_packed(view, extent)? => {}
            // The block is new, or its only extent was split. The next scan finds its waste.
            None => {
                if let refs @ 2.. = dump_retention::extent_count(view, block.id)? {
                    let uses = Uses { refs, live: block.len.into(), ranges: Vec::new(), is_private: true };
                    self.blocks.insert(block.id, uses);
                }
            }
        }
        Ok(())
    }

    fn window(&mut self, view: &dyn View) -> Result<Option<FileWindow>, ViewError> {
        let Self { inode, target, .. } = *self;
        let Some(first) = extents::touching(&Edited(view), inode, self.offset, u64::MAX, 1)?.0.pop() else {
            return Ok(None);
        };
        if first.source == ExtentSource::Zero {
            self.offset = first.end();
            return Ok(Some(FileWindow::default()));
        }
        let start = first.offset.max(self.offset);
        let end = (start - start % u64::from(target.block_len)).saturating_add(target.block_len.into());
        let (there, more) = extents::touching(&Edited(view), inode, start, end, WINDOW_EXTENTS_MAX)?;
        let last = if more { there.last() } else { None };
        self.offset = last.map_or(end, |last| last.end());
        let mut private = Vec::new();
        let mut shared = Vec::new();
        for extent in there.into_iter().filter(|extent| extent.source != ExtentSource::Zero) {
            self.recount(view, &extent)?;
            match block_of(&extent).and_then(|block| Some((*block, self.blocks.get(&block.id)?))) {
                // This shared extent begins in an earlier window, which has reported it already.
                Some((_, uses)) if !uses.is_private && extent.offset < start => {}
                Some((block, uses)) if !uses.is_private => {
                    let is_suspect = target.flaw(&block, uses.live).is_some();
                    shared.push(SharedUse { inode, extent, era: None, refs: uses.refs, target, is_suspect });
                }
                uses => {
                    let has_block = block_of(&extent).is_some() && !is_packed(view, &extent)?;
                    let live = has_block.then(|| uses.map_or(extent.len, |(_, uses)| uses.live));
                    private.push((extents::part(&extent, start, end), live));
                }
            }
        }
        let rewrite = choose(private, &target).map(|(reason, chosen)| self.plan(reason, chosen));
        Ok(Some(FileWindow { rewrite, shared }))
    }

    fn plan(&self, reason: Reason, chosen: Vec<Extent>) -> Rewrite {
        let Self { inode, target, clone_count, .. } = *self;
        let mut len = 0;
        let mut parts = Vec::new();
        let adds_safety = chosen.iter().any(|extent| target.exposes(extent));
        for extent in chosen {
            let block_offset = len;
            len += short_len(&extent);
            parts.push(Part { inode, extent, block_offset, clone_count, era: None });
        }
        Rewrite { reason, class: target.class, len, parts, shared: None, is_pack: false, adds_safety }
    }
}

fn is_packed(view: &dyn View, extent: &Extent) -> Result<bool, ViewError> {
    match block_of(extent) {
        Some(block) if extent.end() <= SMALL_MAX => pending::is_pack(view, block.id),
        _ => Ok(false),
    }
}
