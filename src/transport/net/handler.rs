//! [`Handler`]: what a server does with a [`Request`].
//!
//! Metadata servers and data servers implement it, and `serve` calls it.

use std::future::Future;

use bytes::Bytes;

use crate::runtime::{Handle, Instant};
use crate::wire::RpcError;

use super::Reply;
use super::callers::PeerInfo;

/// A request as it arrived. `meta` and `payload` share the buffer into which they were read: copy any bytes
/// that are kept for long.
#[derive(Clone, Debug)]
pub struct Request {
    /// The kind of message that `meta` encodes.
    pub kind: u16,
    /// Encoded message.
    pub meta: Bytes,
    /// Raw bytes sent with the message.
    pub payload: Bytes,
    /// When the caller stops waiting.
    pub deadline: Instant,
}

/// Answers the requests that a server receives.
pub trait Handler: Send + Sync + 'static {
    /// Answers one request. Several requests of a connection are handled at the same time; each reply is sent
    /// as soon as it is ready.
    ///
    /// The first poll runs in the task of the connection, so the handler must not compute for long or block
    /// before its first await. The future is dropped at an await when the caller cancels or its connection
    /// breaks: work that has to be finished belongs in a task of its own.
    fn handle(
        &self,
        from: &PeerInfo,
        request: Request,
    ) -> impl Future<Output = Result<Reply, RpcError>> + Send;

    /// True if the rate limit must not delay this request, because it keeps something alive, or continues
    /// work that was counted already.
    fn is_urgent(&self, _request: &Request) -> bool {
        false
    }

    /// The bytes that a request brings, for the figures of traffic.
    fn brought_len(&self, request: &Request) -> usize {
        request.payload.len()
    }

    /// The bytes that a request counts against [`Limits::in_flight_bytes_max`].
    fn held_len(&self, request: &Request) -> usize {
        request.meta.len()
    }

    /// The runtime that serves the connections for consensus. `None`: that of all other connections.
    fn consensus_runtime(&self) -> Option<Handle> {
        None
    }
}
