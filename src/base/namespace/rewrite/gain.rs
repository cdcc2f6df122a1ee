//! What a rewrite frees. While space is short, only rewrites that free space at once may run.
//!
//! Holds: a block counts as freed only if the swap removes its last reference, and neither a snapshot nor a
//! dump takes a new one.

use std::collections::BTreeMap;

use super::plan::{Part, Rewrite};
use super::rules::block_of;
use super::search::has_data;
use crate::namespace::contents::dump_history::Backups;
use crate::namespace::contents::dump_retention::Dumps;
use crate::namespace::contents::extents;
use crate::namespace::inodes::lookup::inode_of;
use crate::namespace::inodes::policies::Policies;
use crate::namespace::ops::rewrite::copied;
use crate::namespace::store::records::{Block, read};
use crate::namespace::store::{keys, version_records};
use crate::namespace::{View, ViewError, orphans, snapshots};
use crate::types::snapshots::SnapshotStep;
use crate::types::{BlockRef, Timestamp};

/// Fewer dead bytes may free no page of a disk.
const DEAD_MIN: u64 = 4096;
/// A removed file is freed within two keep-alives of each client. After this time, a program has it open.
const RELEASE_MS: u64 = 15_000;
/// The removed files that one question of a waiting writer looks at.
const ORPHANS_MAX: usize = 1024;

/// How much of a block is dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Waste {
    /// More than a sixteenth. That is worth a copy only if writes fail otherwise.
    Little,
    /// More than a quarter.
    Much,
}

impl Waste {
    /// The waste of a block of which `live` bytes are in use.
    pub(super) fn of(block: &BlockRef, live: u64) -> Option<Self> {
        let len = u64::from(block.len);
        let dead = len.saturating_sub(live);
        (dead >= DEAD_MIN && dead * 16 > len).then_some(if dead * 4 > len {
            Self::Much
        } else {
            Self::Little
        })
    }
}

impl Rewrite {
    /// The blocks that are read, once for each part.
    pub fn sources(&self) -> impl Iterator<Item = &BlockRef> {
        self.parts.iter().filter_map(|part| block_of(&part.extent))
    }

    /// The strictest write rule of the files. `None` for a locked version, which keeps all its replicas.
    pub fn write_rule(&self, view: &dyn View) -> Result<Option<u8>, ViewError> {
        let mut policies = Policies::new(view)?;
        // Packed bytes were on a majority of the metadata servers.
        let mut strictest = if self.is_pack { 2 } else { 1 };
        for parts in self.parts.chunk_by(|a, b| a.inode == b.inode) {
            let Some(file) = inode_of(view, parts[0].inode)? else { continue };
            if version_records::is_locked(view, parts[0].inode)? {
                return Ok(None);
            }
            let policy = policies.inherited_by(parts[0].inode, &file)?.unwrap_or_default().policy;
            strictest = policy.layout(policies.cluster).durable_min.max(strictest);
        }
        Ok(Some(strictest))
    }

    /// The blocks that would be deleted if the new block were swapped in `now`.
    ///
    /// # Errors
    /// When the view cannot be read.
    pub fn freed(&self, view: &dyn View, now: Timestamp) -> Result<Vec<BlockRef>, ViewError> {
        let dumps = Dumps::read(view)?;
        let backups = Backups::read(view)?;
        let mut removed = BTreeMap::new();
        for parts in self.parts.chunk_by(|a, b| a.inode == b.inode) {
            let Some(file) = inode_of(view, parts[0].inode)? else { continue };
            let keys = parts.iter().map(|part| keys::extent(part.inode, part.extent.end()));
            if snapshots::may_keep_swapped(view, keys)? {
                continue;
            }
            for Part { inode, extent, .. } in parts {
                let Some(block) = block_of(extent) else { continue };
                let there = extents::touching(view, *inode, extent.offset, extent.end(), 1)?.0.pop();
                let is_whole = there.is_some_and(|there| {
                    (there.offset, there.len, copied(&there)) == (extent.offset, extent.len, copied(extent))
                });
                if is_whole && !dumps.need(&file, block.id, now, backups.as_ref()) {
                    removed.entry(block.id).or_insert((*block, 0)).1 += 1;
                }
            }
        }
        let mut freed = Vec::new();
        for (block, count) in removed.into_values() {
            let stored = read::<Block>(view, &keys::block(block.id))?;
            freed.extend(stored.filter(|stored| stored.refs == count).map(|_| block));
        }
        Ok(freed)
    }
}

/// True if files or snapshots were removed whose blocks have yet to enter the reclaim queue.
pub fn has_pending_removals(view: &dyn View, now: Timestamp) -> Result<bool, ViewError> {
    for orphan in orphans(view, None, ORPHANS_MAX)? {
        let is_new = orphan.holder.is_none() && now < orphan.at.plus_millis(RELEASE_MS);
        if (orphan.freeing || is_new) && inode_of(view, orphan.inode)?.is_some_and(|file| has_data(&file)) {
            return Ok(true);
        }
    }
    Ok(snapshots::chore(view)? == Some(SnapshotStep::Sweep))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::Op;
    use crate::namespace::ops::fixture::Bench;
    use crate::namespace::rewrite::{FileScan, Looked};
    use crate::types::{
        BlockId, Checksum, Extent, ExtentSource, FilesOrder, GroupId, InodeId, Publish, RewriteStep, Update,
    };

    const PAGE: u32 = 8192;

    fn block(bench: &Bench, index: u64, len: u32) -> BlockRef {
        BlockRef {
            id: BlockId { session: bench.session, index },
            group: GroupId(1),
            len,
            checksum: Checksum(0),
        }
    }

    /// A file that uses `live` of the 32 pages of a block, each in another window.
    fn scattered(live: u32) -> (Bench, InodeId) {
        let mut bench = Bench::new();
        bench.with_groups();
        let inode = bench.make_file("table");
        let block = block(&bench, 1, 32 * PAGE);
        let extent = |page: u32| Extent {
            offset: u64::from(page) << 22,
            len: PAGE.into(),
            source: ExtentSource::Block { block, block_offset: page * PAGE },
        };
        let extents = (0..live).map(extent).collect();
        bench
            .update(Update::Publish(Publish { inode, extents, grow_to: None, append: false, mtime: None }))
            .unwrap();
        (bench, inode)
    }

    fn scan(bench: &Bench, file: InodeId) -> FileScan {
        let Looked::File(scan) = FileScan::begin(&bench.view, file, bench.now).unwrap() else { panic!() };
        scan
    }

    #[test]
    fn a_scattered_block_is_freed_by_one_rewrite_of_its_live_bytes_but_not_by_that_of_a_window() {
        for (live, waste) in
            [(30, None), (24, Some(Waste::Little)), (23, Some(Waste::Much)), (1, Some(Waste::Much))]
        {
            let (mut bench, file) = scattered(live);
            let mut windows = scan(&bench, file);
            while let Some(window) = windows.step(&bench.view).unwrap() {
                let freed = window.rewrite.map(|plan| plan.freed(&bench.view, bench.now).unwrap());
                assert_eq!(freed.is_some_and(|freed| !freed.is_empty()), live == 1 && windows.offset > 0);
            }
            assert_eq!(windows.waste(), waste);
            let found = scan(&bench, file).shrink_step(&bench.view).unwrap().unwrap().pop();
            assert_eq!(found.as_ref().map(|(waste, _)| *waste), waste);
            let Some((_, plan)) = found else { continue };
            let old = block(&bench, 1, 32 * PAGE);
            assert_eq!((plan.len, plan.freed(&bench.view, bench.now).unwrap()), (live * PAGE, vec![old]));
            for step in plan.swaps(block(&bench, 2, plan.len)) {
                bench.command(Op::Rewrite(step)).unwrap();
            }
            assert!(bench.view.get(&keys::reclaim(old.id)).unwrap().is_some());
        }
    }

    #[test]
    fn nothing_is_freed_after_a_dump_or_a_write_into_a_planned_range() {
        for is_dumped in [true, false] {
            let (mut bench, file) = scattered(9);
            let (_, plan) = scan(&bench, file).shrink_step(&bench.view).unwrap().unwrap().remove(0);
            if is_dumped {
                bench.command(Op::Rewrite(RewriteStep::Order(FilesOrder::Dumping))).unwrap();
            } else {
                bench.write(file, 0, b"header");
            }
            assert_eq!(plan.freed(&bench.view, bench.now).unwrap(), []);
        }
    }
}
