//! The local filesystems that need care as the target of a copy.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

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

/// The device of the directory `dir`, if that has FAT or exFAT.
pub(super) fn fat_device(dir: &Path) -> Option<u64> {
    let dir = dir.metadata().ok()?;
    let mount = mounts()?.into_iter().find(|mount| device_of(mount) == Some(dir.dev()))?;
    let is_fat = match mount.fs_type.as_str() {
        "exfat" | "vfat" | "msdos" => true,
        // exfat-fuse does not give its name. It has no link counts, no ctime, and only whole seconds.
        "fuseblk" => (dir.nlink(), dir.ctime(), dir.ctime_nsec()) == (1, dir.mtime(), 0),
        _ => false,
    };
    is_fat.then_some(dir.dev())
}
