//! A descriptor cache: keeps the files of large blocks open between short reads.
//!
//! `files` asks here first, so that a random read costs one system call instead of six.
//! Holds: a file stays open at most until its directory is next looked after, which happens every second. So
//! an idle or failed disk can be unmounted, and a file that another program has removed is soon missed.
//! Not here: verification, which opens each file anew and bypasses all caches.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};

use super::StoredBlock;
use super::format::BlockHead;
use super::pages::PagedFile;
use crate::types::BlockId;

/// The most open files of a directory: 2 GiB of full blocks, whose tables take up to 4 MiB.
const FILES_MAX: u64 = 512;
/// A directory gets one in so many of the process's descriptors, so that many disks leave most of them free.
const DESCRIPTOR_SHARE: u64 = 256;

/// The open files of one directory. A close may wait for the disk, so none happens under the lock.
#[derive(Debug, Default)]
pub(super) struct OpenBlocks(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    files: BTreeMap<BlockId, Arc<PagedFile>>,
    count_max: u64,
}

impl OpenBlocks {
    /// Bytes `start..end` of a block. Calls `open` if the block has no open file, or if that file fails.
    pub(super) fn read(
        &self,
        block: &StoredBlock,
        start: u32,
        end: u32,
        open: impl FnOnce() -> Option<PagedFile>,
    ) -> Option<(BlockHead, Bytes)> {
        let kept = self.0.lock().files.get(&block.id).cloned();
        if let Some(file) = kept {
            match file.read(start, end) {
                // A cluster that went back to an older state uses ids again.
                Some((head, bytes)) if head.block == *block => return Some((head, bytes)),
                _ => self.close(block.id),
            }
        }
        let file = Arc::new(open()?);
        let read = file.read(start, end)?;
        let mut state = self.0.lock();
        if (state.files.len() as u64) < state.count_max {
            state.files.entry(block.id).or_insert_with(|| file.clone());
        }
        drop(state);
        Some(read)
    }

    /// Says whether further files may stay open. At first none may.
    pub(super) fn allow(&self, is_allowed: bool) {
        let share = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / DESCRIPTOR_SHARE;
        self.0.lock().count_max = if is_allowed { share.min(FILES_MAX) } else { 0 };
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().files.is_empty()
    }

    /// Call this when the file of a block was removed or replaced, to free its space.
    pub(super) fn close(&self, id: BlockId) {
        let file = self.0.lock().files.remove(&id);
        drop(file);
    }

    pub(super) fn close_all(&self) {
        let files = std::mem::take(&mut self.0.lock().files);
        drop(files);
    }
}
