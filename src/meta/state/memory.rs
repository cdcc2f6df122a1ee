//! The changes that are applied but not yet in sled, and the two views that read through them.
//!
//! ```text
//! apply ──> overlay ──(writer, in batches)──> sled + cache
//! read  ──> overlay, else cache, else sled
//! ```
//!
//! Holds: a key is in the overlay from the moment its change is applied until sled and the cache have that
//! change or a later one. So a key that is *not* in the overlay is not being written, and its value in sled
//! is current.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;

use super::core::Core;
use super::engine::Engine;
use super::record::Stamp;
use crate::namespace::{Change, Key, View, ViewError};

/// Entries that the applier copies from the overlay at a time during a scan. Limits how long it
/// holds the lock.
const SCAN_CHUNK: usize = 256;

/// The part of the state that readers lock.
pub(super) struct Memory {
    /// None after shutdown.
    pub engine: Option<Arc<Engine>>,
    /// For each key, the newest value, if sled does not have that value yet.
    pub overlay: BTreeMap<Key, Slot>,
    /// The stamp of the state that readers see.
    pub stamp: Stamp,
}

/// A value, and the number of the change set that brought it.
pub(super) struct Slot {
    /// None if the key was deleted.
    pub value: Option<Bytes>,
    /// Number of the change set.
    pub set: u64,
}

impl Memory {
    /// Puts the changes of set number `set` into the overlay.
    pub(super) fn merge(&mut self, set: u64, stamp: Stamp, changes: &[Change]) {
        for Change { key, new, .. } in changes {
            self.overlay.insert(key.clone(), Slot { value: new.clone(), set });
        }
        self.stamp = stamp;
    }

    /// Forgets `keys`, which sled now has as of set number `set`. Keys that changed again since then stay.
    pub(super) fn retire<'a>(&mut self, set: u64, keys: impl Iterator<Item = &'a Key>) {
        for key in keys {
            if let Entry::Occupied(slot) = self.overlay.entry(key.clone())
                && slot.get().set <= set
            {
                slot.remove();
            }
        }
    }

    fn engine(&self) -> Result<&Arc<Engine>, ViewError> {
        self.engine.as_ref().ok_or_else(|| ViewError { reason: "the state is shut down".into() })
    }
}

/// The state as a reader sees it while holding the read lock. The reader sees one fixed log position,
/// whatever the applier and the writer do meanwhile.
pub(super) struct ReadView<'a> {
    /// Locked by the caller.
    pub memory: &'a Memory,
    /// If a read finds damage, it reports the damage to this core.
    pub core: &'a Core,
}

impl View for ReadView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        let key = &Key::from(key);
        if let Some(slot) = self.memory.overlay.get(key) {
            return Ok(slot.value.clone());
        }
        self.memory.engine()?.get(key).inspect_err(|e| self.core.damaged(&e.reason))
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        if from >= to {
            return Ok(());
        }
        let overlay =
            self.memory.overlay.range(Key::from(from)..Key::from(to)).map(|(k, slot)| (k, &slot.value));
        merge_scan(overlay, self.memory.engine()?, (from, to), each)
            .map(|_| ())
            .inspect_err(|e| self.core.damaged(&e.reason))
    }
}

/// The state as the applier sees it. This view takes the `memory` lock only for single lookups in the
/// overlay. The state stays the same between these lookups, because only the applier changes records. The
/// writer only moves records from the overlay into sled.
pub(super) struct ApplyView<'a> {
    /// The caller holds the `applier` lock of this core.
    pub core: &'a Core,
    /// The engine for the whole run: only the holder of the applier lock replaces it.
    pub engine: Arc<Engine>,
}

impl View for ApplyView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        let key = &Key::from(key);
        if let Some(slot) = self.core.memory.read().overlay.get(key) {
            return Ok(slot.value.clone());
        }
        self.engine.get(key).inspect_err(|e| self.core.damaged(&e.reason))
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        let (mut from, to) = (Key::from(from), Key::from(to));
        while from < to {
            // Read the overlay first, then sled. A record that moves into sled between the two reads is then
            // seen twice, and never missed.
            let mut chunk: Vec<(Key, Option<Bytes>)> = {
                let memory = self.core.memory.read();
                let range = memory.overlay.range::<Key, _>(&from..&to);
                range.take(SCAN_CHUNK).map(|(key, slot)| (key.clone(), slot.value.clone())).collect()
            };
            // The last key of a full chunk begins the next chunk.
            let next = if chunk.len() == SCAN_CHUNK { chunk.pop() } else { None };
            let end = next.map_or_else(|| to.clone(), |(key, _)| key);
            let entries = chunk.iter().map(|(key, value)| (key, value));
            let flow = merge_scan(entries, &self.engine, (&from[..], &end[..]), each)
                .inspect_err(|e| self.core.damaged(&e.reason))?;
            if flow.is_break() {
                break;
            }
            from = end;
        }
        Ok(())
    }
}

/// Calls `each` for the records of the overlay and of sled, in key order. If both have a key, the value in
/// the overlay is used.
fn merge_scan<'a>(
    overlay: impl Iterator<Item = (&'a Key, &'a Option<Bytes>)>,
    engine: &Engine,
    (from, to): (&[u8], &[u8]),
    each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
) -> Result<ControlFlow<()>, ViewError> {
    let mut overlay = overlay.peekable();
    let mut up_to = |key: &[u8], mut stored: Option<&[u8]>| {
        while let Some((newer_key, newer)) = overlay.next_if(|(k, _)| k[..] <= *key) {
            stored = stored.filter(|_| newer_key[..] != *key);
            if let Some(newer) = newer {
                each(newer_key, newer)?;
            }
        }
        stored.map_or(ControlFlow::Continue(()), |value| each(key, &Bytes::copy_from_slice(value)))
    };
    let mut flow = ControlFlow::Continue(());
    engine.scan(from, to, &mut |key, value| {
        flow = up_to(key, Some(value));
        flow
    })?;
    Ok(if flow.is_break() { flow } else { up_to(to, None) })
}
