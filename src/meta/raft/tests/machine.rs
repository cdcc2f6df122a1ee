//! A state machine for tests: a list of applied commands in memory, with snapshots in files.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::namespace::Reply;
use crate::types::sites::Sites;
use crate::types::{SessionId, UpdateReply, codec};
use crate::{Entry, Machine, Position, Room, SnapshotFile, StateHash, StoreError};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Mem {
    position: Position,
    applied: Vec<Bytes>,
}

pub(super) struct MemMachine {
    dir: PathBuf,
    mem: Mutex<Mem>,
    /// If true, the next apply fails, as with a broken disk.
    pub(super) breaks: AtomicBool,
    /// The room that this machine reports for its disk.
    pub(super) room: Mutex<Room>,
    /// Bytes that `delete_spare_files` frees.
    pub(super) spare: Mutex<u64>,
    /// Consensus sees them with the next entry.
    pub(super) sites: Mutex<Option<Sites>>,
    incoming: AtomicU64,
}

fn failed(e: impl ToString) -> StoreError {
    StoreError::new("test machine", e)
}

impl MemMachine {
    /// An empty machine: its commands come from the newest snapshot and the log.
    pub(super) fn new(dir: &Path) -> Self {
        fs::create_dir_all(dir).unwrap();
        Self {
            dir: dir.to_path_buf(),
            mem: Mutex::default(),
            breaks: AtomicBool::new(false),
            room: Mutex::new(Room { total: 1 << 40, free: 1 << 40, ..Room::default() }),
            spare: Mutex::new(0),
            sites: Mutex::default(),
            incoming: AtomicU64::new(0),
        }
    }

    pub(super) fn applied(&self) -> Vec<Bytes> {
        self.mem.lock().applied.clone()
    }

    fn load(path: &Path) -> Result<Mem, StoreError> {
        let bytes = fs::read(path).map_err(failed)?;
        let (body, crc) = bytes.split_last_chunk::<4>().ok_or_else(|| failed("short"))?;
        if crc32c::crc32c(body).to_le_bytes() != *crc {
            return Err(failed("damaged"));
        }
        codec::decode(body).map_err(failed)
    }

    fn file(&self, mem: &Mem, path: PathBuf) -> Result<SnapshotFile, StoreError> {
        let id = format!("{:016x}", mem.position.index.0);
        let len = fs::metadata(&path).map_err(failed)?.len();
        Ok(SnapshotFile { id, position: mem.position.clone(), hash: StateHash(0), len, path })
    }

    fn newest(&self) -> Option<PathBuf> {
        let paths = fs::read_dir(&self.dir).unwrap().map(|item| item.unwrap().path());
        paths.filter(|path| path.extension().is_some_and(|suffix| suffix == "snap")).max()
    }

    fn store(&self, mem: &Mem) -> Result<SnapshotFile, StoreError> {
        let path = self.dir.join(format!("{:016x}.snap", mem.position.index.0));
        let mut bytes = codec::encode(mem).map_err(failed)?;
        bytes.extend_from_slice(&crc32c::crc32c(&bytes).to_le_bytes());
        let making = path.with_extension("new");
        fs::write(&making, bytes).map_err(failed)?;
        fs::rename(making, &path).map_err(failed)?;
        self.file(mem, path)
    }
}

impl Machine for MemMachine {
    fn position(&self) -> Position {
        self.mem.lock().position.clone()
    }

    fn apply(&self, entries: &[Entry]) -> Result<Vec<Vec<Reply>>, StoreError> {
        if self.breaks.load(Ordering::Relaxed) {
            return Err(failed("the disk is broken"));
        }
        let mut mem = self.mem.lock();
        let mut replies = Vec::new();
        for entry in entries {
            assert!(entry.position.index > mem.position.index, "applied in order, once");
            mem.position = entry.position.clone();
            replies.push(match &entry.commands {
                None => vec![],
                Some(commands) => {
                    mem.applied.push(Bytes::copy_from_slice(commands));
                    let count = mem.applied.len() as u64;
                    vec![Ok(UpdateReply::Session { session: SessionId(count), ttl_ms: 0 })]
                }
            });
        }
        Ok(replies)
    }

    fn sites(&self) -> Result<Option<Sites>, StoreError> {
        Ok(self.sites.lock().clone())
    }

    fn delete_spare_files(&self) {
        self.room.lock().free += std::mem::take(&mut *self.spare.lock());
    }

    fn room(&self) -> Result<Room, StoreError> {
        Ok(*self.room.lock())
    }

    fn build_snapshot(&self) -> Result<SnapshotFile, StoreError> {
        let mem = self.mem.lock().clone();
        self.store(&mem)
    }

    fn current_snapshot(&self) -> Result<Option<SnapshotFile>, StoreError> {
        self.newest().map(|path| self.file(&Self::load(&path)?, path)).transpose()
    }

    fn is_whole(&self, snapshot: &Path) -> Result<bool, StoreError> {
        let whole = Self::load(snapshot).is_ok();
        if !whole {
            fs::remove_file(snapshot).map_err(failed)?;
        }
        Ok(whole)
    }

    fn incoming_path(&self, id: &str) -> Result<PathBuf, StoreError> {
        let number = self.incoming.fetch_add(1, Ordering::Relaxed);
        Ok(self.dir.join(format!("{id}-{number}.incoming")))
    }

    fn install_snapshot(&self, received: &Path) -> Result<SnapshotFile, StoreError> {
        let mem = Self::load(received)?;
        let file = self.store(&mem)?;
        *self.mem.lock() = mem;
        Ok(file)
    }
}
