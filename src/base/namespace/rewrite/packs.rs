//! Plans the packs of one range of inodes: takes cold small files out of the metadata, and replaces packs
//! that are wasteful or of the wrong class.
//!
//! Holds: a pack has its files in the order in which their directories list them. Apart from a change of
//! class, a pack is replaced only if no snapshot keeps it. Memory is bounded by the range.

use std::collections::{BTreeMap, BTreeSet};

use super::plan::{Part, Rewrite, short_len};
use super::rules::{Reason, SMALL_MAX, block_of};
use super::tier_and_class::{StorageTarget, idle_since};
use crate::namespace::contents::pending::{self, UNPACKED_LEN_MAX};
use crate::namespace::contents::{dump_retention, extents};
use crate::namespace::edits::Edited;
use crate::namespace::inodes::policies::Policies;
use crate::namespace::servers::tiers;
use crate::namespace::store::records::Inode;
use crate::namespace::store::view::page;
use crate::namespace::store::{keys, version_records};
use crate::namespace::{View, ViewError, snapshots};
use crate::types::pending::Queue;
use crate::types::{BlockId, ClusterMap, Extent, ExtentSource, FileKind, InodeId, StorageClass, Timestamp};

/// The number of inodes that are read in one call.
const PAGE: usize = 128;
/// A file with more extents in its first 4 KiB is left as it is.
const EXTENTS_MAX: usize = 64;
/// A shorter pack joins the next new one of its range, so that single writes do not leave a block each.
const MERGED_MAX: u32 = 64 << 10;

/// The replicas that outlast as many lost servers as the metadata does.
#[must_use]
pub fn replicas_for_packs(map: &ClusterMap) -> usize {
    map.meta.len().div_ceil(2)
}

#[derive(Debug)]
struct File {
    /// The directory, the place in its listing, and the inode.
    order: (InodeId, Option<u16>, InodeId),
    target: StorageTarget,
    /// Those in packs, and the inline ones that are due.
    extents: Vec<Extent>,
    /// If its extents moved in one swap, a snapshot would keep the old bytes.
    moves_singly: bool,
}

/// The use of a pack by the files of its range.
#[derive(Debug, Default)]
struct Uses {
    refs: u64,
    found: u64,
    /// The offsets and lengths in use. Clones count once.
    live: BTreeSet<(u32, u32)>,
    live_len: u64,
    has_single_mover: bool,
}

/// A scan of one range.
#[derive(Debug)]
pub struct PackScan {
    unread: keys::Range,
    after_ms: Option<u64>,
    now: Timestamp,
    files: Vec<File>,
    packs: BTreeMap<BlockId, Uses>,
    /// When the next of the files that are too young becomes cold.
    pub cold_at: Option<Timestamp>,
}

impl PackScan {
    /// Without `after_ms`, no bytes leave the metadata.
    #[must_use]
    pub fn new(range: u64, after_ms: Option<u64>, now: Timestamp) -> Self {
        let (first, last) = Queue::Packs.inodes(range).into_inner();
        let unread = keys::Range::prefix(&keys::inode(InodeId(last))).starting(&keys::inode(InodeId(first)));
        Self { unread, after_ms, now, files: Vec::new(), packs: BTreeMap::new(), cold_at: None }
    }

    /// Reads the next inodes. False at the end of the range.
    pub fn step(&mut self, view: &dyn View) -> Result<bool, ViewError> {
        let inodes = page(view, &self.unread, PAGE)?;
        let mut policies = Policies::new(view)?;
        let fast_width = tiers::fast_width(view)?;
        for (key, value) in &inodes {
            let id = keys::subject(key).unwrap_or_default();
            let file = Inode::decode(value)?;
            let extents = self.extents_of(view, id, &file)?;
            if extents.is_empty() {
                continue;
            }
            // The directory of a removed file may be gone.
            let policy = policies.inherited_by(id, &file)?.unwrap_or_default();
            let mut target = StorageTarget::of_packed(&file, policy, policies.cluster, fast_width, self.now);
            target.is_locked = version_records::is_locked(view, id)?;
            // Its neighbours may leave the pack, so a locked file moves on within the class that it has.
            for block in extents.iter().filter_map(block_of) {
                if target.pins(block) {
                    target.class = block.group.class();
                }
            }
            let keys = extents.iter().map(|extent| keys::extent(id, extent.end()));
            let moves_singly = extents.len() > 1 && snapshots::may_keep_swapped(view, keys)?;
            for (block, from, len) in extents.iter().filter_map(place) {
                let uses = self.packs.entry(block).or_default();
                uses.found += 1;
                uses.live_len += if uses.live.insert((from, len)) { len.into() } else { 0 };
                uses.has_single_mover |= moves_singly;
            }
            self.files.push(File { order: (file.parent, file.hint, id), target, extents, moves_singly });
        }
        let Some((last, _)) = inodes.get(PAGE - 1) else { return Ok(false) };
        self.unread.from = [&last[..], &[0]].concat();
        Ok(true)
    }

    fn extents_of(&mut self, view: &dyn View, id: InodeId, file: &Inode) -> Result<Vec<Extent>, ViewError> {
        if file.kind != FileKind::File || file.freeing || file.used == 0 {
            return Ok(Vec::new());
        }
        let (all, has_more) = extents::touching(&Edited(view), id, 0, SMALL_MAX, EXTENTS_MAX)?;
        let mut found = Vec::new();
        let mut inline_len = 0;
        for extent in all.into_iter().filter(|extent| !has_more && extent.end() <= SMALL_MAX) {
            match &extent.source {
                ExtentSource::Inline(_) => inline_len += extent.len,
                ExtentSource::Block { block, .. } if self.packs.contains_key(&block.id) => {}
                ExtentSource::Block { block, .. } if pending::is_pack(view, block.id)? => {
                    let refs = dump_retention::extent_count(view, block.id)?;
                    self.packs.insert(block.id, Uses { refs, ..Uses::default() });
                }
                ExtentSource::Block { .. } | ExtentSource::Zero => continue,
            }
            found.push(extent);
        }
        let after_ms =
            if file.size <= SMALL_MAX && inline_len > UNPACKED_LEN_MAX { self.after_ms } else { None };
        // A time from a wrong clock must not keep a file warm until it comes.
        let since = Some(idle_since(file)).filter(|at| *at <= self.now.plus_millis(pending::SKEW_MS));
        let cold_at = after_ms.map(|ms| since.map_or(self.now, |at| at.plus_millis(ms)));
        if cold_at.is_none_or(|at| self.now < at) {
            found.retain(|extent| block_of(extent).is_some());
            self.cold_at = self.cold_at.into_iter().chain(cold_at).min();
        }
        Ok(found)
    }

    /// The packs to write.
    #[must_use]
    pub fn finish(mut self) -> Vec<Rewrite> {
        self.files.sort_unstable_by_key(|file| (file.target.class, file.order));
        let mut all = Vec::new();
        for files in self.files.chunk_by(|a, b| a.target.class == b.target.class) {
            let reasons = files.iter().flat_map(|file| file.extents.iter().map(|e| self.reason(file, e)));
            let Some(reason) = reasons.flatten().min() else { continue };
            let mut pack = NewPack::new(reason, files[0].target.class);
            for file in files {
                let moving = self.moving(file);
                if pack.plan.len + moving.iter().copied().map(short_len).sum::<u32>() > file.target.block_len
                {
                    all.extend(std::mem::replace(&mut pack, NewPack::new(reason, file.target.class)).close());
                }
                moving.into_iter().for_each(|extent| pack.add(file, extent));
            }
            all.extend(pack.close());
        }
        all
    }

    /// Why an extent must move.
    fn reason(&self, file: &File, extent: &Extent) -> Option<Reason> {
        let Some(block) = block_of(extent) else { return Some(Reason::Fragments) };
        let uses = self.packs.get(&block.id)?;
        file.target.flaw(block, if uses.found < uses.refs { block.len.into() } else { uses.live_len })
    }

    /// The extents of a file that go into a pack that is written anyway. Adjacent ones then become one.
    fn moving<'f>(&self, file: &'f File) -> Vec<&'f Extent> {
        let needed = file.extents.iter().find(|extent| self.reason(file, extent).is_some());
        let is_merged = |extent: &Extent| {
            let short =
                block_of(extent).filter(|block| block.len < MERGED_MAX.min(file.target.block_len / 2));
            let uses = short.and_then(|block| self.packs.get(&block.id));
            uses.is_some_and(|uses| uses.found >= uses.refs && !uses.has_single_mover)
        };
        if file.moves_singly {
            return Vec::from_iter(needed);
        }
        file.extents.iter().filter(|extent| needed.is_some() || is_merged(extent)).collect()
    }
}

/// A block, an offset in it, and a length.
type PackedRange = (BlockId, u32, u32);

fn place(extent: &Extent) -> Option<PackedRange> {
    let ExtentSource::Block { block, block_offset } = extent.source else { return None };
    Some((block.id, block_offset, short_len(extent)))
}

struct NewPack {
    plan: Rewrite,
    /// Where the bytes of older packs go, so that clones stay shared.
    offsets: BTreeMap<PackedRange, u32>,
}

impl NewPack {
    fn new(reason: Reason, class: StorageClass) -> Self {
        let plan = Rewrite { is_pack: true, ..Rewrite::empty(reason, class) };
        Self { plan, offsets: BTreeMap::new() }
    }

    fn add(&mut self, file: &File, extent: &Extent) {
        let Self { plan, offsets } = self;
        let block_offset = place(extent).map_or(plan.len, |place| *offsets.entry(place).or_insert(plan.len));
        plan.len = plan.len.max(block_offset + short_len(extent));
        plan.adds_safety |= file.target.exposes(extent);
        plan.parts.push(Part {
            inode: file.order.2,
            extent: extent.clone(),
            block_offset,
            clone_count: 0,
            era: None,
        });
    }

    fn close(mut self) -> Option<Rewrite> {
        self.plan.parts.sort_unstable_by_key(|part| (part.inode, part.extent.offset));
        (self.plan.len > 0).then_some(self.plan)
    }
}
