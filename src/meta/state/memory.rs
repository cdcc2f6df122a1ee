//! The read path of the LSM tree, for queries and for apply, and the data that readers lock.
//!
//! ```text
//! apply ──> memtable ──(writer, in batches)──> sled + cache
//! read  ──> memtable, else cache, else sled, else the tables of the checkpoint
//! ```

use std::ops::ControlFlow;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::core::StateCore;
use super::engine::Engine;
use super::memtable::Memtable;
use super::record::StateStamp;
use super::table::Pages;
use crate::namespace::{Change, Key, View, ViewError};

/// Entries that the applier copies from the memtable at a time during a scan. Most scans want one or two, so
/// the chunks begin short and double. The maximum limits how long it holds the lock.
const SCAN_CHUNK_MIN: usize = 4;
const SCAN_CHUNK_MAX: usize = 256;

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

    fn single(&self, key: &[u8], core: &StateCore) -> Result<Option<Bytes>, ViewError> {
        let (row, slot) = place_of(key);
        let engine = self.engine()?;
        let known = &self.singles[row].get_or_init(empty_row)[slot];
        if let Some(value) = known.get() {
            return Ok(value.clone());
        }
        let value = engine.get(&Key::from(key)).inspect_err(|e| core.damaged(&e.reason))?;
        Ok(known.get_or_init(|| value).clone())
    }

    /// As [`View::scan`], with `pages` in place of the cache of the tables.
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

/// The state as a reader sees it while holding the read lock. The reader sees one fixed log position,
/// whatever the applier and the writer do meanwhile.
pub(super) struct ReadView<'a> {
    /// Locked by the caller.
    pub memory: &'a Memory,
    /// If a read finds damage, it reports the damage to this core.
    pub core: &'a StateCore,
}

impl View for ReadView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        if is_single(key) {
            return self.memory.single(key, self.core);
        }
        let key = &Key::from(key);
        if let Some(value) = self.memory.memtable.get(key) {
            return Ok(value.clone());
        }
        self.memory.engine()?.get(key).inspect_err(|e| self.core.damaged(&e.reason))
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        self.memory.scan(from, to, None, each).inspect_err(|e| self.core.damaged(&e.reason))
    }
}

/// The state as the applier sees it. This view takes the `memory` lock only for single lookups in the
/// memtable. The state stays the same between these lookups, because only the applier changes records. The
/// writer only moves records from the memtable into sled.
pub(super) struct ApplyView<'a> {
    /// The caller holds the `applier` lock of this core.
    pub core: &'a StateCore,
}

impl ApplyView<'_> {
    /// The value in the memtable, or else the one that `stored` finds. A checkpoint may replace the engine
    /// between two calls.
    pub(super) fn get_or(
        &self,
        key: &Key,
        stored: impl FnOnce(&Engine) -> Result<Option<Bytes>, ViewError>,
    ) -> Result<Option<Bytes>, ViewError> {
        let memory = self.core.memory.read();
        if let Some(value) = memory.memtable.get(key) {
            return Ok(value.clone());
        }
        let engine = memory.engine()?.clone();
        drop(memory);
        stored(&engine)
    }
}

impl View for ApplyView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        if is_single(key) {
            return self.core.memory.read().single(key, self.core);
        }
        let key = &Key::from(key);
        self.get_or(key, |engine| engine.get(key)).inspect_err(|e| self.core.damaged(&e.reason))
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        let mut from = Key::from(from);
        let to = Key::from(to);
        let mut chunk_len = SCAN_CHUNK_MIN;
        while from < to {
            // Read the memtable first, then sled. A record that moves into sled between the two reads is then
            // seen twice, and never missed.
            let (mut chunk, engine): (Vec<(Key, Option<Bytes>)>, _) = {
                let memory = self.core.memory.read();
                let range = memory.memtable.range(from.clone()..to.clone());
                let chunk = range.take(chunk_len).map(|(key, value)| (key.clone(), value.clone()));
                (chunk.collect(), memory.engine()?.clone())
            };
            // The last key of a full chunk begins the next chunk.
            let next = if chunk.len() == chunk_len { chunk.pop() } else { None };
            let end = next.map_or_else(|| to.clone(), |(key, _)| key);
            let entries = chunk.iter().map(|(key, value)| (key, value));
            let flow = merge_scan(entries, &engine, (&from[..], &end[..]), None, each)
                .inspect_err(|e| self.core.damaged(&e.reason))?;
            if flow.is_break() {
                break;
            }
            from = end;
            chunk_len = SCAN_CHUNK_MAX.min(2 * chunk_len);
        }
        Ok(())
    }
}

/// Calls `each` for the records of the memtable and of sled, in key order. If both have a key, the value in
/// the memtable is used.
fn merge_scan<'a>(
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
