//! Stores blocks.
//!
//! The data server calls this module for uploads and repair. Holds: a put verifies the bytes before
//! it writes them, and enters the block into the index once the block is durable; puts and deletes of the
//! same block run one after the other.
//! Not here: the steps of a write (`files`).

use bytes::Bytes;

use super::directory::is_full;
use super::error::StoreError;
use super::format::{BlockHead, Layout, file_len};
use super::index::{DirectorySet, IndexedBlock};
use super::status::count;
use super::{BlockStore, Put, StoredBlock};
use crate::types::{BlockId, Checksum};

impl BlockStore {
    /// Stores a block durably. Tries to write the configured number of copies, each into a different healthy
    /// directory. One copy is enough for success.
    ///
    /// If the block is stored already, reads its copies, repairs bad ones, and returns
    /// [`Put::AlreadyStored`].
    ///
    /// # Errors
    /// See [`StoreError`]. After an error the block may be stored all the same; sending it again is harmless.
    pub fn put(&self, id: BlockId, checksum: Checksum, data: &Bytes) -> Result<Put, StoreError> {
        self.put_borrowing(id, checksum, std::slice::from_ref(data), false)
    }

    /// As [`BlockStore::put`], for a block in one part or in chunks. A block that `may_borrow` goes into the
    /// reserve if there is no other room.
    pub(crate) fn put_borrowing(
        &self,
        id: BlockId,
        checksum: Checksum,
        data: &[Bytes],
        may_borrow: bool,
    ) -> Result<Put, StoreError> {
        let bad_len = || StoreError::BadLen { block: id, len: data.iter().map(Bytes::len).sum() };
        let mut head = BlockHead::of_parts(id, data).ok_or_else(bad_len)?;
        let StoredBlock { len, checksum: computed, .. } = head.block;
        if computed != checksum {
            return Err(StoreError::BadChecksum { block: id, sent: checksum, computed });
        }
        head.layout = Layout::newest(len);

        let _guard = self.busy.enter(id);
        let known = self.index.lock().get(id);
        if let Some(entry) = known {
            if entry.block(id) != head.block {
                let have_len = entry.len;
                let have = entry.checksum;
                return Err(StoreError::Conflict { block: id, have_len, have, sent: checksum });
            }
            // The block is stored already. `repair_locked` reads every copy, and replaces the copies that are
            // damaged or lie in a failed directory. If it fails, the block is written again below.
            if self.repair_locked(id, entry).is_ok() {
                count(&self.counters.put_again_count, 1);
                return Ok(Put::AlreadyStored);
            }
        } else if self.is_crowded(self.index.lock().len()) {
            return Err(StoreError::TooManyBlocks(self.config.block_count_max));
        }

        // If the index knows the block, the repair above has failed, so treat all its copies as damaged.
        // Replace them where they are, because that takes no extra room. Then write the copies that are still
        // lacking (for a new block, all of them) into directories with free space.
        let damaged = known.map_or(0, |entry| entry.copies);
        let mut copies: DirectorySet = 0;
        for (index, directory) in self.holders(damaged).filter(|(_, directory)| directory.takes_writes()) {
            match directory.write(&head, data) {
                Ok(()) => copies |= 1 << index,
                Err(error) => {
                    logs::warn!(block = %id, dir = %directory.path.display(), reason = %error, "cannot replace a damaged copy")
                }
            }
        }
        let lacking = usize::from(self.config.mode.copy_count()).saturating_sub(copies.count_ones() as usize);
        if lacking > 0 {
            let mut failure = None;
            let mut candidates = self.candidates(len, copies, &mut failure);
            if may_borrow && candidates.len() < lacking {
                candidates.extend(self.lenders(len, candidates.iter().fold(copies, |set, at| set | 1 << at)));
            }
            match self.write_into(candidates, failure, &head, data, lacking) {
                Ok(more) => copies |= more,
                Err(error) if copies == 0 => return Err(error),
                // One copy is durable, so the put succeeds. The missing local copies are added once there is
                // room.
                Err(_) => {}
            }
        }
        let stale = known.map_or(0, |entry| entry.copies & !copies);
        for (_, directory) in self.holders(stale) {
            if let Err(error) = directory.unlink(&head.block) {
                logs::warn!(block = %id, dir = %directory.path.display(), reason = %error, "cannot delete a damaged copy");
            }
        }
        self.index.lock().set(id, IndexedBlock { len, checksum, copies, bad: 0 });
        count(&self.counters.put_count, 1);
        count(&self.counters.put_bytes, u64::from(len));
        Ok(Put::Stored)
    }

    /// True if a block could be stored here now, possibly in place of a damaged copy.
    #[must_use]
    pub fn has_place(&self, id: BlockId, len: u32) -> bool {
        let (known, block_count) = {
            let index = self.index.lock();
            (index.get(id), index.len())
        };
        if known.is_none() && self.is_crowded(block_count) {
            return false;
        }
        let held = known.map_or(0, |entry| entry.copies);
        self.holders(held).any(|(_, directory)| directory.takes_writes())
            || !self.candidates(len, held, &mut None).is_empty()
    }

    /// Writes up to `wanted` copies, in parallel, into healthy directories outside `except`, and returns the
    /// directories that got a copy. If a directory fails, another one takes its place.
    pub(super) fn write_copies(
        &self,
        head: &BlockHead,
        data: &Bytes,
        wanted: usize,
        except: DirectorySet,
    ) -> Result<DirectorySet, StoreError> {
        let mut failure = None;
        let candidates = self.candidates(head.block.len, except, &mut failure);
        self.write_into(candidates, failure, head, std::slice::from_ref(data), wanted)
    }

    /// As [`BlockStore::write_copies`], into the first `candidates`. `failure` says why there are no more.
    fn write_into(
        &self,
        mut candidates: Vec<usize>,
        mut failure: Option<StoreError>,
        head: &BlockHead,
        data: &[Bytes],
        wanted: usize,
    ) -> Result<DirectorySet, StoreError> {
        let len = head.block.len;
        candidates.reverse();
        let held = self.index.lock().get(head.block.id).map_or(0, |entry| entry.copies);
        let mut copies: DirectorySet = 0;
        while (copies.count_ones() as usize) < wanted && !candidates.is_empty() {
            let missing = wanted - copies.count_ones() as usize;
            let batch = candidates.split_off(candidates.len().saturating_sub(missing));
            let begin = |index: usize| {
                (index, self.directories[index].begin_write(head, data, held & 1 << index != 0))
            };
            let begun: Vec<_> = batch.into_iter().map(begin).collect();
            for (index, writing) in begun {
                match self.directories[index].end_write(writing) {
                    Ok(()) => copies |= 1 << index,
                    Err(source) if is_full(&source) => failure = Some(StoreError::NoSpace { len }),
                    Err(source) => {
                        let path = self.directories[index].path.clone();
                        failure = Some(StoreError::Io { what: "store a block in", path, source });
                    }
                }
            }
        }
        if copies == 0 { Err(failure.unwrap_or(StoreError::NoDirectory)) } else { Ok(copies) }
    }

    /// Returns the healthy directories with room for a block, best first. The best directory has the lowest
    /// ratio of bytes written so far to room left. So the directories get writes in proportion to their room,
    /// and a slightly emptier one does not take every write. A directory in which some disk call is slow
    /// comes last, because it may soon stop answering. So does one whose writes fail.
    fn candidates(&self, len: u32, except: DirectorySet, failure: &mut Option<StoreError>) -> Vec<usize> {
        let need = file_len(len as usize);
        let mut ranked: Vec<(bool, u128, usize)> = Vec::new();
        for (index, directory) in self.directories.iter().enumerate() {
            if except & 1 << index != 0 || !directory.takes_writes() || self.is_leaving(index) {
                continue;
            }
            match directory.room_for(need) {
                Ok(room) if room >= need => {
                    let given = u128::from(directory.given_bytes() + need);
                    ranked.push((
                        directory.is_slow() || directory.refuses(),
                        (given << 64) / u128::from(room),
                        index,
                    ));
                }
                Ok(_) => *failure = Some(StoreError::NoSpace { len }),
                // The directory has just been taken out of use.
                Err(_) => {}
            }
        }
        ranked.sort_unstable();
        ranked.into_iter().map(|(.., index)| index).collect()
    }
}
