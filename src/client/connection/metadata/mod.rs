//! Requests to the metadata servers: which server is asked, when the next one is asked, and the session in
//! which updates are sent.
//!
//! `connection` sends everything through here. Reading order: `bypass`, `servers`, `liveness`, `retry`,
//! `majority_read`, `lockers`, `closes`, `session`, `sources`.
//! Not here: what a request means (`names`, `file`).

mod bypass;
pub(crate) mod closes;
pub(crate) mod liveness;
pub(crate) mod lockers;
pub(crate) mod majority_read;
mod nearness;
pub(crate) mod retry;
pub(crate) mod servers;
pub(crate) mod session;
pub(crate) mod site_gaps;
pub(crate) mod sources;
