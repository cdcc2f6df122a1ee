//! [`Channel`]: one persistent connection to one peer, shared by many callers.
//!
//! Every caller of the peer holds a clone; `connector` keeps up the connection. Holds: a call ends by its
//! deadline, whatever the peer does, and a patient call when its bytes stand still; a call that is dropped
//! gives its slot back; calls beyond the window of requests in flight wait in order.
//! Not here: retries and the choice among peers, which belong to the caller.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, TryAcquireError, watch};

use crate::runtime::{Task, now, spawn, timeout_at};
use crate::types::{ClusterId, NodeAddress, NodeId};
use crate::wire::frame::{Flags, Header};
use crate::wire::{Applied, Class, Hello, PROTOCOL_VERSION, Program, RpcError};

use super::Reply;
use super::calls::{CallAnswer, CallWait};
use super::channel_options::ChannelOptions;
use super::connection::{ChannelConnection, ChannelShared, ChannelState};
use super::connector;

/// A connection to one peer that is made again whenever it breaks, with many requests in flight. Cheap to
/// clone; closed when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct Channel {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    shared: Arc<ChannelShared>,
    /// The task that owns the connection. Dropping the last clone of the channel ends the task and the
    /// connection.
    connector: Task<()>,
}

impl Channel {
    /// A channel to `address`. A consensus channel connects at once, any other channel at its first call.
    /// Must be called inside a runtime.
    #[must_use]
    pub fn new(address: NodeAddress, hello: Hello, class: Class, options: ChannelOptions) -> Self {
        let standing = if class == Class::Consensus { ChannelState::Connecting } else { ChannelState::Idle };
        let shared = Arc::new(ChannelShared {
            address,
            class,
            options,
            hello: Mutex::new(hello),
            standing: watch::Sender::new(standing),
            wanted: AtomicBool::new(false),
            wake: Notify::new(),
            turn: AtomicUsize::new(0),
            connection_count: AtomicU64::new(0),
            peer: Mutex::default(),
            latency_nanos: AtomicU64::new(0),
            received: AtomicU64::new(0),
            delivered: AtomicU64::new(0),
            round_trip: Mutex::default(),
            is_looking_up: AtomicBool::new(false),
        });
        let connector = spawn("net-connector", connector::run(shared.clone()));
        Self { inner: Arc::new(Inner { shared, connector }) }
    }

    /// A channel like this one, with a connection of its own. Its failures do not hide those of this one.
    pub(super) fn another(&self) -> Self {
        let ChannelShared { address, class, options, hello, .. } = &*self.inner.shared;
        let options = ChannelOptions { failures: Arc::default(), ..options.clone() };
        Self::new(address.clone(), hello.lock().clone(), *class, options)
    }

    /// Sends a request and waits for its reply until `deadline` has passed. Dropping the future cancels the
    /// request.
    ///
    /// # Errors
    /// If the peer answers with an error, or if the exchange fails. Check [`RpcError::applied`] before
    /// sending the request again.
    pub async fn call(
        &self,
        kind: u16,
        meta: Vec<u8>,
        payload: Bytes,
        deadline: Duration,
    ) -> Result<Reply, RpcError> {
        self.call_knowing(kind, meta, payload, None, deadline).await
    }

    /// Like [`Channel::call`], for a request that the peer answers only after some event. Such requests
    /// have their own window, and do not block other calls.
    ///
    /// # Errors
    /// Those of [`Channel::call`].
    pub async fn call_waiting(
        &self,
        kind: u16,
        meta: Vec<u8>,
        deadline: Duration,
    ) -> Result<Reply, RpcError> {
        self.send(kind, meta, Bytes::new(), None, until(deadline), true).await
    }

    /// Like [`Channel::call`], for a payload whose crc32c the caller may know already. A known crc32c is not
    /// computed again, which helps when the same payload goes to several peers. A wrong crc32c breaks the
    /// connection.
    ///
    /// # Errors
    /// Those of [`Channel::call`].
    pub async fn call_knowing(
        &self,
        kind: u16,
        meta: Vec<u8>,
        payload: Bytes,
        payload_crc: Option<u32>,
        deadline: Duration,
    ) -> Result<Reply, RpcError> {
        self.send(kind, meta, payload, payload_crc, until(deadline), false).await
    }

    /// Like [`Channel::call_knowing`], but the call times out only after `patience` without progress: while
    /// neither its request nor those before it move towards the peer, and no long reply or notice of
    /// progress arrives. The peer gets `patience` for its answer. So a slow link or a busy disk delays the
    /// call, and does not fail it.
    ///
    /// # Errors
    /// Those of [`Channel::call`].
    pub async fn call_patiently(
        &self,
        kind: u16,
        meta: Vec<u8>,
        payload: Bytes,
        payload_crc: Option<u32>,
        patience: Duration,
    ) -> Result<Reply, RpcError> {
        let wait = CallWait { patience: Some(patience), ..until(patience) };
        self.send(kind, meta, payload, payload_crc, wait, false).await
    }

    /// Begins to connect, and waits until that has succeeded or failed. For a caller that makes a single
    /// call, whose time should go neither to a slow DNS server nor to the round trips of a connect.
    #[macros::boxed]
    pub async fn settle(&self) {
        // The call that follows reports a failure.
        drop(self.connected().await);
    }

    /// Connects, and returns the peer's cluster, even if that is not the one of this channel.
    pub(super) async fn find_cluster(&self) -> Option<ClusterId> {
        match self.connected().await {
            Ok(_) => self.peer_cluster(),
            Err(RpcError::WrongCluster { server, .. }) => Some(server),
            Err(_) => None,
        }
    }

    #[macros::boxed]
    async fn send(
        &self,
        kind: u16,
        meta: Vec<u8>,
        payload: Bytes,
        payload_crc: Option<u32>,
        mut wait: CallWait,
        waits: bool,
    ) -> Result<Reply, RpcError> {
        let Some(header) = Header::knowing(0, kind, Flags::REQUEST, 0, &meta, &payload, payload_crc) else {
            return Err(RpcError::Refused {
                reason: format!("{} bytes of meta and {} of payload are too long", meta.len(), payload.len()),
            });
        };
        loop {
            let connection = match self.connection() {
                Some(outcome) => outcome?,
                None => self.in_time(&mut wait, None, self.connected()).await??,
            };
            match connection.window(waits).try_acquire() {
                Ok(credit) => credit.forget(),
                Err(TryAcquireError::NoPermits) => {
                    let turn = connection.window(waits).acquire();
                    match self.in_time(&mut wait, Some(&connection), turn).await? {
                        Ok(credit) => credit.forget(),
                        Err(_) => continue,
                    }
                }
                // The connection broke meanwhile. Nothing has been sent, so the next connection can be used.
                Err(TryAcquireError::Closed) => continue,
            }
            let credit = Credit { connection, waits };
            let Some(begun) = credit.connection.calls.begin(wait) else { continue };
            if begun.arm {
                credit.connection.rearm.notify_one();
            }
            let told_max = self.inner.shared.options.told_max;
            let left = wait.deadline.saturating_duration_since(now()).min(told_max).as_millis();
            let header = Header {
                version: PROTOCOL_VERSION,
                flags: if waits { Flags::WAITS } else { Flags::REQUEST },
                id: begun.id,
                deadline_ms: u32::try_from(left).unwrap_or(u32::MAX).max(1),
                ..header
            };
            let end = credit.connection.outbox.push(&header, meta, payload);
            credit.connection.calls.pushed(begun.id, end);
            return InFlight { credit, id: begun.id, taken: false }.await;
        }
    }

    /// The connection, or the reason why there is none. `None` while the caller has to wait for an attempt to
    /// connect.
    fn connection(&self) -> Option<Result<Arc<ChannelConnection>, RpcError>> {
        let shared = &self.inner.shared;
        let outcome = match &*shared.standing.borrow() {
            ChannelState::Up(connection) => return Some(Ok(connection.clone())),
            ChannelState::Connecting => return None,
            ChannelState::Down(error) => Some(Err(error.clone())),
            ChannelState::Idle => None,
        };
        shared.wanted.store(true, Ordering::Relaxed);
        if outcome.is_none() {
            shared.wake.notify_one();
        }
        outcome
    }

    async fn connected(&self) -> Result<Arc<ChannelConnection>, RpcError> {
        let mut standing = self.inner.shared.standing.subscribe();
        loop {
            standing.borrow_and_update();
            if let Some(outcome) = self.connection() {
                return outcome;
            }
            if standing.changed().await.is_err() {
                return Err(RpcError::Stopping);
            }
        }
    }

    /// Awaits a step that precedes the sending of a request. On a timeout, the request has had no effect. A
    /// patient call waits for its turn on `connection` as long as bytes move there.
    async fn in_time<F: Future>(
        &self,
        wait: &mut CallWait,
        connection: Option<&ChannelConnection>,
        step: F,
    ) -> Result<F::Output, RpcError> {
        let mut step = std::pin::pin!(step);
        loop {
            let done = timeout_at(wait.deadline, &mut step).await.ok();
            let moves =
                |patience: &Duration| done.is_some() || connection.is_some_and(|c| c.is_working(*patience));
            let patience = wait.patience.filter(moves);
            if let Some(patience) = patience {
                wait.deadline = now() + patience;
            }
            if let Some(done) = done {
                return Ok(done);
            }
            if patience.is_none() {
                break;
            }
        }
        let peer = self.address().clone();
        let after = wait.started.elapsed();
        Err(if self.inner.shared.is_looking_up.load(Ordering::Relaxed) {
            let reason = format!("DNS has not resolved its name within {after:.1?}; check /etc/resolv.conf");
            RpcError::Unreachable { peer, reason }
        } else {
            RpcError::TimedOut { peer, after, applied: Applied::No }
        })
    }

    /// The address of the peer.
    #[must_use]
    pub fn address(&self) -> &NodeAddress {
        &self.inner.shared.address
    }

    /// From now on the channel connects only to peers of `cluster`, even if it met another cluster first.
    pub fn set_cluster(&self, cluster: ClusterId) {
        self.inner.shared.hello.lock().cluster = Some(cluster);
    }

    /// The cluster that the peer named in its latest hello.
    #[must_use]
    pub fn peer_cluster(&self) -> Option<ClusterId> {
        self.inner.shared.peer.lock().0
    }

    /// The node id that the peer named in its latest hello.
    #[must_use]
    pub fn peer_node(&self) -> Option<NodeId> {
        self.inner.shared.peer.lock().1
    }

    /// The program that the peer named in its latest hello; `None` before the first.
    #[must_use]
    pub fn peer_program(&self) -> Option<Program> {
        self.inner.shared.peer.lock().2.clone()
    }

    /// How often the channel has connected.
    #[must_use]
    pub fn connection_count(&self) -> u64 {
        self.inner.shared.connection_count.load(Ordering::Relaxed)
    }

    /// True while the channel is connected.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        matches!(*self.inner.shared.standing.borrow(), ChannelState::Up(_))
    }

    /// True while the channel is connected through a Unix socket, so that its peer is on this machine.
    #[must_use]
    pub fn is_local(&self) -> bool {
        matches!(&*self.inner.shared.standing.borrow(), ChannelState::Up(connection) if connection.is_local)
    }

    /// True while the task that keeps up the connection runs. That task and the connection end with the
    /// runtime in which the channel was made.
    #[must_use]
    pub fn is_kept(&self) -> bool {
        !self.inner.connector.is_finished()
    }

    /// Moving average of the time from request to reply; `None` before the first reply. For choosing among
    /// peers.
    #[must_use]
    pub fn latency(&self) -> Option<Duration> {
        match self.inner.shared.latency_nanos.load(Ordering::Relaxed) {
            0 => None,
            nanos => Some(Duration::from_nanos(nanos)),
        }
    }

    /// True if the socket's send buffer is full, but the socket has taken bytes within the last `moment`.
    /// This means that the link is slow: an unanswered request may not have reached the peer yet.
    #[must_use]
    pub fn is_sending(&self, moment: Duration) -> bool {
        match &*self.inner.shared.standing.borrow() {
            ChannelState::Up(connection) => connection.outbox.is_moving(moment),
            _ => false,
        }
    }

    /// True if bytes are on their way to the peer, and its kernel has acknowledged some within the last
    /// `moment`. Unlike [`Channel::is_sending`], this includes the bytes in the socket's buffer.
    #[must_use]
    pub fn is_delivering(&self, moment: Duration) -> bool {
        match &*self.inner.shared.standing.borrow() {
            ChannelState::Up(connection) => connection.is_delivering(moment),
            _ => false,
        }
    }

    /// True if the peer has said within the last `moment` that requests of this channel wait in a queue that
    /// moves.
    #[must_use]
    pub fn is_queued(&self, moment: Duration) -> bool {
        match &*self.inner.shared.standing.borrow() {
            ChannelState::Up(connection) => connection.noticed.lock().is_some_and(|at| at.elapsed() < moment),
            _ => false,
        }
    }

    /// Bytes that the peer has acknowledged, over all connections to it.
    #[must_use]
    pub fn delivered_len(&self) -> u64 {
        self.inner.shared.delivered.load(Ordering::Relaxed)
    }

    /// The round trip that the last connect has shown, but at most a second; zero before the first.
    #[must_use]
    pub fn round_trip(&self) -> Duration {
        *self.inner.shared.round_trip.lock()
    }

    /// Returns two counts of bytes for this connection: those queued, and those that no longer wait for the
    /// socket.
    #[must_use]
    pub fn sending_progress(&self) -> (u64, u64) {
        match &*self.inner.shared.standing.borrow() {
            ChannelState::Up(connection) => connection.outbox.progress(),
            _ => (0, 0),
        }
    }

    /// True if a reply is partly received and bytes arrived within the last `moment`. On a slow link, this is
    /// true most of the time.
    #[must_use]
    pub fn is_receiving(&self, moment: Duration) -> bool {
        match &*self.inner.shared.standing.borrow() {
            ChannelState::Up(connection) => connection.is_receiving(moment),
            _ => false,
        }
    }

    /// Bytes received from the peer, over all connections to it.
    #[must_use]
    pub fn received_len(&self) -> u64 {
        self.inner.shared.received.load(Ordering::Relaxed)
    }

    /// Number of requests that wait for their reply.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        match &*self.inner.shared.standing.borrow() {
            ChannelState::Up(connection) => connection.calls.count(),
            _ => 0,
        }
    }
}

fn until(deadline: Duration) -> CallWait {
    let started = now();
    CallWait { started, deadline: started + deadline, patience: None }
}

/// One place in the window of requests in flight, given back when dropped.
struct Credit {
    connection: Arc<ChannelConnection>,
    waits: bool,
}

impl Drop for Credit {
    fn drop(&mut self) {
        self.connection.window(self.waits).add_permits(1);
    }
}

/// A request that was sent. Dropping it before the answer cancels the request.
struct InFlight {
    credit: Credit,
    id: u64,
    taken: bool,
}

impl Future for InFlight {
    type Output = CallAnswer;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<CallAnswer> {
        let answer = self.credit.connection.calls.poll(self.id, cx);
        self.taken = answer.is_ready();
        answer
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let connection = &self.credit.connection;
        if !self.taken && connection.calls.forget(self.id) {
            connection.cancel(self.id);
        }
    }
}
