//! Contents of open files: read, fallocate, copies within the mount, and the search for data and holes.
//!
//! Not here: writes (`open_files/writer`).

use bytes::Bytes;

use super::MountFs;
use super::convert::{errno, flag};
use super::kernel::ReadRequest;
use super::open_files::OpenFile;
use crate::client::SeekFor;
use crate::fuse::{Answer, Caller, Errno, Seek};
use crate::types::{Attr, FallocateMode, FsError, RangeChange, Update};

/// Holes are reported in units of this length, as on local filesystems. GNU tar and bsdtar need each part of
/// a sparse file to end at a multiple of 512 bytes. Otherwise they pad the parts differently and misread each
/// other's archives.
pub(super) const HOLE_UNIT: u64 = 4096;

/// How often pages at the end of a file are read again, while the kernel has a larger size: for about a
/// second, far longer than it takes to learn the right one.
const REREADS_MAX: usize = 1000;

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

impl MountFs {
    /// Answers a read request. It comes from a direct read, unless it `fills_pages` of the kernel.
    pub(super) async fn read_call(
        &self,
        piece: ReadRequest,
        handle: u64,
        len: u32,
        flags: u32,
        fills_pages: bool,
    ) -> Result<Answer, Errno> {
        if !fills_pages {
            let parts = self.read_parts(handle, piece.offset, len, flags, false).await?;
            self.shared.pinned_reads.secure(piece, &parts).await?;
            return Ok(Answer::Data(parts));
        }
        let workarounds = &self.shared.workarounds;
        let open = self.shared.files.get(handle).ok_or(Errno::BADF)?;
        let _filling = open.kernel.fills.filling();
        workarounds.fill_begun(&open, piece, len).await?;
        let mut parts = self.read_parts(handle, piece.offset, len, flags, true).await?;
        for _ in 0..REREADS_MAX {
            let read_len: u64 = parts.iter().map(|part| part.len() as u64).sum();
            if read_len == u64::from(len)
                || self.shared.mappings.sizes.may_end_at(&open, piece.offset + read_len).await
            {
                break;
            }
            parts = self.read_parts(handle, piece.offset, len, flags, true).await?;
        }
        // The first read after an outage may itself discard the pages.
        workarounds.check_fill(&open, piece.offset, len)?;
        open.kernel.fill_ended(piece.offset, len, &parts);
        Ok(Answer::Data(parts))
    }

    pub(super) async fn read_parts(
        &self,
        handle: u64,
        offset: u64,
        len: u32,
        flags: u32,
        fills_pages: bool,
    ) -> Result<Vec<Bytes>, Errno> {
        let open = self.shared.files.get(handle).ok_or(Errno::BADF)?;
        let read = if fills_pages {
            open.reader.read_pages(offset, len.into()).await
        } else {
            open.reader.read(offset, len.into()).await
        };
        let bytes = read.map_err(|e| errno(&e))?;
        if let Some(attr) = open.reader.found()
            && flags & flag::NO_ATIME == 0
        {
            self.shared.access_times.note_read(&attr);
        }
        Ok(bytes)
    }

    /// Notes a read after which the kernel does not ask for the access time by itself.
    pub(super) fn note_unseen_read(&self, attr: &Attr) {
        if self.shared.access_times.note_read(attr) {
            self.shared.notifier.barrier(self.shared.kernel.number(attr.inode));
        }
    }

    pub(super) async fn fallocate(
        &self,
        caller: Caller,
        handle: u64,
        offset: u64,
        len: u64,
        mode: u32,
    ) -> Result<Answer, Errno> {
        let open = self.shared.files.get(handle).ok_or(Errno::BADF)?;
        open.kernel.change_begun(caller.pid);
        let file = open.to_change()?;
        let inode = file.inode();
        let mode = fallocate_mode(mode)?;
        if matches!(mode, FallocateMode::Allocate | FallocateMode::AllocateKeepSize) {
            self.has_room(&open, offset, len).await?;
        }
        let change = RangeChange { inode, offset, len, mode };
        file.change_as(&open.cred_of(&caller), Update::Range(change)).await.map_err(|e| errno(&e))?;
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
        let from = self.shared.files.get(from).ok_or(Errno::BADF)?;
        let to = self.shared.files.get(to).ok_or(Errno::BADF)?;
        if !from.readable || !to.writable {
            return Err(Errno::BADF);
        }
        to.kernel.change_begun(caller.pid);
        let target = to.to_change()?;
        let cred = to.cred_of(&caller);
        loop {
            // The attributes include this mount's unpublished writes. That is the right size, because
            // `clone_range_as` publishes these writes before it copies.
            let source = from.file.attr().await.map_err(|e| errno(&e))?;
            self.note_unseen_read(&source);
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
        let open = self.shared.files.get(handle).ok_or(Errno::BADF)?;
        let what = match seek {
            Seek::Data => SeekFor::Data,
            Seek::Hole => SeekFor::Hole,
        };
        self.shared.mappings.fetch_mapped_writes(&open).await?;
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
