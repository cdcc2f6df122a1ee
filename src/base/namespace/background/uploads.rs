//! What has become of uploaded blocks: those that were published lately, and those that their writer gave up.
//!
//! Holds: [`Published`] gives all blocks since a log index, or none; a block that was given up cannot be
//! published afterwards.

use std::collections::VecDeque;

use crate::namespace::contents::extents::is_usable;
use crate::namespace::contents::routes::Routes;
use crate::namespace::store::keys;
use crate::namespace::store::records::{Block, Reclaim, Record};
use crate::namespace::txn::Step;
use crate::namespace::{BlockUse, Change, Txn, View, ViewError, block_refs};
use crate::types::{BlockId, BlockRef, LogIndex, SessionId, Unreferenced, UpdateReply};

/// Number of blocks remembered, in 5 MiB. Data servers ask every second.
const BLOCKS_MAX: usize = 128 << 10;

/// The blocks that were published lately. Each metadata server keeps this list in memory, next to the state.
#[derive(Debug, Default)]
pub struct Published {
    /// The blocks with their tags (`routes`), and the log index at the end of their run of commands.
    blocks: VecDeque<(LogIndex, BlockRef)>,
    /// The list is complete for the log indexes above `after`, up to `until`.
    after: LogIndex,
    until: LogIndex,
}

impl Published {
    /// Adds the changes that lead from the state at `from` to the state at `to`.
    pub fn note(&mut self, from: LogIndex, to: LogIndex, changes: &[Change]) {
        if from != self.until {
            *self = Self { after: from, ..Self::default() };
        }
        self.until = to;
        for Change { key, old, new } in changes {
            let (Some(&keys::BLOCK), None, Some(new)) = (key.first(), old, new) else { continue };
            let (Some(session), Some(index), Ok(block)) =
                (keys::first(key), keys::second(key), Block::decode(new))
            else {
                self.after = to;
                continue;
            };
            if self.blocks.len() == BLOCKS_MAX
                && let Some((forgotten, _)) = self.blocks.pop_front()
            {
                self.after = self.after.max(forgotten);
            }
            self.blocks.push_back((to, block.block_ref(BlockId { session: SessionId(session), index })));
        }
    }

    /// The blocks that were published after `after`, up to the state `view`, whose log index is `at`. `None`
    /// if some of them are not in the list.
    ///
    /// # Errors
    /// When the view cannot be read.
    pub fn since(
        &self,
        after: LogIndex,
        at: LogIndex,
        view: &dyn View,
    ) -> Result<Option<Vec<BlockRef>>, ViewError> {
        if after != at && ![self.after, after, at, self.until].is_sorted() {
            return Ok(None);
        }
        let behind = |index| self.blocks.partition_point(|(published, _)| *published <= index);
        let mut routes = Routes::new(view);
        let mut blocks = Vec::new();
        for (_, block) in self.blocks.range(behind(after)..behind(at)) {
            blocks.push(BlockRef { group: routes.group(block.id, block.group)?, ..*block });
        }
        Ok(Some(blocks))
    }
}

/// Puts those of `blocks` into the reclaim queue that their session could still publish.
pub(in crate::namespace) fn abandon(txn: &mut Txn<'_>, blocks: &[Unreferenced]) -> Step<UpdateReply> {
    for &Unreferenced { block, group } in blocks {
        // The id of a shard has no record, even if its block is in use.
        if block.shard_number().is_none()
            && is_usable(&txn.records, block)?
            && block_refs(&txn.records, &[block])? == [BlockUse::Unknown { session_alive: true }]
            && txn.records.get(&keys::group(group))?.is_some()
        {
            let group = Routes::new(&txn.records).newest_tag(group)?;
            txn.records.put(&keys::reclaim(block), &Reclaim { group })?;
        }
    }
    Ok(UpdateReply::Done)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::ops::fixture::Bench;
    use crate::namespace::{Op, reclaim_queue};
    use crate::types::{Checksum, Extent, ExtentSource, FsError, GroupId, Level, Publish, Update};

    #[test]
    fn a_block_is_either_published_or_abandoned() {
        let mut bench = Bench::new();
        bench.with_groups();
        let inode = bench.make_file("a");
        let group = GroupId(1);
        let publish = |id| {
            let block = BlockRef { id, group, len: 10, checksum: Checksum(1) };
            let extents =
                vec![Extent { offset: 0, len: 10, source: ExtentSource::Block { block, block_offset: 0 } }];
            Update::Publish(Publish { inode, extents, grow_to: None, append: false, mtime: None })
        };
        let [used, failed] = [1, 2].map(|index| BlockId { session: bench.session, index });
        bench.update(publish(used)).unwrap();
        let blocks = [failed, used, used.shard(0)].map(|block| Unreferenced { block, group });
        bench.command(Op::Abandon(blocks.into())).unwrap();
        assert_eq!(reclaim_queue(&bench.view, None, 9).unwrap(), blocks[..1]);
        assert_eq!(bench.update(publish(failed)), Err(FsError::BadExtent));

        bench.command(Op::RaiseLevel(Level::VERSIONS)).unwrap();
        for block in [used.shard(0), BlockId { index: used.index + (1 << 48), ..used }] {
            assert_eq!(bench.update(publish(block)), Err(FsError::BadExtent));
            bench.command(Op::Abandon(vec![Unreferenced { block, group }])).unwrap();
        }
        assert_eq!(reclaim_queue(&bench.view, None, 9).unwrap(), blocks[..1]);
    }

    #[test]
    fn a_list_with_a_gap_gives_no_answer() {
        let bench = Bench::new();
        let mut published = Published::default();
        for (from, to) in [(0, 3), (7, 8), (8, 9)] {
            published.note(LogIndex(from), LogIndex(to), &[]);
        }
        let knows =
            |after, at| published.since(LogIndex(after), LogIndex(at), &bench.view).unwrap().is_some();
        assert!(knows(7, 9) && knows(12, 12));
        assert!(!knows(3, 9) && !knows(9, 12) && !knows(9, 8));
    }
}
