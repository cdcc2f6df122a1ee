//! Requests to the metadata servers: which server is asked, when the next one is asked, and the session in
//! which updates are sent.
//!
//! `connection` sends everything through here. Reading order: `servers`, `liveness`, `retry`,
//! `majority_read`, `lockers`, `session`, `sources`.
//! Not here: what a request means (`names`, `file`).

pub(super) mod liveness;
pub(super) mod lockers;
pub(super) mod majority_read;
pub(super) mod retry;
pub(super) mod servers;
pub(super) mod session;
pub(super) mod sources;
