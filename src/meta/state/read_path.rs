//! The read path of the LSM tree, for queries and for apply.
//!
//! ```text
//! apply ──> memtable ──(writer, in batches)──> sled + cache
//! read  ──> memtable, else cache, else sled, else the tables of the checkpoint
//! ```

use std::ops::ControlFlow;

use bytes::Bytes;

use super::core::StateCore;
use super::engine::Engine;
use super::memory::{Memory, is_single, merge_scan};
use crate::namespace::{Key, View, ViewError};

/// Entries that the applier copies from the memtable at a time during a scan. Most scans want one or two, so
/// the chunks begin short and double. The maximum limits how long it holds the lock.
const SCAN_CHUNK_MIN: usize = 4;
const SCAN_CHUNK_MAX: usize = 256;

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
            return self.memory.single(key).inspect_err(|e| self.core.damaged(&e.reason));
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
            return self.core.memory.read().single(key).inspect_err(|e| self.core.damaged(&e.reason));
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
