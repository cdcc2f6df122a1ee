//! The faults that a test can give to a server.

use bytes::Bytes;

use crate::net::Reply;
use crate::types::codec;

/// The fault of a server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fault {
    /// The server works.
    #[default]
    None,
    /// The server accepts requests and never answers.
    Silent,
    /// The server refuses requests without executing them.
    Refuses,
    /// A web server answers in place of the metadata server.
    Stranger,
    /// The server executes requests and then answers that it does not know the outcome.
    Forgetful,
    /// The server answers this many milliseconds late.
    Late(u64),
    /// The server waits this many milliseconds before it executes an update. Other requests are not delayed.
    Waits(u64),
    /// The data server returns blocks with a wrong byte.
    Corrupts,
    /// The data server has lost its blocks.
    Loses,
    /// The server has no disk space. A metadata server then refuses every update that makes the namespace
    /// grow, and does not log the update. A data server refuses blocks.
    Full,
    /// A metadata server acts as if the client's key were read-only: it denies the updates that such a key
    /// does not permit, and does not log them.
    Denies,
    /// A metadata server defers every update, as it does while another client keeps a claim.
    Defers,
    /// A metadata server refuses every request for this reason.
    Rejects(&'static str),
    /// The server lags behind. At the first request with `Reading::Beside` or `Reading::Stale`, it copies its
    /// state. It answers all such requests from that copy.
    Lags,
}

/// Draws a fault for each update.
pub type Dice = Box<dyn FnMut() -> Fault + Send>;

pub(super) fn reply(meta: &impl serde::Serialize, payload: Bytes) -> Reply {
    Reply { meta: codec::encode(meta).unwrap().into(), payload, payload_crc: None }
}
