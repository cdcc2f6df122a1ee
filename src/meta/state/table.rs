//! An SSTable (sorted string table): an immutable file of pages with ascending keys.
//!
//! The index has two levels, and only the short top level stays in memory. A lookup reads one index page, and
//! reads the page of records only if that page's Bloom filter may contain the key. A table that this process
//! has written may also have a [`TableFilter`], which answers for most absent keys without any page.
//!
//! Holds: checksums lead from the [`TableName`] to each page, so damage gives an error and never a wrong
//! record. The file stays open, so a reader may outlast its name. Opening reads nothing.
//!
//! ```text
//! file         (page of records* | index page)* | top
//! index page   a page whose records are: first key of a page -> its filter (64 bytes) | pointer (bincode)
//! top          the first key and the pointer of each index page (bincode)
//! ```

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::filter::{FILTER_LEN, Filter, KeyHash, TableFilter};
use super::page::{PageRecord, PageWriter, RecordPage};
use super::snapshot::{RECORD_HEAD_LEN, SnapshotFault};
use crate::StoreError;
use crate::runtime;
use crate::runtime::disk::{Disk, DiskFile};
use crate::types::codec;

pub(super) const SUFFIX: &str = "table";
/// The suffix of a table's second copy, which the servers of a small cluster keep.
pub(super) const DUPLICATE: &str = "mirror";

/// Bytes that a record counts for: as many as it takes in a dump.
pub(super) fn weight((key, value): PageRecord<'_>) -> u64 {
    RECORD_HEAD_LEN + (key.len() + value.map_or(0, <[u8]>::len)) as u64
}

/// Bytes of a table's file.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Pointer {
    pub at: u64,
    pub len: usize,
    checksum: u64,
}

impl Pointer {
    fn to(bytes: &[u8], at: usize) -> Self {
        Self { at: at as u64, len: bytes.len(), checksum: xxh3_64(bytes) }
    }

    fn read(self, file: &dyn DiskFile) -> Result<Vec<u8>, SnapshotFault> {
        let read = match file.try_read_at(self.at, self.len) {
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                runtime::block_in_place(|| file.read_at(self.at, self.len))
            }
            read => read,
        };
        self.check(read?)
    }

    fn check(self, bytes: Vec<u8>) -> Result<Vec<u8>, SnapshotFault> {
        let is_whole = xxh3_64(&bytes) == self.checksum;
        is_whole
            .then_some(bytes)
            .ok_or_else(|| SnapshotFault::Damaged(format!("wrong checksum at byte {}", self.at)))
    }
}

/// What a checkpoint says of a table.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct TableName {
    pub id: u64,
    /// The [`weight`] of its records.
    pub weight: u64,
    pub file: Pointer,
    top: Pointer,
}

/// The directory that has the tables.
pub(super) struct TableFolder {
    pub disk: Arc<dyn Disk>,
    pub dir: PathBuf,
    /// Set when a read fails, so that the tables are soon verified.
    pub is_suspect: AtomicBool,
}

impl TableFolder {
    pub(super) fn path(&self, id: u64, suffix: &str) -> PathBuf {
        self.dir.join(format!("{id:016x}.{suffix}"))
    }
}

/// Gives the pages of tables, usually through a cache.
pub(super) trait Pages {
    fn page(&self, table: &Arc<SsTable>, pointer: Pointer) -> Result<RecordPage, StoreError>;

    /// The top level of the index.
    fn top<'t>(&self, table: &'t Arc<SsTable>) -> Result<&'t [(Bytes, Pointer)], StoreError> {
        table.top()
    }
}

/// An open table.
pub(super) struct SsTable {
    pub name: TableName,
    folder: Arc<TableFolder>,
    file: RwLock<Box<dyn DiskFile>>,
    top: OnceLock<Vec<(Bytes, Pointer)>>,
    filter: Option<TableFilter>,
}

impl SsTable {
    pub(super) fn open(folder: &Arc<TableFolder>, name: TableName) -> Result<Self, SnapshotFault> {
        let path = folder.path(name.id, SUFFIX);
        let file = folder.disk.open(&path).or_else(|error| {
            folder.is_suspect.store(true, Ordering::Relaxed);
            folder.disk.open(&folder.path(name.id, DUPLICATE)).map_err(|_| match error.kind() {
                io::ErrorKind::NotFound => SnapshotFault::Damaged(format!("{} is missing", path.display())),
                _ => SnapshotFault::Io(error),
            })
        })?;
        Ok(Self { name, folder: folder.clone(), file: RwLock::new(file), top: OnceLock::new(), filter: None })
    }

    pub(super) fn with_filter(self, filter: Option<TableFilter>) -> Self {
        Self { filter, ..self }
    }

    pub(super) fn path(&self) -> PathBuf {
        self.folder.path(self.name.id, SUFFIX)
    }

    /// Reads from the disk itself, past the page cache.
    fn read_copy(&self, suffix: &str, pointer: Pointer) -> Result<Vec<u8>, SnapshotFault> {
        let file = self.folder.disk.open(&self.folder.path(self.name.id, suffix))?;
        pointer.check(file.read_uncached_at(pointer.at, pointer.len)?)
    }

    /// Reads from the open file. If that fails, tries it once more by its name, and then the duplicate.
    pub(super) fn read(&self, pointer: Pointer) -> Result<Vec<u8>, SnapshotFault> {
        let read = pointer.read(&**self.file.read());
        read.or_else(|fault| {
            self.folder.is_suspect.store(true, Ordering::Relaxed);
            [SUFFIX, DUPLICATE].iter().find_map(|suffix| self.read_copy(suffix, pointer).ok()).ok_or(fault)
        })
    }

    /// An error unless the disk has a whole copy.
    pub(super) fn verify(&self) -> Result<(), SnapshotFault> {
        let Err(fault) = self.read_copy(SUFFIX, self.name.file) else { return Ok(()) };
        self.folder.is_suspect.store(true, Ordering::Relaxed);
        match (self.read_copy(DUPLICATE, self.name.file), fault) {
            (Ok(_), _) => Ok(()),
            (Err(of_duplicate), SnapshotFault::Io(e)) if e.kind() == io::ErrorKind::NotFound => {
                Err(self.named(of_duplicate))
            }
            (Err(_), fault) => Err(self.named(fault)),
        }
    }

    fn named(&self, fault: SnapshotFault) -> SnapshotFault {
        match fault {
            SnapshotFault::Damaged(_) => {
                SnapshotFault::Damaged(format!("{} fails its checksum", self.path().display()))
            }
            fault if fault.is_of_file() => {
                SnapshotFault::Damaged(format!("{}: {fault}", self.path().display()))
            }
            fault => fault,
        }
    }

    /// Verifies the copy with `suffix`, and writes it anew from another one unless it is whole.
    pub(super) fn mend(&self, suffix: &str) -> Result<(), SnapshotFault> {
        let Err(fault) = self.read_copy(suffix, self.name.file) else { return Ok(()) };
        let disk = &self.folder.disk;
        let path = self.folder.path(self.name.id, suffix);
        // The page cache may still have what the disk has lost.
        let bytes = self.read(self.name.file).map_err(|fault| self.named(fault))?;
        disk.replace(&path, &path.with_extension("tmp"), &bytes)?;
        if suffix == SUFFIX {
            *self.file.write() = disk.open(&path)?;
        }
        if suffix == SUFFIX || fault.is_of_file() {
            logs::warn!(path = %path.display(), %fault, "a table is written anew: check this disk");
        }
        Ok(())
    }

    pub(super) fn read_page(&self, pointer: Pointer) -> Result<RecordPage, StoreError> {
        RecordPage::unpack(self.read(pointer).map_err(|e| self.failed(e))?.into()).map_err(|e| self.failed(e))
    }

    /// The page, if the kernel has it in memory. Any fault is left to [`SsTable::read_page`].
    pub(super) fn try_read_page(&self, pointer: Pointer) -> Option<RecordPage> {
        RecordPage::unpack(self.try_read(pointer)?.into()).ok()
    }

    fn try_read(&self, pointer: Pointer) -> Option<Vec<u8>> {
        let bytes = self.file.read().try_read_at(pointer.at, pointer.len).ok()?;
        pointer.check(bytes).ok()
    }

    /// Asks the disk for a page, and does not wait for it.
    pub(super) fn prefetch(&self, pointer: Pointer) {
        self.file.read().prefetch(pointer.at, pointer.len);
    }

    /// As [`SsTable::top`], if that needs no wait for the disk.
    pub(super) fn try_top(&self) -> Option<&[(Bytes, Pointer)]> {
        if let Some(top) = self.top.get() {
            return Some(top);
        }
        let top = codec::decode(&self.try_read(self.name.top)?).ok()?;
        Some(self.top.get_or_init(|| top))
    }

    pub(super) fn top(&self) -> Result<&[(Bytes, Pointer)], StoreError> {
        if let Some(top) = self.top.get() {
            return Ok(top);
        }
        let bytes = self.read(self.name.top).map_err(|e| self.failed(e))?;
        let top = codec::decode(&bytes).map_err(|e| self.failed(e))?;
        Ok(self.top.get_or_init(|| top))
    }

    /// The pointer in record `slot` of an index page.
    fn pointer(&self, index: &RecordPage, slot: usize) -> Result<Pointer, StoreError> {
        let pointer = index.record(slot).and_then(|(_, value)| codec::decode(value?.get(FILTER_LEN..)?).ok());
        pointer.ok_or_else(|| self.failed("an index page is malformed"))
    }

    /// The number of the index page for `key`, that page, and the slot in it.
    fn locate(
        self: &Arc<Self>,
        pages: &dyn Pages,
        key: &[u8],
    ) -> Result<(usize, RecordPage, usize), StoreError> {
        let top = pages.top(self)?;
        let number = top.partition_point(|(first, _)| first[..] <= *key).saturating_sub(1);
        let index = pages.page(self, top.get(number).ok_or_else(|| self.failed("it has no pages"))?.1)?;
        let slot = index.seek(key);
        let is_first = index.record(slot).is_some_and(|(first, _)| first == key);
        Ok((number, index, if is_first { slot } else { slot.saturating_sub(1) }))
    }

    /// `None` if an older table must answer, and `Some(None)` if the key was deleted.
    pub(super) fn get(
        self: &Arc<Self>,
        pages: &dyn Pages,
        key: &[u8],
        probe: KeyHash,
    ) -> Result<Option<Option<Bytes>>, StoreError> {
        if self.filter.as_ref().is_some_and(|filter| filter.lacks(probe)) {
            return Ok(None);
        }
        let (_, index, slot) = self.locate(pages, key)?;
        let filter = index.record(slot).and_then(|(_, value)| value?.get(..FILTER_LEN));
        if filter.is_some_and(|filter| !probe.passes(filter)) {
            return Ok(None);
        }
        let pointer = self.pointer(&index, slot)?;
        Ok(pages.page(self, pointer)?.find(key, probe).map(|(_, value)| value.map(Bytes::copy_from_slice)))
    }

    fn failed(&self, reason: impl ToString) -> StoreError {
        StoreError::new(format!("reading {}", self.path().display()), reason)
    }
}

/// A place in a table.
pub(super) struct TableCursor<'a> {
    table: &'a Arc<SsTable>,
    index_number: usize,
    index: RecordPage,
    slot: usize,
    page: RecordPage,
    at: usize,
}

impl<'a> TableCursor<'a> {
    /// Returns a cursor at the first record whose key is not below `from`.
    pub(super) fn seek(table: &'a Arc<SsTable>, pages: &dyn Pages, from: &[u8]) -> Result<Self, StoreError> {
        let (index_number, index, slot) = table.locate(pages, from)?;
        let page = pages.page(table, table.pointer(&index, slot)?)?;
        let mut cursor = Self { table, index_number, index, slot, at: page.seek(from), page };
        cursor.turn_page(pages).map(|()| cursor)
    }

    pub(super) fn record(&self) -> Option<PageRecord<'_>> {
        self.page.record(self.at)
    }

    pub(super) fn advance(&mut self, pages: &dyn Pages) -> Result<(), StoreError> {
        self.at += 1;
        self.turn_page(pages)
    }

    fn turn_page(&mut self, pages: &dyn Pages) -> Result<(), StoreError> {
        if self.at < self.page.count() {
            return Ok(());
        }
        self.slot += 1;
        if self.slot >= self.index.count() {
            self.index_number += 1;
            let Some((_, next)) = self.table.top()?.get(self.index_number) else { return Ok(()) };
            self.index = pages.page(self.table, *next)?;
            self.slot = 0;
        }
        self.page = pages.page(self.table, self.table.pointer(&self.index, self.slot)?)?;
        self.at = 0;
        Ok(())
    }
}

/// Makes the bytes of a table from records with ascending keys.
#[derive(Default)]
pub(super) struct TableWriter {
    pub weight: u64,
    /// The hashes of all keys.
    pub probes: Vec<KeyHash>,
    records: PageWriter,
    index: PageWriter,
    top: Vec<(Bytes, Pointer)>,
    bytes: Vec<u8>,
}

impl TableWriter {
    pub(super) fn add(&mut self, record: PageRecord<'_>) {
        self.weight += weight(record);
        self.probes.push(KeyHash::of(record.0));
        self.records.add(record);
        if let Some(page) = self.records.full.pop() {
            self.put_records(&page);
        }
    }

    fn put(&mut self, bytes: &[u8]) -> Pointer {
        self.bytes.extend_from_slice(bytes);
        Pointer::to(bytes, self.bytes.len() - bytes.len())
    }

    fn put_records(&mut self, page: &RecordPage) {
        let mut entry = Filter::of(page.records().map(|(key, _)| key)).bytes().to_vec();
        entry.extend(codec::encode(&self.put(&page.pack())).expect("three numbers can be encoded"));
        self.index.add((page.first_key(), Some(&entry)));
        if let Some(index) = self.index.full.pop() {
            self.put_index(&index);
        }
    }

    fn put_index(&mut self, index: &RecordPage) {
        let pointer = self.put(&index.pack());
        self.top.push((Bytes::copy_from_slice(index.first_key()), pointer));
    }

    pub(super) fn finish(mut self, id: u64) -> Result<(TableName, Vec<u8>), StoreError> {
        std::mem::take(&mut self.records).finish().iter().for_each(|page| self.put_records(page));
        std::mem::take(&mut self.index).finish().iter().for_each(|index| self.put_index(index));
        let top = codec::encode(&self.top).map_err(|e| StoreError::new("writing a table", e))?;
        let top = self.put(&top);
        Ok((TableName { id, weight: self.weight, file: Pointer::to(&self.bytes, 0), top }, self.bytes))
    }
}
