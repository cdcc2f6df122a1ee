//! Connected streams and listeners: TCP, a Unix socket within one machine, or their simulated counterparts.
//!
//! `socket` makes them, `link` and `server` use them. Holds: without the feature `simulation` only real
//! sockets exist here, and choosing between the kinds of socket costs no more than a `match`.

use std::io::{self, IoSlice};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll};

use rustix::ioctl::{Getter, Opcode, ioctl};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream, UnixStream, tcp, unix};

#[cfg(feature = "simulation")]
use super::simulated;
use super::unix::UnixSocket;

/// A connection.
#[derive(Debug)]
pub(super) enum Stream {
    Tcp(TcpStream),
    Unix(UnixStream),
    #[cfg(feature = "simulation")]
    Simulated(simulated::Stream),
}

/// The direction from the peer.
#[derive(Debug)]
pub(super) enum ReadHalf {
    Tcp(tcp::OwnedReadHalf),
    Unix(unix::OwnedReadHalf),
    #[cfg(feature = "simulation")]
    Simulated(simulated::ReadHalf),
}

/// The direction to the peer.
#[derive(Debug)]
pub(super) enum WriteHalf {
    Tcp(tcp::OwnedWriteHalf),
    Unix(unix::OwnedWriteHalf),
    #[cfg(feature = "simulation")]
    Simulated(simulated::WriteHalf),
}

/// Accepts connections.
#[derive(Debug)]
pub(super) enum Listener {
    /// The TCP listener and, for clients on this machine, the Unix socket. The Unix socket is dropped first:
    /// its file has to be gone before another server can bind the TCP address.
    Real { beside: Option<UnixSocket>, tcp: TcpListener },
    #[cfg(feature = "simulation")]
    Simulated(simulated::Listener),
}

impl Stream {
    pub(super) fn into_split(self) -> (ReadHalf, WriteHalf) {
        match self {
            Self::Tcp(stream) => {
                let (read, write) = stream.into_split();
                (ReadHalf::Tcp(read), WriteHalf::Tcp(write))
            }
            Self::Unix(stream) => {
                let (read, write) = stream.into_split();
                (ReadHalf::Unix(read), WriteHalf::Unix(write))
            }
            #[cfg(feature = "simulation")]
            Self::Simulated(stream) => {
                let (read, write) = stream.into_split();
                (ReadHalf::Simulated(read), WriteHalf::Simulated(write))
            }
        }
    }
}

impl WriteHalf {
    /// The same socket under a second descriptor, which the current runtime watches.
    pub(super) fn duplicate(&self) -> io::Result<Stream> {
        match self {
            Self::Tcp(half) => {
                let socket: &TcpStream = half.as_ref();
                TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into()).map(Stream::Tcp)
            }
            Self::Unix(half) => {
                let socket: &UnixStream = half.as_ref();
                UnixStream::from_std(socket.as_fd().try_clone_to_owned()?.into()).map(Stream::Unix)
            }
            #[cfg(feature = "simulation")]
            Self::Simulated(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// Drops this half. Unlike a plain drop, that leaves the direction open for a duplicate.
    pub(super) fn forget(self) {
        match self {
            Self::Tcp(half) => half.forget(),
            Self::Unix(half) => half.forget(),
            #[cfg(feature = "simulation")]
            Self::Simulated(_) => {}
        }
    }

    /// Bytes that were written, and that the peer's kernel has not acknowledged.
    pub(super) fn unacknowledged(&self) -> u64 {
        match self {
            // A kernel that does not tell (gVisor) leaves only the bytes that the socket takes as progress.
            Self::Tcp(half) => send_queue_len(half.as_ref()).unwrap_or(0),
            Self::Unix(_) => 0,
            #[cfg(feature = "simulation")]
            Self::Simulated(half) => half.unacknowledged(),
        }
    }
}

#[allow(unsafe_code, reason = "neither rustix nor socket2 offers SIOCOUTQ")]
fn send_queue_len(stream: &TcpStream) -> Option<u64> {
    /// See tcp(7). MIPS, PowerPC and SPARC have other numbers.
    const SIOCOUTQ: Opcode = 0x5411;
    if !cfg!(any(target_arch = "x86_64", target_arch = "aarch64", target_arch = "riscv64")) {
        return None;
    }
    // SAFETY: for a TCP socket, this request writes one int and changes nothing.
    let len = unsafe { ioctl(stream, Getter::<SIOCOUTQ, std::ffi::c_int>::new()) };
    u64::try_from(len.ok()?).ok()
}

impl Listener {
    pub(super) fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Real { tcp, .. } => tcp.local_addr(),
            #[cfg(feature = "simulation")]
            Self::Simulated(listener) => Ok(listener.local_addr()),
        }
    }

    /// The next connection and where it comes from. Dropping the future loses nothing.
    pub(super) async fn accept(&self) -> io::Result<(Stream, SocketAddr)> {
        match self {
            Self::Real { beside, tcp } => tokio::select! {
                // Dropping either branch loses nothing: it has accepted no connection yet.
                accepted = tcp.accept() => accepted.map(|(stream, remote)| (Stream::Tcp(stream), remote)),
                accepted = accept_beside(beside.as_ref()) => {
                    // A Unix socket has no IP address. Report the address that a local TCP caller would have.
                    let own = tcp.local_addr()?.ip();
                    let from = if own.is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { own };
                    Ok((Stream::Unix(accepted?), SocketAddr::new(from, 0)))
                }
            },
            #[cfg(feature = "simulation")]
            Self::Simulated(listener) => {
                let (stream, remote) = listener.accept().await?;
                Ok((Stream::Simulated(stream), remote))
            }
        }
    }
}

async fn accept_beside(listener: Option<&UnixSocket>) -> io::Result<UnixStream> {
    match listener {
        Some(listener) => listener.accept().await,
        None => std::future::pending().await,
    }
}

impl AsyncRead for ReadHalf {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, room: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(half) => Pin::new(half).poll_read(cx, room),
            Self::Unix(half) => Pin::new(half).poll_read(cx, room),
            #[cfg(feature = "simulation")]
            Self::Simulated(half) => half.poll_read(cx, room),
        }
    }
}

impl AsyncWrite for WriteHalf {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(half) => Pin::new(half).poll_write(cx, bytes),
            Self::Unix(half) => Pin::new(half).poll_write(cx, bytes),
            #[cfg(feature = "simulation")]
            Self::Simulated(half) => half.poll_write(cx, &[IoSlice::new(bytes)]),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(half) => Pin::new(half).poll_write_vectored(cx, parts),
            Self::Unix(half) => Pin::new(half).poll_write_vectored(cx, parts),
            #[cfg(feature = "simulation")]
            Self::Simulated(half) => half.poll_write(cx, parts),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Sockets have no buffer of their own to flush.
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(half) => Pin::new(half).poll_shutdown(cx),
            Self::Unix(half) => Pin::new(half).poll_shutdown(cx),
            #[cfg(feature = "simulation")]
            Self::Simulated(half) => {
                half.shutdown();
                Poll::Ready(Ok(()))
            }
        }
    }
}
