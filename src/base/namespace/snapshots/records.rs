//! The tables of snapshots. `!number` has all bits inverted, so that the newest comes first.
//!
//! ```text
//! 23                       state
//! 23 01                    rebuilds
//! 23 02                    the number of the first snapshot that keeps the histories of buckets
//! 23 dir:8                 settings of a removed directory; only as the key of an old record
//! 24 number:4              snapshot
//! 25 dir:8 !number:4       head of a list; directory 0 has the common list of each snapshot
//! 26 dir:8 !number:4 key   entry of a list: the era of the key's old record
//! 27 key era:4             old record
//! 28 inode:8               ties
//! 29 dir:8 !number:4       list of a removed snapshot that may still have entries
//! 2a dir:8                 schedule
//! 2b dir:8                 end of a mirror
//! ```

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::namespace::contents::extents;
use crate::namespace::store::keys::{self, Range};
use crate::namespace::store::records::{Record, decode, encode, read};
use crate::namespace::store::version_records::{BUCKET, HISTORY, VERSIONED};
use crate::namespace::store::view::{corrupt, page};
use crate::namespace::{View, ViewError};
use crate::types::mirrors::MirrorEnd;
use crate::types::snapshots::{Period, Schedule, Snapshot};
use crate::types::space::Limit;
use crate::types::{BlockRef, ExtentSource, InodeId, Policy, SessionId, TierRule};

pub(crate) const TAGS: RangeInclusive<u8> = STATE..=MIRROR;
pub(super) const STATE: u8 = 0x23;
pub(super) const REBUILDS: &[u8] = &[STATE, 1];
pub(super) const HISTORIES: &[u8] = &[STATE, 2];
pub(super) const SNAPSHOT: u8 = 0x24;
pub(super) const HEAD: u8 = 0x25;
pub(super) const ENTRY: u8 = 0x26;
pub(super) const OLD: u8 = 0x27;
pub(super) const TIES: u8 = 0x28;
pub(super) const REMOVED: u8 = 0x29;
pub(super) const SCHEDULE: u8 = 0x2a;
pub(super) const MIRROR: u8 = 0x2b;

/// Stands for all directories.
pub(super) const COMMON: InodeId = InodeId(0);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SnapshotsState {
    /// The number of the last snapshot that was taken.
    pub(super) era: u32,
    pub(super) count: u32,
    /// No snapshot contains an inode from this id on.
    pub(super) next_inode: InodeId,
}

impl SnapshotsState {
    pub(super) fn of(view: &dyn View) -> Result<Self, ViewError> {
        Ok(read(view, &[STATE])?.unwrap_or_default())
    }
}

/// The keys that have changed since a snapshot: below `dir`, or anywhere if the walk gave up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct List {
    pub(super) dir: InodeId,
    pub(super) number: u32,
}

impl List {
    pub(super) fn both(snapshot: &Snapshot) -> [Self; 2] {
        [snapshot.dir, COMMON].map(|dir| Self { dir, number: snapshot.number })
    }

    pub(super) fn key(self, table: u8) -> Vec<u8> {
        [&keys::one(table, self.dir.0)[..], &(!self.number).to_be_bytes()].concat()
    }

    pub(super) fn entry(self, key: &[u8]) -> Vec<u8> {
        [&self.key(ENTRY), key].concat()
    }

    /// The list in a key, and the rest of the key.
    pub(super) fn split(key: &[u8]) -> Result<(Self, &[u8]), ViewError> {
        let parts = keys::first(key).zip(key.get(9..).and_then(<[u8]>::split_first_chunk));
        let (dir, (number, rest)) = parts.ok_or_else(|| wrong(key))?;
        Ok((Self { dir: InodeId(dir), number: !u32::from_be_bytes(*number) }, rest))
    }

    /// Up to `limit` lists of this directory whose snapshots exist, from this one to older ones.
    pub(super) fn and_older(self, view: &dyn View, limit: usize) -> Result<Vec<(Self, ListHead)>, ViewError> {
        let range = Range::prefix(&keys::one(HEAD, self.dir.0)).starting(&self.key(HEAD));
        page(view, &range, limit)?
            .iter()
            .map(|(key, head)| Ok((Self::split(key)?.0, ListHead::decode(head)?)))
            .collect()
    }

    /// The first of [`List::and_older`].
    pub(super) fn or_older(self, view: &dyn View) -> Result<Option<(Self, ListHead)>, ViewError> {
        match read(view, &self.key(HEAD))? {
            Some(head) => Ok(Some((self, head))),
            None => Ok(self.and_older(view, 1)?.pop()),
        }
    }
}

/// Exists as long as the snapshot of its list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ListHead {
    /// The snapshot contains no inode from this id on.
    pub(super) next_inode: InodeId,
    pub(super) entry_count: u64,
    /// The stored bytes of the extents among the entries.
    pub(super) bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Era(pub(super) u32);

/// What a key held when an era began.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Old {
    pub(super) value: Option<Bytes>,
    /// The lists whose entries name this record. It goes with the last of them.
    pub(super) lists: Vec<List>,
}

impl Old {
    /// For an extent: the number of its stored bytes, and its block.
    pub(super) fn contents(&self, key: &[u8]) -> Result<(u64, Option<BlockRef>), ViewError> {
        let (Some(value), Some(&keys::EXTENT)) = (&self.value, key.first()) else { return Ok((0, None)) };
        let extent = extents::from_record(key, value)?;
        Ok(match extent.source {
            ExtentSource::Block { block, .. } => (extent.len, Some(block)),
            ExtentSource::Inline(_) => (extent.len, None),
            ExtentSource::Zero => (0, None),
        })
    }
}

/// For some directories a number: their snapshots up to it may contain this inode and all below it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ties(pub(super) BTreeMap<InodeId, u32>);

impl Ties {
    pub(super) fn of(view: &dyn View, inode: InodeId) -> Result<Self, ViewError> {
        Ok(read(view, &keys::one(TIES, inode.0))?.unwrap_or_default())
    }

    pub(super) fn add(&mut self, list: List) {
        let number = self.0.entry(list.dir).or_default();
        *number = list.number.max(*number);
    }

    pub(super) fn lists(&self) -> impl Iterator<Item = List> {
        self.0.iter().map(|(&dir, &number)| List { dir, number })
    }

    /// The newest list of each tie that still has one.
    pub(super) fn resolve(&self, view: &dyn View) -> Result<Vec<(List, ListHead)>, ViewError> {
        self.lists().filter_map(|list| list.or_older(view).transpose()).collect()
    }
}

/// A receive or a rollback.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Rebuild {
    pub(super) dir: InodeId,
    pub(super) session: SessionId,
    pub(super) uid: u32,
    /// Another session has changed the tree.
    pub(super) is_disturbed: bool,
}

/// All rebuilds, also those whose sessions have ended lately.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Rebuilds(pub(super) Vec<Rebuild>);

/// What admins have set on a directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DirSettings {
    pub(super) limit: Limit,
    pub(super) keep_ms: Option<u64>,
    pub(super) policy: Policy,
    pub(super) periods: Vec<Period>,
    /// If there is one, the record has version 2, and this follows the other fields.
    #[serde(skip)]
    pub(super) tier: Option<TierRule>,
}

impl Record for DirSettings {
    const NAME: &'static str = "settings of a removed directory";

    fn encode(&self) -> Bytes {
        self.tier.map_or_else(|| encode(1, self), |tier| encode(2, &(self, tier)))
    }

    fn decode(bytes: &[u8]) -> Result<Self, ViewError> {
        if bytes.first() != Some(&2) {
            return decode(1, Self::NAME, bytes);
        }
        decode(2, Self::NAME, bytes).map(|(others, tier)| Self { tier: Some(tier), ..others })
    }
}

macro_rules! named {
    ($($record:ty = $name:literal;)*) => { $(impl Record for $record { const NAME: &'static str = $name; })* };
}

named! {
    SnapshotsState = "state of snapshots";
    Snapshot = "snapshot";
    ListHead = "head of a list";
    Era = "entry of a list";
    Old = "old";
    Ties = "ties";
    List = "removed list";
    Schedule = "schedule";
    Rebuilds = "rebuilds";
    MirrorEnd = "end of a mirror";
}

pub(super) fn wrong(key: &[u8]) -> ViewError {
    corrupt(format!("key {key:02x?} does not fit the tables of snapshots"))
}

pub(super) fn snapshot_key(number: u32) -> Vec<u8> {
    [&[SNAPSHOT][..], &number.to_be_bytes()].concat()
}

pub(super) fn settings_key(dir: InodeId) -> [u8; 9] {
    keys::one(STATE, dir.0)
}

/// The snapshots of a directory, the newest first.
pub(super) fn of_dir(view: &dyn View, dir: InodeId) -> Result<Vec<Snapshot>, ViewError> {
    let lists = List { dir, number: u32::MAX }.and_older(view, usize::MAX)?;
    lists.iter().filter_map(|(list, _)| read(view, &snapshot_key(list.number)).transpose()).collect()
}

/// True if a directory has a snapshot of its own.
pub(crate) fn has_any(view: &dyn View, dir: InodeId) -> Result<bool, ViewError> {
    Ok(!List { dir, number: u32::MAX }.and_older(view, 1)?.is_empty())
}

pub(crate) fn is_scheduled(view: &dyn View, dir: InodeId) -> Result<bool, ViewError> {
    Ok(view.get(&keys::one(SCHEDULE, dir.0))?.is_some())
}

/// True if the snapshot with this number keeps the histories of buckets.
pub(super) fn keeps_histories(view: &dyn View, number: u32) -> Result<bool, ViewError> {
    Ok(read(view, HISTORIES)?.is_some_and(|Era(first)| first <= number))
}

/// The inode of a record, if snapshots save its table. The entries of a history count for their bucket.
pub(super) fn saved_for(key: &[u8]) -> Option<InodeId> {
    match key {
        [keys::BACKREF | STATE, ..] => keys::first(key).map(InodeId),
        [keys::VERSIONS, BUCKET | HISTORY | VERSIONED, ..] => keys::first(&key[1..]).map(InodeId),
        _ => keys::subject(key),
    }
}

/// Where the old records of the keys from `key` on begin. The name of an attribute has no fixed length, so
/// [`old_key`] ends it with `00 00`, and a 00 in it becomes `00 ff`. That keeps the order.
pub(super) fn old_bound(key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(key.len() + 7);
    out.push(OLD);
    for (at, &byte) in key.iter().enumerate() {
        out.push(byte);
        out.extend((byte == 0 && at >= 9 && key[0] == keys::XATTR).then_some(0xff));
    }
    out
}

pub(super) fn old_key(key: &[u8], era: u32) -> Vec<u8> {
    let mut out = old_bound(key);
    if key.first() == Some(&keys::XATTR) {
        out.extend([0, 0]);
    }
    out.extend(era.to_be_bytes());
    out
}

/// The old records of one key, from an era on.
pub(super) fn eras(key: &[u8], from: u32) -> Range {
    Range { from: old_key(key, from), to: old_key(key, u32::MAX) }
}

/// The inverse of [`old_key`].
pub(super) fn split_old(old: &[u8]) -> Result<(Vec<u8>, u32), ViewError> {
    let (key, era) = old.get(1..).and_then(<[u8]>::split_last_chunk).ok_or_else(|| wrong(old))?;
    let key = match key {
        [keys::XATTR, .., 0, 0] => {
            (0..key.len() - 2).filter(|&at| at <= 9 || key[at - 1] != 0).map(|at| key[at]).collect()
        }
        _ => key.to_vec(),
    };
    Ok((key, u32::from_be_bytes(*era)))
}
