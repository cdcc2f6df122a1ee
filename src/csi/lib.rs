//! The driver for Kubernetes: the Container Storage Interface, above the client library and a mount.
//!
//! `plugin` gets calls from `grpc`. `volumes` and `snapshots` are the controller; `node` binds volumes into
//! pods. Decision 0053 has the reasons.
//! Holds: all state is in the cluster or in the kernel's table of mounts. So any call may be repeated, also
//! after this process was killed in the middle of it.

use pohmelfs_base::types;
use pohmelfs_client as client;
use pohmelfs_mount as mount;
use pohmelfs_transport::{net, runtime};

mod checks;
mod grpc;
mod messages;
mod node;
mod plugin;
mod snapshots;
mod status;
mod volumes;

pub use node::{NodeService, prepare_mount_point};
pub use plugin::Plugin;
pub use volumes::Controller;
