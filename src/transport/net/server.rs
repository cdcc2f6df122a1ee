//! [`Server`]: a listener whose connections hand requests to a [`Handler`].
//!
//! Metadata servers and data servers each bind a `Server`. The module `serve` handles one connection from
//! start to end. Holds: the numbers of connections and requests are limited, and a client beyond the limits
//! is told so; a stop gives handlers a moment to finish, then ends everything.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::runtime::{Failures, Handle, Instant, Tasks};
use crate::types::limits::Cost;
use crate::types::{ClusterId, NodeAddress};
use crate::wire::frame::{FrameLimit, WAITS_MAX, widest};
use crate::wire::health::Finding;
use crate::wire::measures::LinkLoss;
use crate::wire::traffic::Traffic;
use crate::wire::{Hello, RpcError};

use super::accept::next_connection;
use super::allowances::Allowances;
use super::callers::{Callers, PeerInfo};
use super::handshake_limit::HandshakeLimit;
use super::keys::Key;
use super::losses::LOSSES;
use super::meter::Meter;
use super::pipe::Pipe;
use super::request_limits::{CallerAddresses, Seat};
use super::stream::Listener;
use super::{Reply, serve, socket};

/// A client that acknowledges nothing for this long counts as gone, so that other clients do not keep waiting
/// for the locks and leases that it holds.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// The server answers surplus connections with Busy, but at most this many at a time, because each such
/// refusal takes up to a second and some memory.
pub(super) const REFUSED_MAX: usize = 64;
/// At most this many connections may be open without having shown a key yet. The number equals the listener's
/// backlog. Each connection takes some KiB.
const HANDSHAKES_MAX: usize = super::BACKLOG as usize;

/// A request as it arrived. `meta` and `payload` share the buffer into which they were read: copy any bytes
/// that are kept for long.
#[derive(Clone, Debug)]
pub struct Request {
    /// The kind of message that `meta` encodes.
    pub kind: u16,
    /// Encoded message.
    pub meta: Bytes,
    /// Raw bytes sent with the message.
    pub payload: Bytes,
    /// When the caller stops waiting.
    pub deadline: Instant,
}

/// Answers the requests that a server receives.
pub trait Handler: Send + Sync + 'static {
    /// Answers one request. Several requests of a connection are handled at the same time; each reply is sent
    /// as soon as it is ready.
    ///
    /// The first poll runs in the task of the connection, so the handler must not compute for long or block
    /// before its first await. The future is dropped at an await when the caller cancels or its connection
    /// breaks: work that has to be finished belongs in a task of its own.
    fn handle(
        &self,
        from: &PeerInfo,
        request: Request,
    ) -> impl Future<Output = Result<Reply, RpcError>> + Send;

    /// True if the rate limit must not delay this request, because it keeps something alive, or continues
    /// work that was counted already.
    fn is_urgent(&self, _request: &Request) -> bool {
        false
    }

    /// What the request of an older client counts against the limit of its key. `None` if it must not wait.
    fn cost(&self, _request: &Request) -> Option<Cost> {
        None
    }

    /// The bytes that a request brings, for the figures of traffic.
    fn brought_len(&self, request: &Request) -> usize {
        request.payload.len()
    }

    /// The bytes that a request counts against [`Limits::in_flight_bytes_max`].
    fn held_len(&self, request: &Request) -> usize {
        request.meta.len()
    }

    /// The runtime that serves the connections for consensus. `None`: that of all other connections.
    fn consensus_runtime(&self) -> Option<Handle> {
        None
    }
}

/// Limits of a server.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Maximum number of connections at a time. Further ones are answered with Busy and closed. One address
    /// gets at most three quarters of them.
    pub connections_max: usize,
    /// Requests that the clients of one address may begin per second, on average. Further ones wait for their
    /// turn. 0: no limit.
    pub rate_max: u32,
    /// Maximum number of requests in flight over all connections. Further ones are answered with Busy. The
    /// last quarter is reserved for connections with few requests in flight.
    pub in_flight_max: usize,
    /// Maximum bytes that the requests in flight hold: the length of their `meta`, unless the handler says
    /// otherwise. The last quarter is reserved for connections with no request in flight.
    pub in_flight_bytes_max: usize,
    /// At most this many requests, over all connections, may wait for an event such as the release of a lock.
    /// Further ones are answered with Busy, and their callers ask again. These requests count towards no
    /// other limit, so that waiting clients do not keep other clients from working.
    pub waits_max: usize,
    /// Maximum number of requests in flight on a connection for consensus or metadata.
    pub credits_small: u32,
    /// Maximum number of requests in flight on a bulk connection; each may hold a block in memory.
    pub credits_bulk: u32,
    /// The server closes a connection that is silent for this long, either before its hello or in the middle
    /// of a frame.
    pub stall_timeout: Duration,
    /// The maximum lengths of `meta` and `payload` for each kind of request, in bytes. The limits of the
    /// protocol apply too.
    pub frame_limit: FrameLimit,
    /// Clients on this machine may use a Unix socket instead of the TCP address.
    pub unix_socket: bool,
    /// The handler checks every payload against a checksum in the message, so the server skips the payload's
    /// checksum in the frame. Checking both would double the cost of checksums for each block.
    pub payload_verified_by_handler: bool,
    /// The key of the server. Callers then have to show a key of the same cluster.
    pub key: Option<Key>,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections_max: 4096,
            rate_max: 0,
            in_flight_max: 16 << 10,
            in_flight_bytes_max: usize::MAX,
            // Enough for four mounts that each wait for the maximum number of locks. Each request takes some
            // KiB.
            waits_max: 4 * WAITS_MAX as usize,
            credits_small: 1024,
            credits_bulk: 64,
            stall_timeout: Duration::from_secs(10),
            frame_limit: widest,
            unix_socket: false,
            payload_verified_by_handler: false,
            key: None,
        }
    }
}

/// A bound listener. Its tasks belong to the [`Tasks`] passed to [`Server::bind`] and end with them.
#[derive(Clone, Debug)]
pub struct Server {
    local: SocketAddr,
    shared: Arc<ServerShared>,
}

/// What all connections of a server share.
#[derive(Debug)]
pub(super) struct ServerShared {
    pub(super) hello: Mutex<Hello>,
    pub(super) limits: Limits,
    /// The address by which this server names itself in its errors.
    pub(super) address: NodeAddress,
    /// Number of requests whose handler runs, except those that wait for an event. On a bulk connection, a
    /// request counts until its reply has been sent.
    pub(super) in_flight: AtomicUsize,
    /// The bytes held by the requests that `in_flight` counts.
    pub(super) in_flight_bytes: AtomicUsize,
    /// Requests that wait for something to happen.
    pub(super) waits: AtomicUsize,
    pub(super) connections: AtomicUsize,
    /// Surplus connections that are being refused with Busy.
    pub(super) refused: AtomicUsize,
    /// Decides which failed accepts and refused connections are logged.
    pub(super) failures: Failures,
    pub(super) origins: CallerAddresses,
    pub(super) allowances: Arc<Allowances>,
    pub(super) callers: Callers,
    pub(super) meter: Arc<Meter>,
}

/// A guard that adds one to a counter, and subtracts one when the guard is dropped.
pub(super) struct CountGuard {
    shared: Arc<ServerShared>,
    of: fn(&ServerShared) -> &AtomicUsize,
}

impl CountGuard {
    /// Adds one to the counter that `of` selects, and returns the guard. `None` if the counter has already
    /// reached `max`.
    pub(super) fn below(
        max: usize,
        shared: &Arc<ServerShared>,
        of: fn(&ServerShared) -> &AtomicUsize,
    ) -> Option<Self> {
        let counter = of(shared);
        if counter.fetch_add(1, Ordering::Relaxed) >= max {
            counter.fetch_sub(1, Ordering::Relaxed);
            return None;
        }
        Some(Self { shared: shared.clone(), of })
    }
}

impl Drop for CountGuard {
    fn drop(&mut self) {
        (self.of)(&self.shared).fetch_sub(1, Ordering::Relaxed);
    }
}

impl Server {
    /// Listens on `address` and serves with `handler` until `tasks` stop. Port 0 takes any free port.
    ///
    /// # Errors
    /// If the address cannot be resolved or bound. The error names the address.
    pub async fn bind<H: Handler>(
        address: &NodeAddress,
        hello: Hello,
        handler: H,
        limits: Limits,
        tasks: &Tasks,
    ) -> io::Result<Self> {
        let listener = socket::listen(address, limits.unix_socket).await?;
        let local = listener.local_addr()?;
        let shared = Arc::new(ServerShared {
            hello: Mutex::new(hello),
            limits,
            address: NodeAddress(local.to_string()),
            in_flight: AtomicUsize::new(0),
            in_flight_bytes: AtomicUsize::new(0),
            waits: AtomicUsize::new(0),
            connections: AtomicUsize::new(0),
            refused: AtomicUsize::new(0),
            failures: Failures::new(),
            origins: CallerAddresses::default(),
            allowances: Arc::new(Allowances::for_older_clients()),
            callers: Callers::default(),
            meter: Arc::new(Meter::new()),
        });
        tasks.spawn("net-listener", accept(listener, shared.clone(), Arc::new(handler), tasks.clone()));
        let server = Self { local, shared };
        for note in server.key_findings() {
            logs::warn!(%local, code = note.code_word(), "{note}");
        }
        Ok(server)
    }

    /// The address on which the server listens.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.local
    }

    /// Sets the cluster id once this server has learned it. Our hello then names this cluster, and the hellos
    /// of peers are checked against it.
    pub fn set_cluster(&self, cluster: ClusterId) {
        self.shared.hello.lock().cluster = Some(cluster);
    }

    /// The key of this server, if it has one.
    #[must_use]
    pub fn key(&self) -> Option<&Key> {
        self.shared.limits.key.as_ref()
    }

    /// The limits that this server enforces on clients of older releases. Whoever sets them must also refill
    /// them.
    #[must_use]
    pub fn allowances(&self) -> &Arc<Allowances> {
        &self.shared.allowances
    }

    /// Notes for an operator about the key of this server and the keys of its callers.
    #[must_use]
    pub fn key_notes(&self) -> Vec<String> {
        self.key_findings().iter().map(Finding::to_string).collect()
    }

    /// As [`Server::key_notes`], with their codes.
    #[must_use]
    pub fn key_findings(&self) -> Vec<Finding> {
        self.shared.callers.notes(self.key(), self.local)
    }

    /// The key of this server, and the keys of its callers that expire first.
    #[cfg(feature = "server")]
    pub fn keys_in_use(&self) -> Vec<crate::wire::status::KeyStatus> {
        self.key().map(|key| self.shared.callers.keys(key)).unwrap_or_default()
    }

    /// The loss on the links from the process of this server to other machines.
    #[must_use]
    pub fn links(&self) -> Vec<LinkLoss> {
        LOSSES.links()
    }

    /// The counts and rates of the requests that clients send to this server.
    #[must_use]
    pub fn traffic(&self) -> Traffic {
        self.shared.meter.traffic()
    }

    /// Number of open connections.
    #[must_use]
    pub fn connection_count(&self) -> usize {
        self.shared.connections.load(Ordering::Relaxed)
    }

    /// Number of requests that are being handled now, except those that wait for an event.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.shared.in_flight.load(Ordering::Relaxed)
    }

    /// The bytes that these requests count against [`Limits::in_flight_bytes_max`].
    #[must_use]
    pub fn in_flight_bytes(&self) -> usize {
        self.shared.in_flight_bytes.load(Ordering::Relaxed)
    }
}

async fn accept<H: Handler>(listener: Listener, shared: Arc<ServerShared>, handler: Arc<H>, tasks: Tasks) {
    let handshakes = HandshakeLimit::new(HANDSHAKES_MAX);
    let stopping = tasks.stopping();
    loop {
        let accept = next_connection(
            || listener.accept(),
            &shared.failures,
            |error, failures| {
                logs::warn!(local = %shared.address, %error, failures, "cannot accept a connection");
            },
        );
        // Dropping `accept` at a stop leaves no client hanging: when the listener closes, the kernel resets
        // the connections that are still in its queue.
        let (stream, remote) = tokio::select! {
            () = stopping.stopped() => return,
            accepted = accept => accepted,
        };
        if let Err(error) = socket::configure(&stream, SILENCE_TIMEOUT) {
            logs::debug!(%remote, %error, "the connection ended before its first frame");
            continue;
        }
        let pipe = Pipe::new(stream);
        let shared = shared.clone();
        let handler = handler.clone();
        if let Some(key) = shared.limits.key.clone() {
            let slot = handshakes.enter(remote.ip());
            let stopping = tasks.stopping();
            tasks.spawn("net-connection", serve::guarded(pipe, remote, key, slot, shared, handler, stopping));
            continue;
        }
        let Some(seat) = Seat::take(&shared, remote.ip()) else {
            if let Some(refusal) = serve::refuse(pipe, &shared) {
                tasks.spawn("net-refusal", refusal);
            }
            continue;
        };
        let connection = serve::connection(pipe, remote, None, shared, handler, tasks.stopping(), seat);
        tasks.spawn("net-connection", connection);
    }
}
