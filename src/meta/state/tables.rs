//! The directory of tables: writes new ones, makes their names durable, and removes unused ones.
//!
//! Holds: no file is overwritten in place. Not here: which tables are in use (`checkpointing`).

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::cache::PageCache;
use super::filter::{FilterBudget, TableFilter};
use super::snapshot::SnapshotFault;
use super::table::{DUPLICATE, SUFFIX, SsTable, TableFolder, TableWriter};
use crate::StoreError;
use crate::runtime::disk::Disk;

/// A section with more bytes of records is split. Each takes a few open files, and is rewritten as a whole.
const SECTION_LEN_MAX: u64 = 16 << 20;
/// The limit of a section on a simulated disk, where few records should make many sections.
const SIMULATED_SECTION_LEN_MAX: u64 = 16 << 10;
/// The filters of whole tables get the cache divided by this number, and the pages the rest.
const FILTERS_SHARE: u64 = 16;

/// Whether a table must survive its process.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Lifetime {
    Durable,
    /// The file loses its name at once.
    Temporary,
}

pub(super) struct Tables {
    pub folder: Arc<TableFolder>,
    /// The cache for requests.
    pub cache: PageCache,
    pub filters: Arc<FilterBudget>,
    /// True if no other server could replace a damaged table, so that each one is stored twice.
    pub is_duplicated: AtomicBool,
    next: AtomicU64,
}

impl Tables {
    /// The tables of the state in `state_dir`. Changes nothing.
    pub(super) fn at(disk: &Arc<dyn Disk>, state_dir: &Path, cache_len: u64) -> Result<Self, StoreError> {
        let folder =
            TableFolder { disk: disk.clone(), dir: state_dir.join("tables"), is_suspect: false.into() };
        let folder = Arc::new(folder);
        let cache = PageCache::new(cache_len - cache_len / FILTERS_SHARE);
        let filters = Arc::new(FilterBudget::new(cache_len / FILTERS_SHARE));
        let this = Self { folder, cache, filters, is_duplicated: false.into(), next: 0.into() };
        let files = this.files()?;
        let next = files.last().map_or(0, |(id, _)| id.saturating_add(1));
        let is_duplicated = files.iter().any(|(id, path)| *path == this.folder.path(*id, DUPLICATE));
        Ok(Self { next: next.into(), is_duplicated: is_duplicated.into(), ..this })
    }

    /// Gives new tables other ids than those of `other`, so that one cache can have pages of both.
    pub(super) fn number_after(&self, other: &Self) {
        self.next.fetch_max(other.next.load(Ordering::Relaxed), Ordering::Relaxed);
    }

    /// The memory of the cached pages and of the filters.
    pub(super) fn cache_bytes(&self) -> u64 {
        self.cache.len() + self.filters.used_bytes()
    }

    pub(super) fn section_len_max(&self) -> u64 {
        if self.folder.disk.is_the_systems() { SECTION_LEN_MAX } else { SIMULATED_SECTION_LEN_MAX }
    }

    /// The suffixes of the copies that each table should have.
    fn copies(&self) -> &'static [&'static str] {
        if self.is_duplicated.load(Ordering::Relaxed) { &[SUFFIX, DUPLICATE] } else { &[SUFFIX] }
    }

    fn failed(&self, error: &io::Error) -> StoreError {
        StoreError::of_disk(format!("the tables in {}", self.folder.dir.display()), error)
    }

    fn files(&self) -> Result<BTreeSet<(u64, PathBuf)>, StoreError> {
        let entries = match self.folder.disk.list(&self.folder.dir) {
            Err(e) if e.kind() == ErrorKind::NotFound => Vec::new(),
            listed => listed.map_err(|e| self.failed(&e))?,
        };
        let files = entries.iter().filter_map(|entry| {
            let id = u64::from_str_radix(entry.name.to_str()?.split_once('.')?.0, 16).ok()?;
            Some((id, self.folder.dir.join(&entry.name)))
        });
        Ok(files.collect())
    }

    pub(super) fn make_dir(&self) -> Result<(), StoreError> {
        self.folder.disk.make_dirs(&self.folder.dir).map_err(|e| self.failed(&e))
    }

    /// Stores a table. Its name becomes durable with [`Tables::secure`].
    pub(super) fn write(&self, writer: TableWriter, lifetime: Lifetime) -> Result<Arc<SsTable>, StoreError> {
        let filter = TableFilter::of(&writer.probes, &self.filters);
        let (name, bytes) = writer.finish(self.next.fetch_add(1, Ordering::Relaxed))?;
        let path = self.folder.path(name.id, SUFFIX);
        let file = self.folder.disk.create(&path).map_err(|e| self.failed(&e))?;
        file.write_at(&bytes, 0).map_err(|e| self.failed(&e))?;
        let table = SsTable::open(&self.folder, name).map_err(|fault| fault.into_error("opening", &path))?;
        match lifetime {
            Lifetime::Durable => file.sync().map_err(|e| self.failed(&e))?,
            Lifetime::Temporary => self.remove(name.id)?,
        }
        Ok(Arc::new(table.with_filter(filter)))
    }

    /// Makes sure that all copies of `tables` have durable names.
    pub(super) fn secure<'a>(
        &self,
        tables: impl Iterator<Item = &'a Arc<SsTable>>,
    ) -> Result<(), StoreError> {
        let files = self.files()?;
        for table in tables {
            for suffix in self.copies() {
                let file = (table.name.id, self.folder.path(table.name.id, suffix));
                if !files.contains(&file) {
                    table.mend(suffix).map_err(|fault| fault.into_error("writing", &file.1))?;
                }
            }
        }
        self.folder.disk.sync_dir(&self.folder.dir).map_err(|e| self.failed(&e))
    }

    /// Verifies and mends the copies of `table`. Only then a duplicate is removed that is no longer needed.
    pub(super) fn mend(&self, table: &SsTable) -> Result<(), SnapshotFault> {
        let copies = self.copies();
        copies.iter().try_for_each(|suffix| table.mend(suffix))?;
        if !copies.contains(&DUPLICATE)
            && let Err(e) = self.folder.disk.unlink(&self.folder.path(table.name.id, DUPLICATE))
            && e.kind() != ErrorKind::NotFound
        {
            return Err(e.into());
        }
        Ok(())
    }

    pub(super) fn remove(&self, id: u64) -> Result<(), StoreError> {
        self.folder.disk.unlink(&self.folder.path(id, SUFFIX)).map_err(|e| self.failed(&e))
    }

    /// Removes the files of all tables but `used`.
    pub(super) fn keep_only(&self, used: &BTreeSet<u64>) -> Result<(), StoreError> {
        for (id, path) in self.files()? {
            if !used.contains(&id) || path == self.folder.path(id, "tmp") {
                self.folder.disk.unlink(&path).map_err(|e| self.failed(&e))?;
            }
        }
        Ok(())
    }
}
