//! Accepts connections, with or without TLS, and runs the gateway's chores.
//!
//! Holds: the number of connections is bounded, and those without a valid signature cannot lock out the
//! others. A request runs to its end even if its connection breaks, so that it frees what it has stored.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use hyper::http::Extensions;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio_rustls::TlsAcceptor;
use tokio_util::either::Either;

use crate::calls::expiry::Expiry;
use crate::client::{Client, on_behalf};
use crate::net::{HandshakeLimit, HandshakeSlot, next_connection};
use crate::options::Options;
use crate::protocol::header_case;
use crate::runtime::{self, Failures, Tasks};
use crate::service::S3Service;
use crate::types::audit::Via;

/// Most connections. Further ones wait in the kernel's queue.
const CONNECTIONS_MAX: usize = 4096;
/// Most connections that have not sent a valid signature yet.
const STRANGERS_MAX: usize = 1024;
/// Most of them that have lost their place to a newer one, and only finish their request.
const FINISHING_MAX: usize = 1024;
/// Most bytes that a connection buffers, and so the longest head of a request.
const BUFFER_LEN: usize = 128 << 10;
/// Most headers in a request. The 8 KiB of headers that an object keeps are at most 682.
const HEADERS_MAX: usize = 768;
/// Most bytes that the kernel keeps for a connection without sending them. With its default of several MiB,
/// a slow reader would seem to pause for minutes.
const UNSENT_MAX: u32 = 512 << 10;
/// Longest wait for a handshake, for the head of a request, and for a peer that takes no bytes.
const IDLE_MAX: Duration = Duration::from_mins(1);
/// Time between two searches for abandoned uploads, and two readings of the certificate.
const CHORES_PERIOD: Duration = Duration::from_hours(1);
/// How often in a day the lifecycle rules are applied.
const EXPIRY_ROUNDS: u32 = 24;

/// A running gateway.
pub struct Gateway {
    url: String,
    shared: Arc<Shared>,
}

struct Shared {
    options: Options,
    service: S3Service,
    spelling: Extensions,
    tls: Mutex<Option<TlsAcceptor>>,
    finishing: HandshakeLimit,
    tasks: Tasks,
}

impl Gateway {
    /// Listens, and serves the files of `client`. That client needs the rights of an admin.
    ///
    /// # Errors
    /// When the address or the certificate cannot be used.
    #[macros::boxed(Self)]
    pub async fn start(client: &Client, options: Options) -> io::Result<Self> {
        let tls = options.tls.as_ref().map(acceptor).transpose()?;
        let bound = TcpListener::bind(options.listen).await;
        let listener =
            bound.map_err(|e| runtime::cannot_listen(format_args!("{} for S3", options.listen), &e))?;
        let scheme = if tls.is_some() { "https" } else { "http" };
        let url = format!("{scheme}://{}", listener.local_addr()?);
        // With leases, each write through another gateway would wait for a recall.
        client.pause_caching(Duration::MAX);
        let service = S3Service::new(client, scheme, options.clone());
        let spelling = header_case::extensions().await?;
        let shared = Arc::new(Shared {
            options,
            service,
            spelling,
            tls: Mutex::new(tls),
            finishing: HandshakeLimit::new(FINISHING_MAX),
            tasks: Tasks::new(),
        });
        let own = shared.clone();
        let stop = shared.tasks.stopping();
        shared.tasks.spawn("s3", async move {
            // A sweep that is cut off leaves parts for the next one.
            tokio::select! {
                () = own.accept(listener) => {}
                () = Box::pin(own.do_chores()) => {}
                () = Box::pin(own.expire()) => {}
                () = Box::pin(own.service.limits.follow()) => {}
                () = Box::pin(own.service.report_consumers()) => {}
                () = stop.stopped() => {}
            }
        });
        Ok(Self { url, shared })
    }

    /// The endpoint.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Waits a bounded time for the requests in flight, and closes.
    pub async fn stop(&self) {
        self.shared.tasks.stop().await;
    }
}

impl Shared {
    async fn accept(self: &Arc<Self>, listener: TcpListener) {
        let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        let handshakes = HandshakeLimit::new(STRANGERS_MAX);
        let failures = Failures::new();
        while let Ok(place) = places.clone().acquire_owned().await {
            let (stream, peer) = next_connection(
                || listener.accept(),
                &failures,
                |error, failures| logs::warn!(%error, failures, "s3 accept failed"),
            )
            .await;
            let shared = self.clone();
            let slot = handshakes.enter(peer.ip());
            self.tasks.spawn("s3-connection", async move {
                shared.service.metrics.connections.fetch_add(1, Relaxed);
                let signed = Notify::new();
                let displaced = Notify::new();
                let connection = Arc::new(Connection { shared, signed, displaced, _place: place });
                if let Err(error) = connection.run(stream, peer.ip(), slot).await {
                    logs::debug!(%peer, %error, "connection broke");
                }
            });
        }
    }

    async fn expire(&self) {
        let mut expiry = Expiry::default();
        loop {
            match self.service.buckets().await {
                Ok(buckets) => on_behalf(Via::Lifecycle, Box::pin(expiry.run(buckets))).await,
                Err(error) => logs::warn!(%error, "cannot search for lifecycle rules"),
            }
            runtime::sleep(self.options.lifecycle_day / EXPIRY_ROUNDS).await;
        }
    }

    async fn do_chores(&self) {
        loop {
            runtime::sleep(CHORES_PERIOD.min(self.options.upload_expiry)).await;
            match self.options.tls.as_ref().map(acceptor).transpose() {
                Ok(tls) => *self.tls.lock() = tls,
                Err(error) => logs::warn!(%error, "the old certificate stays in use"),
            }
            if let Err(error) = self.service.sweep(self.options.upload_expiry).await {
                logs::warn!(%error, "cannot search for abandoned uploads");
            }
        }
    }
}

/// A request keeps its connection's place, so the number of requests is bounded too.
struct Connection {
    shared: Arc<Shared>,
    signed: Notify,
    displaced: Notify,
    _place: OwnedSemaphorePermit,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.shared.service.metrics.connections.fetch_sub(1, Relaxed);
    }
}

impl Connection {
    /// Serves the connection. Until it shows a signature, and so can change anything, newer ones may displace
    /// it: an idle one then closes at once, and any other after its answer.
    async fn run(self: &Arc<Self>, stream: TcpStream, peer: IpAddr, slot: HandshakeSlot) -> io::Result<()> {
        let mut serving = Box::pin(self.serve(stream, peer));
        tokio::select! {
            biased;
            ended = &mut serving => return ended,
            () = self.signed.notified() => return serving.await,
            () = slot.displaced() => self.displaced.notify_one(),
        }
        // In this order, an idle connection ends before it takes the place of a download.
        tokio::select! {
            biased;
            ended = &mut serving => ended,
            () = self.signed.notified() => serving.await,
            () = async { self.shared.finishing.enter(peer).displaced().await } => Ok(()),
        }
    }

    async fn serve(self: &Arc<Self>, stream: TcpStream, peer: IpAddr) -> io::Result<()> {
        stream.set_nodelay(true)?;
        socket2::SockRef::from(&stream).set_tcp_user_timeout(Some(IDLE_MAX))?;
        socket2::SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_MAX)?;
        let tls = self.shared.tls.lock().clone();
        let stream = match tls {
            None => Either::Left(stream),
            // No request has begun yet.
            Some(tls) => tokio::select! {
                stream = runtime::timeout(IDLE_MAX, tls.accept(stream)) => {
                    Either::Right(stream.map_err(|_| io::ErrorKind::TimedOut)??)
                }
                () = self.displaced.notified() => return Ok(()),
            },
        };
        let service = service_fn(|request| {
            let own = self.clone();
            let (sender, answer) = oneshot::channel();
            self.shared.tasks.spawn("s3-request", async move {
                let mut response = own.shared.service.answer(request, peer, &own.signed).await;
                response.extensions_mut().clone_from(&own.shared.spelling);
                // If the connection is gone, nobody needs the answer.
                let _ = sender.send(response);
            });
            answer
        });
        let mut builder = http1::Builder::new();
        builder
            .timer(TokioTimer::new())
            .header_read_timeout(IDLE_MAX)
            .max_buf_size(BUFFER_LEN)
            .max_headers(HEADERS_MAX)
            .half_close(true);
        let mut serving = pin!(builder.serve_connection(TokioIo::new(stream), service));
        let stop = self.shared.tasks.stopping();
        // The request in flight is still answered, also one that has just arrived.
        tokio::select! {
            biased;
            ended = &mut serving => return ended.map_err(io::Error::other),
            () = stop.stopped() => serving.as_mut().graceful_shutdown(),
            () = self.displaced.notified() => serving.as_mut().graceful_shutdown(),
        }
        serving.await.map_err(io::Error::other)
    }
}

#[allow(deprecated, reason = "only because ring has no post-quantum key exchange")]
fn acceptor((chain, key): &(PathBuf, PathBuf)) -> io::Result<TlsAcceptor> {
    let load = || -> Result<_, Box<dyn std::error::Error>> {
        let chain = CertificateDer::pem_file_iter(chain)?.collect::<Result<_, _>>()?;
        let builder =
            rustls::ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let builder = builder.with_safe_default_protocol_versions()?.with_no_client_auth();
        Ok(Arc::new(builder.with_single_cert(chain, PrivateKeyDer::from_pem_file(key)?)?).into())
    };
    load().map_err(|why| {
        io::Error::other(format!(
            "cannot use the certificate {} with the key {}: {why}",
            chain.display(),
            key.display()
        ))
    })
}
