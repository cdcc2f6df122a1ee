//! [`Pipe`]: the bytes of one connection, plain or through TLS.
//!
//! `handshake` prepares a pipe, and `link` moves frames through it. Holds: a byte is reported as written
//! only after the socket has taken it, so nobody has to flush; one system call sends many TLS records.
//! rustls copies a sent byte once and a received one twice, and this module adds no copy (decision 0078).

use std::io::{self, BufRead, IoSlice, Read, Write};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use rustls::Connection;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;

use super::socket;
use super::stream::{ReadHalf, Stream, WriteHalf};

/// Maximum number of bytes that are encrypted for one write: 17 records, so that a chunk of a block leaves
/// with its frame. Such a batch stays in the processor's cache on its way between the cipher and the socket.
const BATCH_LEN: usize = 272 << 10;
/// Room for one read of the handshake.
const READ_LEN_MIN: usize = 4 << 10;

/// Both directions of a connection.
pub(super) struct Pipe {
    read: ReadHalf,
    write: WriteHalf,
    tls: Option<Box<Connection>>,
    /// Bytes that the handshake has read from the socket, but not consumed.
    ahead: BytesMut,
    /// The error for the next read.
    failed: Option<io::Error>,
    /// Bytes that are encrypted, but not yet reported as written.
    owed: usize,
    /// True for a Unix socket.
    pub(super) is_local: bool,
}

impl Pipe {
    pub(super) fn new(stream: Stream) -> Self {
        let is_local = matches!(stream, Stream::Unix(_));
        let (read, write) = stream.into_split();
        Self { read, write, tls: None, ahead: BytesMut::new(), failed: None, owed: 0, is_local }
    }

    /// Makes the current runtime watch the socket. After an error, the previous runtime still does.
    pub(super) fn move_here(&mut self) -> io::Result<()> {
        let (read, write) = self.write.duplicate()?.into_split();
        self.read = read;
        std::mem::replace(&mut self.write, write).forget();
        Ok(())
    }

    /// The next `len` bytes of the socket. They stay until [`Pipe::skip`] or a read takes them.
    pub(super) async fn peek(&mut self, len: usize) -> io::Result<&[u8]> {
        while self.ahead.len() < len {
            self.ahead.reserve(READ_LEN_MIN);
            if self.read.read_buf(&mut self.ahead).await? == 0 {
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the peer closed the connection"));
            }
        }
        Ok(&self.ahead[..len])
    }

    pub(super) fn skip(&mut self, len: usize) {
        self.ahead.advance(len);
    }

    /// Sends the handshake messages that wait in `tls`.
    pub(super) async fn send(&mut self, tls: &mut Connection) -> io::Result<()> {
        while tls.wants_write() {
            std::future::poll_fn(|cx| poll_send(tls, &mut self.write, cx)).await?;
        }
        Ok(())
    }

    /// From now on all bytes go through `tls`, whose handshake is over.
    pub(super) fn encrypt(&mut self, mut tls: Box<Connection>) {
        tls.set_buffer_limit(Some(BATCH_LEN));
        self.tls = Some(tls);
    }

    /// Writes some of `parts`. The next call must begin with the first byte that was not reported as written.
    pub(super) fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let Some(tls) = &mut self.tls else {
            return Pin::new(&mut self.write).poll_write_vectored(cx, parts);
        };
        loop {
            if self.owed == 0 {
                self.owed = tls.writer().write_vectored(parts)?;
            }
            let sent = ready!(poll_send(tls, &mut self.write, cx))?;
            // `sent` counts bytes of TLS records, which are longer than their contents. So it is only an
            // estimate of the progress. The last byte is not reported as written until all records have left:
            // this makes the caller call again until then.
            let done = if tls.wants_write() { sent.min(self.owed.saturating_sub(1)) } else { self.owed };
            if done > 0 {
                self.owed -= done;
                return Poll::Ready(Ok(done));
            }
        }
    }

    /// Bytes that the socket has taken, and that the peer's kernel has not acknowledged. With TLS, they
    /// include the small overhead of the records.
    pub(super) fn unacknowledged(&self) -> u64 {
        self.write.unacknowledged()
    }

    /// The socket, if it is a TCP socket.
    pub(super) fn tcp(&self) -> Option<&TcpStream> {
        if let WriteHalf::Tcp(half) = &self.write { Some(half.as_ref()) } else { None }
    }

    /// Sets how long the peer may acknowledge nothing.
    pub(super) fn set_silence(&self, silence: Duration) -> io::Result<()> {
        match &self.write {
            WriteHalf::Tcp(half) => socket::set_options(half.as_ref(), silence),
            WriteHalf::Unix(_) => Ok(()),
            #[cfg(feature = "simulation")]
            WriteHalf::Simulated(half) => {
                half.set_silence(silence);
                Ok(())
            }
        }
    }

    /// Makes the close of the socket discard the bytes that it has not sent.
    pub(super) fn discard(&self) {
        if let WriteHalf::Tcp(half) = &self.write
            && let Err(error) = socket2::SockRef::from(half.as_ref()).set_linger(Some(Duration::ZERO))
        {
            logs::debug!(%error, "cannot discard the bytes of a connection that was given up");
        }
    }

    /// Closes our direction, then discards bytes until the peer closes its own. The caller limits the time.
    pub(super) async fn drain(&mut self) -> io::Result<()> {
        self.write.shutdown().await?;
        loop {
            self.ahead.clear();
            self.ahead.reserve(READ_LEN_MIN);
            if self.read.read_buf(&mut self.ahead).await? == 0 {
                return Ok(());
            }
        }
    }
}

impl AsyncRead for Pipe {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, room: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { read, tls, ahead, failed, .. } = self.get_mut();
        let Some(tls) = tls else {
            if ahead.is_empty() {
                return Pin::new(read).poll_read(cx, room);
            }
            room.put_slice(&ahead.split_to(ahead.len().min(room.remaining())));
            return Poll::Ready(Ok(()));
        };
        failed.take().map_or(Ok(()), Err)?;
        let before = room.remaining();
        // After a batch, the other direction has its turn.
        while room.remaining() > 0 && before - room.remaining() < BATCH_LEN {
            let mut reader = tls.reader();
            match reader.fill_buf() {
                Ok([]) => break,
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
                Ok(plain) => {
                    let len = plain.len().min(room.remaining());
                    room.put_slice(&plain[..len]);
                    reader.consume(len);
                    continue;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
            let received = if ahead.is_empty() {
                tls.read_tls(&mut Polled { socket: &mut *read, cx })
            } else {
                tls.read_tls(&mut (&mut *ahead).reader())
            };
            match received {
                // The peer has closed the socket without `close_notify`. A truncation is still noticed,
                // because each frame states its length.
                Ok(0) => break,
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    return if room.remaining() < before { Poll::Ready(Ok(())) } else { Poll::Pending };
                }
                // The bytes before a reset may say why the peer has left.
                Err(error) if room.remaining() < before => {
                    *failed = Some(error);
                    break;
                }
                Err(error) => return Poll::Ready(Err(error)),
            }
            tls.process_new_packets().map_err(io::Error::other)?;
        }
        Poll::Ready(Ok(()))
    }
}

/// Hands waiting records to the socket, and says how many bytes it took.
fn poll_send(tls: &mut Connection, socket: &mut WriteHalf, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
    match tls.write_tls(&mut Polled { socket, cx }) {
        Ok(0) => Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
        sent => Poll::Ready(sent),
    }
}

/// Adapts a socket to rustls, which expects `WouldBlock` instead of `Pending`.
struct Polled<'a, 'b, S> {
    socket: &'a mut S,
    cx: &'a mut Context<'b>,
}

impl Read for Polled<'_, '_, ReadHalf> {
    fn read(&mut self, room: &mut [u8]) -> io::Result<usize> {
        let mut room = ReadBuf::new(room);
        match Pin::new(&mut *self.socket).poll_read(self.cx, &mut room) {
            Poll::Ready(read) => read.map(|()| room.filled().len()),
            Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
        }
    }
}

impl Write for Polled<'_, '_, WriteHalf> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        match Pin::new(&mut *self.socket).poll_write_vectored(self.cx, parts) {
            Poll::Ready(written) => written,
            Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
