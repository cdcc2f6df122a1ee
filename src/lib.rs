//! POHMELFS: a distributed, parallel, highly available filesystem.
//!
//! This program copies a local file into a cluster, and reads it back:
//!
//! ```no_run
#![doc = include_str!("../examples/copy_file.rs")]
//! ```
//!
//! It finds the metadata servers in the variable `POHMELFS_CLUSTER`, and needs these dependencies:
//!
//! ```toml
//! pohmelfs = { git = "URL of the repository", default-features = false }
//! tokio = { version = "1", features = ["fs", "io-util", "macros", "rt-multi-thread"] }
//! ```
//!
//! | task | calls |
//! |---|---|
//! | connect | [`Client::from_env`], [`Client::connect_to`]; with options [`Client::connect`] |
//! | whole files | [`Client::read`], [`Client::write`], [`Client::copy`], [`Client::put`], [`Client::get`] |
//! | tokio's I/O traits | [`Client::create`] and [`Client::open_read`] give a [`FileCursor`] |
//! | offsets, appends | [`Client::open`] gives a [`File`] |
//! | directories | [`Client::read_dir`], [`Client::mkdir_all`], [`Client::rename`], [`Client::remove_tree`] |
//!
//! # The sources
//!
//! The default feature `server` adds the servers, the mount and the command line.
//! Folders in reading order, which is the order of dependency; each uses only those above it:
//!
//! ```text
//! types  →  namespace, placement (pure)  →  wire  →  runtime, net, config  →  client, data
//!        →  meta, mount, s3  →  http  →  cli (joins everything)
//! ```
//!
//! `ARCHITECTURE.md` follows one create, one lookup, one write and one read through these folders;
//! `tests/tidy.rs` checks the order.

pub use client::{Client, ClientError, ClientOptions, File, FileCursor, OpenOptions};
pub use net::Key;
pub use types::NodeAddress;

#[doc(inline)]
pub use pohmelfs_base::{namespace, placement, types, wire};
#[doc(inline)]
pub use pohmelfs_client as client;
#[doc(inline)]
pub use pohmelfs_transport::{net, runtime};
#[cfg(feature = "server")]
#[doc(inline)]
pub use {pohmelfs_config as config, pohmelfs_data as data, pohmelfs_meta as meta, pohmelfs_mount as mount};

#[cfg(feature = "server")]
use pohmelfs_s3 as s3;

#[cfg(feature = "server")]
pub mod http;

#[cfg(feature = "server")]
pub mod cli;

#[cfg(feature = "fuzz")]
pub mod fuzz;

#[cfg(test)]
use pohmelfs_base::golden;
