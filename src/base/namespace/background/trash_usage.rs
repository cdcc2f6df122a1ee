//! What removed files cost, so that the leader gives up only those that free space where it is short.
//!
//! Not here: when the trash gives way, and whose items go (`meta/jobs/trash_eviction`).

use std::collections::BTreeSet;

use crate::namespace::contents::extents;
use crate::namespace::contents::routes::Routes;
use crate::namespace::space::{self, Candidate};
use crate::namespace::store::keys;
use crate::namespace::store::records::{Block, read};
use crate::namespace::store::version_records::is_in_history;
use crate::namespace::{Txn, View, ViewError, reclaim_queue, snapshots};
use crate::types::space::ItemId;
use crate::types::{BlockId, ClusterMap, DataNode, Extent, ExtentSource, GroupId, InodeId, NodeState};

/// The items of one page. Each takes some reads.
const PAGE_LEN: usize = 256;
/// This many extents of a file stand for all.
const SAMPLE_LEN: usize = 16;

/// The groups whose blocks take space that is short.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShortGroups(pub(in crate::namespace) BTreeSet<GroupId>);

impl ShortGroups {
    /// For `servers` that should have room for `goal` bytes of files. A server stores each byte at most once,
    /// so one with that much free space is not the bottleneck.
    #[must_use]
    pub fn of(map: &ClusterMap, servers: &[DataNode], goal: u64) -> Self {
        let short = servers.iter().filter(|one| one.state == NodeState::Up && one.capacity.free < goal);
        let short = BTreeSet::from_iter(short.map(|one| one.node));
        let groups =
            map.groups.values().filter(|group| group.members.iter().any(|node| short.contains(node)));
        Self(groups.map(|group| group.group).collect())
    }

    /// True if blocks of these groups go with the removed file `inode`.
    ///
    /// # Errors
    /// When the view cannot be read.
    pub fn gain_from(&self, view: &dyn View, inode: InodeId) -> Result<bool, ViewError> {
        Ok(usage_of(&mut Txn::new(view), self, (ItemId::default(), inode, 1))?.bytes > 0)
    }

    fn hold(&self, extent: &Extent) -> bool {
        matches!(&extent.source, ExtentSource::Block { block, .. } if self.0.contains(&block.group))
    }

    /// The first extents of a file. If none of them is in these groups, extents from all over the file: it
    /// may have overflowed from the fast tier.
    fn sample(&self, view: &dyn View, inode: InodeId, size: u64) -> Result<Vec<Extent>, ViewError> {
        let mut routes = Routes::new(view);
        let (mut sample, has_more) = extents::touching(view, inode, 0, u64::MAX, SAMPLE_LEN)?;
        routes.resolve(&mut sample)?;
        if has_more && !sample.iter().any(|extent| self.hold(extent)) {
            sample.clear();
            for part in 0..SAMPLE_LEN as u64 {
                let offset = size.saturating_sub(1 + size / SAMPLE_LEN as u64 * part);
                sample.extend(extents::touching(view, inode, offset, u64::MAX, 1)?.0);
            }
            sample.dedup_by_key(|extent| extent.offset);
            routes.resolve(&mut sample)?;
        }
        Ok(sample)
    }
}

/// An item that may be given up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrashUsage {
    /// The item.
    pub item: ItemId,
    /// Its inode.
    pub inode: InodeId,
    /// The owner of the inode.
    pub uid: u32,
    /// About how many bytes of blocks go with it, in the groups that are short of space.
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
    short: &ShortGroups,
    after: Option<&[u8]>,
) -> Result<(Vec<TrashUsage>, Option<Vec<u8>>), ViewError> {
    let mut txn = Txn::new(view);
    let (items, next) = space::candidates(view, after, PAGE_LEN)?;
    Ok((items.into_iter().map(|item| usage_of(&mut txn, short, item)).collect::<Result<_, _>>()?, next))
}

fn usage_of(
    txn: &mut Txn<'_>,
    short: &ShortGroups,
    (item, inode, item_count): Candidate,
) -> Result<TrashUsage, ViewError> {
    let file = txn.named(inode)?;
    let mut usage = TrashUsage { item, inode, uid: file.uid, bytes: 0, shared: Vec::new() };
    if file.nlink > 0
        || file.used == 0
        || is_in_history(&txn.records, inode)?
        || snapshots::may_keep(txn, inode)?
    {
        return Ok(usage);
    }
    let sample = short.sample(&txn.records, inode, file.size)?;
    let sampled: u128 = sample.iter().map(|extent| u128::from(extent.len)).sum();
    for extent in sample {
        let ExtentSource::Block { block, .. } = extent.source else { continue };
        // A block that is retained for a dump outlasts its files.
        if !short.hold(&extent) || txn.records.get(&keys::retained_at(block.id))?.is_some() {
            continue;
        }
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
