//! The view: the records that have left the overlay, in a store (decision 0005).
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

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};

use super::super::StoreError;
use super::filter::Probe;
use super::layer::{Caching, HEADS, Layer, LayerId, Layers};
use super::merge::merge;
use super::record::{Stamp, Tally, seal, unseal};
use super::store::Store;
use crate::namespace::{Key, ViewError};
use crate::types::codec;

pub(super) const ROOT: &[u8] = &[0x80];

/// Takes a record, and says whether it wants the next one.
pub(super) type Each<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>;

/// Says which layers are the state. Writing it ends a batch.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Root {
    pub stamp: Stamp,
    /// Layers from this id on belong to a batch that has not ended.
    pub next: LayerId,
    /// Layers that were replaced, and may still be in the store.
    pub replaced: BTreeSet<LayerId>,
    /// The wrapping sum of the checksums of all other layers.
    pub sum: u64,
}

impl Root {
    /// Reads the root. An empty store gets one, so that a missing root always means damage.
    fn read(store: &dyn Store) -> Result<Self, String> {
        let Some(stored) = store.get(ROOT)? else {
            store.each(b"", &mut |_, _| Err("its root is missing".into()))?;
            return Self::default().write(store).map(|()| Self::default());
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
    ) -> Result<(Self, Stamp), StoreError> {
        let failed = |reason: String| StoreError::new(format!("opening the view {}", dir.display()), reason);
        let root = Root::read(&*store).map_err(failed)?;
        let mut ledger =
            Ledger { stamp: Some(root.stamp.clone()), next: root.next, replaced: Vec::new(), sum: 0 };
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
            layers: Layers::new(store, cache_bytes),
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

    /// The part for `key`, and where the next part begins.
    fn find(&self, key: &Key) -> Option<(Part, Option<Key>)> {
        let parts = self.parts.read();
        let at = part_of(&parts, key);
        Some((parts.get(at)?.clone(), parts.get(at + 1).map(|next| next.first.clone())))
    }

    /// The value under `key`. It is a copy, which keeps no page in memory.
    pub(super) fn get(&self, key: &Key) -> Result<Option<Bytes>, ViewError> {
        let Some((part, _)) = self.find(key) else { return Ok(None) };
        let probe = Probe::of(key);
        for layer in part.layers.iter().rev() {
            let index = layer.page_of(key);
            if layer.pages[index].filter.may_hold(probe) {
                let page = self.layers.page(layer, index, Caching::Keep).map_err(|e| self.unreadable(&e))?;
                if let Some((_, value)) = page.find(key, probe) {
                    return Ok(value.map(Bytes::copy_from_slice));
                }
            }
        }
        Ok(None)
    }

    /// Calls `each` for the records with `from <= key < to`. A key that a batch changes meanwhile has its old
    /// or its new value.
    pub(super) fn scan(&self, from: &[u8], to: &[u8], each: Each<'_>) -> Result<(), ViewError> {
        let mut from = Key::from(from);
        let mut within = |(key, value): (&[u8], Option<&[u8]>)| match value {
            _ if key >= to => ControlFlow::Break(()),
            Some(value) => each(key, value),
            None => ControlFlow::Continue(()),
        };
        while let Some((part, next)) = self.find(&from) {
            let flow = merge(&self.layers, &part.layers, &from, Caching::Keep, &mut within);
            match (flow.map_err(|e| self.unreadable(&e))?, next) {
                (ControlFlow::Continue(()), Some(next)) if next[..] < *to => from = next,
                _ => break,
            }
        }
        Ok(())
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
        let ((stamp, parts), mut tally) = (self.cut()?, Tally::default());
        for part in &parts {
            let read = self.read_part(part, &mut |key, value| {
                tally.add(key, value);
                ControlFlow::Continue(())
            });
            read.map_err(|e| self.failed("verifying", e.reason))?;
        }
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
