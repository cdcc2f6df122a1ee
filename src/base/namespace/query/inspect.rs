//! Reads the parts of the namespace that the servers themselves need: the map, sessions, orphans, blocks.
//!
//! Called by the leader and the workers of `meta`. Pages are in order of ids; `after` is the last id of the
//! previous page.

use std::ops::ControlFlow;

use crate::namespace::contents::extents;
use crate::namespace::contents::routes::Routes;
use crate::namespace::ops::{self, nodes};
use crate::namespace::store::records::{
    Block, Orphan, Reclaim, Record, Restoring, Session, StoredReply, Superblock, read,
};
use crate::namespace::store::view::{corrupt, scan};
use crate::namespace::store::{keys, level_record};
use crate::namespace::{Reply, View, ViewError};
use crate::types::{
    BlockId, BlockRef, ClusterId, ClusterMap, DumpStamp, Epoch, InodeId, Level, Orders, RequestId, SessionId,
    Timestamp, Unreferenced,
};

/// A restore that is in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestoringInfo {
    /// The dump that is being restored.
    pub dump: DumpStamp,
    /// The lowest number for new ids after the restore.
    pub floor: u64,
    /// The number of parts of the dump that have arrived.
    pub next: u32,
    /// The number of records that have arrived.
    pub records: u64,
}

impl Restoring {
    pub(in crate::namespace) fn info(&self) -> RestoringInfo {
        RestoringInfo { dump: self.dump, floor: self.floor, next: self.next, records: self.tally.records }
    }
}

/// Identity, counters and clock of the namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SuperblockInfo {
    /// The cluster to which the namespace belongs.
    pub cluster: ClusterId,
    /// Seed of the name hash.
    pub hash_seed: u64,
    /// Epoch of the cluster map.
    pub epoch: Epoch,
    /// The newest time of all applied commands. No later command is applied with an earlier time.
    pub newest: Timestamp,
    /// The inode id that the next new inode gets.
    pub next_inode: InodeId,
    /// The id that the next session gets.
    pub next_session: SessionId,
    /// Number of inodes, orphans included.
    pub inode_count: u64,
    /// Bytes that extents cover.
    pub used: u128,
    /// Set while the namespace is being restored from a dump: it is incomplete and cannot be used.
    pub restoring: Option<RestoringInfo>,
}

/// An open session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionInfo {
    /// Its id.
    pub session: SessionId,
    /// How long it lives without a keep-alive, in milliseconds.
    pub ttl_ms: u32,
    /// A label for people, chosen by the client.
    pub label: String,
    /// When it was opened.
    pub opened: Timestamp,
}

/// An orphan: an inode without a dentry that some session may still hold open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OrphanInfo {
    /// Its id.
    pub inode: InodeId,
    /// When it lost its last dentry, or was made without one.
    pub at: Timestamp,
    /// Only sessions with an id below this can hold the orphan: later sessions were opened after `at`.
    pub sessions_below: SessionId,
    /// Set if a session made the inode without a dentry (`O_TMPFILE`). Only that session can hold the orphan.
    pub holder: Option<SessionId>,
    /// True if a command has begun to free the orphan. Nobody can use it any more then.
    pub freeing: bool,
}

/// What the namespace knows of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockUse {
    /// Extents refer to it: it must be kept.
    Referenced(BlockRef),
    /// Nothing refers to it, and nothing ever will: its replicas must be deleted.
    Queued,
    /// No extent refers to the block. While the session of its writer is open, the block may still be
    /// published. After that session has ended, the block may be deleted.
    Unknown {
        /// The session that wrote it is open.
        session_alive: bool,
    },
    /// It has left the reclaim queue: if a replica turns up, it may be deleted.
    Reclaimed,
}

/// The whole cluster map; an empty one with epoch 0 before the cluster is founded.
///
/// # Errors
/// When the view cannot be read.
pub fn map(view: &dyn View) -> Result<ClusterMap, ViewError> {
    let Some(superblock) = read::<Superblock>(view, keys::SUPERBLOCK)? else {
        return Ok(ClusterMap::default());
    };
    Ok(ClusterMap {
        cluster: superblock.cluster,
        epoch: superblock.epoch,
        layout: superblock.layout,
        meta: nodes::meta_nodes(view)?.into_iter().map(|n| (n.node, n)).collect(),
        data: nodes::data_nodes(view)?.into_iter().map(|n| (n.node, n)).collect(),
        groups: nodes::groups(view)?.into_iter().map(|g| (g.group, g)).collect(),
    })
}

/// The data servers of the map, in the order of their ids.
///
/// # Errors
/// When the view cannot be read.
pub fn data_nodes(view: &dyn View) -> Result<Vec<crate::types::DataNode>, ViewError> {
    nodes::data_nodes(view)
}

/// Identity and counters; none before the cluster is founded.
///
/// # Errors
/// When the view cannot be read.
pub fn superblock(view: &dyn View) -> Result<Option<SuperblockInfo>, ViewError> {
    Ok(read::<Superblock>(view, keys::SUPERBLOCK)?.map(|s| info(&s)))
}

pub(in crate::namespace) fn info(s: &Superblock) -> SuperblockInfo {
    SuperblockInfo {
        cluster: s.cluster,
        hash_seed: s.hash_seed,
        epoch: s.epoch,
        newest: s.newest,
        next_inode: s.next_inode,
        next_session: s.next_session,
        inode_count: s.inode_count,
        used: s.used,
        restoring: s.restoring.as_ref().map(|r| r.info()),
    }
}

/// The format level at which the cluster works, and when it was raised to that level. The time is `None` if
/// the level was never raised.
///
/// # Errors
/// When the view cannot be read.
pub fn level(view: &dyn View) -> Result<(Level, Option<Timestamp>), ViewError> {
    level_record::level(view)
}

/// The format level, if `key` is the key of its record. For callers that read the records one by one.
///
/// # Errors
/// When the record is damaged.
pub fn level_in(key: &[u8], value: &[u8]) -> Result<Option<Level>, ViewError> {
    if key == keys::LEVEL { level_record::decode(value).map(|(level, _)| Some(level)) } else { Ok(None) }
}

/// The label of the cluster; empty if it has none.
///
/// # Errors
/// When the view cannot be read.
pub fn label(view: &dyn View) -> Result<String, ViewError> {
    ops::label::label(view)
}

/// The orders that operators have given to recovery.
///
/// # Errors
/// When the view cannot be read.
pub fn orders(view: &dyn View) -> Result<Orders, ViewError> {
    nodes::orders(view)
}

/// A page of a table: at most `limit` records, each converted by `make`.
fn page<T: Record, R>(
    view: &dyn View,
    range: &keys::Range,
    limit: usize,
    make: impl Fn(&[u8], T) -> Option<R>,
) -> Result<Vec<R>, ViewError> {
    let mut found = Vec::new();
    if limit > 0 {
        scan(view, range, |key, value| {
            let item = make(key, T::decode(value)?);
            found.push(item.ok_or_else(|| corrupt(format!("key {key:02x?} has a wrong length")))?);
            Ok(if found.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;
    }
    Ok(found)
}

/// All open sessions, in order of their ids.
///
/// # Errors
/// When the view cannot be read.
pub fn sessions(view: &dyn View) -> Result<Vec<SessionInfo>, ViewError> {
    sessions_after(view, None, usize::MAX)
}

/// A page of the open sessions, in order of their ids.
///
/// # Errors
/// When the view cannot be read.
pub fn sessions_after(
    view: &dyn View,
    after: Option<SessionId>,
    limit: usize,
) -> Result<Vec<SessionInfo>, ViewError> {
    let mut range = keys::all_sessions();
    if let Some(after) = after {
        range = range.behind(&keys::session(after));
    }
    page(view, &range, limit, |key, s: Session| {
        let session = SessionId(keys::first(key)?);
        Some(SessionInfo { session, ttl_ms: s.ttl_ms, label: s.label, opened: s.opened })
    })
}

/// True if the session is open.
///
/// # Errors
/// When the view cannot be read.
pub fn session_alive(view: &dyn View, session: SessionId) -> Result<bool, ViewError> {
    Ok(view.get(&keys::session(session))?.is_some())
}

/// A page of the orphans, in order of their ids.
///
/// # Errors
/// When the view cannot be read.
pub fn orphans(view: &dyn View, after: Option<InodeId>, limit: usize) -> Result<Vec<OrphanInfo>, ViewError> {
    let mut range = keys::all_orphans();
    if let Some(after) = after {
        range = range.behind(&keys::orphan(after));
    }
    page(view, &range, limit, |key, o: Orphan| {
        let inode = InodeId(keys::first(key)?);
        Some(OrphanInfo {
            inode,
            at: o.at,
            sessions_below: o.sessions_below,
            holder: o.born.map(|born| born.session),
            freeing: o.freeing,
        })
    })
}

pub(in crate::namespace) fn block_id(key: &[u8]) -> Option<BlockId> {
    Some(BlockId { session: SessionId(keys::first(key)?), index: keys::second(key)? })
}

/// A page of the blocks that wait for their replicas to be deleted.
///
/// # Errors
/// When the view cannot be read.
pub fn reclaim_queue(
    view: &dyn View,
    after: Option<BlockId>,
    limit: usize,
) -> Result<Vec<Unreferenced>, ViewError> {
    let mut range = keys::all_reclaims();
    if let Some(after) = after {
        range = range.behind(&keys::reclaim(after));
    }
    let stored = page(view, &range, limit, |key, r: Reclaim| Some((block_id(key)?, r.group)))?;
    let mut routes = Routes::new(view);
    stored
        .into_iter()
        .map(|(block, tag)| Ok(Unreferenced { block, group: routes.group(block, tag)? }))
        .collect()
}

/// What the namespace knows of each of `ids`, in their order.
///
/// # Errors
/// When the view cannot be read.
pub fn block_refs(view: &dyn View, ids: &[BlockId]) -> Result<Vec<BlockUse>, ViewError> {
    let mut routes = Routes::new(view);
    ids.iter().map(|id| block_use(view, &mut routes, *id)).collect()
}

fn block_use(view: &dyn View, routes: &mut Routes<'_>, id: BlockId) -> Result<BlockUse, ViewError> {
    if let Some(block) = read::<Block>(view, &keys::block(id))? {
        return Ok(BlockUse::Referenced(BlockRef {
            group: routes.group(id, block.group)?,
            ..block.block_ref(id)
        }));
    }
    if view.get(&keys::reclaim(id))?.is_some() {
        return Ok(BlockUse::Queued);
    }
    let session_alive = session_alive(view, id.session)?;
    if session_alive && extents::was_reclaimed(view, id)? {
        return Ok(BlockUse::Reclaimed);
    }
    Ok(BlockUse::Unknown { session_alive })
}

/// A page of the blocks to which extents refer, in order of their ids.
///
/// # Errors
/// When the view cannot be read.
pub fn blocks(view: &dyn View, after: Option<BlockId>, limit: usize) -> Result<Vec<BlockRef>, ViewError> {
    let mut range = keys::all_blocks();
    if let Some(after) = after {
        range = range.behind(&keys::block(after));
    }
    let stored = page(view, &range, limit, |key, b: Block| Some(b.block_ref(block_id(key)?)))?;
    let mut routes = Routes::new(view);
    stored
        .into_iter()
        .map(|block| Ok(BlockRef { group: routes.group(block.id, block.group)?, ..block }))
        .collect()
}

/// The remembered reply to a request, if it has one.
///
/// # Errors
/// When the view cannot be read.
pub fn remembered(
    view: &dyn View,
    session: SessionId,
    request: RequestId,
) -> Result<Option<Reply>, ViewError> {
    Ok(read::<StoredReply>(view, &keys::reply(session, request))?.map(|stored| stored.reply))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::ops::fixture::Bench;
    use crate::types::{Checksum, Extent, ExtentSource, GroupId, Publish, Update};

    #[test]
    fn blocks_come_in_pages() {
        let mut bench = Bench::new();
        bench.with_groups();
        let inode = bench.make_file("a");
        let block = |index: u64| BlockRef {
            id: BlockId { session: bench.session, index },
            group: GroupId(1),
            len: 10,
            checksum: Checksum(1),
        };
        let all: Vec<BlockRef> = (0..5).map(block).collect();
        let extents = all
            .iter()
            .map(|b| Extent {
                offset: b.id.index * 10,
                len: 10,
                source: ExtentSource::Block { block: *b, block_offset: 0 },
            })
            .collect();
        let publish = Publish { inode, extents, grow_to: None, append: false, mtime: None };
        assert!(bench.update(Update::Publish(publish)).is_ok());
        assert_eq!(blocks(&bench.view, None, 3).unwrap(), all[..3]);
        assert_eq!(blocks(&bench.view, Some(all[2].id), 3).unwrap(), all[3..]);
        assert!(blocks(&bench.view, Some(all[4].id), 3).unwrap().is_empty());
        assert!(blocks(&bench.view, None, 0).unwrap().is_empty());
    }
}
