//! [`FileCursor`]: an open file with a position, for tokio's I/O traits.
//!
//! Holds: a cursor runs one call on its file at a time, in order; a flush succeeds only if every accepted
//! write is durable; a caller that stops waiting loses no bytes.
//! Not here: gathering writes into blocks (`File`), and reading ahead (`Reader`).

use std::collections::VecDeque;
use std::io::{self, SeekFrom};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use futures::future::poll_fn;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};
use tokio::io::{AsyncBufRead, AsyncRead, AsyncSeek, AsyncWrite, AsyncWriteExt, ReadBuf};

use crate::runtime::{self, Task};
use crate::types::{FsError, SECTOR_LEN};

use super::reader::Reader;
use super::{File, SIZE_MAX, Told};
use crate::ClientError;

/// The length of the first read after a seek: one sector, because a data server reads that much anyway.
const READ_MIN: usize = SECTOR_LEN as usize;
/// Maximum number of bytes of one read or write. The cursor keeps these bytes in memory, and they do not
/// count against the client's memory limits.
const PART_MAX: usize = 1 << 20;

/// An open file with a position: `AsyncRead`, `AsyncBufRead`, `AsyncWrite` and `AsyncSeek` of tokio.
///
/// Written bytes are durable and visible to other clients after a flush or a close. A drop flushes in the
/// background, and [`Client::close`](crate::Client::close) waits for that. If that flush fails, or the
/// program ends first, the loss is reported in the log, or else on standard error.
///
/// After an error, a flush may be repeated. But if bytes of the file were lost with a session, every flush
/// fails. If a lock on the file was lost, every write fails. In both cases, write with a new cursor.
///
/// Reads are buffered, by up to 1 MiB. A seek empties the buffer, so the next read sees everything that other
/// clients have published.
pub struct FileCursor {
    file: File,
    /// Says which losses of written bytes were already reported when the cursor was made. A flush changes
    /// only a copy of this value. So every flush reports a later loss, not only the first flush after the
    /// loss.
    told: Told,
    reader: Arc<Reader>,
    position: u64,
    /// Bytes of the file from `position` on.
    buffered: VecDeque<Bytes>,
    /// The length of the next read. It doubles while the caller reads sequentially.
    read_len: usize,
    reading: Call<Vec<Bytes>>,
    /// The offset and bytes of a write that the cursor has accepted but the file has not taken yet.
    accepted: Option<(u64, Bytes)>,
    /// True if a call has returned the error of that write.
    is_refusal_told: bool,
    writing: Call<()>,
    flushing: Call<()>,
    /// A seek that was started and is not complete.
    seek: Option<SeekFrom>,
    sizing: Call<u64>,
}

/// A call on the file that may be in progress.
struct Call<T>(Option<Task<Result<T, ClientError>>>);

impl<T: Send + 'static> Call<T> {
    /// Polls the call in progress, or begins one. A call that has to wait is spawned as a task, so that it
    /// goes on even if nobody polls the cursor. A stalled call could block others: it may hold the mutex of
    /// the file's state and a part of the client's memory budget.
    fn poll<F>(
        &mut self,
        cx: &mut Context<'_>,
        file: &File,
        begin: impl FnOnce(File) -> F,
    ) -> Poll<io::Result<T>>
    where
        F: Future<Output = Result<T, ClientError>> + Send + 'static,
    {
        let task = match &mut self.0 {
            Some(task) => task,
            None => {
                let mut call = Box::pin(begin(file.clone()));
                if let Some(result) = call.as_mut().now_or_never() {
                    return Poll::Ready(Ok(result?));
                }
                self.0.insert(runtime::spawn("client-cursor", call))
            }
        };
        let result = ready!(task.poll_unpin(cx));
        self.0 = None;
        Poll::Ready(Ok(result.unwrap_or(Err(ClientError::Closed))?))
    }
}

impl File {
    /// A cursor at the start of this file.
    #[must_use]
    pub fn into_cursor(self) -> FileCursor {
        FileCursor {
            reader: Arc::new(Reader::new(self.clone())),
            told: self.told(),
            // Make all writes fail once a lock on the file is lost. The cursor retries a failed write, and
            // the retry must not succeed without the lock.
            file: self.on_lock(self.1.or_else(|| Some(self.locks_lost()))),
            position: 0,
            buffered: VecDeque::new(),
            read_len: READ_MIN,
            reading: Call(None),
            accepted: None,
            is_refusal_told: false,
            writing: Call(None),
            flushing: Call(None),
            seek: None,
            sizing: Call(None),
        }
    }
}

impl FileCursor {
    /// The underlying file, for its attributes and other calls. Flush the cursor first if these calls should
    /// see the cursor's writes.
    #[must_use]
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Flushes and closes the file.
    ///
    /// # Errors
    /// Those of [`File::sync`]. Also fails if written bytes were lost with a session.
    pub async fn close(mut self) -> io::Result<()> {
        self.flush().await
    }

    /// Returns the rest of the file as a `Stream` of pieces, without copying the bytes. The stream ends after
    /// the first error.
    pub fn into_stream(self) -> BoxStream<'static, io::Result<Bytes>> {
        let pieces = stream::try_unfold(self, |mut cursor| async move {
            poll_fn(|cx| cursor.poll_buffered(cx, PART_MAX)).await?;
            let Some(piece) = cursor.buffered.pop_front() else { return Ok(None) };
            cursor.position += piece.len() as u64;
            Ok(Some((piece, cursor)))
        });
        pieces.boxed()
    }

    /// Finishes the flush, write or seek that an earlier call has begun.
    fn poll_earlier(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.flushing.0.is_some() {
            ready!(self.poll_flushed(cx))?;
        }
        ready!(self.poll_accepted(cx))?;
        let Some(seek) = self.seek else { return Poll::Ready(Ok(())) };
        let (base, step) = match seek {
            SeekFrom::Start(offset) => (Ok(offset), 0),
            SeekFrom::Current(step) => (Ok(self.position), step),
            SeekFrom::End(step) => {
                let size = |file: File| async move { Ok(file.attr().await?.size) };
                (ready!(self.sizing.poll(cx, &self.file, size)), step)
            }
        };
        self.seek = None;
        let position = base?.checked_add_signed(step).filter(|position| *position <= SIZE_MAX);
        self.move_to(position.ok_or_else(|| invalid("cannot seek before byte 0 or beyond byte 2^63 - 1"))?);
        Poll::Ready(Ok(()))
    }

    /// Hands the accepted write to the file. After an error the bytes stay, and the next call tries again.
    fn poll_accepted(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some((offset, data)) = self.accepted.clone() {
            let write = |file: File| async move { file.write_at(offset, data).await };
            ready!(self.writing.poll(cx, &self.file, write)).inspect_err(|_| self.is_refusal_told = true)?;
            self.accepted = None;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_flushed(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let told = self.told.copy();
        self.flushing.poll(cx, &self.file, |file| async move { file.flush_and_report(&told).await })
    }

    /// Fills the buffer if it is empty. It stays empty at the end of the file.
    fn poll_buffered(&mut self, cx: &mut Context<'_>, wanted: usize) -> Poll<io::Result<()>> {
        if !self.file.options().read {
            return Poll::Ready(Err(invalid("the file is not open for reading")));
        }
        ready!(self.poll_earlier(cx))?;
        if self.buffered.is_empty() {
            let reader = self.reader.clone();
            let offset = self.position;
            let len = wanted.max(self.read_len).min(PART_MAX);
            let read = |_| async move { reader.read(offset, len as u64).await };
            let pieces = ready!(self.reading.poll(cx, &self.file, read))?;
            self.buffered.extend(pieces.into_iter().filter(|piece| !piece.is_empty()));
            self.read_len = len * 2;
        }
        Poll::Ready(Ok(()))
    }

    /// Sets the position, and drops the bytes that were read for the old position.
    fn move_to(&mut self, position: u64) {
        self.position = position;
        self.buffered.clear();
        self.reading = Call(None);
        self.read_len = READ_MIN;
    }
}

impl Drop for FileCursor {
    fn drop(&mut self) {
        // The file's own drop takes care of the bytes that it has.
        if self.accepted.is_some() && !self.is_refusal_told {
            self.writing = Call(None);
            self.file.clone().flush_dropped(self.accepted.take());
        }
    }
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, reason)
}

impl std::fmt::Debug for FileCursor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FileCursor").field("file", &self.file).field("position", &self.position).finish()
    }
}

impl AsyncRead for FileCursor {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_buffered(cx, out.remaining()))?;
        while let Some(piece) = self.buffered.front()
            && out.remaining() > 0
        {
            let len = piece.len().min(out.remaining());
            out.put_slice(&piece[..len]);
            self.as_mut().consume(len);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncBufRead for FileCursor {
    fn poll_fill_buf(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<&[u8]>> {
        let this = self.get_mut();
        ready!(this.poll_buffered(cx, 0))?;
        Poll::Ready(Ok(this.buffered.front().map_or(&[], |piece| piece)))
    }

    fn consume(mut self: Pin<&mut Self>, len: usize) {
        let Some(piece) = self.buffered.front_mut() else { return };
        let len = len.min(piece.len());
        piece.advance(len);
        if piece.is_empty() {
            self.buffered.pop_front();
        }
        self.position += len as u64;
    }
}

impl AsyncWrite for FileCursor {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        if !self.file.options().write {
            return Poll::Ready(Err(invalid("the file is not open for writing")));
        }
        ready!(self.poll_earlier(cx))?;
        let len = data.len().min(PART_MAX);
        let end = self.position + len as u64;
        if end > SIZE_MAX {
            return Poll::Ready(Err(ClientError::from(FsError::TooBig).into()));
        }
        self.accepted = Some((self.position, Bytes::copy_from_slice(&data[..len])));
        // An error from `poll_write` must mean that nothing was written. But the `File` may write some of the
        // bytes and then fail. So ignore the error here. The bytes stay in `accepted`; the next call tries
        // the write again, and returns the error if that fails too.
        drop(self.poll_accepted(cx));
        self.is_refusal_told = false;
        self.move_to(end);
        Poll::Ready(Ok(len))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // A flush in progress covers all writes, because no write is accepted while a flush runs.
        ready!(self.poll_accepted(cx))?;
        self.poll_flushed(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(cx)
    }
}

impl AsyncSeek for FileCursor {
    fn start_seek(mut self: Pin<&mut Self>, seek: SeekFrom) -> io::Result<()> {
        if self.seek.is_some() {
            return Err(io::Error::other("another seek is in progress: call poll_complete first"));
        }
        // Ignore a seek by 0, which would needlessly empty the buffer. `stream_position` makes such a seek
        // only to learn the position.
        self.seek = Some(seek).filter(|seek| *seek != SeekFrom::Current(0));
        Ok(())
    }

    fn poll_complete(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<u64>> {
        let done = ready!(self.poll_earlier(cx));
        // A seek that has failed must not take effect later.
        self.seek = None;
        Poll::Ready(done.map(|()| self.position))
    }
}
