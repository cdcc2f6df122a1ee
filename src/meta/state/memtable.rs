//! The memtable: the newest value of each key whose change is applied, but not yet in the view.
//!
//! It has two sorted maps, so that apply need not wait for a flush. `recent` takes new changes, while
//! `writing` is immutable and is being flushed.
//!
//! ```text
//! apply ──> recent ──(a batch begins)──> writing ──(the batch has ended)──> dropped
//! ```
//!
//! Holds: a key is here from the moment its change is applied until the view has that change or a later one.
//! So a key that is *not* here is not being written, and its value in the view is current. A record that is
//! made and deleted between two batches, as most remembered replies are, leaves nothing behind.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::page::PageRecord;
use crate::namespace::{Change, Key, staged};

/// Bytes that a change takes besides key and value: its slot in a half-full node, and heap headers.
const CHANGE_OVERHEAD: usize = 256;
/// A steady writer stages more while the destager works, so a pass leaves some extents. They are few if their
/// highest number was this many times as high.
const DESTAGED_FACTOR: usize = 6;

#[derive(Default)]
pub(super) struct Memtable {
    recent: BatchChanges,
    writing: Arc<BatchChanges>,
}

/// The changes of one batch.
#[derive(Default)]
pub(super) struct BatchChanges {
    slots: BTreeMap<Key, Slot>,
    bytes: u64,
    /// The slots that list a staged extent.
    staged_count: usize,
    /// The highest `staged_count` after any set of changes.
    staged_peak: usize,
}

struct Slot {
    /// `None` if the key was deleted.
    value: Option<Bytes>,
    /// True if the key had no record before this batch.
    is_new: bool,
}

fn weight(key: &Key, value: Option<&Bytes>) -> u64 {
    (CHANGE_OVERHEAD + key.heap_len() + value.map_or(0, Bytes::len)) as u64
}

impl BatchChanges {
    fn add(&mut self, Change { key, old, new }: &Change) {
        let added = weight(key, new.as_ref());
        let is_staged = staged::is_entry(&key[..]);
        self.staged_count += usize::from(is_staged && new.is_some());
        match self.slots.entry(key.clone()) {
            Entry::Vacant(free) => {
                free.insert(Slot { value: new.clone(), is_new: old.is_none() });
            }
            Entry::Occupied(mut slot) => {
                self.bytes -= weight(slot.key(), slot.get().value.as_ref());
                self.staged_count -= usize::from(is_staged && slot.get().value.is_some());
                if new.is_none() && slot.get().is_new {
                    slot.remove();
                    return;
                }
                slot.get_mut().value.clone_from(new);
            }
        }
        self.bytes += added;
    }

    /// The changes, in key order.
    pub(super) fn records(&self) -> Vec<PageRecord<'_>> {
        self.slots.iter().map(|(key, slot)| (&key[..], slot.value.as_deref())).collect()
    }
}

impl Memtable {
    pub(super) fn add(&mut self, changes: &[Change]) {
        changes.iter().for_each(|change| self.recent.add(change));
        self.recent.staged_peak = self.recent.staged_peak.max(self.recent.staged_count);
    }

    /// `None` if the view must answer, and `Some(None)` if the key was deleted.
    pub(super) fn get(&self, key: &Key) -> Option<&Option<Bytes>> {
        self.recent.slots.get(key).or_else(|| self.writing.slots.get(key)).map(|slot| &slot.value)
    }

    /// The changes of `keys`, in key order.
    pub(super) fn range(&self, keys: Range<Key>) -> impl Iterator<Item = (&Key, &Option<Bytes>)> {
        let mut recent = self.recent.slots.range(keys.clone()).peekable();
        let mut writing = self.writing.slots.range(keys).peekable();
        std::iter::from_fn(move || {
            let newer = recent.peek().map(|(key, _)| *key);
            let older = writing.next_if(|(key, _)| newer.is_none_or(|newer| *key <= newer));
            let (key, slot) = older.filter(|(key, _)| Some(*key) != newer).or_else(|| recent.next())?;
            Some((key, &slot.value))
        })
    }

    /// Hands the recent changes to a batch. They stay readable until [`Memtable::end_batch`].
    pub(super) fn begin_batch(&mut self) -> Arc<BatchChanges> {
        assert!(self.writing.slots.is_empty(), "no batch follows one that has failed");
        self.writing = Arc::new(std::mem::take(&mut self.recent));
        self.writing.clone()
    }

    pub(super) fn end_batch(&mut self) {
        self.writing = Arc::default();
    }

    /// The bytes that the changes take in memory, with overhead.
    pub(super) fn bytes(&self) -> u64 {
        self.recent.bytes + self.writing.bytes
    }

    /// The most extents of inline writes that the next batch has had at a time.
    pub(super) const fn staged_peak(&self) -> usize {
        self.recent.staged_peak
    }

    /// True if the next batch would take at least `count` extents of inline writes, and would take far fewer
    /// after the destager's next pass.
    pub(super) const fn awaits_destaging(&self, count: usize) -> bool {
        let recent = &self.recent;
        recent.staged_count >= count && recent.staged_count * DESTAGED_FACTOR > recent.staged_peak
    }

    pub(super) fn record_count(&self) -> u64 {
        (self.recent.slots.len() + self.writing.slots.len()) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deletion_stays_only_if_a_batch_may_have_its_record() {
        let change = |key: &str, old: Option<&'static str>, new: Option<&'static str>| Change {
            key: key.into(),
            old: old.map(Bytes::from),
            new: new.map(Bytes::from),
        };
        let shown = |memtable: &Memtable| {
            let all = memtable.range("a".into().."z".into());
            let all = all.inspect(|(key, value)| assert_eq!(memtable.get(key), Some(*value)));
            Vec::from_iter(all.flat_map(|(key, value)| [key[0], value.as_ref().map_or(b'-', |v| v[0])]))
        };
        let mut memtable = Memtable::default();
        memtable.add(&[change("a", None, Some("1")), change("a", Some("1"), None)]);
        assert_eq!((memtable.bytes(), memtable.record_count()), (0, 0));
        memtable.add(&["b", "c", "f"].map(|key| change(key, None, Some("1"))));
        memtable.add(&[change("d", Some("0"), None)]);
        assert_eq!(memtable.begin_batch().records().len(), 4);
        memtable.add(&["a", "d", "e"].map(|key| change(key, None, Some("2"))));
        memtable.add(&[change("c", Some("1"), Some("2"))]);
        assert_eq!(shown(&memtable), b"a2b1c2d2e2f1");
        memtable.add(&["c", "d"].map(|key| change(key, Some("2"), None)));
        assert_eq!(shown(&memtable), b"a2b1c-d-e2f1");
        memtable.end_batch();
        assert_eq!(shown(&memtable), b"a2c-e2");
    }
}
