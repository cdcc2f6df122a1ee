//! The store in sled.
//!
//! Holds: sled panics on some damaged files, so all calls are guarded, and a panic becomes an error. No call
//! uses sled's batches, during which nobody could read.
//!
//! Not here: durability. sled does not promise to survive a power cut (docs/decisions/0005-view.md); the view
//! is then rebuilt.

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rustix::fs::FallocateFlags;
use rustix::io::Errno;

use super::store::{DatabaseError, RecordVisitor, Store};
use crate::runtime::disk::{DiskPart, WriteMeter};

/// The file with sled's segments, by the name that sled gives it.
const FILE: &str = "db";
/// Bytes reserved after the end of [`FILE`]: four of sled's segments, which is about what the largest run
/// takes.
const AHEAD: u64 = 2 << 20;
/// Bytes that must be free besides. sled writes a node above 128 KiB into a file of its own, for which no
/// room can be reserved. A node has up to seventeen entries, and few entries have more than 64 KiB.
const FOR_LARGE_NODES: u64 = 1 << 20;
/// The interval at which sled writes its buffers and fsyncs [`FILE`] by itself. A killed process loses at
/// most the changes of one interval, and the log still has them.
const SLED_WRITE_EVERY_MS: u64 = 200;
/// The maximum number of attempts to open a database that sled still has locked. If this process has just
/// closed the database, a background thread of sled releases the lock only a little later.
const OPEN_TRIES: u32 = 50;
/// Pause between two attempts to open the database.
const OPEN_RETRY: std::time::Duration = std::time::Duration::from_millis(100);

pub(super) struct Database {
    /// `None` once the database is closed.
    db: Option<sled::Db>,
    dir: PathBuf,
    /// The file that sled writes to.
    file: fs::File,
    /// Counts the entries that sled gets, because sled does not tell what it writes.
    meter: Option<WriteMeter>,
}

impl Database {
    /// Opens or makes the database in `dir`.
    pub(super) fn open(
        dir: &Path,
        sled_cache_bytes: u64,
        meter: Option<WriteMeter>,
    ) -> Result<Self, DatabaseError> {
        fs::create_dir_all(dir).and_then(|()| remove_half_made_tables(dir))?;
        let config = sled::Config::new()
            .path(dir)
            .cache_capacity(sled_cache_bytes)
            .flush_every_ms(Some(SLED_WRITE_EVERY_MS));
        let mut tries = 0;
        let db = loop {
            tries += 1;
            match guarded(|| config.open()) {
                Ok(db) => break db,
                Err(DatabaseError::Locked(_)) if tries < OPEN_TRIES => {
                    std::thread::sleep(OPEN_RETRY);
                }
                Err(error) => return Err(error),
            }
        };
        let file = fs::File::options().write(true).open(dir.join(FILE))?;
        Ok(Self { db: Some(db), dir: dir.to_owned(), file, meter })
    }

    fn db(&self) -> &sled::Db {
        self.db.as_ref().expect("closing consumes the database")
    }
}

/// sled panics if its last fsync fails. Only a view that [`Store::close`] has closed relies on that fsync.
impl Drop for Database {
    fn drop(&mut self) {
        let dropped = guarded(|| {
            drop(self.db.take());
            Ok(())
        });
        if let Err(error) = dropped {
            logs::warn!(dir = %self.dir.display(), %error, "an unused database cannot be synced: check this disk");
        }
    }
}

impl Store for Database {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, DatabaseError> {
        Ok(guarded(|| self.db().get(key))?.map(Bytes::from_owner))
    }

    fn each(&self, prefix: &[u8], visit: RecordVisitor<'_>) -> Result<(), DatabaseError> {
        let mut entries = self.db().scan_prefix(prefix);
        let mut last = None;
        while let Some((key, value)) = guarded(|| entries.next().transpose())? {
            if last.replace(key.clone()).is_some_and(|last| last >= key) {
                return Err(DatabaseError::Unordered);
            }
            visit(&key, &value).map_err(DatabaseError::Rejected)?;
        }
        Ok(())
    }

    fn put(&self, key: &[u8], value: Option<&[u8]>) -> Result<(), DatabaseError> {
        if let Some(meter) = &self.meter {
            meter.add(DiskPart::View, (key.len() + value.map_or(0, <[u8]>::len)) as u64);
        }
        guarded(|| value.map_or_else(|| self.db().remove(key), |value| self.db().insert(key, value)))
            .map(drop)
    }

    /// The room must be reserved in advance, because sled writes at times of its own choosing, and a single
    /// failed write makes the database unusable.
    fn has_room(&self) -> bool {
        // Only a full disk matters here. The next write reports any other problem of the file.
        let Ok(about) = self.file.metadata() else { return true };
        let unreserved =
            match rustix::fs::fallocate(&self.file, FallocateFlags::KEEP_SIZE, about.len(), AHEAD) {
                Err(Errno::NOSPC | Errno::DQUOT) => return false,
                Err(Errno::OPNOTSUPP) => AHEAD + FOR_LARGE_NODES,
                _ => FOR_LARGE_NODES,
            };
        // A filesystem without a size reports no blocks at all.
        rustix::fs::fstatvfs(&self.file)
            .map_or(true, |vfs| vfs.f_blocks == 0 || vfs.f_bavail.saturating_mul(vfs.f_frsize) >= unreserved)
    }

    fn disk_bytes(&self) -> u64 {
        guarded(|| self.db().size_on_disk()).unwrap_or(0)
    }

    /// Writes sled's buffers, and fsyncs all its files and folders. sled fsyncs neither folders nor the files
    /// of large nodes.
    fn close(mut self: Box<Self>) -> Result<(), DatabaseError> {
        guarded(|| self.db.take().map_or(Ok(0), |db| db.flush()))?;
        Ok(sync_tree(&self.dir)?)
    }
}

/// Runs a call into sled, and turns a panic into an error. A panic leaves nothing locked,
/// because sled's lock guards are dropped.
fn guarded<T>(call: impl FnOnce() -> sled::Result<T>) -> Result<T, DatabaseError> {
    match catch_unwind(AssertUnwindSafe(call)) {
        Ok(Ok(value)) => Ok(value),
        // sled has no kind of error for its lock.
        Ok(Err(e)) if e.to_string().contains("acquire lock") => Err(DatabaseError::Locked(e)),
        Ok(Err(e)) => Err(DatabaseError::Sled(e)),
        Err(panic) => {
            let text = panic
                .downcast_ref::<String>()
                .map(String::as_str)
                .or_else(|| panic.downcast_ref::<&str>().copied())
                .unwrap_or("no message");
            Err(DatabaseError::Panicked(text.into()))
        }
    }
}

/// If the process crashes while sled opens, sled may leave half-made page tables. This function removes them,
/// because the next open would mistake them for corruption.
fn remove_half_made_tables(dir: &Path) -> std::io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name.starts_with("snap.") && name.ends_with(".generating") {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// fsyncs a directory and everything in it.
fn sync_tree(dir: &Path) -> std::io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            sync_tree(&entry.path())?;
        } else {
            fs::File::open(entry.path())?.sync_all()?;
        }
    }
    fs::File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::mem::ManuallyDrop;
    use std::os::fd::{FromRawFd, OwnedFd};

    use super::*;

    /// A database whose descriptors lead to `/dev/null`, which refuses every fsync.
    #[expect(unsafe_code, reason = "sled does not give out its file")]
    fn failing(dir: &Path) -> Database {
        let database = Database::open(dir, 1 << 20, None).unwrap();
        let null = fs::File::open("/dev/null").unwrap();
        database.db().flush().unwrap();
        let path = dir.join(FILE).canonicalize().unwrap();
        for entry in fs::read_dir("/proc/self/fd").unwrap().map(Result::unwrap) {
            if fs::read_link(entry.path()).is_ok_and(|target| target == path) {
                let number = entry.file_name().to_string_lossy().parse().unwrap();
                // SAFETY: `database` keeps this descriptor open, and nothing here closes it.
                let mut descriptor = ManuallyDrop::new(unsafe { OwnedFd::from_raw_fd(number) });
                rustix::io::dup2(&null, &mut descriptor).unwrap();
            }
        }
        database
    }

    #[test]
    fn a_failed_fsync_of_a_dropped_database_is_no_panic() {
        let dir = tempfile::TempDir::new().unwrap();
        let bare = failing(&dir.path().join("bare")).db.take();
        assert!(catch_unwind(AssertUnwindSafe(|| drop(bare))).is_err(), "sled needs no guard any more");
        drop(failing(&dir.path().join("dropped")));
        assert!(Box::new(failing(&dir.path().join("closed"))).close().is_err());
    }
}
