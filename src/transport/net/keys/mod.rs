//! Keys: how a program proves that it belongs to a cluster, and which peers it trusts (decision 0030).
//!
//! Reading order: `certificate` (what a certificate says), `contents` (a key file), `key` (a key while it is
//! used), `authority` (makes key files), `login` (tokens for HTTP).
//! Holds: no error, log line or `Debug` text contains a private key.
//! Not here: the handshake (`handshake`), and what a key may do, which the servers decide.

#[cfg(feature = "server")]
mod authority;
mod certificate;
mod contents;
mod file;
mod key;
#[cfg(feature = "server")]
mod login;
#[cfg(feature = "server")]
mod page;

#[cfg(feature = "server")]
pub use authority::Authority;
pub(super) use contents::{KeyContents, explain, server_name};
pub use file::{KeyError, read_secret};
pub use key::Key;
