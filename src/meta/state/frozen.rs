//! A copy of the whole state at one moment, in a file. A reader may take as long as it needs, while the state
//! goes on changing.
//!
//! [`super::State::frozen`] makes a copy for `check`, and [`super::State::freeze`] makes one for a dump.
//! Holds: the records are those of one stamp, and their count and hash were verified; nothing is locked while
//! they are read. The file has the format of a snapshot. It is unlinked as soon as it is open, so it
//! disappears with its reader, even if the reader fails. If a crash leaves the file behind, the next open
//! removes it.
//!
//! Memory: the first key of each block of the file (256 KiB each), and the last few blocks read.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::super::StoreError;
use super::packing::Packing;
use super::record::Stamp;
use super::snapshot::{Fault, SnapshotReader, block_at, payload_at};
use crate::namespace::{View, ViewError};
use crate::runtime::disk::{Disk, DiskFile};
use crate::types::{LogIndex, Tally};

/// The number of decoded blocks that are cached. A reader may scan one table and look up records in two other
/// tables, all in the same key order. This number is large enough that such a reader loads each block only
/// once.
const KEPT: usize = 8;

type Records = Arc<Vec<(Bytes, Bytes)>>;

/// The state in the file of a frozen copy.
pub struct Frozen {
    /// Identifies the state that the file holds.
    pub(super) stamp: Stamp,
    file: Box<dyn DiskFile>,
    packing: Packing,
    /// The first key of each block, and where the block begins.
    index: Vec<(Bytes, u64)>,
    kept: Mutex<VecDeque<(usize, Records)>>,
}

impl Frozen {
    /// Verifies the file and unlinks it.
    pub(super) fn open(disk: &dyn Disk, path: &Path) -> Result<Self, Fault> {
        let file = disk.open(path)?;
        let mut reader = SnapshotReader::open(disk, path)?;
        disk.unlink(path)?;
        let mut index = Vec::new();
        loop {
            let at = reader.at();
            let Some(records) = reader.block()? else { break };
            // Copy the key: the original shares the buffer of its block, and would keep the whole block in
            // memory.
            index.extend(records.first().map(|(key, _)| (Bytes::copy_from_slice(key), at)));
        }
        Ok(Self { packing: reader.packing(), stamp: reader.stamp, file, index, kept: Mutex::default() })
    }

    /// The log index of this state.
    #[must_use]
    pub fn index(&self) -> LogIndex {
        self.stamp.position.index
    }

    /// The number of records, and the state hash.
    #[must_use]
    pub fn tally(&self) -> Tally {
        self.stamp.tally
    }

    /// The number of blocks.
    #[must_use]
    pub fn block_count(&self) -> usize {
        self.index.len()
    }

    /// The records of block `number`, verified, one after the other and not compressed. None if the copy has
    /// no such block.
    ///
    /// # Errors
    /// The file cannot be read, or has changed since it was made.
    pub fn packed(&self, number: usize) -> Result<Option<Bytes>, StoreError> {
        let Some((_, at)) = self.index.get(number) else { return Ok(None) };
        let packed = payload_at(&*self.file, self.packing, *at, number);
        packed.map(Some).map_err(|fault| StoreError::new("reading the copy that is dumped", fault))
    }

    fn block(&self, number: usize) -> Result<Records, ViewError> {
        let mut kept = self.kept.lock();
        if let Some((_, records)) = kept.iter().find(|(n, _)| *n == number) {
            return Ok(records.clone());
        }
        let records = block_at(&*self.file, self.packing, self.index[number].1, number)
            .map_err(|fault| ViewError { reason: format!("reading the copy that is checked: {fault}") })?;
        let records = Arc::new(records);
        kept.truncate(KEPT - 1);
        kept.push_front((number, records.clone()));
        Ok(records)
    }

    /// The only block that may hold `key`.
    fn block_of(&self, key: &[u8]) -> usize {
        self.index.partition_point(|(first, _)| first[..] <= *key).saturating_sub(1)
    }
}

impl View for Frozen {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        if self.index.is_empty() {
            return Ok(None);
        }
        let records = self.block(self.block_of(key))?;
        let found = records.binary_search_by(|(k, _)| k[..].cmp(key));
        Ok(found.ok().map(|at| records[at].1.clone()))
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        for number in self.block_of(from)..self.index.len() {
            if self.index[number].0[..] >= *to {
                break;
            }
            let records = self.block(number)?;
            let start = records.partition_point(|(key, _)| key[..] < *from);
            for (key, value) in records[start..].iter().take_while(|(key, _)| key[..] < *to) {
                if each(key, value).is_break() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}
