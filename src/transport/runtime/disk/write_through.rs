//! Small sequential writes that are durable when the call returns, into space that the file already has.
//!
//! `real` writes the raft log through here. An ordinary write followed by an fsync goes through the page
//! cache, and makes two requests to the disk, one after the other. A single write with `O_DIRECT | O_DSYNC`
//! is durable, avoids the cache, and does not wait for other data to be written back. Holds: if the system
//! does not support such writes, nothing is written and the caller is told so. Not here: making space in the
//! file.
//!
//! A disk takes only whole sectors, so each write is padded to whole blocks. In this module, "block" means an
//! aligned 4 KiB. The padding in front consists of the bytes that the file already has there; they are
//! remembered from the previous write, or read from the file. The padding at the end is zeros. A power cut
//! may leave any mixture of old and new sectors. The bytes in front survive that, because they are the same
//! in both.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};

use rustix::fs::OFlags;
use rustix::io::Errno;

use super::direct::{ALIGN, aligned};

/// The maximum length of a write that uses this method. For longer writes the extra fsync hardly matters.
const LEN_MAX: usize = 256 << 10;
/// `O_DSYNC`. `OFlags::DSYNC` is really `O_SYNC`, which flushes the disk a second time for the mtime.
const DSYNC: OFlags = OFlags::from_bits_retain(0o10_000);
const _: () = assert!(OFlags::SYNC.contains(DSYNC), "this architecture has another `O_DSYNC`");

/// Makes durable writes to one file, bypassing the page cache.
#[derive(Debug, Default)]
pub(super) enum Through {
    /// Not tried yet.
    #[default]
    Closed,
    Open(Blocks),
    /// The system does not support such writes.
    Unable,
}

/// The file, opened for direct writes, and the memory in which its 4 KiB blocks are put together.
#[derive(Debug)]
pub(super) struct Blocks {
    file: File,
    stage: Vec<u8>,
    /// The filled part of the last block written, and the offset in the file at which that block begins.
    last: Vec<u8>,
    last_at: u64,
}

impl Through {
    /// Durably writes `bytes` at `offset` of `file`. False: nothing was written, because the system does not
    /// support such writes or `bytes` are too long.
    ///
    /// # Errors
    /// Any I/O error; part of the bytes may have been written.
    pub(super) fn write(&mut self, file: &File, bytes: &[u8], offset: u64) -> io::Result<bool> {
        if bytes.len() > LEN_MAX {
            return Ok(false);
        }
        if matches!(self, Self::Closed) {
            *self = open(file).map_or_else(
                |error| {
                    logs::debug!(%error, "cannot bypass the page cache for writes");
                    Self::Unable
                },
                |file| Self::Open(Blocks { file, stage: Vec::new(), last: Vec::new(), last_at: 0 }),
            );
        }
        let Self::Open(blocks) = self else { return Ok(false) };
        let written = blocks.write(file, bytes, offset)?;
        if !written {
            *self = Self::Unable;
        }
        Ok(written)
    }

    /// Forgets the remembered bytes of the last block. Call this when the file was changed by anything other
    /// than [`Through::write`].
    pub(super) fn forget(&mut self) {
        if let Self::Open(blocks) = self {
            blocks.last.clear();
        }
    }
}

/// Opens the same file again, with `O_DIRECT | O_DSYNC`. `file` keeps its flags, because it is also used for
/// ordinary reads.
fn open(file: &File) -> io::Result<File> {
    let flags = (OFlags::DIRECT | DSYNC).bits();
    let flags = i32::try_from(flags).map_err(|_| io::Error::from(io::ErrorKind::Unsupported))?;
    OpenOptions::new().write(true).custom_flags(flags).open(format!("/proc/self/fd/{}", file.as_raw_fd()))
}

impl Blocks {
    fn write(&mut self, file: &File, bytes: &[u8], offset: u64) -> io::Result<bool> {
        let start = offset - offset % ALIGN as u64;
        let head = usize::try_from(offset - start).expect("less than a block");
        let end = head + bytes.len();
        let stage = aligned(&mut self.stage, end.next_multiple_of(ALIGN));
        if self.last_at == start && self.last.len() == head {
            stage[..head].copy_from_slice(&self.last);
        } else {
            file.read_exact_at(&mut stage[..head], start)?;
        }
        stage[head..end].copy_from_slice(bytes);
        stage[end..].fill(0);
        self.last.clear();
        let mut done = 0;
        while done < stage.len() {
            match self.file.write_at(&stage[done..], start + done as u64) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(len) => done += len,
                Err(error) => match Errno::from_io_error(&error) {
                    Some(Errno::INTR) => {}
                    Some(Errno::INVAL | Errno::OPNOTSUPP) if done == 0 => return Ok(false),
                    _ => return Err(error),
                },
            }
        }
        let last = end - end % ALIGN;
        self.last.extend_from_slice(&stage[last..end]);
        self.last_at = start + last as u64;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_does_not_sync_the_times_of_its_file() {
        let Ok(file) = open(&tempfile::tempfile().unwrap()) else {
            return eprintln!("not tested: this filesystem does not write past its cache");
        };
        let flags = rustix::fs::fcntl_getfl(file).unwrap().bits();
        assert_eq!(flags.cast_signed() & libc::O_SYNC, libc::O_DSYNC);
    }

    /// After consecutive writes of various lengths, the file has the bytes of all of them. This holds even if
    /// one of the writes is an ordinary write that does not use `Through`.
    #[test]
    fn bytes_written_through_are_in_the_file() {
        let dir = tempfile::TempDir::new().unwrap();
        let path = dir.path().join("file");
        let file = File::options().read(true).write(true).create_new(true).open(&path).unwrap();
        let room = 1 << 20;
        file.set_len(room).unwrap();
        let mut through = Through::default();
        let mut expected = Vec::new();
        for (turn, len) in [1, 500, 4096, 4095, 1, 8192, 12_000, 100, 3, 4096 * 3 + 7].into_iter().enumerate()
        {
            let bytes: Vec<u8> = (0..len).map(|i| u8::try_from((i * 7 + turn) % 251).unwrap() + 1).collect();
            if turn == 4 {
                file.write_all_at(&bytes, expected.len() as u64).unwrap();
                through.forget();
            } else if !through.write(&file, &bytes, expected.len() as u64).unwrap() {
                eprintln!("not tested: this filesystem does not write past its cache");
                return;
            }
            expected.extend(bytes);
            let mut found = std::fs::read(&path).unwrap();
            assert_eq!(found.len() as u64, room, "it stays as long as it was");
            let behind = found.split_off(expected.len());
            assert!(found == expected, "after write {turn}");
            assert!(behind.iter().all(|byte| *byte == 0), "zeros after write {turn}");
        }
        assert!(!through.write(&file, &vec![1; LEN_MAX + 1], 0).unwrap(), "too long for this way");
        assert!(through.write(&file, b"and on", expected.len() as u64).unwrap());
    }
}
