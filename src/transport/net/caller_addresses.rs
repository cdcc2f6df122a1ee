//! [`CallerAddresses`]: the connections and the pace of requests of each address that calls a server.
//!
//! Not here: the limits of the whole server, and of one connection (`request_limits`).

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;

use crate::runtime::{Instant, Pace, now};

/// After a pause, the clients of an address may send a burst: as many requests as their rate allows in this
/// time.
const BURST: Duration = Duration::from_secs(1);
/// When the table has more addresses than this, each new connection removes the addresses that have no
/// connection and whose bucket is full.
const ADDRESSES_MAX: usize = 4096;

/// What is known of one address.
#[derive(Debug, Default)]
struct CallerAddress {
    connections: usize,
    /// The requests of this address, if the server limits their rate.
    pace: Option<Pace>,
}

/// Addresses that connections come from.
#[derive(Debug, Default)]
pub(super) struct CallerAddresses(Mutex<HashMap<IpAddr, CallerAddress>>);

impl CallerAddresses {
    /// Counts one more connection from `address`, unless it has `max` already.
    pub(super) fn enter(&self, address: IpAddr, max: usize) -> bool {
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

    pub(super) fn leave(&self, address: IpAddr) {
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
