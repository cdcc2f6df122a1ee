//! The data that readers lock: the memtable, the view below it, and the records that stay in memory.

use std::ops::ControlFlow;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::engine::Engine;
use super::memtable::Memtable;
use super::record::StateStamp;
use super::table::Pages;
use crate::namespace::{Change, Key, ViewError};

/// True for keys of one or two bytes, whose records stay in memory. Nearly every request asks for some of
/// them: the superblock, the format level, and whether there are quotas, snapshots, seals or an audit.
pub(super) const fn is_single(key: &[u8]) -> bool {
    matches!(key.len(), 1 | 2)
}

/// A slot for each second byte of a key, and a last one for the key that has none.
type Row = Vec<OnceLock<Option<Bytes>>>;

fn empty_row() -> Row {
    vec![OnceLock::new(); 257]
}

/// The row and the slot of a key for which [`is_single`] holds.
fn place_of(key: &[u8]) -> (usize, usize) {
    (usize::from(key[0]), key.get(1).map_or(256, |second| usize::from(*second)))
}

/// The part of the state that readers lock.
pub(super) struct Memory {
    /// None after shutdown.
    pub engine: Option<Arc<Engine>>,
    /// For each key, the newest value, if sled does not have that value yet.
    pub memtable: Memtable,
    /// The stamp of the state that readers see.
    pub stamp: StateStamp,
    /// The records for which [`is_single`] holds, once they were read or changed. Each first byte has a row.
    singles: Box<[OnceLock<Row>; 256]>,
}

impl Memory {
    pub(super) fn new(engine: Engine, stamp: StateStamp) -> Self {
        let singles = Box::new([const { OnceLock::new() }; 256]);
        Self { engine: Some(Arc::new(engine)), memtable: Memtable::default(), stamp, singles }
    }

    /// Makes `changes` visible, which lead to `stamp`.
    pub(super) fn add(&mut self, changes: &[Change], stamp: StateStamp) {
        for change in changes.iter().filter(|change| is_single(&change.key)) {
            let (row, slot) = place_of(&change.key);
            let mut slots = self.singles[row].take().unwrap_or_else(empty_row);
            slots[slot] = OnceLock::from(change.new.clone());
            self.singles[row] = OnceLock::from(slots);
        }
        self.memtable.add(changes);
        self.stamp = stamp;
    }

    /// The value of a key for which [`is_single`] holds.
    pub(super) fn single(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        let (row, slot) = place_of(key);
        let engine = self.engine()?;
        let known = &self.singles[row].get_or_init(empty_row)[slot];
        if let Some(value) = known.get() {
            return Ok(value.clone());
        }
        let value = engine.get(&Key::from(key))?;
        Ok(known.get_or_init(|| value).clone())
    }

    /// As [`crate::namespace::View::scan`], with `pages` in place of the cache of the tables.
    pub(super) fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        pages: Option<&dyn Pages>,
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        if from >= to {
            return Ok(());
        }
        let memtable = self.memtable.range(Key::from(from)..Key::from(to));
        merge_scan(memtable, self.engine()?, (from, to), pages, each).map(|_| ())
    }

    pub(super) fn engine(&self) -> Result<&Arc<Engine>, ViewError> {
        self.engine.as_ref().ok_or_else(|| ViewError { reason: "the state is shut down".into() })
    }
}

/// Calls `each` for the records of the memtable and of sled, in key order. If both have a key, the value in
/// the memtable is used.
pub(super) fn merge_scan<'a>(
    memtable: impl Iterator<Item = (&'a Key, &'a Option<Bytes>)>,
    engine: &Engine,
    (from, to): (&[u8], &[u8]),
    pages: Option<&dyn Pages>,
    each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
) -> Result<ControlFlow<()>, ViewError> {
    let mut memtable = memtable.peekable();
    let mut up_to = |key: &[u8], mut stored: Option<&[u8]>| {
        while let Some((newer_key, newer)) = memtable.next_if(|(k, _)| k[..] <= *key) {
            if newer_key[..] == *key {
                stored = None;
            }
            if let Some(newer) = newer {
                each(newer_key, newer)?;
            }
        }
        stored.map_or(ControlFlow::Continue(()), |value| each(key, &Bytes::copy_from_slice(value)))
    };
    let mut flow = ControlFlow::Continue(());
    engine.scan_through(from, to, pages, &mut |key, value| {
        flow = up_to(key, Some(value));
        flow
    })?;
    Ok(if flow.is_break() { flow } else { up_to(to, None) })
}
