//! The task that maintains the connection of a channel. It connects, exchanges hellos, drives the connection,
//! and reconnects when the connection breaks.
//!
//! ```text
//!            a call               hello answered                 it breaks
//!    Idle ----------> Connecting ----------------> Up(connection) ---------> Connecting
//!      ^                  | it fails                   ^
//!      |   nobody called  v                            | an attempt succeeds
//!      +---------------- Down(error): calls fail at once, attempts go on while calls come
//! ```
//!
//! Holds: while the peer is known to be unreachable, calls fail at once instead of waiting; when a connection
//! breaks, all its calls fail at once.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, watch};

use crate::runtime::{Instant, now, random_below, sleep, sleep_until, timeout};
use crate::types::{ClusterId, NodeAddress, NodeId, codec};
use crate::wire::frame::{Decoder, Flags, Frame, FrameError, Header, KIND_HELLO, WAITS_MAX, widest};
use crate::wire::{Applied, Class, Greeting, Hello, PROTOCOL_VERSION, Program, Role, RpcError};

use super::calls::{Answer, Calls};
use super::handshake::{self, Failed, Shown};
use super::link::{Broken, Link, Outbox, Side};
use super::pipe::Pipe;
use super::{ChannelOptions, Reply, socket};

/// A connection counts as broken if one side stops in the middle of a frame for this long. The time is longer
/// than any pause of a working network, and too short for an operator to see it as a hang.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Wait after the first failed attempt to connect. It doubles after each further one, up to
/// [`ChannelOptions::backoff_max`].
const BACKOFF_MIN: Duration = Duration::from_millis(10);
/// Shortest time between two sweeps for expired calls. Deadlines are seconds long, so callers do not notice
/// if a call expires a few milliseconds late.
const SWEEP_GAP: Duration = Duration::from_millis(5);

/// State of a channel.
#[derive(Clone, Debug)]
pub(super) enum Standing {
    /// Not connected, and no attempt is under way. The next call starts one.
    Idle,
    /// An attempt to connect is running; calls wait for it.
    Connecting,
    /// Connected.
    Up(Arc<Connection>),
    /// The peer is known to be unreachable; calls fail with this error.
    Down(RpcError),
}

/// What a channel and its task share.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) address: NodeAddress,
    pub(super) class: Class,
    pub(super) options: ChannelOptions,
    pub(super) hello: Mutex<Hello>,
    pub(super) standing: watch::Sender<Standing>,
    pub(super) wanted: AtomicBool,
    pub(super) wake: Notify,
    /// Number of failed attempts to connect. If the peer's name has several addresses, each attempt begins
    /// with the next address.
    pub(super) turn: AtomicUsize,
    pub(super) connection_count: AtomicU64,
    pub(super) peer: Mutex<(Option<ClusterId>, Option<NodeId>, Option<Program>)>,
    /// Moving average of the time from request to reply, in nanoseconds; 0 before the first reply.
    pub(super) latency_nanos: AtomicU64,
    /// Bytes received from the peer, over all connections.
    pub(super) received: AtomicU64,
}

/// An established connection, as callers see it.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) outbox: Outbox,
    pub(super) calls: Calls,
    credits: Semaphore,
    /// Separate credits for the requests that the peer answers only after some event.
    waits: Semaphore,
    pub(super) rearm: Notify,
    pub(super) version: u16,
    /// True for a Unix socket.
    pub(super) is_local: bool,
    /// When the last bytes arrived.
    heard: Mutex<Instant>,
    /// True if the last bytes received belong to an incomplete reply.
    is_amid: AtomicBool,
}

impl Connection {
    /// The window of requests in flight from which a request takes its credit.
    pub(super) fn window(&self, waits: bool) -> &Semaphore {
        if waits { &self.waits } else { &self.credits }
    }

    /// True if a reply is partly received and bytes arrived within the last `moment`.
    pub(super) fn is_receiving(&self, moment: Duration) -> bool {
        self.is_amid.load(Ordering::Relaxed) && self.heard.lock().elapsed() < moment
    }

    /// Tells the peer that the answer to `id` is no longer wanted.
    pub(super) fn push_cancel(&self, id: u64) {
        let flags = Flags::CANCEL.and(Flags::ONE_WAY);
        if let Some(header) = Header::over(self.version, 0, flags, id, &[], &[]) {
            self.outbox.push(&header, Bytes::new(), Bytes::new());
        }
    }
}

/// Runs as long as the channel exists.
pub(super) async fn run(shared: Arc<Shared>) {
    let mut backoff = BACKOFF_MIN;
    loop {
        if matches!(*shared.standing.borrow(), Standing::Idle) {
            // No wake-up is lost: if a call has already notified `wake`, this wait returns at once.
            shared.wake.notified().await;
            shared.standing.send_if_modified(|standing| {
                let idle = matches!(standing, Standing::Idle);
                if idle {
                    *standing = Standing::Connecting;
                }
                idle
            });
        }
        match attempt(&shared).await {
            Ok((mut link, connection, shown)) => {
                let since = now();
                match shared.options.failures.ended() {
                    Some((failures, lasted)) => {
                        logs::info!(peer = %shared.address, class = ?shared.class, failures, ?lasted, "connected again");
                    }
                    None => logs::debug!(peer = %shared.address, class = ?shared.class, "connected"),
                }
                shared.connection_count.fetch_add(1, Ordering::Relaxed);
                shared.standing.send_replace(Standing::Up(connection.clone()));
                let broken = drive(&shared, &mut link, &connection, shown.as_ref()).await;
                // Change the state before failing the calls, so that a woken caller does not find the broken
                // connection.
                shared.standing.send_replace(Standing::Connecting);
                connection.credits.close();
                connection.waits.close();
                connection
                    .calls
                    .close(&RpcError::Disconnected { peer: shared.address.clone(), applied: Applied::Maybe });
                if let Some(failures) = shared.options.failures.failed(&broken) {
                    logs::info!(peer = %shared.address, class = ?shared.class, reason = %broken, failures, "connection broke");
                }
                // A peer that accepts connections and breaks them at once must not be called in a tight loop.
                if now() - since > shared.options.backoff_max {
                    backoff = BACKOFF_MIN;
                } else {
                    pause(&shared, &mut backoff).await;
                }
            }
            Err(error) => {
                shared.turn.fetch_add(1, Ordering::Relaxed);
                if let Some(failures) = shared.options.failures.failed(&error) {
                    logs::info!(peer = %shared.address, class = ?shared.class, %error, failures, "cannot connect");
                }
                shared.wanted.store(false, Ordering::Relaxed);
                shared.standing.send_replace(Standing::Down(error));
                pause(&shared, &mut backoff).await;
                // A consensus channel keeps trying even without calls: raft has few peers, and needs each as
                // soon as it is back.
                if !shared.wanted.swap(false, Ordering::Relaxed) && shared.class != Class::Consensus {
                    shared.standing.send_replace(Standing::Idle);
                }
            }
        }
    }
}

async fn pause(shared: &Shared, backoff: &mut Duration) {
    // Half of the pause is fixed and half is random, so that the clients of a dead server do not all return
    // at once.
    let half = backoff.as_nanos() / 2;
    let jitter = random_below(u64::try_from(half).unwrap_or(u64::MAX));
    sleep(*backoff / 2 + Duration::from_nanos(jitter)).await;
    *backoff = (*backoff * 2).min(shared.options.backoff_max);
}

async fn attempt(shared: &Shared) -> Result<(Link, Arc<Connection>, Option<Shown>), RpcError> {
    let bound = shared.options.connect_timeout;
    let late = |_| RpcError::Unreachable {
        peer: shared.address.clone(),
        reason: format!("could not connect and exchange hellos within {bound:?}"),
    };
    let began = now();
    let (pipe, shown) = timeout(bound, open(shared)).await.map_err(late)??;
    // After a TLS handshake, the hellos get the full timeout again: the handshake has cost extra round trips,
    // and has shown that the peer is alive.
    let left = if shown.is_some() { bound } else { bound.saturating_sub(began.elapsed()) };
    let (link, connection) = timeout(left, greet(shared, pipe)).await.map_err(late)??;
    Ok((link, connection, shown))
}

/// Connects, and shows the key if the channel has one.
async fn open(shared: &Shared) -> Result<(Pipe, Option<Shown>), RpcError> {
    let mut pipe = connect(shared).await?;
    let Some(key) = &shared.options.key else { return Ok((pipe, None)) };
    match Box::pin(handshake::call(&mut pipe, key)).await {
        Ok(shown) => Ok((pipe, Some(shown))),
        Err(Failed::Keyless) if key.allows_keyless() => Ok((connect(shared).await?, None)),
        Err(failed) => Err(failed.of_call(&shared.address)),
    }
}

async fn connect(shared: &Shared) -> Result<Pipe, RpcError> {
    let turn = shared.turn.load(Ordering::Relaxed);
    let stream = socket::connect(&shared.address, turn, shared.options.silence_timeout).await;
    stream
        .map(Pipe::new)
        .map_err(|e| RpcError::Unreachable { peer: shared.address.clone(), reason: e.to_string() })
}

/// Exchanges hellos.
async fn greet(shared: &Shared, pipe: Pipe) -> Result<(Link, Arc<Connection>), RpcError> {
    let peer = || shared.address.clone();
    let unreachable = |e: std::io::Error| RpcError::Unreachable { peer: peer(), reason: e.to_string() };
    let bad = |reason: String| RpcError::BadFrame { peer: peer(), reason };
    let decoder = Decoder::new(|_| (Greeting::LEN_MAX, 0));
    let is_local = pipe.is_local;
    let mut link = Link::new(pipe, decoder, usize::MAX, STALL_TIMEOUT, 0);
    let outbox = Outbox::default();
    let hello = shared.hello.lock().clone();
    let greeting = Greeting { hello, class: shared.class, credits: shared.options.in_flight_max }.encode();
    let header = Header::over(PROTOCOL_VERSION, KIND_HELLO, Flags::REQUEST, 0, &greeting, &[])
        .expect("a greeting is shorter than any meta may be");
    outbox.push(&header, greeting, Bytes::new());
    link.flush(&outbox).await.map_err(unreachable)?;
    let stranger = |found: &str| RpcError::wrong_service(&peer(), found);
    let frame = link.read_frame().await.map_err(|broken| match broken {
        Broken::Frame { error: FrameError::Http, .. } => stranger("an HTTP server"),
        Broken::Frame { error, .. } => bad(error.to_string()),
        other => RpcError::Unreachable { peer: peer(), reason: other.to_string() },
    })?;
    if frame.header.flags.has(Flags::ERROR) {
        return Err(codec::decode::<RpcError>(&frame.meta).unwrap_or_else(|e| bad(e.to_string())));
    }
    if frame.header.kind != KIND_HELLO || !frame.header.flags.has(Flags::RESPONSE) {
        return Err(bad("the first frame is not a hello".into()));
    }
    let answer = Greeting::decode(&frame.meta).map_err(|e| bad(e.into()))?;
    let version = admit(shared, &answer.hello)?;
    link.decoder().set_limit(widest);
    let credits = answer.credits.clamp(1, shared.options.in_flight_max.max(1));
    let connection = Connection {
        outbox,
        calls: Calls::default(),
        credits: Semaphore::new(credits as usize),
        waits: Semaphore::new(WAITS_MAX as usize),
        rearm: Notify::new(),
        version,
        is_local,
        heard: Mutex::new(now()),
        is_amid: AtomicBool::new(false),
    };
    Ok((link, Arc::new(connection)))
}

/// Checks the server's hello, by the same rules with which the server has checked our hello. Records the
/// server's identity. Returns the agreed protocol version.
fn admit(shared: &Shared, server: &Hello) -> Result<u16, RpcError> {
    let mut hello = shared.hello.lock();
    let version = server.admit(&hello)?;
    if let (Some(expected), Some(found)) = (shared.options.node, server.node)
        && expected != found
    {
        return Err(RpcError::WrongNode { expected, found });
    }
    // Refuse a data server where a metadata server is expected. Otherwise the first request would break the
    // connection with an error about frames.
    if shared.class == Class::Metadata && server.role == Role::Data {
        return Err(RpcError::wrong_service(&shared.address, "a data server"));
    }
    // A client that knows no cluster yet stays with the cluster of the first server that it connects to.
    hello.cluster = hello.cluster.or(server.cluster);
    *shared.peer.lock() = (server.cluster, server.node, Some(server.program.clone()));
    Ok(version)
}

async fn drive(shared: &Shared, link: &mut Link, connection: &Connection, shown: Option<&Shown>) -> Broken {
    let mut side = Caller { connection, shared, answers: Vec::new(), wakers: Vec::new() };
    // Dropping a branch loses nothing: the connection ends with this function.
    tokio::select! {
        biased;
        outcome = link.run(&connection.outbox, &mut side) => outcome.err().unwrap_or(Broken::Closed),
        broken = sweep(shared, connection) => broken,
        reason = handshake::outlived(shown) => Broken::Outlived(reason),
    }
}

/// Fails the calls whose deadline has passed. Returns only when the peer hangs: a call has expired after
/// waiting at least `silence_timeout`, and the peer has been silent for that long.
async fn sweep(shared: &Shared, connection: &Connection) -> Broken {
    let silence = shared.options.silence_timeout;
    let mut wakers = Vec::new();
    loop {
        // No wake-up is lost: if a call has already notified `rearm`, the wait returns at once. Dropping the
        // sleep loses nothing either.
        match connection.calls.armed() {
            None => connection.rearm.notified().await,
            Some(at) => tokio::select! {
                () = connection.rearm.notified() => continue,
                () = sleep_until(at) => {}
            },
        }
        let at = now();
        let (expired, _) = connection.calls.sweep(at);
        let longest = expired.iter().map(|call| at - call.started).max();
        let mut answers: Vec<(u64, Answer)> = expired
            .into_iter()
            .map(|call| {
                connection.push_cancel(call.id);
                let after = at - call.started;
                let peer = shared.address.clone();
                (call.id, Err(RpcError::TimedOut { peer, after, applied: Applied::Maybe }))
            })
            .collect();
        let any = !answers.is_empty();
        connection.calls.answer(&mut answers, &mut wakers);
        // A call has timed out, and the peer has sent nothing for at least `silence`. So the peer hangs.
        // Break the connection, so that the waiting calls fail now. New calls get a fresh connection, or fail
        // at once.
        if longest.is_some_and(|longest| longest >= silence) && at - *connection.heard.lock() >= silence {
            return Broken::Stalled(silence);
        }
        if any {
            // The pause lets calls with nearly the same deadline expire in one sweep.
            sleep(SWEEP_GAP).await;
        }
    }
}

/// The calling side of a connection.
struct Caller<'a> {
    connection: &'a Connection,
    shared: &'a Shared,
    answers: Vec<(u64, Answer)>,
    wakers: Vec<Waker>,
}

impl Side for Caller<'_> {
    fn frame(&mut self, frame: Frame) -> Result<(), FrameError> {
        let Frame { header, meta, payload } = frame;
        if !header.flags.has(Flags::RESPONSE) {
            return Err(FrameError::OutOfPlace("a server sends replies only"));
        }
        if header.version != self.connection.version {
            return Err(FrameError::OutOfPlace("another protocol version than agreed"));
        }
        let answer = if header.flags.has(Flags::ERROR) {
            Err(codec::decode::<RpcError>(&meta).unwrap_or_else(|e| RpcError::BadFrame {
                peer: self.shared.address.clone(),
                reason: format!("an error that cannot be decoded: {e}"),
            }))
        } else {
            Ok(Reply { meta, payload, payload_crc: Some(header.payload_crc) })
        };
        if header.id == 0 {
            if let Err(error) = answer {
                logs::warn!(peer = %self.shared.address, %error, "the peer is closing the connection");
            }
            return Ok(());
        }
        self.answers.push((header.id, answer));
        Ok(())
    }

    fn batch_end(&mut self) {
        let at = now();
        *self.connection.heard.lock() = at;
        if let Some(started) = self.connection.calls.answer(&mut self.answers, &mut self.wakers) {
            let nanos = u64::try_from((at - started).as_nanos()).unwrap_or(u64::MAX).max(1);
            let old = self.shared.latency_nanos.load(Ordering::Relaxed);
            let new = if old == 0 { nanos } else { old - old / 8 + nanos / 8 };
            self.shared.latency_nanos.store(new.max(1), Ordering::Relaxed);
        }
    }

    fn received(&mut self, len: usize, is_amid: bool) {
        self.shared.received.fetch_add(len as u64, Ordering::Relaxed);
        self.connection.is_amid.store(is_amid, Ordering::Relaxed);
    }

    fn expects_more(&self) -> bool {
        self.connection.calls.count() > 1
    }
}
