//! What the items of the trash cost, so that the leader gives up only those that make room.
//!
//! Not here: when the trash gives way, and whose items go (`meta/jobs/trash_eviction`).

use crate::namespace::contents::extents;
use crate::namespace::space::{self, Candidate};
use crate::namespace::store::keys;
use crate::namespace::store::records::{Block, read};
use crate::namespace::{Txn, View, ViewError, reclaim_queue, snapshots};
use crate::types::space::ItemId;
use crate::types::{BlockId, ExtentSource, InodeId};

/// The items of one page. Each takes some reads.
const PAGE_LEN: usize = 256;
/// The first extents of a file stand for all.
const SAMPLE_LEN: usize = 16;

/// An item that may be given up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrashUsage {
    /// The item.
    pub item: ItemId,
    /// Its inode.
    pub inode: InodeId,
    /// The owner of the inode.
    pub uid: u32,
    /// About how many bytes of blocks go with it.
    pub bytes: u64,
    /// Its blocks that clones share, each with the number of all references and about how many bytes go with
    /// the last of them.
    pub shared: Vec<(BlockId, u64, u64)>,
}

/// The next items in the order in which they expire, and where the next page begins. Leaves out the
/// directories that lead to other items.
///
/// # Errors
/// When the view cannot be read.
pub fn trash_usage(
    view: &dyn View,
    after: Option<&[u8]>,
) -> Result<(Vec<TrashUsage>, Option<Vec<u8>>), ViewError> {
    let (mut txn, (items, next)) = (Txn::new(view), space::candidates(view, after, PAGE_LEN)?);
    Ok((items.into_iter().map(|item| usage_of(&mut txn, item)).collect::<Result<_, _>>()?, next))
}

fn usage_of(txn: &mut Txn<'_>, (item, inode, item_count): Candidate) -> Result<TrashUsage, ViewError> {
    let file = txn.named(inode)?;
    let mut usage = TrashUsage { item, inode, uid: file.uid, bytes: 0, shared: Vec::new() };
    if file.nlink > 0 || file.used == 0 || snapshots::may_keep(txn, inode)? {
        return Ok(usage);
    }
    let (sample, _) = extents::touching(&txn.records, inode, 0, u64::MAX, SAMPLE_LEN)?;
    let sampled: u128 = sample.iter().map(|extent| u128::from(extent.len)).sum();
    for extent in sample {
        let ExtentSource::Block { block, .. } = extent.source else { continue };
        let bytes =
            u64::try_from(u128::from(extent.len) * u128::from(file.used) / sampled).unwrap_or(u64::MAX);
        // The names of a file go one after the other, and each frees a part.
        let bytes = bytes.div_ceil(item_count);
        let refs = read::<Block>(&txn.records, &keys::block(block.id))?.map_or(1, |block| block.refs);
        // Small files are packed into one block, and compaction frees their parts.
        if refs > 1 && extent.len == u64::from(block.len) {
            usage.shared.push((block.id, refs.saturating_mul(item_count), bytes));
        } else {
            usage.bytes = usage.bytes.saturating_add(bytes);
        }
    }
    Ok(usage)
}

/// True while the blocks of `inode`, which was given up, may still be on the data servers.
///
/// # Errors
/// When the view cannot be read.
pub fn is_being_freed(view: &dyn View, inode: InodeId) -> Result<bool, ViewError> {
    Ok(view.get(&keys::orphan(inode))?.is_some() || !reclaim_queue(view, None, 1)?.is_empty())
}
