//! Connections between clients and servers: addresses, listeners, and many requests in flight over one
//! connection.
//!
//! All access to sockets goes through this module. Callers hold a [`Channel`] for each peer and class;
//! servers bind a [`Server`] with a [`Handler`]. Holds: every call ends when its time is over; every queue
//! has a limit; what a peer sends can end its own connection and nothing else.

mod accept;
mod allowances;
mod attempt;
mod caller_addresses;
mod callers;
mod calls;
mod channel;
mod channel_options;
mod channel_pool;
mod connection;
mod connector;
mod credit;
mod exposition;
mod handler;
mod handshake;
#[cfg(feature = "fuzz")]
pub mod handshake_fuzz;
mod handshake_limit;
mod keys;
mod link;
mod local;
mod losses;
mod meter;
mod one_cluster;
mod outbox;
mod pipe;
#[cfg(feature = "server")]
pub mod probe;
mod progress;
mod request_limits;
mod serve;
mod server;
mod server_limits;
mod server_shared;
#[cfg(feature = "simulation")]
pub mod simulated;
mod socket;
mod stream;
mod unix;

pub use accept::next_connection;
pub use allowances::{Allowance, Allowances, Bill, LeaderLink};
pub use callers::{PeerInfo, Proof};
pub use channel::Channel;
pub use channel_options::ChannelOptions;
pub use channel_pool::{ChannelPool, PooledChannel};
pub use credit::Lane;
pub use exposition::Exposition;
pub use handler::{Handler, Request};
pub use handshake::TLS_FIRST_BYTE;
pub use handshake_limit::{HandshakeLimit, HandshakeSlot};
#[cfg(feature = "server")]
pub use keys::Authority;
pub use keys::{Key, KeyError, read_secret};
pub use one_cluster::require_one_cluster;
pub use progress::send_progress;
pub use server::Server;
pub use server_limits::Limits;
pub use socket::{is_free, is_this_machine, try_listen};
pub use unix::{ROOT_SOCKETS, UnixSocket, make_own};

use bytes::Bytes;

/// Maximum number of connections that wait to be accepted. All clients of a restarted server come back at
/// once.
const BACKLOG: u16 = 1024;

/// The result of a call, and the answer of a handler.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reply {
    /// Encoded message.
    pub meta: Bytes,
    /// Raw bytes that are sent with the message and not encoded; empty for most messages.
    pub payload: Bytes,
    /// crc32c of the payload. The result of a call always has it. If a handler gives the checksum, the server
    /// does not compute it again; a wrong checksum breaks the connection.
    pub payload_crc: Option<u32>,
}
