//! A *checkpoint*: a Raft snapshot that only lists the SSTables with its records (decision 0074). Successive
//! checkpoints share the tables that have not changed, so building one does not copy the state.
//!
//! Holds: the sums of the sections add up to the stamp.
//!
//! ```text
//! "PHMLCKPT" | version u32, 1 | stamp and sections (bincode) | crc32c of all before
//! ```

use std::cmp::Reverse;
use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::record::{StateStamp, seal, unseal};
use super::section::{self, Section, Sections};
use super::snapshot::SnapshotFault;
use super::table::{SsTable, TableName};
use super::tables::Tables;
use crate::StoreError;
use crate::runtime::disk::Disk;
use crate::types::codec;

pub(super) const HEADER: &[u8] = b"PHMLCKPT\x01\0\0\0";

/// The contents of a checkpoint's file.
#[derive(Serialize, Deserialize)]
pub(super) struct CheckpointListing {
    pub stamp: StateStamp,
    sections: Vec<Section<TableName>>,
}

impl CheckpointListing {
    /// `None` if the file does not begin like a checkpoint.
    pub(super) fn read(disk: &dyn Disk, path: &Path) -> Result<Option<Self>, SnapshotFault> {
        if disk.open(path)?.read_at(0, HEADER.len())? != HEADER {
            return Ok(None);
        }
        Self::decode(&disk.read_uncached(path)?).map(Some).map_err(SnapshotFault::Damaged)
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, String> {
        let body = unseal(b"", bytes).and_then(|bytes| bytes.strip_prefix(HEADER)).ok_or("wrong checksum")?;
        let listing: Self = codec::decode(body).map_err(|e| e.to_string())?;
        listing.stamp.check(section::sum(&listing.sections)).map(|()| listing)
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = u64> {
        self.sections.iter().flat_map(|section| &section.tables).map(|table| table.id)
    }

    /// Reads all tables. A section with one that fails is returned empty.
    pub(super) fn whole_sections(&self, tables: &Tables) -> Sections {
        let open = |name: &TableName| {
            SsTable::open(&tables.folder, *name).ok().filter(|table| table.verify().is_ok()).map(Arc::new)
        };
        let sections = self.sections.iter().map(|section| match section.tables.iter().map(open).collect() {
            Some(whole) => section.with(whole),
            None => Section::empty(section.first.clone()),
        });
        Sections(sections.collect())
    }

    /// Opens the tables, and verifies the newest ones that fit into `verified_len` bytes.
    pub(super) fn open(
        self,
        tables: &Arc<Tables>,
        mut verified_len: usize,
    ) -> Result<Checkpoint, SnapshotFault> {
        let open = |section: &Section<TableName>| {
            let opened = section.tables.iter().map(|name| SsTable::open(&tables.folder, *name).map(Arc::new));
            Ok(section.with(opened.collect::<Result<_, SnapshotFault>>()?))
        };
        let sections = Sections(self.sections.iter().map(open).collect::<Result<_, SnapshotFault>>()?);
        let mut newest: Vec<_> = sections.tables().collect();
        newest.sort_by_key(|table| Reverse(table.name.id));
        for table in newest {
            if let Some(left) = verified_len.checked_sub(table.name.file.len) {
                verified_len = left;
                table.verify()?;
            }
        }
        Ok(Checkpoint { stamp: self.stamp, sections, tables: tables.clone() })
    }
}

/// A checkpoint whose tables are open. Clones are cheap.
#[derive(Clone)]
pub(super) struct Checkpoint {
    pub stamp: StateStamp,
    pub sections: Sections,
    pub tables: Arc<Tables>,
}

impl Checkpoint {
    /// An error unless `sections` have the state of `stamp`.
    pub(super) fn new(stamp: StateStamp, sections: Sections, tables: &Arc<Tables>) -> Result<Self, String> {
        stamp.check(section::sum(&sections.0)).map(|()| Self { stamp, sections, tables: tables.clone() })
    }

    /// Writes and syncs the file, but not its name.
    pub(super) fn write(&self, path: &Path) -> Result<(), StoreError> {
        let context = format!("writing {}", path.display());
        let named = |section: &Section| section.with(section.tables.iter().map(|table| table.name).collect());
        let listing = CheckpointListing {
            stamp: self.stamp.clone(),
            sections: self.sections.0.iter().map(named).collect(),
        };
        let body = codec::encode(&listing).map_err(|e| StoreError::new(&context, e))?;
        let disk = &self.tables.folder.disk;
        let written = disk.create(path).and_then(|file| {
            file.write_at(&seal(b"", &[HEADER, &body].concat()), 0)?;
            file.sync()
        });
        written.map_err(|e| {
            // If the unlink fails too, the partial file does no harm, and the next open removes it.
            let _left_over = disk.unlink(path);
            StoreError::of_disk(context, &e)
        })
    }
}
