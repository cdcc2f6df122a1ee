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

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::runtime::{Instant, Pace, now};

use super::server::ServerShared;

/// Two limits use this divisor. A quarter of the request permits is kept for connections that hold few
/// permits. One address may take all but a quarter of the seats.
const KEPT: usize = 4;
/// After a pause, the clients of an address may send a burst: as many requests as their rate allows in this
/// time.
const BURST: Duration = Duration::from_secs(1);
/// When the table has more addresses than this, each new connection removes the addresses that have no
/// connection and whose bucket is full.
const ADDRESSES_MAX: usize = 4096;

/// What is known of one address.
#[derive(Debug, Default)]
pub(super) struct CallerAddress {
    connections: usize,
    /// The requests of this address, if the server limits their rate.
    pace: Option<Pace>,
}

/// Addresses that connections come from.
#[derive(Debug, Default)]
pub(super) struct CallerAddresses(Mutex<HashMap<IpAddr, CallerAddress>>);

impl CallerAddresses {
    /// Counts one more connection from `address`, unless it has `max` already.
    fn enter(&self, address: IpAddr, max: usize) -> bool {
        let mut origins = self.0.lock();
        if origins.len() > ADDRESSES_MAX {
            let at = now();
            origins.retain(|_, origin| {
                origin.connections > 0 || origin.pace.is_some_and(|pace| !pace.is_full(at))
            });
        }
        let origin = origins.entry(address).or_default();
        let enters = origin.connections < max;
        origin.connections += usize::from(enters);
        enters
    }

    fn leave(&self, address: IpAddr) {
        let mut origins = self.0.lock();
        if let Some(origin) = origins.get_mut(&address) {
            origin.connections -= 1;
            // Under a rate limit, the address stays in the table after its last connection has ended, so that
            // its pace is remembered.
            if origin.connections == 0 && origin.pace.is_none() {
                origins.remove(&address);
            }
        }
    }

    /// Returns how long a request that arrived at time `at` must wait, so that on average at most `rate`
    /// requests a second begin from `address`. `None` if the wait is longer than `patience`; such a request
    /// is not counted.
    pub(super) fn wait(
        &self,
        address: IpAddr,
        rate: u32,
        at: Instant,
        patience: Duration,
    ) -> Option<Duration> {
        let mut origins = self.0.lock();
        let origin = origins.entry(address).or_default();
        let pace = origin.pace.get_or_insert_with(|| Pace::new(rate.into(), BURST, at));
        if pace.wait(at) > patience {
            return None;
        }
        Some(pace.take(1, at))
    }
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limited_rate_allows_one_second_of_requests_at_once_and_then_spaces_them() {
        let origins = CallerAddresses::default();
        let address = IpAddr::from([127, 0, 0, 1]);
        let at = now();
        let millis = Duration::from_millis;
        let waits: Vec<_> =
            (0..14).map(|_| origins.wait(address, 10, at, Duration::from_secs(9)).unwrap()).collect();
        assert!(waits[..11].iter().all(Duration::is_zero), "{waits:?}");
        assert_eq!(waits[11..], [millis(100), millis(200), millis(300)]);
        assert_eq!(origins.wait(address, 10, at, millis(399)), None, "its turn would come too late");
        assert_eq!(
            origins.wait(address, 10, at, millis(400)),
            Some(millis(400)),
            "the refused request was not counted"
        );
        let other = IpAddr::from([127, 0, 0, 2]);
        assert_eq!(origins.wait(other, 10, at, millis(0)), Some(Duration::ZERO));
        let later = at + Duration::from_mins(1);
        assert_eq!(
            origins.wait(address, 10, later, millis(0)),
            Some(Duration::ZERO),
            "after a pause requests need not wait"
        );
    }

    #[test]
    fn an_address_without_connections_is_forgotten() {
        let origins = CallerAddresses::default();
        let address = IpAddr::from([127, 0, 0, 1]);
        assert!(origins.enter(address, 2) && origins.enter(address, 2) && !origins.enter(address, 2));
        origins.leave(address);
        assert!(origins.enter(address, 2));
        origins.leave(address);
        origins.leave(address);
        assert!(origins.0.lock().is_empty());
    }
}
