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
//! The module [`client`] has the options and results of the calls, and [`types`] the values that they share,
//! such as attributes and errors. The default feature `server` adds the program, and makes the calls visible
//! that only its mount, gateway and commands use. `ARCHITECTURE.md` describes the sources.

#![deny(missing_docs)]

#[doc(no_inline)]
pub use client::{Client, ClientError, ClientOptions, File, FileCursor, Key, OpenOptions};
#[doc(no_inline)]
pub use types::NodeAddress;

/// The client, with the options and results of its calls.
pub mod client {
    pub use pohmelfs_base::wire::{Applied, RpcError};
    #[cfg(feature = "server")]
    pub(crate) use pohmelfs_client::*;
    pub use pohmelfs_client::{
        BlockReader, BlockWriter, Change, ChangeKind, ChangedName, Client, ClientError, ClientOptions,
        Cursor, CursorError, DirStream, ExtentLocation, ExtentPage, File, FileCursor, InodeHandle, Located,
        OpenOptions, Opened, ParentAndName, PutOptions, Reader, RemovedTree, Replica, Resolved,
        RestoreOptions, RestoredTrash, SeekFor, Spread, Watch, WatchItem,
    };
    pub use pohmelfs_transport::net::Key;
    pub use pohmelfs_transport::runtime::Buffer;

    /// Streams, differences and copies of snapshots.
    pub mod backup {
        #[cfg(feature = "server")]
        pub(crate) use pohmelfs_client::backup::*;
        pub use pohmelfs_client::backup::{
            Change, Difference, Header, IfChanged, Input, Origin, Output, Position, Progress, Sending,
            Totals, Unpacker, verify,
        };
    }
}

/// The values that the calls of the client take and return.
pub mod types {
    #[cfg(feature = "server")]
    pub(crate) use pohmelfs_base::types::*;
    pub use pohmelfs_base::types::{
        Access, AddressError, Attr, BlockId, BlockRef, Capacity, Checksum, ClusterId, ClusterMap, Cookie,
        Cred, DataNode, DirEntry, DomainLabel, Erasure, Extent, ExtentSource, FallocateMode, FileKind, Found,
        FsError, FsTotals, Group, GroupId, HeldLock, InodeId, KeySerial, Layout, Listed, Lock, LockKind,
        LockOwner, LockRange, MakeNode, MetaNode, Name, NamedInode, NodeAddress, NodeId, NodeState, Policy,
        PolicyOf, ROOT_INODE, RangeChange, Rename, RenameMode, RetryClass, SessionId, SetAttr, SetTime,
        StorageClass, Timestamp, Unlock, XattrMode,
    };

    /// Snapshots and their schedules.
    pub mod snapshots {
        #[cfg(feature = "server")]
        pub(crate) use pohmelfs_base::types::snapshots::*;
        pub use pohmelfs_base::types::snapshots::{Period, Schedule, Snapshot};
    }

    /// Quotas and the trash.
    pub mod space {
        #[cfg(feature = "server")]
        pub(crate) use pohmelfs_base::types::space::*;
        pub use pohmelfs_base::types::space::{Account, ItemId, Limit, Quota, TrashTotals, Trashed, Usage};
    }
}

#[cfg(feature = "server")]
use {
    pohmelfs_base::{namespace, placement, wire},
    pohmelfs_config as config, pohmelfs_data as data, pohmelfs_meta as meta, pohmelfs_mount as mount,
    pohmelfs_s3 as s3,
    pohmelfs_transport::{net, runtime},
};

#[cfg(feature = "server")]
mod http;

#[cfg(feature = "server")]
pub mod cli;

#[cfg(feature = "fuzz")]
pub mod fuzz;

#[cfg(test)]
use pohmelfs_base::golden;
