//! Keeps the quota, policy, trash rule and schedule of a removed directory for the snapshots that contain it.
//!
//! A rollback or a receive makes a new inode at that path, which inherits them. They are an old record under
//! a key that is never live, so they are freed with the last such snapshot.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::past::Past;
use super::records::{DirSettings, Old, SCHEDULE, eras, settings_key};
use crate::namespace::inodes::{backrefs, policies};
use crate::namespace::store::keys;
use crate::namespace::store::records::{Inode, Record, read};
use crate::namespace::store::view::page;
use crate::namespace::txn::{Before, Step};
use crate::namespace::{Txn, View, ViewError, space};
use crate::types::snapshots::{Schedule, Snapshot};
use crate::types::{FileKind, FsError, InodeId};

/// The deepest directory that inherits settings. No stream has a deeper one.
const DEPTH_MAX: usize = 4096;

/// What is set on a directory itself.
pub(super) fn of(view: &dyn View, dir: InodeId) -> Result<DirSettings, ViewError> {
    let (limit, keep_ms) = space::settings_of(view, dir)?;
    let own = policies::own(view, dir)?;
    let schedule = read::<Schedule>(view, &keys::one(SCHEDULE, dir.0))?;
    let periods = schedule.into_iter().flat_map(|schedule| schedule.periods).map(|(period, _)| period);
    Ok(DirSettings { limit, keep_ms, policy: own.policy, tier: own.tier, periods: periods.collect() })
}

/// The value to save for a directory that a command has removed, if it had settings.
pub(super) fn lost(live: &dyn View, before: &Before, dir: InodeId) -> Result<Option<Bytes>, ViewError> {
    let settings = of(&Earlier { live, before }, dir)?;
    Ok((settings != DirSettings::default()).then(|| settings.encode()))
}

/// Single records as they were before a command.
struct Earlier<'a> {
    live: &'a dyn View,
    before: &'a Before,
}

impl View for Earlier<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.before.records.get(key).map_or_else(|| self.live.get(key), |old| Ok(old.clone()))
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        self.live.scan(from, to, each)
    }
}

/// The live directory at the path that `removed` has in a snapshot, and the settings of `removed`.
pub(super) fn heir(txn: &mut Txn<'_>, snapshot: &Snapshot, removed: InodeId) -> Step<(InodeId, DirSettings)> {
    let number = snapshot.number;
    let settings = read(&Past::new(&txn.records, number, None), &settings_key(removed))?;
    let settings = settings.ok_or(FsError::NotFound)?;
    let mut way = Vec::new();
    let mut at = removed;
    while at != snapshot.dir {
        // The inodes that this run has changed are not among its records yet.
        let dir = match page(&txn.records, &eras(&keys::inode(at), number), 1)?.pop() {
            Some((_, old)) => Old::decode(&old)?.value.map(|value| Inode::decode(&value)).transpose()?,
            None => txn.any_inode(at)?.cloned(),
        };
        let dir = if way.len() < DEPTH_MAX { dir } else { None };
        let dir = dir.ok_or(FsError::NotFound)?;
        let name = backrefs::name_of(&Past::new(&txn.records, number, None), at, &dir)?;
        way.push(name.ok_or(FsError::NotFound)?);
        at = dir.parent;
    }
    for name in way.iter().rev() {
        let entry = txn.child(at, name)?.map(|(_, entry)| entry);
        at = entry.filter(|entry| entry.kind == FileKind::Dir).ok_or(FsError::NotFound)?.inode;
    }
    Ok((at, settings))
}
