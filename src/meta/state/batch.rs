//! Flushes a memtable into the view, with size-tiered compaction of each partition that it changes.
//!
//! 1. The changes of a partition are merged with its newest, short runs into one new run.
//! 2. If the later runs would reach a third of the base, the whole partition is merged instead. A long result
//!    is split, and a short one is joined with the next partition.
//! 3. One write of the root commits the batch. Only then are the replaced runs removed.
//!
//! `writer` brings changes, and `recover` fills new views. Holds: after a crash of the process, the view has
//! the state of its last root. Readers see the partitions change one by one; that is safe, because the
//! memtable answers for all keys of a batch until the batch has ended.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::MutexGuard;

use super::engine::{Engine, Ledger, Partition, Root, partition_of};
use super::merge::merge;
use super::page::{PAGE_LEN, PageRecord, PageWriter, RecordPage, record_len};
use super::record::StateStamp;
use super::sorted_run::{Caching, RunId, SortedRun};
use crate::StoreError;
use crate::namespace::Key;

/// The most pages of a base: 256 KiB, as a block of a snapshot. Tests get many partitions from few records.
const BASE_PAGES_MAX: usize = if cfg!(test) { 8 } else { 64 };
/// A shorter base is joined with the next partition.
const BASE_PAGES_MIN: usize = BASE_PAGES_MAX / 4;
/// A partition gets a new base when its later runs reach the base's bytes or records, divided by this number.
/// That bounds both the outdated records and the rewriting.
const BASE_SHARE: usize = 3;

/// A batch that is being written.
pub(super) struct Batch<'a> {
    engine: &'a Engine,
    ledger: MutexGuard<'a, Ledger>,
    /// Called while the disk is full. It waits a moment, or returns false to give the batch up.
    wait: &'a dyn Fn() -> bool,
    appended: PageWriter,
}

impl<'a> Batch<'a> {
    pub(super) fn begin(engine: &'a Engine, wait: &'a dyn Fn() -> bool) -> Self {
        let mut ledger = engine.ledger.lock();
        ledger.stamp = None;
        Self { engine, ledger, wait, appended: PageWriter::default() }
    }

    /// Writes changes, whose keys ascend.
    pub(super) fn change(&mut self, all: &[PageRecord<'_>]) -> Result<(), StoreError> {
        let mut changes = all;
        while let Some((key, _)) = changes.first() {
            let at = partition_of(&self.engine.partitions.read(), &Key::from(*key));
            let (mut runs, own) = self.take(at, &mut changes);
            let kept = kept_count(&runs, own);
            let mut out = PageWriter::default();
            self.join(&runs[kept..], own, kept > 0, &mut out)?;
            let mut replaced = runs.split_off(kept);
            if let Some(base) = runs.first().map(|base| base.id) {
                runs.push(self.write(Some(base), &out.finish(), Caching::Keep)?);
                self.replace(at..at + 1, vec![Partition::of(runs)], replaced);
                continue;
            }
            let partition_count = self.engine.partitions.read().len();
            let mut end = partition_count.min(at + 1);
            while out.full.len() < BASE_PAGES_MIN && end < partition_count {
                let (runs, own) = self.take(end, &mut changes);
                self.join(&runs, own, false, &mut out)?;
                replaced.extend(runs);
                end += 1;
            }
            let partitions = self.write_bases(&out.finish(), Caching::Keep)?;
            self.replace(at..end, partitions, replaced);
        }
        self.engine.gaps.trim(all);
        Ok(())
    }

    /// Adds a record whose key is above all others, to fill a new view.
    pub(super) fn append(&mut self, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        self.append_record((key, Some(value)))
    }

    /// As [`Batch::append`], also for a deleted key.
    pub(super) fn append_record(&mut self, record: PageRecord<'_>) -> Result<(), StoreError> {
        self.appended.add(record);
        if self.appended.full.len() < BASE_PAGES_MAX {
            return Ok(());
        }
        let pages = std::mem::take(&mut self.appended.full);
        self.append_pages(&pages)
    }

    fn append_pages(&mut self, pages: &[RecordPage]) -> Result<(), StoreError> {
        // The view that this one replaces still has its cache.
        let partitions = self.write_bases(pages, Caching::Pass)?;
        self.engine.partitions.write().extend(partitions);
        Ok(())
    }

    /// Makes what was written the state, with `stamp`.
    pub(super) fn end(mut self, stamp: &StateStamp) -> Result<(), StoreError> {
        let engine = self.engine;
        let pages = std::mem::take(&mut self.appended).finish();
        self.append_pages(&pages)?;
        self.reserve()?;
        let replaced = self.ledger.replaced.iter().map(|run| run.id).collect();
        let root = Root { stamp: stamp.clone(), next: self.ledger.next, replaced, sum: self.ledger.sum };
        root.write(&*engine.runs.store).map_err(|e| engine.failed("writing", e))?;
        self.ledger.stamp = Some(root.stamp);
        // In the order of the store, which then loads each of its own nodes once.
        self.ledger.replaced.sort_by_key(|run| run.id);
        for run in std::mem::take(&mut self.ledger.replaced) {
            if Arc::strong_count(&run) == 1 && engine.runs.store.has_room() {
                engine.runs.remove(&run).map_err(|e| engine.failed("writing", e))?;
            } else {
                self.ledger.replaced.push(run);
            }
        }
        Ok(())
    }

    /// The runs of partition `at`, and the first of `changes` as far as they belong to it.
    fn take<'c, 'r>(
        &self,
        at: usize,
        changes: &mut &'c [PageRecord<'r>],
    ) -> (Vec<Arc<SortedRun>>, &'c [PageRecord<'r>]) {
        let partitions = self.engine.partitions.read();
        let next = partitions.get(at + 1);
        let count = changes.partition_point(|(key, _)| next.is_none_or(|next| **key < next.first[..]));
        let (own, rest) = changes.split_at(count);
        *changes = rest;
        (partitions.get(at).map(|partition| partition.runs.to_vec()).unwrap_or_default(), own)
    }

    /// Writes the records of `runs` with `changes` to `out`. Deleted keys matter only above older records.
    fn join(
        &self,
        runs: &[Arc<SortedRun>],
        changes: &[PageRecord<'_>],
        has_older: bool,
        out: &mut PageWriter,
    ) -> Result<(), StoreError> {
        let mut changes = changes.iter().copied().peekable();
        let has_older = has_older || self.engine.keeps_tombstones.load(Ordering::SeqCst);
        let mut add = |record: PageRecord<'_>| {
            if has_older || record.1.is_some() {
                out.add(record);
            }
        };
        let merged = merge(&self.engine.runs, runs, &Key::default(), Caching::Pass, &mut |old| {
            let mut is_replaced = false;
            while let Some(new) = changes.next_if(|new| new.0 <= old.0) {
                is_replaced = new.0 == old.0;
                add(new);
            }
            if !is_replaced {
                add(old);
            }
            ControlFlow::Continue(())
        });
        changes.for_each(add);
        merged.map(|_| ()).map_err(|e| self.engine.failed("reading", e))
    }

    /// Writes pages as new partitions of about equal length.
    fn write_bases(&mut self, pages: &[RecordPage], caching: Caching) -> Result<Vec<Partition>, StoreError> {
        let count = pages.len().div_ceil(BASE_PAGES_MAX);
        let bases = (0..count).map(|i| &pages[pages.len() * i / count..pages.len() * (i + 1) / count]);
        bases.map(|pages| Ok(Partition::of(vec![self.write(None, pages, caching)?]))).collect()
    }

    fn write(
        &mut self,
        base: Option<RunId>,
        pages: &[RecordPage],
        caching: Caching,
    ) -> Result<Arc<SortedRun>, StoreError> {
        self.reserve()?;
        let id = self.ledger.next;
        self.ledger.next += 1;
        let run = self.engine.runs.write(id, base.unwrap_or(id), pages, caching);
        let run = run.map_err(|e| self.engine.failed("writing", e))?;
        self.ledger.sum = self.ledger.sum.wrapping_add(run.checksum);
        Ok(Arc::new(run))
    }

    fn replace(&mut self, old: Range<usize>, new: Vec<Partition>, replaced: Vec<Arc<SortedRun>>) {
        self.engine.partitions.write().splice(old, new);
        for run in replaced {
            self.engine.runs.forget(&run);
            self.ledger.sum = self.ledger.sum.wrapping_sub(run.checksum);
            self.ledger.replaced.push(run);
        }
    }

    fn reserve(&self) -> Result<(), StoreError> {
        while !self.engine.runs.store.has_room() {
            if !(self.wait)() {
                return Err(StoreError {
                    is_full: true,
                    ..self.engine.failed("writing", "the disk is full")
                });
            }
        }
        Ok(())
    }
}

/// How many of a partition's runs stay as they are; the others become one run with `changes`. A run stays if
/// it is more than twice as long as all that follows, so a partition has few runs, and a record is seldom
/// rewritten.
fn kept_count(runs: &[Arc<SortedRun>], changes: &[PageRecord<'_>]) -> usize {
    let Some((base, later)) = runs.split_first() else { return 0 };
    let mut len: usize = changes.iter().copied().map(record_len).sum();
    let later_len = len + later.iter().map(|run| run.len).sum::<usize>();
    let later_count = changes.len() + later.iter().map(|run| run.record_count).sum::<usize>();
    if later_len * BASE_SHARE >= base.len || later_count * BASE_SHARE >= base.record_count {
        return 0;
    }
    let mut kept = runs.len();
    while kept > 1 && runs[kept - 1].len <= (2 * len).max(PAGE_LEN / 2) {
        kept -= 1;
        len += runs[kept].len;
    }
    kept
}
