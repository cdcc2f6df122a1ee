//! Reads and writes long files in pieces, each when the disk has room for it.
//!
//! `files` and `checkpoints` call this module, in the threads of a directory.
//! Holds: a piece ends when the device has served it. Neither read-ahead nor the page cache turns pieces into
//! one long request.
//! Not here: the length of a piece, and when it may begin (`bulk_queue`).

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::path::PathBuf;

use bytes::Bytes;

use crate::runtime::disk::{Disk, DiskFile, Way};
use crate::runtime::{BUFFER_KEPT_MIN, Buffer};
use crate::types::PAGE_LEN;

/// A write-back keeps at most this many files open.
const OPEN_MAX: usize = 32;

/// Lets one call use the disk.
pub(super) trait Gate {
    /// Ends the last piece, and waits until the next one may begin. Returns its length: whole pages, or all
    /// of the `left` bytes. If none are left, other calls get the disk.
    ///
    /// # Errors
    /// `TimedOut` if nobody waits for the call any more.
    fn next_piece(&self, left: usize) -> io::Result<usize>;

    /// Gives the disk to other calls, without a use of the piece that was granted last.
    fn leave(&self);
}

/// True for the error of [`Gate::next_piece`], which says nothing about the disk.
pub(super) fn is_abandoned(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::TimedOut && error.raw_os_error().is_none()
}

/// Reads `len` bytes from `offset` on; fewer only where the file ends.
pub(super) fn read(
    gate: &dyn Gate,
    file: &dyn DiskFile,
    offset: u64,
    len: usize,
    way: Way,
) -> io::Result<Bytes> {
    // Direct reads need whole pages.
    let mut room = Buffer::new(len.next_multiple_of(PAGE_LEN as usize), 0, 0);
    let mut done = 0;
    while done < room.len() {
        let piece_len = gate.next_piece(room.len() - done)?;
        if done == 0 && piece_len < room.len() && way == Way::Cached {
            file.expect_random_reads();
        }
        let read = file.read_into(&mut room[done..][..piece_len], offset + done as u64, way)?;
        done += read;
        if read < piece_len {
            break;
        }
    }
    gate.next_piece(0)?;
    Ok(room.freeze(done.min(len)))
}

/// Writes `parts` into a file that was just created. The caller still has to sync it.
pub(super) fn write(gate: &dyn Gate, file: &mut dyn DiskFile, parts: &[&[u8]]) -> io::Result<()> {
    let len: usize = parts.iter().map(|part| part.len()).sum();
    // Shorter blocks are also read through the page cache.
    let way = if len < BUFFER_KEPT_MIN { Way::Cached } else { Way::Direct };
    let mut done = 0;
    while done < len {
        let end = done + gate.next_piece(len - done)?;
        file.write_piece(&cut(parts, done..end), done as u64, way)?;
        done = end;
    }
    gate.next_piece(0).map(drop)
}

/// The bytes in `range` of the parts, taken as one row.
fn cut<'a>(parts: &[&'a [u8]], range: Range<usize>) -> Vec<&'a [u8]> {
    let mut slices = Vec::new();
    let mut at = 0;
    for &part in parts {
        let from = range.start.saturating_sub(at);
        let to = range.end.saturating_sub(at).min(part.len());
        if from < to {
            slices.push(&part[from..to]);
        }
        at += part.len();
    }
    slices
}

/// Writes files of the given lengths out of the page cache, until the rest is one piece. The caller's sync
/// writes that rest. A missing file is skipped.
pub(super) fn write_back(gate: &dyn Gate, disk: &dyn Disk, files: Vec<(PathBuf, usize)>) -> io::Result<()> {
    let pages = |(path, len): (PathBuf, usize)| (path, 0..len.next_multiple_of(PAGE_LEN as usize));
    let mut ranges = VecDeque::from_iter(files.into_iter().map(pages));
    let mut left: usize = ranges.iter().map(|(_, range)| range.len()).sum();
    loop {
        let mut room = gate.next_piece(left)?;
        if room == left {
            return Ok(());
        }
        left -= room;
        while room > 0 {
            let mut begun = Vec::new();
            while room > 0 && begun.len() < OPEN_MAX {
                let Some((path, range)) = ranges.pop_front() else { return Ok(()) };
                let part = range.start..range.end.min(range.start + room);
                room -= part.len();
                match disk.open(&path) {
                    Ok(file) => {
                        file.write_back(part.start as u64, part.len(), false)?;
                        begun.push((file, part.clone()));
                    }
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    Err(error) => return Err(error),
                }
                if part.end < range.end {
                    ranges.push_front((path, part.end..range.end));
                }
            }
            for (file, part) in begun {
                file.write_back(part.start as u64, part.len(), true)?;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;
    use crate::runtime::disk::RealDisk;

    /// Grants pieces of one length, and records what was left each time.
    struct Fixed(usize, RefCell<Vec<usize>>);

    impl Gate for Fixed {
        fn next_piece(&self, left: usize) -> io::Result<usize> {
            self.1.borrow_mut().push(left);
            Ok(left.min(self.0))
        }

        fn leave(&self) {}
    }

    #[test]
    fn pieces_of_any_length_give_the_same_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let bytes = Vec::from_iter((0..400_000_u32).map(|i| (i * 7 + i / 251).to_le_bytes()[0]));
        for (len, piece_len) in [(140_001, 8192), (262_145, 65_536), (393_216, 135_168), (400_000, 1 << 20)] {
            let gate = Fixed(piece_len, RefCell::default());
            let mut file = RealDisk.create(&path).unwrap();
            write(&gate, &mut *file, &[&bytes[..512], &bytes[512..70_000], &[], &bytes[70_000..len]])
                .unwrap();
            assert_eq!(gate.1.take().len(), len.div_ceil(piece_len) + 1);
            assert!(std::fs::read(&path).unwrap() == bytes[..len], "{len} by {piece_len}");
            for (offset, way) in [(0, Way::Direct), (0, Way::Cached), (512, Way::Cached)] {
                let found = read(&gate, &*file, offset as u64, 1 << 19, way).unwrap();
                assert!(found[..] == bytes[offset..len], "{len} by {piece_len}, {way:?}");
                assert_eq!(gate.1.take().last(), Some(&0));
            }
        }
    }

    #[test]
    fn a_write_back_skips_missing_files_and_leaves_the_last_piece() {
        let dir = tempfile::tempdir().unwrap();
        let files = Vec::from_iter(["a", "b", "c"].map(|name| (dir.path().join(name), 10_000)));
        files[1..].iter().for_each(|(path, len)| std::fs::write(path, vec![7; *len]).unwrap());
        let gate = Fixed(16 << 10, RefCell::default());
        write_back(&gate, &RealDisk, files).unwrap();
        assert_eq!(gate.1.take(), [36 << 10, 20 << 10, 4 << 10]);
    }
}
