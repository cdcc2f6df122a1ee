//! A *page*: about 4 KiB of records in key order. It is one entry of the store, and never changes.
//!
//! Holds: a page has at least one record, and all its offsets lie within it. A record without a value says
//! that its key was deleted. Not here: checksums (`sorted_run`).
//!
//! ```text
//! stored   len u32 | LZ4 block of the page
//! page     count u16 | (mark of the key u8)* | (offset from the first record u16)* | record*
//! record   key len u16 (0x8000 is added if there is no value) | key | value, up to the next record
//! ```
//!
//! All numbers are little-endian.

use std::sync::Arc;

use bytes::Bytes;

use super::filter::KeyHash;
use super::packing;

/// Only a page of a single record is longer. With the counters of its `Arc`, a page takes 4 KiB of the heap.
/// sled reads up to sixteen entries at once, so longer pages would slow down a miss of the cache.
pub(super) const PAGE_LEN: usize = 4096 - 16;
const DELETED: usize = 0x8000;

/// A key and its value, or `None` if the key was deleted.
pub(super) type PageRecord<'a> = (&'a [u8], Option<&'a [u8]>);

/// Bytes that a record takes in a page.
pub(super) fn record_len((key, value): PageRecord<'_>) -> usize {
    5 + key.len() + value.map_or(0, <[u8]>::len)
}

#[derive(Clone)]
pub(super) struct RecordPage(Arc<[u8]>);

impl RecordPage {
    pub(super) fn pack(&self) -> Vec<u8> {
        lz4_flex::block::compress_prepend_size(&self.0)
    }

    pub(super) fn unpack(stored: Bytes) -> Result<Self, String> {
        let page = Self(packing::unpack(&stored)?[..].into());
        let is_whole = page.count() > 0 && (0..page.count()).all(|index| page.record(index).is_some());
        is_whole.then_some(page).ok_or_else(|| "its records do not fit into it".into())
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn count(&self) -> usize {
        number(&self.0, 0).unwrap_or(0)
    }

    /// `None` after the last record.
    #[inline]
    pub(super) fn record(&self, index: usize) -> Option<PageRecord<'_>> {
        let (offsets, records) = self.0.get(2 + self.count()..)?.split_at_checked(2 * self.count())?;
        let bytes =
            records.get(number(offsets, index)?..number(offsets, index + 1).unwrap_or(records.len()))?;
        let head = number(bytes, 0)?;
        let (key, value) = bytes[2..].split_at_checked(head & !DELETED)?;
        Some((key, (head & DELETED == 0).then_some(value)))
    }

    pub(super) fn first_key(&self) -> &[u8] {
        self.record(0).map(|(key, _)| key).unwrap_or_default()
    }

    pub(super) fn records(&self) -> impl Iterator<Item = PageRecord<'_>> {
        (0..self.count()).map_while(|index| self.record(index))
    }

    /// The record of `key`. The marks lead to it with fewer slow accesses to memory than a binary search.
    pub(super) fn find(&self, key: &[u8], probe: KeyHash) -> Option<PageRecord<'_>> {
        let marks = self.0.get(2..2 + self.count())?.iter().enumerate();
        let candidates = marks.filter(|(_, mark)| **mark == probe.mark());
        candidates.filter_map(|(index, _)| self.record(index)).find(|(found, _)| *found == key)
    }

    /// The index of the first record whose key is not below `key`.
    pub(super) fn seek(&self, key: &[u8]) -> usize {
        let mut low = 0;
        let mut high = self.count();
        while low < high {
            let middle = low.midpoint(high);
            if self.record(middle).is_some_and(|(found, _)| found < key) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }
}

#[inline]
fn number(numbers: &[u8], index: usize) -> Option<usize> {
    Some(u16::from_le_bytes(*numbers.get(2 * index..)?.first_chunk()?).into())
}

fn bytes_of(number: usize) -> [u8; 2] {
    u16::try_from(number).expect("keys are short, and records begin within PAGE_LEN").to_le_bytes()
}

/// Cuts records with ascending keys into pages.
#[derive(Default)]
pub(super) struct PageWriter {
    pub full: Vec<RecordPage>,
    marks: Vec<u8>,
    offsets: Vec<u8>,
    records: Vec<u8>,
}

impl PageWriter {
    pub(super) fn add(&mut self, (key, value): PageRecord<'_>) {
        if 2 + self.marks.len() + self.offsets.len() + self.records.len() + record_len((key, value))
            > PAGE_LEN
        {
            self.end_page();
        }
        self.marks.push(KeyHash::of(key).mark());
        self.offsets.extend_from_slice(&bytes_of(self.records.len()));
        self.records.extend_from_slice(&bytes_of(key.len() | value.map_or(DELETED, |_| 0)));
        self.records.extend_from_slice(key);
        self.records.extend_from_slice(value.unwrap_or_default());
    }

    fn end_page(&mut self) {
        if !self.offsets.is_empty() {
            let count = bytes_of(self.marks.len());
            self.full
                .push(RecordPage([&count[..], &self.marks, &self.offsets, &self.records].concat().into()));
            self.marks.clear();
            self.offsets.clear();
            self.records.clear();
        }
    }

    pub(super) fn finish(mut self) -> Vec<RecordPage> {
        self.end_page();
        self.full
    }
}
