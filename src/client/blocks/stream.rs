//! Source and target of whole files: [`BlockReader`] for `put`, [`BlockWriter`] for `get`.
//!
//! `file/put_and_get` calls them block by block, with buffers that are reused. Everything that implements
//! tokio's `AsyncRead` or `AsyncWrite` works. For local files the command line has its own implementation,
//! because tokio's files need an extra copy and an extra buffer. That implementation uses the block's buffer
//! directly.

use std::future::Future;
use std::io;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::runtime::Buffer;

/// A source of bytes.
pub trait BlockReader: Send {
    /// Reads into `room`, starting at its index `from`, until `room` is full or the source ends. Returns the
    /// buffer and the index up to which it is filled.
    ///
    /// # Errors
    /// When reading fails.
    fn fill(&mut self, room: Buffer, from: usize)
    -> impl Future<Output = io::Result<(Buffer, usize)>> + Send;
}

/// A target for bytes.
pub trait BlockWriter: Send {
    /// Writes the next bytes.
    ///
    /// # Errors
    /// When writing fails.
    fn take(&mut self, bytes: Bytes) -> impl Future<Output = io::Result<()>> + Send;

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
