//! Serves one connection of a server. After the hellos, it passes requests to the handler, and sends the
//! replies back in any order.
//!
//! Holds: requests in flight are limited for this connection and for the whole server, and those beyond are
//! answered with Busy; a handler that panics fails only its own request; a bad frame ends only its own
//! connection, and the peer is told why if possible; no handler outlives the connection. A request that a
//! rate limit delays holds at most a few KiB meanwhile, and no permit unless its reply has a payload.
//!
//! A handler is first polled in the task that has read its frame, because most requests are answered from
//! memory. If the handler has to wait, it stays in that task, the task of the connection. So when one event
//! answers many requests, one wake-up and one write send all their replies. Handlers for blocks compute
//! checksums of megabytes, so on bulk connections each has its own task. A connection for consensus may
//! move to a runtime of its own after the hellos.

use std::collections::HashMap;
use std::future::Future;
use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::StreamExt;
use futures::future::{AbortHandle, Abortable, Aborted};
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;

use crate::runtime::{Instant, StopSignal, Task, now, sleep_until, spawn, timeout};
use crate::types::{NodeAddress, codec};
use crate::wire::frame::{Decoder, Flags, Frame, FrameError, Header, KIND_HELLO, WAITS_MAX};
use crate::wire::traffic::RequestKind;
use crate::wire::{Class, Greeting, PROTOCOL_VERSION, Role, RpcError};

use super::Reply;
use super::callers::{PeerInfo, Proof};
use super::handler::{Handler, Request};
use super::handshake::{self, Failed, Shown};
use super::handshake_limit::HandshakeSlot;
use super::keys::Key;
use super::link::{Broken, BufferedLink, Side};
use super::losses::{LOSSES, TcpCounts};
use super::meter::{Account, Stopwatch};
use super::outbox::Outbox;
use super::pipe::Pipe;
use super::request_limits::{RequestPermit, Seat};
use super::server_shared::{CountGuard, ServerShared};

/// How long a stopping server waits for the handlers of a connection.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long it may take to send a last error before the connection is closed.
const FAREWELL_TIMEOUT: Duration = Duration::from_millis(500);
/// The connection reads no further request while its unsent replies exceed this many bytes. That is four full
/// blocks, enough to keep the link busy.
const BACKLOG_MAX: usize = 16 << 20;
/// The server answers surplus connections with Busy, but at most this many at a time, because each such
/// refusal takes up to a second and some memory.
const REFUSED_MAX: usize = 64;
/// A longer request never waits in memory for a rate limit. It is handled at once, and its answer waits.
const DELAYED_LEN_MAX: usize = 4 << 10;

/// Tells a client that the server has too many connections. Returns `None` if too many refusals are already
/// under way; this client then only sees its connection end.
pub(super) fn refuse(pipe: Pipe, shared: &Arc<ServerShared>) -> Option<impl Future<Output = ()> + use<>> {
    let place = CountGuard::below(REFUSED_MAX, shared, |s| &s.refused)?;
    let busy = RpcError::Busy { peer: shared.address.clone() };
    Some(turn_away(pipe, busy).map(move |()| drop(place)))
}

#[macros::boxed]
async fn turn_away(pipe: Pipe, error: RpcError) {
    let mut link = BufferedLink::new(pipe, Decoder::new(|_| (0, 0)), BACKLOG_MAX, FAREWELL_TIMEOUT);
    farewell(&mut link, &Outbox::default(), 0, &error).await;
}

/// Serves one accepted connection of a server that has a key. The connection gets a [`Seat`] only after the
/// handshake.
pub(super) async fn guarded<H: Handler>(
    pipe: Pipe,
    remote: SocketAddr,
    key: Key,
    slot: HandshakeSlot,
    shared: Arc<ServerShared>,
    handler: Arc<H>,
    stopping: StopSignal,
) {
    // Dropping the handshake closes the connection.
    let entered = tokio::select! {
        () = stopping.stopped() => return,
        () = slot.displaced() => return,
        entered = timeout(shared.limits.stall_timeout, Box::pin(let_in(pipe, remote, &key, &shared))) => entered,
    };
    let Ok(Some((pipe, shown))) = entered else { return };
    if let Some(seat) = Seat::take(&shared, remote.ip()) {
        Box::pin(connection(pipe, remote, shown, shared, handler, stopping, seat)).await;
    } else if let Some(refusal) = refuse(pipe, &shared) {
        refusal.await;
    }
}

/// Asks the caller for its key. `None`: the caller has left, or was refused and told why.
#[macros::boxed]
async fn let_in(
    mut pipe: Pipe,
    remote: SocketAddr,
    key: &Key,
    shared: &ServerShared,
) -> Option<(Pipe, Option<Shown>)> {
    let log = |error: &str| {
        if let Some(failures) = shared.failures.failed(error) {
            logs::warn!(%remote, local = %shared.address, error, failures, "connection refused");
        }
    };
    match handshake::answer(&mut pipe, key).await {
        Ok(None) if !pipe.is_local && !key.allows_keyless() => {
            log("the caller has no key");
            let text = "this cluster needs a key: name the key file with --key, -o key= or POHMELFS_KEY, or \
                        with `key_file` in the configuration of a server";
            turn_away(pipe, RpcError::bad_key(text.to_owned())).await;
        }
        Ok(shown) => return Some((pipe, shown)),
        Err(Failed::Io(error)) => logs::debug!(%remote, %error, "connection ended during its handshake"),
        Err(failed) => {
            log(&failed.to_string());
            // The result does not matter: the wait only gives the TLS alert time to reach the caller.
            let _ = timeout(FAREWELL_TIMEOUT, pipe.drain()).await;
        }
    }
    None
}

fn proof(pipe: &Pipe, shown: Option<&Shown>, shared: &ServerShared) -> Proof {
    match shown {
        Some(shown) => Proof::Key(shown.info.clone()),
        None if pipe.is_local && shared.limits.key.is_some() => Proof::LocalRoot,
        None => Proof::Keyless,
    }
}

/// Serves one connection that was let in, until it ends.
pub(super) async fn connection<H: Handler>(
    pipe: Pipe,
    remote: SocketAddr,
    shown: Option<Shown>,
    shared: Arc<ServerShared>,
    handler: Arc<H>,
    stopping: StopSignal,
    _seat: Seat,
) {
    let stall = shared.limits.stall_timeout;
    let proof = proof(&pipe, shown.as_ref(), &shared);
    let mut link = BufferedLink::new(pipe, Decoder::new(|_| (Greeting::LEN_MAX, 0)), BACKLOG_MAX, stall);
    let outbox = Arc::new(Outbox::default());
    let welcomed = tokio::select! {
        () = stopping.stopped() => return,
        welcomed = timeout(stall, welcome(&mut link, &outbox, remote, proof, &shared)) => welcomed,
    };
    let (peer, credits) = match welcomed {
        Ok(Ok(welcomed)) => welcomed,
        Ok(Err(None)) => return,
        Ok(Err(Some(error))) => {
            if let Some(failures) = shared.failures.failed(&error) {
                logs::warn!(%remote, local = %shared.address, %error, failures, "connection refused");
            }
            return farewell(&mut link, &outbox, 0, &error).await;
        }
        Err(_) => {
            logs::debug!(%remote, local = %shared.address, "no hello in time");
            return;
        }
    };
    link.decoder().set_limit(shared.limits.frame_limit);
    if shared.limits.payload_verified_by_handler {
        link.decoder().leave_payloads();
    }
    let is_consensus = peer.class == Class::Consensus && peer.role == Role::Meta;
    let home = if is_consensus { handler.consensus_runtime() } else { None };
    let side = Callee {
        handler,
        account: account(&shared, &peer),
        peer: shared.callers.enter(peer),
        outbox,
        running: Arc::default(),
        waiting: FuturesUnordered::new(),
        open: HashMap::new(),
        waits: 0,
        held: Arc::default(),
        shared: shared.clone(),
        credits: credits as usize,
        read_at: None,
        tcp_counts: TcpCounts::default(),
    };
    let Some(home) = home else { return answer_requests(link, side, shown, stopping).await };
    let task = {
        let _entered = home.enter();
        if let Err(error) = link.move_here() {
            logs::debug!(%remote, %error, "another thread goes on watching a socket for consensus");
        }
        spawn("net-consensus", answer_requests(link, side, shown, stopping))
    };
    task.await;
}

/// Serves a connection after its hellos, and closes it.
async fn answer_requests<H: Handler>(
    mut link: BufferedLink,
    mut side: Callee<H>,
    shown: Option<Shown>,
    stopping: StopSignal,
) {
    let outbox = side.outbox.clone();
    // Dropping `run` loses nothing: all state is in the link.
    let broken = tokio::select! {
        outcome = link.run(&outbox, &mut side) => outcome.err(),
        () = stopping.stopped() => None,
        reason = handshake::outlived(shown.as_ref()) => Some(Broken::Outlived(reason)),
    };
    end(link, side, broken).await;
}

/// Closes a connection. `broken` is `None` if the connection ends because the server stops.
async fn end<H: Handler>(mut link: BufferedLink, mut side: Callee<H>, broken: Option<Broken>) {
    let outbox = side.outbox.clone();
    let shared = side.shared.clone();
    let remote = side.peer.remote;
    match broken {
        None => {
            link.stop_reading();
            if timeout(DRAIN_TIMEOUT, link.run(&outbox, &mut side)).await.is_err() {
                let left = side.in_flight();
                logs::info!(%remote, left, "handlers did not finish before the stop");
            }
        }
        Some(Broken::Frame { error, id }) => {
            if let Some(failures) = shared.failures.failed(error) {
                logs::warn!(%remote, local = %shared.address, %error, failures, "bad frame: connection closed");
            }
            let error = bad_frame(remote, error.to_string());
            farewell(&mut link, &outbox, id.unwrap_or(0), &error).await;
        }
        Some(broken) => {
            logs::debug!(%remote, local = %shared.address, reason = %broken, "connection ended");
        }
    }
}

/// Opens the account in which the requests of `peer` are counted, if it is a client. Other servers, and tools
/// that inspect the cluster, get no account.
fn account(shared: &ServerShared, peer: &PeerInfo) -> Option<Arc<Account>> {
    let open = || Arc::new(shared.meter.open(&peer.name, peer.remote.ip(), &peer.program.version));
    (peer.role == Role::Client).then(open)
}

fn bad_frame(remote: SocketAddr, reason: String) -> RpcError {
    RpcError::BadFrame { peer: NodeAddress(remote.to_string()), reason }
}

/// Sends one last error and closes the connection.
#[macros::boxed]
async fn farewell(link: &mut BufferedLink, outbox: &Outbox, id: u64, error: &RpcError) {
    push_error(outbox, KIND_HELLO, id, error);
    match timeout(FAREWELL_TIMEOUT, link.flush(outbox)).await {
        // The error could not be sent. The peer will see that the connection has ended, which is enough.
        Ok(Err(_)) | Err(_) => {}
        Ok(Ok(())) => link.linger(FAREWELL_TIMEOUT).await,
    }
}

/// Exchanges hellos. `None`: the peer left before it had sent a frame.
#[macros::boxed]
async fn welcome(
    link: &mut BufferedLink,
    outbox: &Outbox,
    remote: SocketAddr,
    proof: Proof,
    shared: &ServerShared,
) -> Result<(PeerInfo, u32), Option<RpcError>> {
    let bad = |reason: String| Some(bad_frame(remote, reason));
    let frame = link.read_frame().await.map_err(|broken| match broken {
        Broken::Frame { error, .. } => bad(error.to_string()),
        _ => None,
    })?;
    if frame.header.kind != KIND_HELLO || frame.header.flags != Flags::REQUEST {
        return Err(bad("the first frame is not a hello".into()));
    }
    let greeting = Greeting::decode(&frame.meta).map_err(|e| bad(e.into()))?;
    let ours = shared.hello.lock().clone();
    ours.admit(&greeting.hello)?;
    let granted = match greeting.class {
        Class::Bulk => shared.limits.credits_bulk,
        Class::Consensus | Class::Metadata => shared.limits.credits_small,
    };
    let credits = granted.min(greeting.credits).max(1);
    let answer = Greeting { hello: ours, class: greeting.class, credits }.encode();
    let header = Header::over(PROTOCOL_VERSION, KIND_HELLO, Flags::RESPONSE, 0, &answer, &[])
        .expect("a greeting is shorter than any meta may be");
    outbox.push(&header, answer, Bytes::new());
    let hello = greeting.hello;
    let peer = PeerInfo {
        remote,
        role: hello.role,
        class: greeting.class,
        cluster: hello.cluster,
        node: hello.node,
        name: hello.name,
        program: hello.program,
        proof,
    };
    Ok((peer, credits))
}

fn push_error(outbox: &Outbox, kind: u16, id: u64, error: &RpcError) {
    let meta = codec::encode(error).unwrap_or_else(|e| {
        // Encoding fails only if the error is too long, which takes megabytes of text.
        logs::error!(reason = %e, code = error.code(), "an error was too long to be sent");
        Vec::new()
    });
    let flags = Flags::RESPONSE.and(Flags::ERROR);
    if let Some(header) = Header::over(PROTOCOL_VERSION, kind, flags, id, &meta, &[]) {
        outbox.push(&header, meta, Bytes::new());
    }
}

/// Queues the answer to request `id`.
fn push_answer(outbox: &Outbox, kind: u16, id: u64, answer: Result<Reply, RpcError>) {
    match answer {
        Ok(Reply { meta, payload, payload_crc }) => {
            match Header::knowing(PROTOCOL_VERSION, kind, Flags::RESPONSE, id, &meta, &payload, payload_crc) {
                Some(header) => {
                    outbox.push(&header, meta, payload);
                }
                None => {
                    let reason = format!("a reply of {} + {} bytes is too long", meta.len(), payload.len());
                    logs::error!(kind, reason, "reply cannot be sent");
                    push_error(outbox, kind, id, &RpcError::Internal { reason });
                }
            }
        }
        Err(error) => push_error(outbox, kind, id, &error),
    }
}

/// How a request is counted while it is handled.
enum Admitted {
    Works(RequestPermit),
    Waits(#[expect(dead_code, reason = "counts while it lives")] CountGuard),
    /// It takes a permit only for the time in which its handler runs.
    Delayed,
}

/// A payload that holds the [`RequestPermit`] of its request until the payload is sent. So a client that
/// reads its blocks slowly cannot request an unlimited number of them.
struct PermitPayload {
    payload: Bytes,
    _place: RequestPermit,
}

impl AsRef<[u8]> for PermitPayload {
    fn as_ref(&self) -> &[u8] {
        &self.payload
    }
}

fn hold(answer: Result<Reply, RpcError>, place: Admitted) -> Result<Reply, RpcError> {
    answer.map(|reply| match place {
        Admitted::Works(place) if !reply.payload.is_empty() => Reply {
            payload: Bytes::from_owner(PermitPayload { payload: reply.payload, _place: place }),
            ..reply
        },
        _ => reply,
    })
}

/// Handlers in tasks of their own, by request id.
#[derive(Default)]
struct Running {
    tasks: Mutex<HashMap<u64, Task<()>>>,
}

impl Running {
    /// Drops all handlers, each at its next await.
    fn abort_all(&self) {
        // The tasks are taken out first, because a task that ends meanwhile needs the lock.
        let tasks = std::mem::take(&mut *self.tasks.lock());
        drop(tasks);
    }
}

/// The result of a handler; `Err` if it panicked.
type Outcome = Result<Result<Reply, RpcError>, Box<dyn std::any::Any + Send>>;

/// A handler at work.
type Answering = Pin<Box<dyn Future<Output = Outcome> + Send>>;

/// A handler that runs in the task of its connection. Returns the request with the handler's outcome, or with
/// `Aborted` if the request was cancelled.
type Waiting = Pin<Box<dyn Future<Output = (Answered, Result<Outcome, Aborted>)> + Send>>;

/// A request that is being answered.
#[derive(Clone, Copy)]
struct Answered {
    id: u64,
    kind: u16,
    /// False for a one-way request, whose client expects no answer.
    answered: bool,
    /// True if the request waits for an event, such as the release of a lock.
    waits: bool,
}

/// The serving end of a connection.
struct Callee<H> {
    handler: Arc<H>,
    peer: Arc<PeerInfo>,
    account: Option<Arc<Account>>,
    outbox: Arc<Outbox>,
    /// Handlers in tasks of their own.
    running: Arc<Running>,
    /// Handlers in the task of the connection. The map `open` holds the handles that cancel them, by request
    /// id.
    waiting: FuturesUnordered<Waiting>,
    open: HashMap<u64, AbortHandle>,
    /// How many of the handlers in `waiting` wait for an event, such as the release of a lock.
    waits: usize,
    /// Number of request permits held by this connection's requests, and by replies that have not been sent
    /// yet.
    held: Arc<AtomicUsize>,
    shared: Arc<ServerShared>,
    credits: usize,
    /// When the frames of this batch were read: the clock is read once for all of them.
    read_at: Option<Instant>,
    /// What the kernel had counted at the last tick.
    tcp_counts: TcpCounts,
}

/// The handlers end with the connection, however it ends.
impl<H> Drop for Callee<H> {
    fn drop(&mut self) {
        self.running.abort_all();
    }
}

impl<H: Handler> Side for Callee<H> {
    fn frame(&mut self, frame: Frame) -> Result<(), FrameError> {
        let Frame { header, meta, payload } = frame;
        if header.version != PROTOCOL_VERSION {
            return Err(FrameError::OutOfPlace("another protocol version than agreed"));
        }
        if header.flags.has(Flags::CANCEL) {
            // Dropped outside the lock, because a task that ends takes the lock too.
            let cancelled = self.running.tasks.lock().remove(&header.id);
            drop(cancelled);
            if let Some(handler) = self.open.remove(&header.id) {
                handler.abort();
            }
            self.outbox.withdraw(header.id);
            return Ok(());
        }
        if header.flags.has(Flags::RESPONSE) {
            return Err(FrameError::OutOfPlace("a reply from a client"));
        }
        if header.kind == KIND_HELLO {
            return Err(FrameError::OutOfPlace("a second hello"));
        }
        let read_at = *self.read_at.get_or_insert_with(now);
        let deadline = read_at + Duration::from_millis(header.deadline_ms.into());
        self.start(header, Request { kind: header.kind, meta, payload, deadline })
    }

    fn tick(&mut self, pipe: &Pipe) {
        if let Some(stream) = pipe.tcp() {
            LOSSES.look(stream, &mut self.tcp_counts, now());
        }
    }

    fn batch_end(&mut self) {
        self.read_at = None;
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut pushed = Poll::Pending;
        // Produce no new replies for a client that reads none. Its handlers continue when the queued replies
        // are sent.
        while self.outbox.byte_count() <= BACKLOG_MAX
            && let Poll::Ready(Some((request, outcome))) = self.waiting.poll_next_unpin(cx)
        {
            let Answered { id, kind, answered, waits } = request;
            self.open.remove(&id);
            self.waits -= usize::from(waits);
            if let Ok(outcome) = outcome
                && answered
            {
                push_answer(&self.outbox, kind, id, survive(outcome, kind));
                pushed = Poll::Ready(());
            }
        }
        pushed
    }

    fn expects_more(&self) -> bool {
        self.in_flight() > 1
    }

    fn is_done(&self) -> bool {
        self.in_flight() == 0
    }
}

impl<H: Handler> Callee<H> {
    /// Number of handlers that have not ended.
    fn in_flight(&self) -> usize {
        self.waiting.len() + self.running.tasks.lock().len()
    }

    /// Counts a request against the limits, or refuses it. Also returns its turn, if it has to wait.
    fn admit(&self, request: &Request, waits: bool) -> Result<(Admitted, Option<Instant>), RpcError> {
        let limits = &self.shared.limits;
        let busy = || RpcError::Busy { peer: self.shared.address.clone() };
        if waits {
            let is_below = self.waits < WAITS_MAX as usize;
            let place =
                is_below.then(|| CountGuard::below(limits.waits_max, &self.shared, |s| &s.waits)).flatten();
            return place.map(|place| (Admitted::Waits(place), None)).ok_or_else(busy);
        }
        if self.held.load(Ordering::Relaxed) >= self.credits {
            return Err(busy());
        }
        let wait = self.wait_of_address(request)?;
        if wait.is_zero() {
            let is_consensus = self.peer.class == Class::Consensus;
            let len = self.handler.held_len(request);
            let place = RequestPermit::take(&self.shared, &self.held, len, is_consensus);
            return place.map(|place| (Admitted::Works(place), None)).ok_or_else(busy);
        }
        if self.in_flight() >= self.credits + self.waits {
            return Err(busy());
        }
        Ok((Admitted::Delayed, Some(now() + wait)))
    }

    /// Counts a request against the rate of its caller's address, and returns how long it has to wait.
    fn wait_of_address(&self, request: &Request) -> Result<Duration, RpcError> {
        let rate_max = self.shared.limits.rate_max;
        let is_bounded = rate_max > 0 && matches!(self.peer.role, Role::Client | Role::Tool);
        if !is_bounded || self.handler.is_urgent(request) {
            return Ok(Duration::ZERO);
        }
        let address = self.peer.remote.ip();
        let at = now();
        let patience = request.deadline.saturating_duration_since(at);
        self.shared.origins.wait(address, rate_max, at, patience).ok_or_else(|| RpcError::TooMany {
            peer: self.shared.address.clone(),
            reason: format!("the clients of {address} ask for more than {rate_max} requests a second"),
        })
    }

    /// Answers a request that has its place.
    fn answer_now(&self, request: Request, waits: bool) -> Answering {
        let stopwatch = self.stopwatch(&request, waits);
        let handler = self.handler.clone();
        let peer = self.peer.clone();
        answering(async move {
            let received = handler.brought_len(&request);
            let answer = handler.handle(&peer, request).await;
            stop(stopwatch, answer.as_ref().ok().map(|reply| received + reply.payload.len()));
            answer
        })
    }

    /// Answers a request at its `turn`. The stopwatch leaves the delay out, because that says nothing about
    /// the server.
    fn answer_later(&self, mut request: Request, turn: Instant) -> Answering {
        let is_long = request.meta.len() + request.payload.len() > DELAYED_LEN_MAX;
        if !is_long {
            // Without a copy, the request would keep the whole buffer into which it was read.
            request.meta = Bytes::copy_from_slice(&request.meta);
            request.payload = Bytes::copy_from_slice(&request.payload);
        }
        let handler = self.handler.clone();
        let peer = self.peer.clone();
        let account = self.account.clone();
        let shared = self.shared.clone();
        let held = self.held.clone();
        answering(async move {
            if !is_long {
                sleep_until(turn).await;
            }
            let Some(place) = RequestPermit::take(&shared, &held, handler.held_len(&request), false) else {
                return Err(RpcError::Busy { peer: shared.address.clone() });
            };
            let kind = RequestKind::of(request.kind, &request.meta);
            let stopwatch = account.zip(kind).map(|(account, kind)| account.time(kind, now()));
            let received = handler.brought_len(&request);
            let answer = handler.handle(&peer, request).await;
            stop(stopwatch, answer.as_ref().ok().map(|reply| received + reply.payload.len()));
            let answer = hold(answer, Admitted::Works(place));
            if is_long {
                sleep_until(turn).await;
            }
            answer
        })
    }

    /// The stopwatch of a request; `None` if the request is not counted. Requests that wait for a lock or a
    /// recall are not counted, because their duration says nothing about the server.
    fn stopwatch(&self, request: &Request, waits: bool) -> Option<Stopwatch> {
        let account = self.account.as_ref()?;
        if waits {
            return None;
        }
        Some(account.time(RequestKind::of(request.kind, &request.meta)?, self.read_at?))
    }

    fn start(&mut self, header: Header, request: Request) -> Result<(), FrameError> {
        let id = header.id;
        let kind = header.kind;
        let answered = !header.flags.has(Flags::ONE_WAY);
        if self.open.contains_key(&id) || self.running.tasks.lock().contains_key(&id) {
            return Err(FrameError::OutOfPlace("its request id is already in use"));
        }
        let waits = header.flags.has(Flags::WAITS);
        if waits && self.peer.class == Class::Bulk {
            return Err(FrameError::Flags(header.flags.0));
        }
        let (place, turn) = match self.admit(&request, waits) {
            Ok(admitted) => admitted,
            Err(error) => {
                stop(self.stopwatch(&request, waits), None);
                if answered {
                    push_error(&self.outbox, kind, id, &error);
                }
                return Ok(());
            }
        };
        let mut answer = match turn {
            None => self.answer_now(request, waits),
            Some(turn) => self.answer_later(request, turn),
        };
        // A no-op waker is enough here: a handler that has to wait is polled again soon, with a real waker.
        if let Poll::Ready(outcome) = answer.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            if answered {
                push_answer(&self.outbox, kind, id, hold(survive(outcome, kind), place));
            }
            return Ok(());
        }
        if self.peer.class != Class::Bulk {
            let (cancel, cancelled) = AbortHandle::new_pair();
            self.open.insert(id, cancel);
            self.waits += usize::from(waits);
            self.waiting.push(Box::pin(async move {
                let outcome = Abortable::new(answer, cancelled).await;
                drop(place);
                (Answered { id, kind, answered, waits }, outcome)
            }));
            return Ok(());
        }
        let running = self.running.clone();
        let outbox = self.outbox.clone();
        // The new task may end before this function does, and then looks for itself in the map. So hold the
        // lock until the task is in the map.
        let mut tasks = self.running.tasks.lock();
        let task = spawn("net-handler", async move {
            let outcome = super::progress::scope(outbox.clone(), answer).await;
            // A request that is no longer in the map was cancelled.
            let Some(this) = running.tasks.lock().remove(&id) else { return };
            this.detach();
            if answered {
                push_answer(&outbox, kind, id, hold(survive(outcome, kind), place));
            }
        });
        tasks.insert(id, task);
        Ok(())
    }
}

/// `AssertUnwindSafe` is justified because handlers keep shared state behind their own locks. If a handler
/// panics, `survive` logs the panic.
fn answering(answer: impl Future<Output = Result<Reply, RpcError>> + Send + 'static) -> Answering {
    Box::pin(AssertUnwindSafe(answer).catch_unwind())
}

fn stop(stopwatch: Option<Stopwatch>, moved: Option<usize>) {
    if let Some(stopwatch) = stopwatch {
        stopwatch.stop(moved);
    }
}

fn survive(outcome: Outcome, kind: u16) -> Result<Reply, RpcError> {
    outcome.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<&str>().copied().map(str::to_owned);
        let text = text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_default();
        logs::error!(kind, panic = text, "handler panicked");
        Err(RpcError::Internal { reason: "the handler of the request panicked".into() })
    })
}
