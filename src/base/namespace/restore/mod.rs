//! Decides how each record of a dump is restored, and keeps the history of restores.
//!
//! `steps` stores the records; `cli/dump` checks them with the same code before `cli/restore` sends them.
//! Holds: every record of a dump belongs to a table and a version that this program knows; otherwise the
//! whole dump is refused.
//!
//! ```text
//! stored        inodes, dentries, attributes, extents, blocks, orphans, groups, routes, orders, label,
//!               reclaim queue, revoked keys, policies, retained blocks, backrefs, snapshots,
//!               sorted names, access keys, limits of keys, packs and their policy,
//!               versions and locks of objects
//! changed       superblock (identity, counters, time), data servers (down until they register), lineage,
//!               the two sites (`sites`)
//! not replaced  this cluster's own metadata servers and format level
//! dropped       sessions, delegations, remembered replies, bitmaps of reclaimed blocks, locks, signing keys,
//!               the running time, marks of watched directories, lapsed sessions, evictions, pending crawls
//! computed      the list of groups whose members are all up
//! ```

mod sites;
pub(super) mod steps;

use std::ops::ControlFlow;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::contents::dump_retention::{Dumps, RetainedAt};
use super::contents::extents;
use super::contents::routes::BlockRoute;
use super::dentry::sorted::{SortProgress, SortedTarget};
use super::inodes::backrefs::{Crawl, NameCount, backref_in};
use super::ops::rewrite::CloneCount;
use super::ops::rights::Revoked;
use super::query::inspect::{SuperblockInfo, info};
use super::store::records::{
    Block, DirSlot, Inode, Label, Orphan, Reclaim, Record, Superblock, read, records,
};
use super::store::view::corrupt;
use super::store::{keys, level_record};
use super::{View, ViewError, snapshots};
use crate::types::limits::KeyLimit;
use crate::types::objects::AccessKey;
use crate::types::{
    BlockRef, ClusterId, DataNode, Group, InodeId, Level, LogIndex, Orders, Policy, ROOT_INODE, StateHash,
    TierRule, Timestamp,
};

/// Maximum number of restores that a cluster remembers. A data server that was away during more restores than
/// this cannot rejoin the cluster.
pub(super) const LIVES_MAX: usize = 16;

/// A restore that has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restored {
    /// The cluster that was dumped. Its data servers now belong to the restored cluster.
    pub cluster: ClusterId,
    /// Hash of the restored state.
    pub dump: StateHash,
    /// Log index of this state in the dumped cluster.
    pub index: LogIndex,
    /// The lowest number for new ids after the restore.
    pub floor: u64,
    /// When the restore ended.
    pub at: Timestamp,
}

/// The restores that led to this state, the newest last.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Lineage {
    pub(super) restored: Vec<Restored>,
}

records! { Lineage = "lineage"; }

/// The restores that led to this state, the newest last.
///
/// # Errors
/// When the view cannot be read.
pub fn lineage(view: &dyn View) -> Result<Vec<Restored>, ViewError> {
    Ok(read::<Lineage>(view, keys::LINEAGE)?.unwrap_or_default().restored)
}

/// Why nothing can be restored into this namespace, in words. None if the cluster was founded and never used.
///
/// # Errors
/// When the view cannot be read.
pub fn why_not_empty(view: &dyn View) -> Result<Option<String>, ViewError> {
    let superblock = read::<Superblock>(view, keys::SUPERBLOCK)?;
    superblock.map_or(Ok(None), |superblock| obstacles(view, superblock.inode_count))
}

/// As [`why_not_empty`], for a namespace with `inode_count` inodes.
pub(super) fn obstacles(view: &dyn View, inode_count: u64) -> Result<Option<String>, ViewError> {
    let mut found = Vec::new();
    let mut note = |count: usize, what: &str| {
        if count > 0 {
            found.push(format!("{count} {what}"));
        }
    };
    let inodes = usize::try_from(inode_count.saturating_sub(1)).unwrap_or(usize::MAX);
    note(inodes, "files and directories");
    for (tag, what) in [(keys::DATA_NODE, "data servers"), (keys::SESSION, "open sessions")] {
        let mut count = 0;
        view.scan(&[tag], &[tag + 1], &mut |_, _| {
            count += 1;
            ControlFlow::Continue(())
        })?;
        note(count, what);
    }
    if found.is_empty() {
        // Any other record also makes the cluster non-empty: it would survive the restore, and would not fit
        // the state of the dump.
        let after_root = [&keys::inode(ROOT_INODE)[..], &[0]].concat();
        let own = [(after_root, vec![keys::META_NODE]), (vec![keys::META_NODE + 1], keys::HEALTHY.to_vec())];
        // The format level may stay: it describes the servers' programs, not the stored data.
        let behind = [
            ([keys::HEALTHY, &[0]].concat(), keys::LEVEL.to_vec()),
            ([keys::LEVEL, &[0]].concat(), keys::SIGNING.to_vec()),
            // The cluster's signing keys and revoked keys may stay too.
            (vec![keys::REVOKED + 1], vec![keys::MACHINES]),
            // So may what it knows of its machines.
            (vec![keys::MACHINES + 1], vec![u8::MAX]),
        ];
        for (from, to) in own.into_iter().chain(behind) {
            view.scan(&from, &to, &mut |key, _| {
                found.push(format!("records of table {:#04x}", key.first().copied().unwrap_or_default()));
                ControlFlow::Break(())
            })?;
        }
    }
    Ok((!found.is_empty()).then(|| found.join(", ")))
}

/// The kind of a record in a dump.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DumpRecord {
    /// The superblock, which is the first record.
    Superblock(SuperblockInfo),
    /// A file, directory or other inode.
    Inode,
    /// A block to which extents refer.
    Block,
    /// A data server.
    DataNode(DataNode),
    /// A session. It does not survive a restore.
    Session,
    /// The format level of the dumped cluster.
    Level(Level),
    /// Any other record.
    Other,
}

/// Tells the kind of a record in a dump.
///
/// # Errors
/// When the record is damaged, or this program does not know its table or version.
pub fn dump_record(key: &[u8], value: &Bytes) -> Result<DumpRecord, ViewError> {
    Ok(match Fate::of(key, value)? {
        Fate::Superblock(superblock) => DumpRecord::Superblock(info(&superblock)),
        Fate::Inode(..) => DumpRecord::Inode,
        Fate::DataNode(node) => DumpRecord::DataNode(node),
        Fate::Kept if key.first() == Some(&keys::BLOCK) => DumpRecord::Block,
        Fate::Dropped if key.first() == Some(&keys::SESSION) => DumpRecord::Session,
        Fate::Level(level) => DumpRecord::Level(level),
        Fate::Kept | Fate::Lineage(_) | Fate::Dropped => DumpRecord::Other,
    })
}

/// The restores that led to a dump, if this is their record.
pub fn dumped_lineage(key: &[u8], value: &Bytes) -> Result<Option<Vec<Restored>>, ViewError> {
    (key == keys::LINEAGE).then(|| Ok(Lineage::decode(value)?.restored)).transpose()
}

/// True for the record of a dump that has the two sites.
#[must_use]
pub fn is_dumped_sites(key: &[u8]) -> bool {
    key == super::store::site_records::SITES
}

/// True for the record of a bucket that keeps versions.
#[must_use]
pub fn is_dumped_bucket(key: &[u8]) -> bool {
    key.starts_with(&[keys::VERSIONS, super::store::version_records::BUCKET])
}

/// The block that this record of a dump describes, with the number of its references. Its group has the right
/// class, but may have been split.
pub fn dumped_block(key: &[u8], value: &Bytes) -> Result<Option<(BlockRef, u64)>, ViewError> {
    let id = if key.first() == Some(&keys::BLOCK) { super::query::inspect::block_id(key) } else { None };
    id.map(|id| Block::decode(value).map(|block| (block.block_ref(id), block.refs))).transpose()
}

/// The block that this record of a dump retains for earlier dumps, which counts as one reference.
pub fn dumped_retention(key: &[u8], value: &Bytes) -> Result<Option<BlockRef>, ViewError> {
    key.starts_with(keys::RETAINED).then(|| BlockRef::decode(value)).transpose()
}

/// The tables that mean nothing in another cluster.
const DROPPED: &[u8] = &[
    keys::SESSION,
    keys::DELEGATION,
    keys::ENDED_DELEGATION,
    keys::WRITER,
    keys::HELD,
    keys::RESERVED_IDS,
    keys::FEED,
    keys::CLIENTS,
    keys::MACHINES,
    keys::CRAWLS,
    keys::REPLY,
    keys::META_NODE,
    keys::RECLAIMED,
    keys::SIGNATURE,
    keys::LOCK,
    keys::LOCK_COUNT,
];

/// What a restore does with a record of a dump.
pub(super) enum Fate {
    /// Takes parts of the dump's superblock into the superblock of the cluster.
    Superblock(Box<Superblock>),
    /// Stores the inode.
    Inode(InodeId, Box<Inode>),
    /// Stores the data server as `Down`. A server that is `Draining` or `Removed` keeps its state.
    DataNode(DataNode),
    /// Stores the lineage, and adds this restore at the end.
    Lineage(Lineage),
    /// Stores nothing: the cluster keeps its own format level. That level must be at least this one, which is
    /// the level of the dump.
    Level(Level),
    /// Stores the record as it is.
    Kept,
    /// Drops the record: it has no meaning in the restored cluster.
    Dropped,
}

impl Fate {
    fn of_superblock(value: &Bytes) -> Result<Self, ViewError> {
        let superblock = Superblock::decode(value)?;
        if superblock.restoring.is_some() {
            return Err(corrupt("the dump was taken while its cluster was itself being restored".into()));
        }
        Ok(Self::Superblock(Box::new(superblock)))
    }

    fn of_space(key: &[u8], value: &[u8]) -> Result<Self, ViewError> {
        Ok(if super::space::survives_restore(key, value)? { Self::Kept } else { Self::Dropped })
    }

    /// Validates a record and decides how to restore it. An accepted record is sure to decode when it is read
    /// later.
    pub(super) fn of(key: &[u8], value: &Bytes) -> Result<Self, ViewError> {
        let wrong_key = || corrupt(format!("key {key:02x?} is of no table that this program knows"));
        let one = || match keys::first(key) {
            Some(id) if key.len() == 9 => Ok(id),
            _ => Err(wrong_key()),
        };
        let two = || keys::second(key).map(drop).ok_or_else(wrong_key);
        match key.first().copied() {
            _ if key == keys::SUPERBLOCK => Self::of_superblock(value),
            Some(keys::INODE) => Ok(Self::Inode(InodeId(one()?), Box::new(Inode::decode(value)?))),
            Some(keys::DENTRY) => two().and_then(|()| DirSlot::decode(value)).map(|_| Self::Kept),
            Some(keys::XATTR) if (10..=9 + 255).contains(&key.len()) => Ok(Self::Kept),
            Some(keys::EXTENT) => two().and_then(|()| extents::from_record(key, value)).map(|_| Self::Kept),
            Some(keys::BLOCK) => two().and_then(|()| Block::decode(value)).map(|_| Self::Kept),
            Some(keys::ORPHAN) => one().and_then(|_| Orphan::decode(value)).map(|_| Self::Kept),
            Some(keys::RECLAIM) => two().and_then(|()| Reclaim::decode(value)).map(|_| Self::Kept),
            Some(keys::GROUP) => {
                let group = Group::decode(value)?;
                if *key == keys::group(group.group) { Ok(Self::Kept) } else { Err(wrong_key()) }
            }
            Some(keys::DATA_NODE) => {
                let node = DataNode::decode(value)?;
                if *key == keys::data_node(node.node) { Ok(Self::DataNode(node)) } else { Err(wrong_key()) }
            }
            Some(tag) if DROPPED.contains(&tag) => Ok(Self::Dropped),
            Some(keys::SORTED) if key.len() == 9 => SortProgress::decode(value).map(|_| Self::Kept),
            Some(keys::SORTED) if key.len() > 9 => SortedTarget::decode(value).map(|_| Self::Kept),
            Some(keys::EDITS) => super::edits::records::validate(key, value).map(|()| Self::Kept),
            Some(keys::VERSIONS) => super::store::version_records::validate(key, value).map(|()| Self::Kept),
            Some(keys::ACCESS_KEY) => AccessKey::decode(value).map(|_| Self::Kept),
            Some(keys::KEY_LIMIT) => KeyLimit::decode(value).map(|_| Self::Kept),
            Some(keys::REVOKED) => one().and_then(|_| Revoked::decode(value)).map(|_| Self::Kept),
            _ if key == keys::HEALTHY || key == keys::SIGNING || key == keys::BACKUPS => Ok(Self::Dropped),
            _ if key == keys::LEVEL => match level_record::decode(value)?.0 {
                level if level > Level::NEWEST => Err(corrupt(format!(
                    "the dump has format level {level}, but this program knows levels up to {}",
                    Level::NEWEST
                ))),
                level => Ok(Self::Level(level)),
            },
            Some(keys::BACKREF) => backref_in(key).and_then(|_| NameCount::decode(value)).map(|_| Self::Kept),
            _ if key == keys::CRAWL => Crawl::decode(value).map(|_| Self::Kept),
            Some(tag) if snapshots::TAGS.contains(&tag) => {
                snapshots::validate(key, value).map(|()| Self::Kept)
            }
            Some(keys::POLICY) if key.len() == 10 => TierRule::decode(value).map(|_| Self::Kept),
            _ if key == keys::FAST_SERVERS => {
                super::servers::tiers::FastServers::decode(value).map(|_| Self::Kept)
            }
            Some(keys::POLICY) => one().and_then(|_| Policy::decode(value)).map(|_| Self::Kept),
            Some(keys::PACKING) => super::contents::pending::validate(key, value).map(|()| Self::Kept),
            _ if key == keys::DUMPS => Dumps::decode(value).map(|_| Self::Kept),
            _ if key.starts_with(keys::CLONE_COUNTS) => CloneCount::decode(value).map(|_| Self::Kept),
            _ if key.starts_with(keys::RETAINED) => BlockRef::decode(value).map(|_| Self::Kept),
            _ if key.starts_with(keys::RETAINED_AT) => RetainedAt::decode(value).map(|_| Self::Kept),
            Some(keys::ROUTE) if key.len() == 5 => BlockRoute::decode(value).map(|_| Self::Kept),
            _ if key == keys::ORDERS => Orders::decode(value).map(|_| Self::Kept),
            _ if key == keys::RATE_IS_AUTO => {
                super::servers::rate_limit::RateIsAuto::decode(value).map(|_| Self::Kept)
            }
            _ if key == keys::LABEL => Label::decode(value).map(|_| Self::Kept),
            _ if key == keys::LINEAGE => Ok(Self::Lineage(Lineage::decode(value)?)),
            Some(tag) if super::space::TAGS.contains(&tag) => Self::of_space(key, value),
            _ => Err(wrong_key()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::store::records::tests::frozen;

    /// Running clusters have these bytes on their disks. If this test fails, give the record a new version;
    /// do not change the expected bytes.
    #[test]
    fn record_bytes_are_frozen() {
        let restored = Restored {
            cluster: ClusterId(1),
            dump: StateHash(2),
            index: LogIndex(3),
            floor: 4,
            at: Timestamp(5),
        };
        frozen(&Lineage { restored: vec![restored] }, "0101010203040a");
    }

    #[test]
    fn a_record_of_an_unknown_table_or_version_is_refused() {
        let told = |key: &[u8], value: &'static [u8]| {
            dump_record(key, &Bytes::from_static(value)).unwrap_err().to_string()
        };
        assert!(told(&[0x70, 1], b"").contains("of no table"));
        assert!(told(&[], b"").contains("of no table"));
        assert!(told(&keys::inode(InodeId(4)), &[9, 9]).contains("version 9"));
        assert!(told(&[keys::INODE, 1], &[1]).contains("of no table"));
        assert!(told(&keys::group(crate::types::GroupId(4)), &[1, 5, 0]).contains("of no table"));
    }
}
