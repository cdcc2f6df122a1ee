//! One attempt to connect: the lookup of the name, the connect, the keys and the hellos.
//!
//! `connector` makes attempts. Holds: the lookup takes as long as the resolver needs; each further step has a
//! time of its own, which allows for the round trip that the connect has shown. An attempt only says when it
//! is late, and goes on. Not here: what follows from that.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::watch;

use crate::runtime::{Instant, now, timeout_at};
use crate::types::codec;
use crate::wire::frame::{Decoder, Flags, FrameError, Header, KIND_HELLO, widest};
use crate::wire::{Class, Greeting, Hello, PROTOCOL_VERSION, Role, RpcError};

use super::connection::{ChannelConnection, ChannelShared};
use super::handshake::{self, Failed, Shown};
use super::link::{Broken, BufferedLink};
use super::outbox::Outbox;
use super::pipe::Pipe;
use super::socket;

/// A connection counts as broken if one side stops in the middle of a frame for this long. The time is longer
/// than any pause of a working network, and too short for an operator to see it as a hang.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// A connect that takes longer has most likely lost its first packet, which the kernel repeats after a
/// second.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);

/// The result of an attempt that has succeeded.
pub(super) struct Established {
    pub(super) link: BufferedLink,
    pub(super) connection: Arc<ChannelConnection>,
    pub(super) shown: Option<Shown>,
}

/// An attempt under way.
pub(super) struct ConnectAttempt {
    pub(super) outcome: BoxFuture<'static, Result<Established, RpcError>>,
    /// When the present step should be over; `None` during the lookup.
    due: watch::Receiver<Option<Instant>>,
}

impl ConnectAttempt {
    /// An attempt after `failures` others have failed in a row. `silence`: how long the peer may acknowledge
    /// nothing, apart from the round trips.
    pub(super) fn new(shared: &Arc<ChannelShared>, failures: usize, silence: Duration) -> Self {
        let (tell, due) = watch::channel(None);
        let steps = Steps { shared: shared.clone(), due: tell, silence };
        Self { outcome: steps.run(failures > 0).boxed(), due }
    }

    /// The outcome; `None` as soon as a step is late. The attempt can still be awaited then.
    pub(super) async fn in_time(&mut self) -> Option<Result<Established, RpcError>> {
        let due = &mut self.due;
        let late = async {
            loop {
                let at = *due.borrow_and_update();
                let changed = match at {
                    Some(at) => timeout_at(at, due.changed()).await,
                    None => Ok(due.changed().await),
                };
                if !matches!(changed, Ok(Ok(()))) {
                    return;
                }
            }
        };
        // Dropping a branch loses nothing: the attempt stays in `self`.
        tokio::select! {
            biased;
            outcome = &mut self.outcome => Some(outcome),
            () = late => None,
        }
    }
}

struct Steps {
    shared: Arc<ChannelShared>,
    due: watch::Sender<Option<Instant>>,
    silence: Duration,
}

impl Steps {
    /// The last addresses of a name that DNS cannot resolve serve only in a retry. The name of a stopped
    /// container fails in that way too, and callers should learn at once that its server is gone.
    async fn run(self, is_retry: bool) -> Result<Established, RpcError> {
        let shared = &*self.shared;
        shared.is_looking_up.store(true, Ordering::Relaxed);
        let addresses = socket::resolve(&shared.address, is_retry).await;
        shared.is_looking_up.store(false, Ordering::Relaxed);
        let addresses = addresses.map_err(|e| self.unreachable(&e))?;
        let mut pipe = self.connect(addresses.clone()).await?;
        let mut shown = None;
        if let Some(key) = &shared.options.key {
            match Box::pin(handshake::call(&mut pipe, key)).await {
                Ok(key) => shown = Some(key),
                Err(Failed::Keyless) if key.allows_keyless() => pipe = self.connect(addresses).await?,
                Err(failed) => return Err(failed.of_call(&shared.address)),
            }
            self.next_step();
        }
        let began = now();
        let (link, connection) = greet(shared, pipe).await?;
        // The connect may have lost a packet, and the peer may have been too busy to greet at once.
        let round_trip = began.elapsed().min(*shared.round_trip.lock());
        *shared.round_trip.lock() = round_trip;
        // The kernel repeats a packet after about two round trips, and then after twice that time.
        link.set_silence(self.silence + round_trip * 8).map_err(|e| self.unreachable(&e))?;
        Ok(Established { link, connection, shown })
    }

    async fn connect(&self, addresses: Vec<SocketAddr>) -> Result<Pipe, RpcError> {
        let shared = &*self.shared;
        let began = now();
        self.next_step();
        let turn = shared.turn.load(Ordering::Relaxed);
        let stream =
            socket::connect(&shared.address, addresses, turn).await.map_err(|e| self.unreachable(&e))?;
        *shared.round_trip.lock() = began.elapsed().min(ROUND_TRIP_MAX);
        socket::configure(&stream, STALL_TIMEOUT).map_err(|e| self.unreachable(&e))?;
        self.next_step();
        Ok(Pipe::new(stream))
    }

    /// The longest step, that of the keys, takes two round trips.
    fn next_step(&self) {
        let shared = &self.shared;
        let at = now();
        self.due.send_replace(Some(at + shared.options.connect_timeout + *shared.round_trip.lock() * 4));
    }

    fn unreachable(&self, error: &std::io::Error) -> RpcError {
        RpcError::Unreachable { peer: self.shared.address.clone(), reason: error.to_string() }
    }
}

/// Exchanges hellos.
async fn greet(
    shared: &ChannelShared,
    pipe: Pipe,
) -> Result<(BufferedLink, Arc<ChannelConnection>), RpcError> {
    let peer = || shared.address.clone();
    let unreachable = |e: std::io::Error| RpcError::Unreachable { peer: peer(), reason: e.to_string() };
    let bad = |reason: String| RpcError::BadFrame { peer: peer(), reason };
    let decoder = Decoder::new(|_| (Greeting::LEN_MAX, 0));
    let is_local = pipe.is_local;
    let hello = shared.hello.lock().clone();
    let mut link = BufferedLink::new(pipe, decoder, usize::MAX, STALL_TIMEOUT);
    let outbox = Outbox::default();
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
    admit(shared, &answer.hello)?;
    link.decoder().set_limit(widest);
    let credits = answer.credits.clamp(1, shared.options.in_flight_max.max(1));
    Ok((link, Arc::new(ChannelConnection::new(outbox, credits, is_local))))
}

/// Checks the server's hello, by the same rules with which the server has checked our hello. Records the
/// server's identity.
fn admit(shared: &ChannelShared, server: &Hello) -> Result<(), RpcError> {
    let mut hello = shared.hello.lock();
    server.admit(&hello)?;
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
    Ok(())
}
