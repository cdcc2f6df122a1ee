//! A listener that limits the number of connections and how long each lives.
//!
//! Holds: at most [`CONNECTION_COUNT_MAX`] connections, none older than [`CONNECTION_LIFE`]. A client that
//! opens many connections and sends nothing can delay other HTTP clients for that time at most. A server with
//! a key also speaks TLS on the same port. When such a server has reached the limit of connections, it closes
//! the oldest connection of the address that has the most connections.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::extract::connect_info::Connected;
use axum::serve::IncomingStream;
use futures::FutureExt;
use futures::future::{BoxFuture, MaybeDone, maybe_done, select};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use crate::net::{HandshakeLimit, Key, TLS_FIRST_BYTE, next_connection};
use crate::runtime::{self, Failures};

/// Maximum number of connections at the same time. A browser opens up to six and Prometheus one, so this is
/// enough for 40 browsers.
const CONNECTION_COUNT_MAX: usize = 256;
/// Longest time that a connection stays open. A connection serves one request (the server answers
/// `HttpConnection: close`), so this time limits the whole request.
const CONNECTION_LIFE: Duration = Duration::from_secs(30);

/// A listening socket with the limits of this file.
pub(super) struct Bounded {
    listener: TcpListener,
    address: SocketAddr,
    free: Arc<Semaphore>,
    key: Option<Key>,
    handshakes: HandshakeLimit,
}

impl Bounded {
    pub(super) async fn bind(listen: &str, key: Option<Key>) -> io::Result<Self> {
        let listener = TcpListener::bind(listen)
            .await
            .map_err(|e| runtime::cannot_listen(format_args!("{listen} for HTTP"), &e))?;
        let address = listener.local_addr()?;
        // There is one handshake fewer than the semaphore allows. So a new connection can always be
        // accepted, and can then displace an older one.
        let handshakes = HandshakeLimit::new(CONNECTION_COUNT_MAX - 1);
        Ok(Self { listener, address, key, handshakes, free: Arc::new(Semaphore::new(CONNECTION_COUNT_MAX)) })
    }

    pub(super) const fn address(&self) -> SocketAddr {
        self.address
    }
}

impl axum::serve::Listener for Bounded {
    type Io = HttpConnection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (HttpConnection, SocketAddr) {
        static FAILURES: Failures = Failures::new();
        // Above the limit, connections wait in the kernel's queue. The semaphore is never closed.
        let Ok(permit) = self.free.clone().acquire_owned().await else {
            return std::future::pending().await;
        };
        let (stream, peer) = next_connection(
            || self.listener.accept(),
            &FAILURES,
            |error, failures| logs::warn!(%error, failures, "http accept failed"),
        )
        .await;
        let mut end = runtime::sleep(CONNECTION_LIFE).boxed();
        if self.key.is_some() {
            end = select(end, self.handshakes.enter(peer.ip()).displaced().boxed()).map(drop).boxed();
        }
        let privacy = Privacy(Arc::new(peer.ip().to_canonical().is_loopback().into()));
        let stream = maybe_done(open(stream, self.key.clone(), privacy.clone()).boxed());
        (HttpConnection { stream, privacy, end, _permit: permit }, peer)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}

/// Tells whether a connection is safe from eavesdroppers: it uses TLS, or comes from a loopback address.
#[derive(Clone)]
pub(super) struct Privacy(Arc<AtomicBool>);

impl Privacy {
    pub(super) fn is_private(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

impl Connected<IncomingStream<'_, Bounded>> for Privacy {
    fn connect_info(incoming: IncomingStream<'_, Bounded>) -> Self {
        incoming.io().privacy.clone()
    }
}

type Stream = Either<TcpStream, TlsStream<TcpStream>>;

/// Uses TLS on the connection if the server has a key and the client begins a TLS handshake.
async fn open(stream: TcpStream, key: Option<Key>, privacy: Privacy) -> io::Result<Stream> {
    let Some(key) = key else { return Ok(Either::Left(stream)) };
    let mut first = [0];
    if stream.peek(&mut first).await? == 0 || first != [TLS_FIRST_BYTE] {
        return Ok(Either::Left(stream));
    }
    let acceptor = TlsAcceptor::from(key.for_browsers().await.map_err(io::Error::other)?);
    let stream = acceptor.accept(stream).await?;
    privacy.0.store(true, Ordering::Relaxed);
    Ok(Either::Right(stream))
}

/// A connection that fails after [`CONNECTION_LIFE`].
pub(super) struct HttpConnection {
    /// The stream, or the handshake that will yield it. The handshake runs in the task of the connection, so
    /// that it delays no other connection.
    stream: MaybeDone<BoxFuture<'static, io::Result<Stream>>>,
    privacy: Privacy,
    end: BoxFuture<'static, ()>,
    _permit: OwnedSemaphorePermit,
}

impl HttpConnection {
    fn stream(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Pin<&mut Stream>>> {
        ready!(self.stream.poll_unpin(cx));
        Poll::Ready(match Pin::new(&mut self.stream).output_mut() {
            Some(Ok(stream)) => Ok(Pin::new(stream)),
            _ => Err(io::Error::other("the TLS handshake failed")),
        })
    }

    fn check_end(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        match self.end.poll_unpin(cx) {
            Poll::Pending => Ok(()),
            Poll::Ready(()) => {
                // A finished future must not be polled again, so replace it. The new future is ready too, so
                // later reads and writes fail as well.
                self.end = futures::future::ready(()).boxed();
                Err(io::Error::new(io::ErrorKind::TimedOut, "the connection was open for too long"))
            }
        }
    }
}

impl AsyncRead for HttpConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_end(cx)?;
        ready!(self.stream(cx))?.poll_read(cx, buf)
    }
}

impl AsyncWrite for HttpConnection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.check_end(cx)?;
        ready!(self.stream(cx))?.poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_end(cx)?;
        ready!(self.stream(cx))?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_end(cx)?;
        ready!(self.stream(cx))?.poll_shutdown(cx)
    }
}
