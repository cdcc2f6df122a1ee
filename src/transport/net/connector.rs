//! The task that maintains the connection of a channel. It connects (`attempt`), drives the connection, and
//! reconnects when the connection breaks.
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
use std::sync::atomic::Ordering;
use std::task::Waker;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};

use crate::runtime::{Backoff, now, sleep, sleep_until, timeout};
use crate::types::codec;
use crate::wire::frame::{Flags, Frame, FrameError, KIND_PROGRESS};
use crate::wire::{Applied, Class, PROTOCOL_VERSION, Role, RpcError};

use super::Reply;
use super::attempt::{ConnectAttempt, Established};
use super::calls::{CallAnswer, Moved};
use super::connection::{ChannelConnection, ChannelShared, ChannelState};
use super::handshake::{self, Shown};
use super::link::{Broken, BufferedLink, Side};
use super::losses::{LOSSES, TcpCounts};
use super::pipe::Pipe;

/// How long an attempt to connect goes on after it was reported as late.
const LATE_MAX: Duration = Duration::from_secs(8);
/// When a connection was given up for silence although its peer was there, the next one allows twice the
/// silence, up to this many times [`super::ChannelOptions::silence_timeout`].
const SILENCES_MAX: u32 = 4;
/// Wait after the first failed attempt to connect. It doubles after each further one, up to
/// [`super::ChannelOptions::backoff_max`].
const BACKOFF_MIN: Duration = Duration::from_millis(10);
/// Shortest time between two sweeps for expired calls. Deadlines are seconds long, so callers do not notice
/// if a call expires a few milliseconds late.
const SWEEP_GAP: Duration = Duration::from_millis(5);

/// Runs as long as the channel exists.
pub(super) async fn run(shared: Arc<ChannelShared>) {
    let silences =
        Backoff::new(shared.options.silence_timeout, shared.options.silence_timeout * SILENCES_MAX);
    let mut backoff = BACKOFF_MIN;
    let mut silence = silences.min;
    loop {
        let Established { mut link, connection, shown } =
            establish(&shared, &mut backoff, &mut silence).await;
        let since = now();
        match shared.options.failures.ended() {
            Some((failures, lasted)) => {
                logs::info!(peer = %shared.address, class = ?shared.class, failures, ?lasted, "connected again");
            }
            None => logs::debug!(peer = %shared.address, class = ?shared.class, "connected"),
        }
        shared.connection_count.fetch_add(1, Ordering::Relaxed);
        shared.standing.send_replace(ChannelState::Up(connection.clone()));
        let broken = drive(&shared, &mut link, &connection, shown.as_ref(), silence).await;
        // Change the state before failing the calls, so that a woken caller does not find the broken
        // connection.
        shared.standing.send_replace(ChannelState::Connecting);
        connection.credits.close();
        connection.waits.close();
        connection
            .calls
            .close(&RpcError::Disconnected { peer: shared.address.clone(), applied: Applied::Maybe });
        if let Some(failures) = shared.options.failures.failed(&broken) {
            logs::info!(peer = %shared.address, class = ?shared.class, reason = %broken, failures, "connection broke");
        }
        if broken.is_silence() {
            link.discard();
            silence = silences.after(silence);
        } else {
            silence = silences.min;
        }
        drop(link);
        // A peer that accepts connections and breaks them at once must not be called in a tight loop.
        if now() - since > shared.options.backoff_max {
            backoff = BACKOFF_MIN;
        } else {
            pause(&shared, &mut backoff).await;
        }
    }
}

/// Makes attempts until one succeeds. A late attempt counts as failed, so that calls need not wait and a peer
/// that comes back is soon found by a new one. But it goes on, because on a slow link every attempt is late.
async fn establish(
    shared: &Arc<ChannelShared>,
    backoff: &mut Duration,
    silence: &mut Duration,
) -> Established {
    let mut late = LateAttempts::new();
    let mut failures = 0;
    loop {
        let is_idle = matches!(*shared.standing.borrow(), ChannelState::Idle);
        if is_idle {
            // No wake-up is lost: if a call has already notified `wake`, this wait returns at once.
            if let Err(established) = beside(&mut late, shared.wake.notified()).await {
                return *established;
            }
        }
        let mut attempt = ConnectAttempt::new(shared, failures, *silence);
        if is_idle {
            shared.standing.send_replace(ChannelState::Connecting);
        }
        let error = match beside(&mut late, attempt.in_time()).await {
            Ok(Some(Ok(established))) => return established,
            Err(established) => {
                shared.is_looking_up.store(false, Ordering::Relaxed);
                return *established;
            }
            Ok(Some(Err(error))) => error,
            Ok(None) => {
                late.push(async move { timeout(LATE_MAX, attempt.outcome).await.ok()?.ok() }.boxed());
                let reason = format!(
                    "could not connect and exchange hellos within {:?}",
                    shared.options.connect_timeout
                );
                RpcError::Unreachable { peer: shared.address.clone(), reason }
            }
        };
        // The peer is really gone, so the last connection was not given up in vain.
        failures += 1;
        *silence = shared.options.silence_timeout;
        shared.turn.fetch_add(1, Ordering::Relaxed);
        if let Some(failures) = shared.options.failures.failed(&error) {
            logs::info!(peer = %shared.address, class = ?shared.class, %error, failures, "cannot connect");
        }
        shared.wanted.store(false, Ordering::Relaxed);
        shared.standing.send_replace(ChannelState::Down(error));
        if let Err(established) = beside(&mut late, pause(shared, backoff)).await {
            return *established;
        }
        // A consensus channel keeps trying even without calls: raft has few peers, and needs each as soon as
        // it is back.
        if !shared.wanted.swap(false, Ordering::Relaxed) && shared.class != Class::Consensus {
            shared.standing.send_replace(ChannelState::Idle);
        }
    }
}

type LateAttempts = FuturesUnordered<BoxFuture<'static, Option<Established>>>;

/// Awaits `work`, unless one of the `late` attempts succeeds first.
async fn beside<T>(late: &mut LateAttempts, work: impl Future<Output = T>) -> Result<T, Box<Established>> {
    let mut work = std::pin::pin!(work);
    loop {
        // Dropping a branch loses nothing: both futures outlive the loop.
        tokio::select! {
            biased;
            Some(ended) = late.next() => {
                if let Some(established) = ended {
                    return Err(Box::new(established));
                }
            }
            done = &mut work => return Ok(done),
        }
    }
}

async fn pause(shared: &ChannelShared, backoff: &mut Duration) {
    sleep(Backoff::jitter(*backoff)).await;
    *backoff = Backoff::new(BACKOFF_MIN, shared.options.backoff_max).after(*backoff);
}

async fn drive(
    shared: &ChannelShared,
    link: &mut BufferedLink,
    connection: &ChannelConnection,
    shown: Option<&Shown>,
    silence: Duration,
) -> Broken {
    let mut side = Caller {
        connection,
        shared,
        answers: Vec::new(),
        wakers: Vec::new(),
        delivered: 0,
        reached: 0,
        received: 0,
        tcp_counts: TcpCounts::default(),
    };
    // Dropping a branch loses nothing: the connection ends with this function.
    tokio::select! {
        biased;
        outcome = link.run(&connection.outbox, &mut side) => outcome.err().unwrap_or(Broken::Closed),
        broken = sweep(shared, connection, silence) => broken,
        reason = handshake::outlived(shown) => Broken::Outlived(reason),
    }
}

/// Fails the calls whose deadline has passed. Returns only when the peer hangs: a call has expired whose
/// request has not moved for `silence`, and the peer has been silent for that long.
async fn sweep(shared: &ChannelShared, connection: &ChannelConnection, silence: Duration) -> Broken {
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
        let longest = expired.iter().map(|call| at - call.moved).max();
        let mut answers: Vec<(u64, CallAnswer)> = expired
            .into_iter()
            .map(|call| {
                let applied = connection.cancel(call.id);
                let after = at - call.started;
                let peer = shared.address.clone();
                (call.id, Err(RpcError::TimedOut { peer, after, applied }))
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
    connection: &'a ChannelConnection,
    shared: &'a ChannelShared,
    answers: Vec<(u64, CallAnswer)>,
    wakers: Vec<Waker>,
    /// As of the last look: the bytes that the peer had acknowledged, and the place that it had reached.
    delivered: u64,
    reached: u64,
    /// Bytes received since the last look.
    received: u64,
    tcp_counts: TcpCounts,
}

impl Side for Caller<'_> {
    fn frame(&mut self, frame: Frame) -> Result<(), FrameError> {
        let Frame { header, meta, payload } = frame;
        if !header.flags.has(Flags::RESPONSE) {
            return Err(FrameError::OutOfPlace("a server sends replies only"));
        }
        if header.version != PROTOCOL_VERSION {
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
            } else if header.kind == KIND_PROGRESS {
                let at = now();
                *self.connection.noticed.lock() = Some(at);
                self.connection.calls.prolong(at);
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
        self.received += len as u64;
    }

    fn follows_progress(&self) -> bool {
        true
    }

    fn moved(&mut self, delivered: u64, streams: bool) {
        let connection = self.connection;
        let at = now();
        let more = delivered - std::mem::replace(&mut self.delivered, delivered);
        self.shared.delivered.fetch_add(more, Ordering::Relaxed);
        let (reached, is_behind) = connection.outbox.reached(delivered);
        let before = std::mem::replace(&mut self.reached, reached);
        if more > 0 || !is_behind {
            *connection.delivering.lock() = is_behind.then_some(at);
        }
        let received = std::mem::take(&mut self.received);
        let moved = Moved {
            sent: (more > 0).then_some((before, reached)),
            streamed: if streams { received } else { 0 },
        };
        connection.calls.moved(&moved, at);
    }

    fn tick(&mut self, pipe: &Pipe) {
        let role = self.shared.hello.lock().role;
        if matches!(role, Role::Meta | Role::Data)
            && let Some(stream) = pipe.tcp()
        {
            LOSSES.look(stream, &mut self.tcp_counts, now());
        }
    }

    fn expects_more(&self) -> bool {
        self.connection.calls.count() > 1
    }
}
