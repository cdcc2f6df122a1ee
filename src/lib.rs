//! POHMELFS: a distributed, parallel, highly available filesystem.
//!
//! Folders in reading order, which is the order of dependency; each uses only those above it:
//!
//! ```text
//! types  →  namespace, placement (pure)  →  wire  →  runtime, net, config  →  meta, data, client
//!        →  mount  →  http  →  cli (joins everything)
//! ```
//!
//! `ARCHITECTURE.md` follows one create, one lookup, one write and one read through these folders;
//! `tests/tidy.rs` checks the order.

pub mod types;

pub mod namespace;
pub mod placement;

pub mod wire;

#[cfg(feature = "server")]
pub mod config;
pub mod net;
pub mod runtime;

pub mod client;
#[cfg(feature = "server")]
pub mod data;
#[cfg(feature = "server")]
pub mod meta;

#[cfg(feature = "server")]
pub mod mount;

#[cfg(feature = "server")]
pub mod http;

#[cfg(feature = "server")]
pub mod cli;

#[doc(hidden)]
#[cfg(feature = "server")]
pub mod fuzz;

#[cfg(test)]
mod golden;
