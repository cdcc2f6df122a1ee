//! [`Server`]: a listener whose connections hand requests to a [`Handler`].
//!
//! Metadata servers and data servers each bind a `Server`. The module `serve` handles one connection from
//! start to end. Holds: the numbers of connections and requests are limited, and a client beyond the limits
//! is told so; a stop gives handlers a moment to finish, then ends everything.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::runtime::{Failures, Tasks};
use crate::types::{ClusterId, NodeAddress};
use crate::wire::Hello;
use crate::wire::health::Finding;
use crate::wire::measures::LinkLoss;
use crate::wire::traffic::Traffic;

use super::accept::next_connection;
use super::caller_addresses::CallerAddresses;
use super::callers::Callers;
use super::handler::Handler;
use super::handshake_limit::HandshakeLimit;
use super::keys::Key;
use super::losses::LOSSES;
use super::meter::Meter;
use super::pipe::Pipe;
use super::request_limits::Seat;
use super::server_limits::Limits;
use super::server_shared::ServerShared;
use super::stream::Listener;
use super::{serve, socket};

/// A client that acknowledges nothing for this long counts as gone, so that other clients do not keep waiting
/// for the locks and leases that it holds.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// At most this many connections may be open without having shown a key yet. The number equals the listener's
/// backlog. Each connection takes some KiB.
const HANDSHAKES_MAX: usize = super::BACKLOG as usize;

/// A bound listener. Its tasks belong to the [`Tasks`] passed to [`Server::bind`] and end with them.
#[derive(Clone, Debug)]
pub struct Server {
    local: SocketAddr,
    shared: Arc<ServerShared>,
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

    /// Notes for an operator about the key of this server and the keys of its callers.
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
