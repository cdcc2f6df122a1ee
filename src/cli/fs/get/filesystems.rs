//! The local filesystems that need care as the target of a copy.

use crate::mount::fuse::FS_TYPE;
use crate::mount::fuse::mountinfo::{MountEntry, mounts};

fn device_of(mount: &MountEntry) -> Option<u64> {
    let (major, minor) = mount.device.split_once(':')?;
    Some(rustix::fs::makedev(major.parse().ok()?, minor.parse().ok()?))
}

/// The devices that are mounts of a cluster.
pub(super) fn cluster_devices() -> Vec<u64> {
    mounts().iter().flatten().filter(|mount| mount.fs_type == FS_TYPE).filter_map(device_of).collect()
}
