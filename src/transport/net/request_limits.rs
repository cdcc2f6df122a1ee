//! Decides whether a request may begin, and when. There are limits for the whole server, for one connection,
//! and for one address.
//!
//! `server` takes a [`Seat`] for each connection, `serve` a [`RequestPermit`] for each request. Holds: a
//! client that floods the server cannot shut other clients out. The last quarter of the permits is kept for
//! connections that hold few permits, and one address gets at most three quarters of the seats. Requests
//! beyond the limits are answered with `Busy`, or wait.
//!
//! ```text
//!  requests in flight   0 ........................ 3/4 ............ all
//!                       any connection                 connections that hold less than
//!                                                      an equal share of the last quarter
//! ```

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::server_shared::ServerShared;

/// Two limits use this divisor. A quarter of the request permits is kept for connections that hold few
/// permits. One address may take all but a quarter of the seats.
const KEPT: usize = 4;

/// A place for one connection. It counts towards the limit of the server, and the limit of the caller's
/// address.
pub(super) struct Seat {
    shared: Arc<ServerShared>,
    address: IpAddr,
}

impl Seat {
    /// Takes a seat for a connection from `address`. `None` if the server has its maximum of connections, or
    /// if too many come from this address.
    pub(super) fn take(shared: &Arc<ServerShared>, address: IpAddr) -> Option<Self> {
        let max = shared.limits.connections_max;
        if shared.connections.fetch_add(1, Ordering::Relaxed) < max
            && shared.origins.enter(address, max - max / KEPT)
        {
            return Some(Self { shared: shared.clone(), address });
        }
        shared.connections.fetch_sub(1, Ordering::Relaxed);
        None
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.shared.origins.leave(self.address);
        self.shared.connections.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A place for one request. The server counts the request and its bytes; the connection counts the request
/// too.
pub(super) struct RequestPermit {
    shared: Arc<ServerShared>,
    held: Arc<AtomicUsize>,
    bytes: usize,
}

impl RequestPermit {
    /// Takes a permit for a request of `bytes` on a connection that holds `held` permits already. `None` if
    /// all permits are taken, or if the remaining permits are kept for connections that hold fewer.
    pub(super) fn take(
        shared: &Arc<ServerShared>,
        held: &Arc<AtomicUsize>,
        bytes: usize,
        is_consensus: bool,
    ) -> Option<Self> {
        let limits = &shared.limits;
        let count = shared.in_flight.fetch_add(1, Ordering::Relaxed);
        let sum = shared.in_flight_bytes.fetch_add(bytes, Ordering::Relaxed);
        // The request is counted from here on. If it is refused, dropping `place` undoes the count.
        let place = Self { shared: shared.clone(), held: held.clone(), bytes };
        let own = held.fetch_add(1, Ordering::Relaxed);
        let others = shared.connections.load(Ordering::Relaxed);
        let crowded = above_kept(count, limits.in_flight_max);
        let entitled = others <= 1 || is_consensus || own < (limits.in_flight_max / KEPT / others).max(1);
        let heavy = above_kept(sum, limits.in_flight_bytes_max);
        let fits = count < limits.in_flight_max && sum.saturating_add(bytes) <= limits.in_flight_bytes_max;
        (fits && (!crowded || entitled) && (!heavy || own == 0 || others <= 1)).then_some(place)
    }
}

/// True if at least three quarters of `max` are taken. The last quarter is kept for connections that hold few
/// permits.
fn above_kept(taken: usize, max: usize) -> bool {
    taken >= max - max / KEPT
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        self.held.fetch_sub(1, Ordering::Relaxed);
        self.shared.in_flight.fetch_sub(1, Ordering::Relaxed);
        self.shared.in_flight_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
