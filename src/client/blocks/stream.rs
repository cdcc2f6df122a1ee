//! Source and target of whole files: [`BlockReader`] for `put`, [`BlockWriter`] for `get`.
//!
//! `put` and `get` call them block by block, with buffers that are reused. Everything that implements
//! tokio's `AsyncRead` or `AsyncWrite` works. For local files the command line has its own implementation,
//! because tokio's files need an extra copy and an extra buffer. That implementation uses the block's buffer
//! directly.

use std::future::Future;
use std::io;
use std::ops::Range;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::runtime::Buffer;

/// A target that cannot make holes gets zeros, in parts of this length.
const ZEROS: &[u8] = &[0; 64 << 10];

/// A source of bytes.
pub trait BlockReader: Send {
    /// Reads into `room`, starting at its index `from`, until `room` is full or the source ends. Returns the
    /// buffer and the index up to which it is filled.
    ///
    /// # Errors
    /// When reading fails.
    fn fill(&mut self, room: Buffer, from: usize)
    -> impl Future<Output = io::Result<(Buffer, usize)>> + Send;

    /// The holes of a sparse source, in order, as ranges of the file. `fill` leaves them out. `put` asks for
    /// them after the last bytes.
    fn skipped_holes(&self) -> &[Range<u64>] {
        &[]
    }
}

/// A target for bytes.
pub trait BlockWriter: Send {
    /// Writes the next bytes.
    ///
    /// # Errors
    /// When writing fails.
    fn take(&mut self, bytes: Bytes) -> impl Future<Output = io::Result<()>> + Send;

    /// Writes the next `len` bytes, which are a hole.
    ///
    /// # Errors
    /// When writing fails.
    fn take_hole(&mut self, mut len: u64) -> impl Future<Output = io::Result<()>> + Send {
        async move {
            while len > 0 {
                let part = usize::try_from(len).unwrap_or(usize::MAX).min(ZEROS.len());
                BlockWriter::take(self, Bytes::from_static(&ZEROS[..part])).await?;
                len -= part as u64;
            }
            Ok(())
        }
    }

    /// Called after the last bytes. Writes everything that is still buffered.
    ///
    /// # Errors
    /// When writing fails.
    fn end(&mut self) -> impl Future<Output = io::Result<()>> + Send;
}

impl<R: AsyncRead + Unpin + Send> BlockReader for R {
    async fn fill(&mut self, mut room: Buffer, from: usize) -> io::Result<(Buffer, usize)> {
        let mut filled = from;
        while filled < room.len() {
            match self.read(&mut room[filled..]).await? {
                0 => break,
                len => filled += len,
            }
        }
        Ok((room, filled))
    }
}

impl<W: AsyncWrite + Unpin + Send> BlockWriter for W {
    async fn take(&mut self, bytes: Bytes) -> io::Result<()> {
        self.write_all(&bytes).await
    }

    async fn end(&mut self) -> io::Result<()> {
        self.flush().await
    }
}

/// A [`BlockReader`] of any type. The code that uploads takes this, so that it is compiled only once.
pub(crate) type AnyReader<'a> = Box<dyn DynReader + 'a>;

/// A [`BlockWriter`] of any type, for the same reason.
pub(crate) type AnyWriter<'a> = Box<dyn DynWriter + 'a>;

/// The methods of [`BlockReader`], in a form that a trait object can have.
pub(crate) trait DynReader: Send {
    fn fill(&mut self, room: Buffer, from: usize) -> BoxFuture<'_, io::Result<(Buffer, usize)>>;
    fn skipped_holes(&self) -> &[Range<u64>];
}

impl<R: BlockReader> DynReader for R {
    fn fill(&mut self, room: Buffer, from: usize) -> BoxFuture<'_, io::Result<(Buffer, usize)>> {
        Box::pin(BlockReader::fill(self, room, from))
    }

    fn skipped_holes(&self) -> &[Range<u64>] {
        BlockReader::skipped_holes(self)
    }
}

/// The methods of [`BlockWriter`], in a form that a trait object can have.
pub(crate) trait DynWriter: Send {
    fn take(&mut self, bytes: Bytes) -> BoxFuture<'_, io::Result<()>>;
    fn take_hole(&mut self, len: u64) -> BoxFuture<'_, io::Result<()>>;
    fn end(&mut self) -> BoxFuture<'_, io::Result<()>>;
}

impl<W: BlockWriter> DynWriter for W {
    fn take(&mut self, bytes: Bytes) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(BlockWriter::take(self, bytes))
    }

    fn take_hole(&mut self, len: u64) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(BlockWriter::take_hole(self, len))
    }

    fn end(&mut self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(BlockWriter::end(self))
    }
}
