//! The records that a client caches, and on which it runs the same code as a server.
//!
//! `leased` is the read cache, and decides what is evicted from it. A server collects the records for that
//! cache with a `recorder`. `delegated` is the write-back cache.

pub(super) mod delegated;
pub(super) mod leased;
pub(super) mod recorder;
