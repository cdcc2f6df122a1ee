//! Direct I/O: writes and reads of large files that bypass the page cache.
//!
//! `real` writes the files of large blocks through this module. A block is written once and read much later,
//! if ever. The page cache would only add costs: each 4 KiB would be copied into a page of memory, these
//! pages would evict data that is being read, and the fsync would have to write them all back at once.
//! Holds: the file gets the same bytes at the same offsets whether or not the filesystem supports direct
//! writes; if it does not, they go through the cache.
//! Not here: durability; the caller still syncs the file.
//!
//! For direct I/O, file offsets, lengths and memory addresses must be multiples of the device's sector
//! length. A page of the file may come from two pieces of memory, but writing it then takes three times as
//! long (decision 0012). `net` therefore receives blocks so that pages of aligned files line up with pages
//! of memory. Such blocks are written without a copy, except for the first and the last page. Everything else
//! is first copied to an aligned buffer, the stage. Each thread that needs a stage keeps one until the thread
//! ends. The store limits the number of its threads, and they end after some idle seconds.

use std::cell::RefCell;
use std::fs::File;
use std::io::{self, IoSlice};

use rustix::fs::OFlags;
use rustix::io::Errno;

/// A multiple of the sector length of every known device.
pub(super) const ALIGN: usize = 4096;
/// Parts of this length or more are written without a copy if their alignment allows it.
const IN_PLACE_MIN: usize = 64 << 10;
/// Length of the stage, the aligned buffer that bytes are copied to before a write. With writes of this
/// length, two or three threads reach the full rate of a disk. And the stage is small enough to stay in the
/// processor's cache.
const STAGE_LEN: usize = 1 << 20;
/// Bytes read at a time. Many disks, above all networked ones, answer one request of several megabytes more
/// slowly than several smaller requests. Between these requests, readers of other blocks keep the disk busy.
const READ_LEN: usize = 1 << 20;
/// The minimum length for direct I/O. For shorter contents, waiting for the disk costs more than the copy.
pub(super) const LEN_MIN: usize = 256 << 10;

thread_local! {
    static STAGE: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Writes `parts`, one after the other, from `offset` on, which is a multiple of a page. Whole pages bypass
/// the page cache. Returns true if all bytes have done so.
///
/// # Errors
/// Any I/O error; part of the bytes may have been written.
pub(super) fn write(file: &File, parts: &[&[u8]], offset: u64) -> io::Result<bool> {
    let mut out = Out { file, offset, direct: set_direct(file, true) };
    STAGE.with_borrow_mut(|memory| {
        if out.direct && write_in_place(file, parts, offset, memory)? {
            out.leave_direct();
            return Ok(true);
        }
        let stage = aligned(memory, STAGE_LEN);
        let mut staged = 0;
        for part in parts {
            let mut rest = *part;
            while !rest.is_empty() {
                let len = rest.len().min(STAGE_LEN - staged);
                stage[staged..staged + len].copy_from_slice(&rest[..len]);
                rest = &rest[len..];
                staged += len;
                if staged == STAGE_LEN {
                    out.write(stage)?;
                    staged = 0;
                }
            }
        }
        let whole = staged - staged % ALIGN;
        out.write(&stage[..whole])?;
        let is_direct = out.direct && whole == staged;
        out.leave_direct();
        out.write(&stage[whole..staged]).map(|()| is_direct)
    })
}

/// Fills `room` with the bytes from `offset` on, bypassing the page cache. Returns the number of bytes, which
/// is less than `room.len()` only where the file ends. `None` if the file or the alignment does not allow
/// direct reads.
///
/// # Errors
/// Any I/O error.
pub(super) fn read(file: &File, room: &mut [u8], offset: u64) -> io::Result<Option<usize>> {
    let whole_pages = (room.as_ptr() as usize).is_multiple_of(ALIGN)
        && room.len().is_multiple_of(ALIGN)
        && offset.is_multiple_of(ALIGN as u64);
    if !whole_pages || !set_direct(file, true) {
        return Ok(None);
    }
    let mut done = 0;
    let read = loop {
        let end = room.len().min(done + READ_LEN);
        match rustix::io::pread(file, &mut room[done..end], offset + done as u64) {
            Ok(0) => break Ok(Some(done)),
            Ok(len) => {
                done += len;
                // A partial page means that the file has ended.
                if done == room.len() || !done.is_multiple_of(ALIGN) {
                    break Ok(Some(done));
                }
            }
            Err(Errno::INTR) => {}
            Err(Errno::INVAL | Errno::OPNOTSUPP) => break Ok(None),
            Err(error) => break Err(error.into()),
        }
    };
    // If this fails and the flag stays set, later reads are slower but correct.
    set_direct(file, false);
    read
}

/// Returns `len` bytes of `memory` that begin at its first aligned address; `memory` grows as needed.
pub(super) fn aligned(memory: &mut Vec<u8>, len: usize) -> &mut [u8] {
    if memory.len() < len + ALIGN {
        memory.resize(len + ALIGN, 0);
    }
    let skip = memory.as_ptr().align_offset(ALIGN).min(ALIGN);
    &mut memory[skip..skip + len]
}

/// Writes the parts in one system call, without copying the long parts. Returns false if the parts do not
/// fill whole pages, if too much would have to be copied, or if the system took only some of the bytes. The
/// caller must then write all parts through the stage.
fn write_in_place(file: &File, parts: &[&[u8]], offset: u64, memory: &mut Vec<u8>) -> io::Result<bool> {
    let total: usize = parts.iter().map(|part| part.len()).sum();
    let runs = runs(parts);
    let copied_len = runs.iter().filter(|run| !run.in_place).map(|run| run.bytes.len()).sum();
    if !total.is_multiple_of(ALIGN) || copied_len > STAGE_LEN {
        return Ok(false);
    }
    match rustix::io::pwritev(file, &slices(&runs, aligned(memory, copied_len)), offset) {
        Ok(len) if len == total => Ok(true),
        // Only some bytes were written, or none: the caller writes all of them again through the stage.
        Ok(_) | Err(Errno::INVAL | Errno::OPNOTSUPP | Errno::INTR) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// The runs as slices of whole pages: copied runs that follow each other become one slice of `stage`. Linux
/// refuses a slice that ends within a sector, and may do so only after it has written the earlier ones.
fn slices<'a>(runs: &[Run<'a>], mut stage: &'a mut [u8]) -> Vec<IoSlice<'a>> {
    let mut slices = Vec::new();
    for neighbours in runs.chunk_by(|a, b| !a.in_place && !b.in_place) {
        if let [Run { bytes, in_place: true }] = neighbours {
            slices.push(IoSlice::new(bytes));
            continue;
        }
        let mut len = 0;
        for Run { bytes, .. } in neighbours {
            stage[len..][..bytes.len()].copy_from_slice(bytes);
            len += bytes.len();
        }
        let (copy, rest) = stage.split_at_mut(len);
        slices.push(IoSlice::new(copy));
        stage = rest;
    }
    slices
}

/// A run of bytes that is either written in place or copied first.
struct Run<'a> {
    bytes: &'a [u8],
    in_place: bool,
}

/// Cuts the parts into runs. A run that is written in place begins and ends at page boundaries, both in
/// memory and in the file.
fn runs<'a>(parts: &[&'a [u8]]) -> Vec<Run<'a>> {
    let mut runs = Vec::new();
    let mut offset = 0_usize;
    for part in parts {
        let to_page = offset.next_multiple_of(ALIGN) - offset;
        let fits = part.len() >= IN_PLACE_MIN && (part.as_ptr() as usize + to_page).is_multiple_of(ALIGN);
        let (before, rest) = part.split_at(if fits { to_page } else { 0 });
        let (pages, behind) = rest.split_at(if fits { rest.len() - rest.len() % ALIGN } else { 0 });
        for (bytes, in_place) in [(before, false), (pages, true), (behind, false)] {
            if !bytes.is_empty() {
                runs.push(Run { bytes, in_place });
            }
        }
        offset += part.len();
    }
    runs
}

/// Switches direct access on or off. True if it is on now.
fn set_direct(file: &File, direct: bool) -> bool {
    let flags = if direct { OFlags::DIRECT } else { OFlags::empty() };
    rustix::fs::fcntl_setfl(file, flags).is_ok() && direct
}

/// A file that is being written, and the offset that the writing has reached.
struct Out<'a> {
    file: &'a File,
    offset: u64,
    direct: bool,
}

impl Out<'_> {
    fn leave_direct(&mut self) {
        if self.direct {
            self.direct = set_direct(self.file, false);
        }
    }

    fn write(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            match rustix::io::pwrite(self.file, bytes, self.offset) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(len) => {
                    self.offset += len as u64;
                    bytes = &bytes[len..];
                    if !len.is_multiple_of(ALIGN) {
                        self.leave_direct();
                    }
                }
                Err(Errno::INTR) => {}
                // The filesystem accepts the flag but not the write, so this write goes through the cache.
                Err(Errno::INVAL | Errno::OPNOTSUPP) if self.direct => self.leave_direct(),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;
    use crate::runtime::Buffer;

    #[test]
    fn any_parts_of_any_length_are_written_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let bytes: Vec<u8> = (0..3_000_000_u32).map(|i| (i * 7 + i / 251).to_le_bytes()[0]).collect();
        for cuts in [
            [0, 0, 0],
            [0, 512, 4096],
            [512, 512 + STAGE_LEN, 512 + STAGE_LEN + 3584],
            [1, 1_048_577, 2_999_999],
        ] {
            let file = File::options()
                .read(true)
                .write(true)
                .create(true)
                .truncate(true)
                .open(dir.path().join("file"))
                .unwrap();
            let [a, b, c] = cuts;
            write(&file, &[&bytes[..a], &bytes[a..b], &bytes[b..c]], 0).unwrap();
            assert_eq!(std::fs::read(dir.path().join("file")).unwrap(), bytes[..c], "{cuts:?}");
            // The file is back in its usual mode, so the next write may have any length.
            let mut end = file.try_clone().unwrap();
            std::io::Seek::seek(&mut end, std::io::SeekFrom::End(0)).unwrap();
            end.write_all(b"x").unwrap();
        }
    }

    /// One call writes both the head of a file and a block as `net` receives it. Only the first and the last
    /// page are copied.
    #[test]
    fn a_block_after_its_head_is_written_without_a_copy() {
        let dir = tempfile::tempdir().unwrap();
        let head = [7; ALIGN];
        let mut block = Buffer::new(1 << 20, 0, 0);
        block.iter_mut().zip(0_u32..).for_each(|(byte, i)| *byte = (i * 13 + i / 251).to_le_bytes()[0]);
        let parts = [&head[..], &block[..], &[0; ALIGN]];
        let copied =
            runs(&parts).iter().filter(|run| !run.in_place).map(|run| run.bytes.len()).sum::<usize>();
        assert_eq!(copied, 2 * ALIGN, "the first page and the last");
        let elsewhere = [&head[1..], &block[..], &[0; ALIGN + 1]];
        assert!(runs(&elsewhere).iter().all(|run| !run.in_place), "no page of the file is a page of memory");
        for parts in [parts, elsewhere] {
            let file = File::create(dir.path().join("file")).unwrap();
            write(&file, &parts, 0).unwrap();
            assert!(std::fs::read(dir.path().join("file")).unwrap() == parts.concat());
        }
    }

    #[test]
    fn a_block_that_ends_within_a_sector_goes_to_the_disk_as_whole_pages() {
        let block = Buffer::new((1 << 20) + 4, 0, 0);
        let parts = [&[7; 512][..], &[8; ALIGN - 512], &block[..], &[9; ALIGN - 4]];
        let mut memory = Vec::new();
        let slices = slices(&runs(&parts), aligned(&mut memory, 2 * ALIGN));
        assert_eq!(Vec::from_iter(slices.iter().map(|slice| slice.len())), [ALIGN, 1 << 20, ALIGN]);
        assert!(slices.iter().flat_map(|slice| slice.iter()).eq(&parts.concat()));
    }

    #[test]
    fn direct_reads_return_the_contents_of_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let bytes: Vec<u8> = (0..1_000_000_u32).map(|i| (i * 11 + i / 251).to_le_bytes()[0]).collect();
        std::fs::write(dir.path().join("file"), &bytes).unwrap();
        let file = File::open(dir.path().join("file")).unwrap();
        for (offset, len) in [(0, 1 << 20), (8192, 65_536), (983_040, 65_536), (1_048_576, 4096)] {
            let mut memory = Vec::new();
            let room = aligned(&mut memory, len);
            let read = read(&file, room, offset as u64).unwrap();
            let wanted = &bytes[offset.min(bytes.len())..(offset + len).min(bytes.len())];
            // `None` is accepted too, because the filesystem may not support direct reads.
            assert!(read.is_none_or(|read| room[..read] == *wanted), "{read:?} of {len} at {offset}");
            assert_eq!(super::read(&file, &mut room[1..], 0).unwrap(), None, "no page begins there");
        }
    }
}
