//! [`ServerShared`]: the identity, the limits and the counters of one server.
//!
//! `server` makes it, and each connection counts its requests in it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

use crate::runtime::Failures;
use crate::types::NodeAddress;
use crate::wire::Hello;

use super::caller_addresses::CallerAddresses;
use super::callers::Callers;
use super::meter::Meter;
use super::server_limits::Limits;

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
