//! The view: the records that have left the overlay, in a store (decision 0005).
//! Above a checkpoint, the store has only the later changes, and the checkpoint answers for all other keys.
//!
//! The keys are divided into *parts*. A part has a base layer of up to 256 KiB, and a few short layers with
//! later changes. The *root* has the stamp, and vouches for everything else:
//!
//! ```text
//! root ──sum of checksums──> heads of all layers ──a checksum each──> pages
//!        compared at the start                   compared whenever a page is read
//! ```
//!
//! Holds: a lost, outdated or altered entry gives an error, and never a wrong record or a wrong absence. A
//! layer stays in the store while a reader holds it. Not here: writing (`batch`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};

use super::checkpoint::Checkpoint;
use super::filter::Probe;
use super::gaps::Gaps;
use super::layer::{Caching, HEADS, Layer, LayerId, Layers};
use super::merge::merge;
use super::page::Record;
use super::record::{KEY_LEN_MAX, Stamp, Tally, seal, unseal};
use super::section::Each;
use super::store::Store;
use super::table::Pages;
use crate::StoreError;
use crate::namespace::{Key, ViewError};
use crate::types::codec;

pub(super) const ROOT: &[u8] = &[0x80];

/// Above a checkpoint, the layers get the cache divided by this number, and the tables the rest.
pub(super) const LAYERS_SHARE: u64 = 4;

/// Says which layers are the state. Writing it ends a batch.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Root {
    pub stamp: Stamp,
    /// Layers from this id on belong to a batch that has not ended.
    pub next: LayerId,
    /// Layers that were replaced, and may still be in the store.
    pub replaced: BTreeSet<LayerId>,
    /// The wrapping sum of the checksums of all other layers, and of the checkpoint below them.
    pub sum: u64,
}

impl Root {
    /// Reads the root. An empty store gets one, so that a missing root always means damage.
    fn read(store: &dyn Store, empty: Self) -> Result<Self, String> {
        let Some(stored) = store.get(ROOT)? else {
            store.each(b"", &mut |_, _| Err("its root is missing".into()))?;
            return empty.write(store).map(|()| empty);
        };
        codec::decode(unseal(ROOT, &stored).ok_or("its root is damaged")?).map_err(|e| e.to_string())
    }

    pub(super) fn write(&self, store: &dyn Store) -> Result<(), String> {
        store.put(ROOT, Some(&seal(ROOT, &codec::encode(self).map_err(|e| e.to_string())?)))
    }
}

/// The records from `first` up to the next part. The first part also has all lower keys.
#[derive(Clone)]
pub(super) struct Part {
    pub first: Key,
    /// Oldest first; at least one.
    pub layers: Arc<[Arc<Layer>]>,
}

impl Part {
    pub(super) fn of(layers: Vec<Arc<Layer>>) -> Self {
        Self { first: layers[0].pages[0].first.clone(), layers: layers.into() }
    }

    /// Within one view, parts with the same version have the same records.
    pub(super) fn version(&self) -> LayerId {
        self.layers[self.layers.len() - 1].id
    }
}

/// The index of the part for `key`.
pub(super) fn part_of(parts: &[Part], key: &Key) -> usize {
    parts.partition_point(|part| part.first <= *key).saturating_sub(1)
}

/// What the next root is made of. A batch holds its lock.
pub(super) struct Ledger {
    /// `None` from the beginning of a batch to its end, and so for ever if the batch fails.
    pub stamp: Option<Stamp>,
    pub next: LayerId,
    pub replaced: Vec<Arc<Layer>>,
    pub sum: u64,
}

/// One view.
pub(super) struct Engine {
    pub layers: Layers,
    pub parts: RwLock<Vec<Part>>,
    pub ledger: Mutex<Ledger>,
    pub base: Option<Checkpoint>,
    /// True if a checkpoint is below the layers, or is being built from them.
    pub keeps_deleted: AtomicBool,
    pub gaps: Gaps,
    /// Where [`Engine::read_ahead`] continues; `None` once it has read everything.
    unread: Mutex<Option<Key>>,
    dir: PathBuf,
}

impl Engine {
    /// Reads the root and the heads of `store`, which is in `dir`. Reads no page.
    pub(super) fn open(
        store: Box<dyn Store>,
        dir: &Path,
        cache_bytes: u64,
        base: Option<Checkpoint>,
    ) -> Result<(Self, Stamp), StoreError> {
        let failed = |reason: String| StoreError::new(format!("opening the view {}", dir.display()), reason);
        let stamp = base.as_ref().map(|base| base.stamp.clone()).unwrap_or_default();
        let sum = base.as_ref().map_or(0, |_| xxhash_rust::xxh3::xxh3_64(&stamp.tally.trailer(0)));
        let root = Root::read(&*store, Root { stamp, sum, ..Root::default() }).map_err(failed)?;
        let mut ledger =
            Ledger { stamp: Some(root.stamp.clone()), next: root.next, replaced: Vec::new(), sum };
        let mut by_base = BTreeMap::<LayerId, Vec<Arc<Layer>>>::new();
        let mut note = |key: &[u8], stored: &[u8]| {
            let layer = Arc::new(Layer::decode(key, stored)?);
            ledger.next = ledger.next.max(layer.id.saturating_add(1));
            if layer.id >= root.next || root.replaced.contains(&layer.id) {
                ledger.replaced.push(layer);
            } else {
                ledger.sum = ledger.sum.wrapping_add(layer.checksum);
                let layers = by_base.entry(layer.base).or_default();
                layers.insert(layers.partition_point(|older| older.id < layer.id), layer);
            }
            Ok(())
        };
        store.each(&[HEADS], &mut note).map_err(failed)?;
        if ledger.sum != root.sum {
            return Err(failed("its layers are not those of its root".into()));
        }
        let mut parts: Vec<Part> = by_base.into_values().map(Part::of).collect();
        parts.sort_by(|a, b| a.first.cmp(&b.first));
        let engine = Self {
            layers: Layers::new(store, if base.is_some() { cache_bytes / LAYERS_SHARE } else { cache_bytes }),
            keeps_deleted: AtomicBool::new(base.is_some()),
            base,
            gaps: Gaps::default(),
            parts: RwLock::new(parts),
            ledger: Mutex::new(ledger),
            unread: Mutex::new(Some(Key::default())),
            dir: dir.to_owned(),
        };
        Ok((engine, root.stamp))
    }

    /// The bytes and the number of the records in all layers, including outdated records.
    pub(super) fn extent(&self) -> (u64, u64) {
        let parts = self.parts.read();
        let layers = parts.iter().flat_map(|part| part.layers.iter());
        layers.fold((0, 0), |(len, count), layer| (len + layer.len as u64, count + layer.record_count as u64))
    }

    /// Bytes of the files of the store, and of the tables below it.
    pub(super) fn disk_bytes(&self) -> u64 {
        self.layers.store.disk_bytes() + self.base.as_ref().map_or(0, |base| base.sections.disk_bytes())
    }

    /// The part for `key`, and where the next part begins.
    fn find(&self, key: &Key) -> Option<(Part, Option<Key>)> {
        let parts = self.parts.read();
        let at = part_of(&parts, key);
        Some((parts.get(at)?.clone(), parts.get(at + 1).map(|next| next.first.clone())))
    }

    /// The value under `key`. It is a copy, which keeps no page in memory.
    pub(super) fn get(&self, key: &Key) -> Result<Option<Bytes>, ViewError> {
        self.get_through(key, None)
    }

    /// As [`Engine::get`], with `pages` in place of the cache of the tables.
    pub(super) fn get_through(
        &self,
        key: &Key,
        pages: Option<&dyn Pages>,
    ) -> Result<Option<Bytes>, ViewError> {
        let part = self.find(key);
        let probe = Probe::of(key);
        for layer in part.iter().flat_map(|(part, _)| part.layers.iter().rev()) {
            let index = layer.page_of(key);
            if probe.passes(layer.pages[index].filter.bytes()) {
                let page = self.layers.page(layer, index, Caching::Keep).map_err(|e| self.unreadable(&e))?;
                if let Some((_, value)) = page.find(key, probe) {
                    return Ok(value.map(Bytes::copy_from_slice));
                }
            }
        }
        let Some(base) = &self.base else { return Ok(None) };
        base.sections
            .get(pages.unwrap_or(&base.tables.cache), key)
            .map_err(|e| ViewError { reason: e.to_string() })
    }

    /// Calls `each` for the records with `from <= key < to`. A key that a batch changes meanwhile has its old
    /// or its new value.
    pub(super) fn scan(&self, from: &[u8], to: &[u8], each: Each<'_>) -> Result<(), ViewError> {
        let (mut next, mut run) = (Some(Key::from(from)), self.gaps.begin_scan());
        while let Some(from) = next.take().filter(|from| from[..] < *to) {
            let scanned = self.scan_all(from, to, &mut |(key, value)| {
                if let Some(value) = value {
                    run.end(key);
                    return each(key, value);
                }
                next = run.pass(key);
                if next.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            });
            scanned.map_err(|e| ViewError { reason: e.to_string() })?;
        }
        run.end(to);
        Ok(())
    }

    /// As [`Engine::scan`], with the deleted keys.
    fn scan_all(
        &self,
        mut from: Key,
        to: &[u8],
        each: &mut dyn FnMut(Record<'_>) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        let below = self.base.as_ref().map(|base| base.sections.cursor(&base.tables.cache, &from, Some(to)));
        let mut below = below.transpose()?;
        let mut pass = |newer: Option<Record<'_>>| match &mut below {
            Some(below) => below.merge(newer, &mut |record| Ok(each(record))),
            None => Ok(newer.map_or(ControlFlow::Continue(()), &mut *each)),
        };
        let mut passed = Ok(ControlFlow::Continue(()));
        while let Some((part, next)) = self.find(&from) {
            let flow = merge(&self.layers, &part.layers, &from, Caching::Keep, &mut |record| {
                if record.0 >= to {
                    return ControlFlow::Break(());
                }
                passed = pass(Some(record));
                *passed.as_ref().unwrap_or(&ControlFlow::Break(()))
            });
            match (flow.map_err(|e| self.failed("reading", e))?, next) {
                (ControlFlow::Continue(()), Some(next)) if next[..] < *to => from = next,
                _ => break,
            }
        }
        if passed?.is_continue() { pass(None).map(drop) } else { Ok(()) }
    }

    /// The state between two batches. It can be read for as long as the parts are held.
    pub(super) fn cut(&self) -> Result<(Stamp, Vec<Part>), StoreError> {
        let ledger = self.ledger.lock();
        let stamp =
            ledger.stamp.clone().ok_or_else(|| self.failed("copying", "its last batch has failed"))?;
        Ok((stamp, self.parts.read().clone()))
    }

    /// Calls `each` for the records of a part, and leaves the cache as it is.
    pub(super) fn read_part(&self, part: &Part, each: Each<'_>) -> Result<(), ViewError> {
        let read = merge(&self.layers, &part.layers, &Key::default(), Caching::Pass, &mut |(key, value)| {
            value.map_or(ControlFlow::Continue(()), |value| each(key, value))
        });
        read.map(|_| ()).map_err(|e| self.unreadable(&e))
    }

    /// Reads the pages of one more part, to fill the cache and to find damage early. False if none is left.
    pub(super) fn read_ahead(&self) -> Result<bool, StoreError> {
        let mut unread = self.unread.lock();
        let Some((part, next)) = unread.take().and_then(|key| self.find(&key)) else { return Ok(false) };
        let caching = self.layers.while_room();
        for layer in part.layers.iter() {
            for index in 0..layer.pages.len() {
                self.layers.page(layer, index, caching).map_err(|e| self.failed("verifying", e))?;
            }
        }
        *unread = next;
        Ok(true)
    }

    /// Reads all records, and compares their sum with the stamp.
    pub(super) fn verify(&self) -> Result<(), StoreError> {
        let (stamp, mut tally) = (self.cut()?.0, Tally::default());
        let read = self.scan(b"", &[u8::MAX; KEY_LEN_MAX + 1], &mut |key, value| {
            tally.add(key, value);
            ControlFlow::Continue(())
        });
        read.map_err(|e| self.failed("verifying", e.reason))?;
        stamp.check(tally).map_err(|e| self.failed("verifying", e))
    }

    /// Closes the view so that it survives a reboot.
    pub(super) fn close(self) -> Result<(), StoreError> {
        let context = format!("closing the view {}", self.dir.display());
        self.layers.store.close().map_err(|reason| StoreError::new(context, reason))
    }

    pub(super) fn failed(&self, doing: &str, reason: impl ToString) -> StoreError {
        StoreError::new(format!("{doing} the view {}", self.dir.display()), reason)
    }

    fn unreadable(&self, reason: &str) -> ViewError {
        ViewError { reason: format!("{}: {reason}", self.dir.display()) }
    }
}
