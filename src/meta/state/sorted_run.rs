//! A *sorted run* of the view: pages with ascending keys that were written together, and an *index* with the
//! first key, the checksum and the Bloom filter of each page. sled is slow for each entry, so an entry holds
//! a page, not a record.
//!
//! `engine` reads runs, and `batch` writes and removes them. Holds: a run never changes; a page is used
//! only if it has the checksum that its index names. The index is written first and removed last, so no crash
//! leaves a page without an index.
//!
//! ```text
//! 81 run:8            index (bincode) | crc32c(key, index)
//! 82 run:8 page:4     page
//! ```

use bytes::Bytes;
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use xxhash_rust::xxh3::xxh3_64;

use super::filter::Filter;
use super::page::{PAGE_LEN, RecordPage};
use super::record::{seal, show, unseal};
use super::store::{DatabaseError, Store};
use crate::namespace::Key;
use crate::runtime;
use crate::types::codec;

pub(super) const INDEXES: u8 = 0x81;
pub(super) const PAGES: u8 = 0x82;
/// Bytes that a cached page takes besides its own: counters, its slot, and what the allocator adds.
const CACHE_OVERHEAD: u64 = 160;

/// Runs are numbered in the order in which they are written.
pub(super) type RunId = u64;

/// The index of a run. All indexes are in memory.
#[derive(Serialize, Deserialize)]
pub(super) struct SortedRun {
    pub id: RunId,
    /// The oldest run of the same partition.
    pub base: RunId,
    /// Bytes of the pages when they are unpacked.
    pub len: usize,
    pub record_count: usize,
    pub pages: Vec<IndexEntry>,
    /// The hash of the stored index.
    #[serde(skip)]
    pub checksum: u64,
}

/// What an index says of one page.
#[derive(Serialize, Deserialize)]
pub(super) struct IndexEntry {
    #[serde(serialize_with = "encode_key", deserialize_with = "decode_key")]
    pub first: Key,
    checksum: u64,
    pub filter: Filter,
}

fn encode_key<S: Serializer>(key: &Key, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(key)
}

fn decode_key<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Key, D::Error> {
    Bytes::deserialize(deserializer).map(|key| Key::from(&key[..]))
}

impl SortedRun {
    pub(super) fn decode(key: &[u8], stored: &[u8]) -> Result<Self, String> {
        let run = unseal(key, stored).and_then(|index| codec::decode::<Self>(index).ok());
        let run = run.filter(|run| !run.pages.is_empty());
        run.map(|run| Self { checksum: xxh3_64(stored), ..run })
            .ok_or_else(|| format!("the index {} is damaged", show(key)))
    }

    /// The only page that may hold `key`.
    pub(super) fn page_of(&self, key: &Key) -> usize {
        self.pages.partition_point(|page| page.first <= *key).saturating_sub(1)
    }

    fn index_key(&self) -> Vec<u8> {
        [&[INDEXES][..], &self.id.to_be_bytes()].concat()
    }

    fn page_key(&self, number: usize) -> Vec<u8> {
        [&[PAGES][..], &self.id.to_be_bytes(), &(number as u64).to_be_bytes()[4..]].concat()
    }
}

/// Whether a page that was read or written enters the cache.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Caching {
    Keep,
    Pass,
}

#[derive(Clone)]
pub(super) struct ByLength;

impl<K> Weighter<K, RecordPage> for ByLength {
    fn weight(&self, _: &K, page: &RecordPage) -> u64 {
        page.len() as u64 + CACHE_OVERHEAD
    }
}

/// The runs in a store, behind a cache of unpacked pages.
pub(super) struct RunStore {
    pub store: Box<dyn Store>,
    cache: Cache<(RunId, usize), RecordPage, ByLength>,
}

impl RunStore {
    pub(super) fn new(store: Box<dyn Store>, cache_bytes: u64) -> Self {
        let count = usize::try_from(cache_bytes).unwrap_or(usize::MAX) / PAGE_LEN;
        Self { store, cache: Cache::with_weighter(count.max(1), cache_bytes, ByLength) }
    }

    pub(super) fn cache_bytes(&self) -> u64 {
        self.cache.weight()
    }

    /// How to cache pages that are read ahead: they may take only free room.
    pub(super) fn while_room(&self) -> Caching {
        if self.cache.weight() < self.cache.capacity() / 16 * 15 { Caching::Keep } else { Caching::Pass }
    }

    pub(super) fn page(
        &self,
        run: &SortedRun,
        number: usize,
        caching: Caching,
    ) -> Result<RecordPage, String> {
        let id = (run.id, number);
        if let Some(page) = if caching == Caching::Keep { self.cache.get(&id) } else { self.cache.peek(&id) }
        {
            return Ok(page);
        }
        // sled cannot tell whether a read would wait for the disk.
        let read = runtime::block_in_place(|| self.store.get(&run.page_key(number)));
        let page = read.map_err(String::from).and_then(|stored| match stored {
            Some(stored) if xxh3_64(&stored) == run.pages[number].checksum => RecordPage::unpack(stored),
            Some(_) => Err("wrong checksum".into()),
            None => Err("it is missing".into()),
        });
        let page = page.map_err(|reason| format!("page {number} of sorted run {}: {reason}", run.id))?;
        if caching == Caching::Keep {
            self.cache.insert(id, page.clone());
        }
        Ok(page)
    }

    pub(super) fn write(
        &self,
        id: RunId,
        base: RunId,
        pages: &[RecordPage],
        caching: Caching,
    ) -> Result<SortedRun, String> {
        let packed: Vec<Vec<u8>> = pages.iter().map(RecordPage::pack).collect();
        let entries = pages.iter().zip(&packed).map(|(page, packed)| {
            let filter = Filter::of(page.records().map(|(key, _)| key));
            IndexEntry { first: Key::from(page.first_key()), checksum: xxh3_64(packed), filter }
        });
        let len = pages.iter().map(RecordPage::len).sum();
        let record_count = pages.iter().map(RecordPage::count).sum();
        let run = SortedRun { id, base, len, record_count, pages: entries.collect(), checksum: 0 };
        let sealed = seal(&run.index_key(), &codec::encode(&run).map_err(|e| e.to_string())?);
        self.store.put(&run.index_key(), Some(&sealed))?;
        for (number, (page, packed)) in pages.iter().zip(&packed).enumerate() {
            self.store.put(&run.page_key(number), Some(packed))?;
            if caching == Caching::Keep {
                self.cache.insert((id, number), page.clone());
            }
        }
        Ok(SortedRun { checksum: xxh3_64(&sealed), ..run })
    }

    /// Drops the pages of `run` from the cache.
    pub(super) fn forget(&self, run: &SortedRun) {
        for number in 0..run.pages.len() {
            self.cache.remove(&(run.id, number));
        }
    }

    pub(super) fn remove(&self, run: &SortedRun) -> Result<(), DatabaseError> {
        self.forget(run);
        (0..run.pages.len()).try_for_each(|number| self.store.put(&run.page_key(number), None))?;
        self.store.put(&run.index_key(), None)
    }
}
