//! A *layer*: pages with ascending keys that were written together, and a *head* that describes them.
//!
//! `engine` reads layers, and `batch` writes and removes them. Holds: a layer never changes; a page is used
//! only if it has the checksum that its head names. The head is written first and removed last, so no crash
//! leaves a page that nothing knows.
//!
//! ```text
//! 81 layer:8            head (bincode) | crc32c(key, head)
//! 82 layer:8 page:4     page
//! ```

use bytes::Bytes;
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use xxhash_rust::xxh3::xxh3_64;

use super::filter::Filter;
use super::page::{PAGE_LEN, Page};
use super::record::{seal, show, unseal};
use super::store::Store;
use crate::namespace::Key;
use crate::types::codec;

pub(super) const HEADS: u8 = 0x81;
pub(super) const PAGES: u8 = 0x82;
/// Bytes that a cached page takes besides its own: counters, its slot, and what the allocator adds.
const CACHE_OVERHEAD: u64 = 160;

/// Layers are numbered in the order in which they are written.
pub(super) type LayerId = u64;

/// The head of a layer. All heads are in memory.
#[derive(Serialize, Deserialize)]
pub(super) struct Layer {
    pub id: LayerId,
    /// The oldest layer of the same part.
    pub base: LayerId,
    /// Bytes of the pages when they are unpacked.
    pub len: usize,
    pub record_count: usize,
    pub pages: Vec<Outline>,
    /// The hash of the stored head.
    #[serde(skip)]
    pub checksum: u64,
}

/// What a head says of one page.
#[derive(Serialize, Deserialize)]
pub(super) struct Outline {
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

impl Layer {
    pub(super) fn decode(key: &[u8], stored: &[u8]) -> Result<Self, String> {
        let layer = unseal(key, stored).and_then(|head| codec::decode::<Self>(head).ok());
        let layer = layer.filter(|layer| !layer.pages.is_empty());
        layer
            .map(|layer| Self { checksum: xxh3_64(stored), ..layer })
            .ok_or_else(|| format!("the head {} is damaged", show(key)))
    }

    /// The only page that may hold `key`.
    pub(super) fn page_of(&self, key: &Key) -> usize {
        self.pages.partition_point(|page| page.first <= *key).saturating_sub(1)
    }

    fn head_key(&self) -> Vec<u8> {
        [&[HEADS][..], &self.id.to_be_bytes()].concat()
    }

    fn page_key(&self, index: usize) -> Vec<u8> {
        [&[PAGES][..], &self.id.to_be_bytes(), &(index as u64).to_be_bytes()[4..]].concat()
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

impl<K> Weighter<K, Page> for ByLength {
    fn weight(&self, _: &K, page: &Page) -> u64 {
        page.len() as u64 + CACHE_OVERHEAD
    }
}

/// The layers in a store, behind a cache of unpacked pages.
pub(super) struct Layers {
    pub store: Box<dyn Store>,
    cache: Cache<(LayerId, usize), Page, ByLength>,
}

impl Layers {
    pub(super) fn new(store: Box<dyn Store>, cache_bytes: u64) -> Self {
        let count = usize::try_from(cache_bytes).unwrap_or(usize::MAX) / PAGE_LEN;
        Self { store, cache: Cache::with_weighter(count.max(1), cache_bytes, ByLength) }
    }

    pub(super) fn cache_bytes(&self) -> u64 {
        self.cache.weight()
    }

    /// For pages that nobody has asked for: they take only free room.
    pub(super) fn while_room(&self) -> Caching {
        if self.cache.weight() < self.cache.capacity() / 16 * 15 { Caching::Keep } else { Caching::Pass }
    }

    pub(super) fn page(&self, layer: &Layer, index: usize, caching: Caching) -> Result<Page, String> {
        let id = (layer.id, index);
        if let Some(page) = if caching == Caching::Keep { self.cache.get(&id) } else { self.cache.peek(&id) }
        {
            return Ok(page);
        }
        let page = self.store.get(&layer.page_key(index)).and_then(|stored| match stored {
            Some(stored) if xxh3_64(&stored) == layer.pages[index].checksum => Page::unpack(stored),
            Some(_) => Err("wrong checksum".into()),
            None => Err("it is missing".into()),
        });
        let page = page.map_err(|reason| format!("page {index} of layer {}: {reason}", layer.id))?;
        if caching == Caching::Keep {
            self.cache.insert(id, page.clone());
        }
        Ok(page)
    }

    pub(super) fn write(
        &self,
        id: LayerId,
        base: LayerId,
        pages: &[Page],
        caching: Caching,
    ) -> Result<Layer, String> {
        let packed: Vec<Vec<u8>> = pages.iter().map(Page::pack).collect();
        let outlines = pages.iter().zip(&packed).map(|(page, packed)| {
            let filter = Filter::of(page.records().map(|(key, _)| key));
            Outline { first: Key::from(page.first_key()), checksum: xxh3_64(packed), filter }
        });
        let (len, record_count) = (pages.iter().map(Page::len).sum(), pages.iter().map(Page::count).sum());
        let layer = Layer { id, base, len, record_count, pages: outlines.collect(), checksum: 0 };
        let head = seal(&layer.head_key(), &codec::encode(&layer).map_err(|e| e.to_string())?);
        self.store.put(&layer.head_key(), Some(&head))?;
        for (index, (page, packed)) in pages.iter().zip(&packed).enumerate() {
            self.store.put(&layer.page_key(index), Some(packed))?;
            if caching == Caching::Keep {
                self.cache.insert((id, index), page.clone());
            }
        }
        Ok(Layer { checksum: xxh3_64(&head), ..layer })
    }

    /// Drops the pages of `layer` from the cache.
    pub(super) fn forget(&self, layer: &Layer) {
        for index in 0..layer.pages.len() {
            self.cache.remove(&(layer.id, index));
        }
    }

    pub(super) fn remove(&self, layer: &Layer) -> Result<(), String> {
        self.forget(layer);
        (0..layer.pages.len()).try_for_each(|index| self.store.put(&layer.page_key(index), None))?;
        self.store.put(&layer.head_key(), None)
    }
}
