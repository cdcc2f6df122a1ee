//! Compares the bytes that come from the cluster with those of a local file.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::Bytes;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use crate::client::BlockWriter;
use crate::runtime;

/// The local bytes that are read at a time.
const PIECE_LEN: usize = 256 << 10;

/// Fails at the first difference, which ends the download.
pub struct SameBytes {
    file: Arc<File>,
    at: u64,
}

impl SameBytes {
    pub fn new(file: File) -> Self {
        Self { file: Arc::new(file), at: 0 }
    }

    async fn check(
        &mut self,
        len: u64,
        check: impl FnOnce(&File, u64) -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        let file = self.file.clone();
        let at = self.at;
        self.at += len;
        runtime::blocking("compare local file", move || check(&file, at)).await
    }
}

fn require(is_same: bool) -> io::Result<()> {
    if is_same { Ok(()) } else { Err(io::Error::other("the bytes differ")) }
}

fn expect(file: &File, at: u64, bytes: &[u8]) -> io::Result<()> {
    let mut room = vec![0; bytes.len().min(PIECE_LEN)];
    bytes.chunks(PIECE_LEN).zip((at..).step_by(PIECE_LEN)).try_for_each(|(piece, at)| {
        file.read_exact_at(&mut room[..piece.len()], at)?;
        require(room.starts_with(piece))
    })
}

fn expect_zeros(file: &File, mut at: u64, end: u64) -> io::Result<()> {
    let zeros = vec![0; PIECE_LEN];
    while at < end {
        at = match seek(file, SeekFrom::Data(at)) {
            Err(Errno::NXIO) => end,
            // A filesystem that cannot tell its holes is read.
            data => data.unwrap_or(at).clamp(at, end),
        };
        let len = usize::try_from(end - at).unwrap_or(PIECE_LEN).min(PIECE_LEN);
        expect(file, at, &zeros[..len])?;
        at += len as u64;
    }
    Ok(())
}

impl BlockWriter for SameBytes {
    async fn take(&mut self, bytes: Bytes) -> io::Result<()> {
        self.check(bytes.len() as u64, move |file, at| expect(file, at, &bytes)).await
    }

    async fn take_hole(&mut self, len: u64) -> io::Result<()> {
        self.check(len, move |file, at| expect_zeros(file, at, at + len)).await
    }

    async fn end(&mut self) -> io::Result<()> {
        self.check(0, |file, at| require(file.metadata()?.len() == at)).await
    }
}
