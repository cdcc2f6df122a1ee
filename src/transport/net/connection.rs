//! What the callers of a channel share with its task: the state of the channel, and its connection.
//!
//! `attempt` makes a [`ChannelConnection`], `connector` drives it, and `channel` sends calls over it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, watch};

use crate::runtime::{Instant, now};
use crate::types::{ClusterId, NodeAddress, NodeId};
use crate::wire::frame::{Flags, Header, WAITS_MAX};
use crate::wire::{Applied, Class, Hello, PROTOCOL_VERSION, Program, RpcError};

use super::ChannelOptions;
use super::calls::Calls;
use super::outbox::Outbox;

/// State of a channel.
#[derive(Clone, Debug)]
pub(super) enum ChannelState {
    /// Not connected, and no attempt is under way. The next call starts one.
    Idle,
    /// An attempt to connect is running; calls wait for it.
    Connecting,
    /// Connected.
    Up(Arc<ChannelConnection>),
    /// The peer is known to be unreachable; calls fail with this error.
    Down(RpcError),
}

/// What a channel and its task share.
#[derive(Debug)]
pub(super) struct ChannelShared {
    pub(super) address: NodeAddress,
    pub(super) class: Class,
    pub(super) options: ChannelOptions,
    pub(super) hello: Mutex<Hello>,
    pub(super) standing: watch::Sender<ChannelState>,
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
    /// Bytes that the peer has acknowledged, over all connections.
    pub(super) delivered: AtomicU64,
    /// The round trip that the last connect has shown.
    pub(super) round_trip: Mutex<Duration>,
    /// True while an attempt waits for DNS.
    pub(super) is_looking_up: AtomicBool,
}

/// An established connection, as callers see it.
#[derive(Debug)]
pub(super) struct ChannelConnection {
    pub(super) outbox: Outbox,
    pub(super) calls: Calls,
    pub(super) credits: Semaphore,
    /// Separate credits for the requests that the peer answers only after some event.
    pub(super) waits: Semaphore,
    pub(super) rearm: Notify,
    /// True for a Unix socket.
    pub(super) is_local: bool,
    /// When the last bytes arrived.
    pub(super) heard: Mutex<Instant>,
    /// True if the last bytes received belong to an incomplete reply.
    pub(super) is_amid: AtomicBool,
    /// When the peer last acknowledged bytes; `None` while it has all of them.
    pub(super) delivering: Mutex<Option<Instant>>,
    /// When the last notice of progress arrived.
    pub(super) noticed: Mutex<Option<Instant>>,
}

impl ChannelConnection {
    pub(super) fn new(outbox: Outbox, credits: u32, is_local: bool) -> Self {
        Self {
            outbox,
            calls: Calls::default(),
            credits: Semaphore::new(credits as usize),
            waits: Semaphore::new(WAITS_MAX as usize),
            rearm: Notify::new(),
            is_local,
            heard: Mutex::new(now()),
            is_amid: AtomicBool::new(false),
            delivering: Mutex::default(),
            noticed: Mutex::default(),
        }
    }

    /// True if bytes have moved in either direction within the last `moment`.
    pub(super) fn is_working(&self, moment: Duration) -> bool {
        self.heard.lock().elapsed() < moment || self.is_delivering(moment)
    }

    /// The window of requests in flight from which a request takes its credit.
    pub(super) fn window(&self, waits: bool) -> &Semaphore {
        if waits { &self.waits } else { &self.credits }
    }

    /// True if a reply is partly received and bytes arrived within the last `moment`.
    pub(super) fn is_receiving(&self, moment: Duration) -> bool {
        self.is_amid.load(Ordering::Relaxed) && self.heard.lock().elapsed() < moment
    }

    /// True if bytes are on their way to the peer, and it has acknowledged some within the last `moment`.
    pub(super) fn is_delivering(&self, moment: Duration) -> bool {
        self.delivering.lock().is_some_and(|at| at.elapsed() < moment)
    }

    /// The answer to `id` is no longer wanted. Withdraws the request, or else tells the peer so.
    pub(super) fn cancel(&self, id: u64) -> Applied {
        if self.outbox.withdraw(id) {
            return Applied::No;
        }
        let flags = Flags::CANCEL.and(Flags::ONE_WAY);
        if let Some(header) = Header::over(PROTOCOL_VERSION, 0, flags, id, &[], &[]) {
            self.outbox.push(&header, Bytes::new(), Bytes::new());
        }
        Applied::Maybe
    }
}
