//! The *view*: the part of the LSM tree that lies in sled, between the memtable and the SSTables (decision
//! 0005). It is a materialized view of the Raft log, and can be rebuilt. Above a checkpoint, it has only the
//! later changes, and the checkpoint answers for all other keys.
//!
//! The keys are divided into ranges, the *partitions*. A partition has one sorted run of up to 256 KiB, its
//! *base*, and a few short runs with later changes. Partitions are so small that a flush compacts them on its
//! way, and no compaction runs in the background.
//!
//! The checksums form a Merkle tree, because sled may lose or alter entries unnoticed. The *root* has the
//! stamp, and says which runs are current:
//!
//! ```text
//! root ──sum of checksums──> indexes of all runs ──a checksum each──> pages
//!        compared at the start                   compared whenever a page is read
//! ```
//!
//! Holds: a lost, outdated or altered entry gives an error, and never a wrong record or a wrong absence. A
//! run stays in the store while a reader holds it. Not here: writing (`batch`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};

use super::checkpoint::Checkpoint;
use super::filter::KeyHash;
use super::gaps::Gaps;
use super::merge::merge;
use super::page::PageRecord;
use super::record::{KEY_LEN_MAX, StateStamp, Tally, seal, unseal};
use super::section::Each;
use super::sorted_run::{Caching, INDEXES, RunId, RunStore, SortedRun};
use super::store::Store;
use super::table::Pages;
use crate::StoreError;
use crate::namespace::{Key, ViewError};
use crate::types::codec;

pub(super) const ROOT: &[u8] = &[0x80];

/// Above a checkpoint, the runs get the cache divided by this number, and the tables the rest.
pub(super) const RUNS_SHARE: u64 = 4;

/// Says which runs are the state. Writing it ends a batch.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Root {
    pub stamp: StateStamp,
    /// Runs from this id on belong to a batch that has not ended.
    pub next: RunId,
    /// Runs that were replaced, and may still be in the store.
    pub replaced: BTreeSet<RunId>,
    /// The wrapping sum of the checksums of all other runs, and of the checkpoint below them.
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
        Ok(store.put(ROOT, Some(&seal(ROOT, &codec::encode(self).map_err(|e| e.to_string())?)))?)
    }
}

/// The records from `first` up to the next partition. The first partition also has all lower keys.
#[derive(Clone)]
pub(super) struct Partition {
    pub first: Key,
    /// The runs, oldest first. A partition has at least one.
    pub runs: Arc<[Arc<SortedRun>]>,
}

impl Partition {
    pub(super) fn of(runs: Vec<Arc<SortedRun>>) -> Self {
        Self { first: runs[0].pages[0].first.clone(), runs: runs.into() }
    }

    /// The id of the newest run.
    pub(super) fn version(&self) -> RunId {
        self.runs[self.runs.len() - 1].id
    }
}

/// The index of the partition for `key`.
pub(super) fn partition_of(partitions: &[Partition], key: &Key) -> usize {
    partitions.partition_point(|partition| partition.first <= *key).saturating_sub(1)
}

/// What the next root is made of. A batch holds its lock.
pub(super) struct Ledger {
    /// `None` from the beginning of a batch to its end, and so for ever if the batch fails.
    pub stamp: Option<StateStamp>,
    pub next: RunId,
    pub replaced: Vec<Arc<SortedRun>>,
    pub sum: u64,
}

/// One view.
pub(super) struct Engine {
    pub runs: RunStore,
    pub partitions: RwLock<Vec<Partition>>,
    pub ledger: Mutex<Ledger>,
    pub base: Option<Checkpoint>,
    /// True if a checkpoint is below the runs, or is being built from them.
    pub keeps_tombstones: AtomicBool,
    pub gaps: Gaps,
    /// Where [`Engine::read_ahead`] continues; `None` once it has read everything.
    unread: Mutex<Option<Key>>,
    dir: PathBuf,
}

impl Engine {
    /// Reads the root and the indexes of `store`, which is in `dir`. Reads no page.
    pub(super) fn open(
        store: Box<dyn Store>,
        dir: &Path,
        cache_bytes: u64,
        base: Option<Checkpoint>,
    ) -> Result<(Self, StateStamp), StoreError> {
        let failed = |reason: String| StoreError::new(format!("opening the view {}", dir.display()), reason);
        let stamp = base.as_ref().map(|base| base.stamp.clone()).unwrap_or_default();
        let sum = base.as_ref().map_or(0, |_| xxhash_rust::xxh3::xxh3_64(&stamp.tally.trailer(0)));
        let root = Root::read(&*store, Root { stamp, sum, ..Root::default() }).map_err(failed)?;
        let mut ledger =
            Ledger { stamp: Some(root.stamp.clone()), next: root.next, replaced: Vec::new(), sum };
        let mut by_base = BTreeMap::<RunId, Vec<Arc<SortedRun>>>::new();
        let mut note = |key: &[u8], stored: &[u8]| {
            let run = Arc::new(SortedRun::decode(key, stored)?);
            ledger.next = ledger.next.max(run.id.saturating_add(1));
            if run.id >= root.next || root.replaced.contains(&run.id) {
                ledger.replaced.push(run);
            } else {
                ledger.sum = ledger.sum.wrapping_add(run.checksum);
                let runs = by_base.entry(run.base).or_default();
                runs.insert(runs.partition_point(|older| older.id < run.id), run);
            }
            Ok(())
        };
        store.each(&[INDEXES], &mut note).map_err(|e| failed(e.to_string()))?;
        if ledger.sum != root.sum {
            return Err(failed("its sorted runs are not those of its root".into()));
        }
        let mut partitions: Vec<Partition> = by_base.into_values().map(Partition::of).collect();
        partitions.sort_by(|a, b| a.first.cmp(&b.first));
        let engine = Self {
            runs: RunStore::new(store, if base.is_some() { cache_bytes / RUNS_SHARE } else { cache_bytes }),
            keeps_tombstones: AtomicBool::new(base.is_some()),
            base,
            gaps: Gaps::default(),
            partitions: RwLock::new(partitions),
            ledger: Mutex::new(ledger),
            unread: Mutex::new(Some(Key::default())),
            dir: dir.to_owned(),
        };
        Ok((engine, root.stamp))
    }

    /// The bytes and the number of the records in all runs, including outdated records.
    pub(super) fn extent(&self) -> (u64, u64) {
        let partitions = self.partitions.read();
        let runs = partitions.iter().flat_map(|partition| partition.runs.iter());
        runs.fold((0, 0), |(len, count), run| (len + run.len as u64, count + run.record_count as u64))
    }

    /// Bytes of the files of the store, and of the tables below it.
    pub(super) fn disk_bytes(&self) -> u64 {
        self.runs.store.disk_bytes() + self.base.as_ref().map_or(0, |base| base.sections.disk_bytes())
    }

    /// The partition for `key`, and where the next partition begins.
    fn find(&self, key: &Key) -> Option<(Partition, Option<Key>)> {
        let partitions = self.partitions.read();
        let at = partition_of(&partitions, key);
        Some((partitions.get(at)?.clone(), partitions.get(at + 1).map(|next| next.first.clone())))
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
        let partition = self.find(key);
        let probe = KeyHash::of(key);
        for run in partition.iter().flat_map(|(partition, _)| partition.runs.iter().rev()) {
            let index = run.page_of(key);
            if probe.passes(run.pages[index].filter.bytes()) {
                let page = self.runs.page(run, index, Caching::Keep).map_err(|e| self.unreadable(&e))?;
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
        self.scan_through(from, to, None, each)
    }

    /// As [`Engine::scan`], with `pages` in place of the cache of the tables.
    pub(super) fn scan_through(
        &self,
        from: &[u8],
        to: &[u8],
        pages: Option<&dyn Pages>,
        each: Each<'_>,
    ) -> Result<(), ViewError> {
        let mut next = Some(Key::from(from));
        let mut tombstones = self.gaps.begin_scan();
        while let Some(from) = next.take().filter(|from| from[..] < *to) {
            let scanned = self.scan_all(from, to, pages, &mut |(key, value)| {
                if let Some(value) = value {
                    tombstones.end(key);
                    return each(key, value);
                }
                next = tombstones.pass(key);
                if next.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            });
            scanned.map_err(|e| ViewError { reason: e.to_string() })?;
        }
        tombstones.end(to);
        Ok(())
    }

    /// As [`Engine::scan`], with the deleted keys.
    fn scan_all(
        &self,
        mut from: Key,
        to: &[u8],
        pages: Option<&dyn Pages>,
        each: &mut dyn FnMut(PageRecord<'_>) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        let below = self
            .base
            .as_ref()
            .map(|base| base.sections.cursor(pages.unwrap_or(&base.tables.cache), &from, Some(to)));
        let mut below = below.transpose()?;
        let mut pass = |newer: Option<PageRecord<'_>>| match &mut below {
            Some(below) => below.merge(newer, &mut |record| Ok(each(record))),
            None => Ok(newer.map_or(ControlFlow::Continue(()), &mut *each)),
        };
        let mut passed = Ok(ControlFlow::Continue(()));
        while let Some((partition, next)) = self.find(&from) {
            let flow = merge(&self.runs, &partition.runs, &from, Caching::Keep, &mut |record| {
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

    /// Pins the version of the view between two batches. That version can be read for as long as the
    /// partitions are held.
    pub(super) fn pin_version(&self) -> Result<(StateStamp, Vec<Partition>), StoreError> {
        let ledger = self.ledger.lock();
        let stamp =
            ledger.stamp.clone().ok_or_else(|| self.failed("copying", "its last batch has failed"))?;
        Ok((stamp, self.partitions.read().clone()))
    }

    /// Reads the pages of one more partition, to fill the cache and to find damage early. False if none is
    /// left.
    pub(super) fn read_ahead(&self) -> Result<bool, StoreError> {
        let mut unread = self.unread.lock();
        let Some((partition, next)) = unread.take().and_then(|key| self.find(&key)) else { return Ok(false) };
        let caching = self.runs.while_room();
        for run in partition.runs.iter() {
            for index in 0..run.pages.len() {
                self.runs.page(run, index, caching).map_err(|e| self.failed("verifying", e))?;
            }
        }
        *unread = next;
        Ok(true)
    }

    /// Reads all records, and compares their sum with the stamp.
    pub(super) fn verify(&self) -> Result<(), StoreError> {
        let stamp = self.pin_version()?.0;
        let mut tally = Tally::default();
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
        self.runs.store.close().map_err(|reason| StoreError::new(context, reason))
    }

    pub(super) fn failed(&self, doing: &str, reason: impl ToString) -> StoreError {
        StoreError::new(format!("{doing} the view {}", self.dir.display()), reason)
    }

    fn unreadable(&self, reason: &str) -> ViewError {
        ViewError { reason: format!("{}: {reason}", self.dir.display()) }
    }
}
