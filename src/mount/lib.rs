//! The mount: POHMELFS as a filesystem of the kernel.
//!
//! The command line uses these modules. `fuse` communicates with the kernel; `fs` answers its requests with
//! calls of the client library; `service` combines both; `shared_superblock` lets several mounts of a cluster
//! be one filesystem; `table` and `status` give information about a mount to other programs; `unmount` lets
//! an unmount wait until everything is stored; `caches` keeps what was read; `control` has what users without
//! a key may ask of a mount.
//!
//! Not here: what a lookup or a write does in the cluster (`client`).

use pohmelfs_base::{types, wire};
use pohmelfs_client as client;
use pohmelfs_transport::{net, runtime};

pub mod caches;
pub mod control;
pub mod fs;
pub mod fuse;
pub mod ipc;
mod options;
pub mod overlap;
mod reachability;
pub mod service;
mod shared_superblock;
pub mod status;
pub mod table;
pub mod unmount;
