//! The mount: POHMELFS as a filesystem of the kernel.
//!
//! The command line uses these modules. `fuse` communicates with the kernel; `fs` answers its requests with
//! calls of the client library; `service` combines both; `sharing` lets several mounts of a cluster be one
//! filesystem; `table` and `status` give information about a mount to other programs; `ending` lets an
//! unmount wait until everything is stored; `caches` keeps what was read; `errand` has what users
//! without a key may ask of a mount.
//! Not here: what a lookup or a write does in the cluster (`client`).

use pohmelfs_base::{types, wire};
use pohmelfs_client as client;
use pohmelfs_transport::{net, runtime};

#[doc(hidden)]
pub mod caches;
#[doc(hidden)]
pub mod ending;
#[doc(hidden)]
pub mod errand;
pub mod fs;
pub mod fuse;
#[doc(hidden)]
pub mod link;
mod options;
mod reach;
pub mod service;
mod sharing;
pub mod status;
pub mod table;
