//! [`Limits`]: how much a server takes from its callers.
//!
//! Not here: how requests are counted against them (`request_limits`).

use std::time::Duration;

use crate::wire::frame::{FrameLimit, WAITS_MAX, widest};

use super::keys::Key;

/// Limits of a server.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Maximum number of connections at a time. Further ones are answered with Busy and closed. One address
    /// gets at most three quarters of them.
    pub connections_max: usize,
    /// Requests that the clients of one address may begin per second, on average. Further ones wait for their
    /// turn. 0: no limit.
    pub rate_max: u32,
    /// Maximum number of requests in flight over all connections. Further ones are answered with Busy. The
    /// last quarter is reserved for connections with few requests in flight.
    pub in_flight_max: usize,
    /// Maximum bytes that the requests in flight hold: the length of their `meta`, unless the handler says
    /// otherwise. The last quarter is reserved for connections with no request in flight.
    pub in_flight_bytes_max: usize,
    /// At most this many requests, over all connections, may wait for an event such as the release of a lock.
    /// Further ones are answered with Busy, and their callers ask again. These requests count towards no
    /// other limit, so that waiting clients do not keep other clients from working.
    pub waits_max: usize,
    /// Maximum number of requests in flight on a connection for consensus or metadata.
    pub credits_small: u32,
    /// Maximum number of requests in flight on a bulk connection; each may hold a block in memory.
    pub credits_bulk: u32,
    /// The server closes a connection that is silent for this long, either before its hello or in the middle
    /// of a frame.
    pub stall_timeout: Duration,
    /// The maximum lengths of `meta` and `payload` for each kind of request, in bytes. The limits of the
    /// protocol apply too.
    pub frame_limit: FrameLimit,
    /// Clients on this machine may use a Unix socket instead of the TCP address.
    pub unix_socket: bool,
    /// The handler checks every payload against a checksum in the message, so the server skips the payload's
    /// checksum in the frame. Checking both would double the cost of checksums for each block.
    pub payload_verified_by_handler: bool,
    /// The key of the server. Callers then have to show a key of the same cluster.
    pub key: Option<Key>,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections_max: 4096,
            rate_max: 0,
            in_flight_max: 16 << 10,
            in_flight_bytes_max: usize::MAX,
            // Enough for four mounts that each wait for the maximum number of locks. Each request takes some
            // KiB.
            waits_max: 4 * WAITS_MAX as usize,
            credits_small: 1024,
            credits_bulk: 64,
            stall_timeout: Duration::from_secs(10),
            frame_limit: widest,
            unix_socket: false,
            payload_verified_by_handler: false,
            key: None,
        }
    }
}
