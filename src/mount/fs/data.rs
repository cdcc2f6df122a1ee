//! Contents of open files: read, write, fallocate, copies within the mount, and the search for data and
//! holes.

use std::sync::Arc;

use bytes::Bytes;

use super::convert::{errno, flag};
use super::open_files::OpenFile;
use super::{MountFs, caller};
use crate::client::{File, SeekFor};
use crate::fuse::{Answer, Caller, Errno, Seek};
use crate::types::{Cred, FallocateMode, FsError, RangeChange, Update};

/// Holes are reported in units of this length, as on local filesystems. GNU tar and bsdtar need each part of
/// a sparse file to end at a multiple of 512 bytes. Otherwise they pad the parts differently and misread each
/// other's archives.
pub(super) const HOLE_UNIT: u64 = 4096;

const KEEP_SIZE: u32 = 1;
const PUNCH_HOLE: u32 = 2;
const COLLAPSE_RANGE: u32 = 8;
const ZERO_RANGE: u32 = 0x10;
const INSERT_RANGE: u32 = 0x20;

fn fallocate_mode(mode: u32) -> Result<FallocateMode, Errno> {
    const PUNCH: u32 = PUNCH_HOLE | KEEP_SIZE;
    const ZERO_KEEP: u32 = ZERO_RANGE | KEEP_SIZE;
    match mode {
        0 => Ok(FallocateMode::Allocate),
        KEEP_SIZE => Ok(FallocateMode::AllocateKeepSize),
        PUNCH => Ok(FallocateMode::Punch),
        ZERO_RANGE => Ok(FallocateMode::Zero),
        ZERO_KEEP => Ok(FallocateMode::ZeroKeepSize),
        COLLAPSE_RANGE => Ok(FallocateMode::Collapse),
        INSERT_RANGE => Ok(FallocateMode::Insert),
        _ => Err(Errno::OPNOTSUPP),
    }
}

/// A lower bound of the space that a range of a file still needs. The file is `size` bytes long, and `used`
/// bytes of it take space. The result is the larger of two amounts: the part of the range after the end of
/// the file, and `len - used`.
fn lacking(offset: u64, len: u64, size: u64, used: u64) -> u64 {
    let behind = offset.saturating_add(len).saturating_sub(offset.max(size));
    behind.max(len.saturating_sub(used))
}

/// The rights with which a caller writes through an open file. These rights decide whether the file keeps its
/// setuid bit.
fn writer(open: &OpenFile, caller: &Caller) -> Cred {
    if caller.uid == open.cred.uid { open.cred.clone() } else { caller::bare_cred(caller) }
}

impl OpenFile {
    /// Returns the `File` through which this opener makes a change; fails with EIO if the opener has lost a
    /// lock. If the change has to wait, the client checks for a lost lock again after the wait.
    pub(super) fn to_change(&self) -> Result<File, Errno> {
        if !self.keeps_locks() {
            return Err(Errno::IO);
        }
        Ok(self.file.on_lock(self.locked.lock().map(|(lost, _)| lost)).aware_of(&self.told))
    }
}

impl MountFs {
    pub(super) fn file(&self, handle: u64) -> Result<Arc<OpenFile>, Errno> {
        self.shared.files.get(handle).ok_or(Errno::BADF)
    }

    pub(super) async fn read(&self, handle: u64, offset: u64, len: u32, flags: u32) -> Result<Answer, Errno> {
        let open = self.file(handle)?;
        let bytes = open.reader.read(offset, u64::from(len)).await.map_err(|e| errno(&e))?;
        if let Some(attr) = open.reader.found().filter(|_| flags & flag::NO_ATIME == 0) {
            self.note_read(&attr);
        }
        Ok(Answer::Data(bytes))
    }

    pub(super) async fn write(
        &self,
        caller: Caller,
        handle: u64,
        offset: u64,
        data: Bytes,
        flags: u32,
        from_cache: bool,
    ) -> Result<Answer, Errno> {
        let open = self.file(handle)?;
        let file = open.to_change()?;
        let len = u32::try_from(data.len()).map_err(|_| Errno::INVAL)?;
        // The kernel does not know which process changed a mapped page.
        let cred = if from_cache { open.cred.clone() } else { writer(&open, &caller) };
        self.shared.inodes.wrote(open.file.inode());
        open.has_written.store(true, std::sync::atomic::Ordering::Relaxed);
        if flags & flag::APPEND != 0 && !from_cache {
            if file.append_as(&cred, data).await.map_err(|e| errno(&e))? < offset {
                Box::pin(self.correct_size(caller.pid, file.inode())).await;
            }
            if flags & (flag::DATA_SYNC | flag::DIRECT) != 0 {
                open.file.flush_and_report(&open.told).await.map_err(|e| errno(&e))?;
            }
            return Ok(Answer::Written(len));
        }
        // Use the flags of this write request, not those of the open: a remount can set `-o sync` while the
        // file is open.
        if from_cache {
            open.kernel
                .guard_pages(file)
                .write_pages(&cred, offset, data, self.shared.options.timeout / 2)
                .await
                .map_err(|e| errno(&e))?;
        } else if flags & flag::UNBUFFERED != 0 {
            file.write_at_as(&cred, offset, data).await.map_err(|e| errno(&e))?;
            open.file.flush_and_report(&open.told).await.map_err(|e| errno(&e))?;
        } else {
            file.write_coherently(&cred, offset, data).await.map_err(|e| errno(&e))?;
        }
        Ok(Answer::Written(len))
    }

    pub(super) async fn fallocate(
        &self,
        caller: Caller,
        handle: u64,
        offset: u64,
        len: u64,
        mode: u32,
    ) -> Result<Answer, Errno> {
        let open = self.file(handle)?;
        open.kernel.change_begun(caller.pid);
        let file = open.to_change()?;
        let (inode, mode) = (file.inode(), fallocate_mode(mode)?);
        if matches!(mode, FallocateMode::Allocate | FallocateMode::AllocateKeepSize) {
            self.has_room(&open, offset, len).await?;
        }
        let change = RangeChange { inode, offset, len, mode };
        file.change_as(&writer(&open, &caller), Update::Range(change)).await.map_err(|e| errno(&e))?;
        if matches!(mode, FallocateMode::Allocate | FallocateMode::Zero) {
            open.kernel.change_ended(offset.saturating_add(len));
        }
        Ok(Answer::Done)
    }

    /// Refuses a range that does not fit into the space that is free now. No space is reserved: other files
    /// may take the space before the range is written.
    async fn has_room(&self, open: &OpenFile, offset: u64, len: u64) -> Result<(), Errno> {
        let attr = open.file.attr().await.map_err(|e| errno(&e))?;
        let totals = self.shared.client.statfs().await.map_err(|e| errno(&e))?;
        if lacking(offset, len, attr.size, attr.used) > totals.free { Err(Errno::NOSPC) } else { Ok(()) }
    }

    /// `copy_file_range(2)` between two open files, each with its handle and offset. The target then refers
    /// to the same blocks as the source. Answers the number of copied bytes, which is less than `len` if the
    /// source ends earlier.
    pub(super) async fn copy_range(
        &self,
        caller: Caller,
        (from, from_offset): (u64, u64),
        (to, to_offset): (u64, u64),
        len: u64,
    ) -> Result<Answer, Errno> {
        let (from, to) = (self.file(from)?, self.file(to)?);
        if !from.readable || !to.writable {
            return Err(Errno::BADF);
        }
        to.kernel.change_begun(caller.pid);
        let (target, cred) = (to.to_change()?, writer(&to, &caller));
        loop {
            // The attributes include this mount's unpublished writes. That is the right size, because
            // `clone_range_as` publishes these writes before it copies.
            let source = from.file.attr().await.map_err(|e| errno(&e))?;
            self.note_read(&source);
            let part = len.min(source.size.saturating_sub(from_offset));
            if part == 0 {
                // Do not pass a length of 0 to the library: there it means "copy up to the end".
                return Ok(Answer::Copied(0));
            }
            let cloned = target.clone_range_as(&cred, to_offset, &from.file, from_offset, part).await;
            match cloned {
                Ok((_, copied)) => {
                    to.kernel.change_ended(to_offset.saturating_add(copied));
                    return Ok(Answer::Copied(copied));
                }
                Err(e) if e.fs() == Some(FsError::Invalid) => {
                    // The source may have been truncated after its size was read. If so, try again. Otherwise
                    // the caller has given an invalid range.
                    let now = from.file.attr().await.map_err(|e| errno(&e))?.size;
                    if now >= from_offset + part {
                        return Err(Errno::INVAL);
                    }
                }
                Err(e) => return Err(errno(&e)),
            }
        }
    }

    pub(super) async fn lseek(&self, handle: u64, offset: u64, seek: Seek) -> Result<Answer, Errno> {
        let open = self.file(handle)?;
        let what = match seek {
            Seek::Data => SeekFor::Data,
            Seek::Hole => SeekFor::Hole,
        };
        self.fetch_mapped_writes(&open).await?;
        let found = open.file.seek_in(offset, what, HOLE_UNIT).await;
        found.map(Answer::Position).map_err(|e| errno(&e))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_after_the_end_of_the_file_needs_space() {
        assert_eq!(lacking(0, 10, 0, 0), 10, "a new file");
        assert_eq!(lacking(0, 10, 10, 10), 0, "it has all of it");
        assert_eq!(lacking(10, 5, 10, 10), 5, "a large file that grows");
        assert_eq!(lacking(8, 5, 10, 10), 3);
        assert_eq!(lacking(20, 5, 10, 10), 5, "with a hole before it");
        assert_eq!(lacking(0, 10, 10, 4), 6, "a file with holes");
    }
}
