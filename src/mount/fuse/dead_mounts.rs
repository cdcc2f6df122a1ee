//! Mounts whose program has died, and how a new mount takes the place of one.
//!
//! Holds: the local directory under a dead mount never shows. A program that wrote there would get no error,
//! and the new mount would hide its files.

use std::os::fd::{AsFd, AsRawFd};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, Mode, OFlags, open, statfs};
use rustix::mount::{MoveMountFlags, UnmountFlags, move_mount, unmount};

use super::error::Errno;
use super::mountinfo::{FS_TYPE, topmost};

/// If a dead mount is the topmost one on `dir`, returns the absolute path of that directory.
pub fn dead_mount_on(dir: &Path) -> Option<PathBuf> {
    // `realpath(3)` may ask the mount for its attributes.
    let root = open(dir, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
    let full = std::fs::read_link(format!("/proc/self/fd/{}", root.as_raw_fd())).ok()?;
    let is_dead = topmost(&full)?.fs_type == FS_TYPE
        && matches!(statfs(&full), Err(Errno::NOTCONN | Errno::CONNABORTED));
    is_dead.then_some(full)
}

/// Attaches `tree` in the place of the dead mount on `dir`. Before Linux 6.5, the dead one stays under it.
pub(super) fn replace(tree: impl AsFd, dir: &Path) -> Result<(), Errno> {
    let attach = |how| move_mount(&tree, "", CWD, dir, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | how);
    match attach(MoveMountFlags::MOVE_MOUNT_BENEATH) {
        Ok(()) => detach(dir),
        Err(Errno::INVAL) => attach(MoveMountFlags::empty()),
        Err(errno) => Err(errno),
    }
}

/// Call this after an unmount of `dir`. Removes the dead mounts that have stayed under the unmounted one.
///
/// # Errors
/// Those of `umount2(2)`.
pub fn detach_uncovered(dir: &Path) -> Result<(), Errno> {
    while rustix::process::geteuid().is_root() && dead_mount_on(dir).is_some() {
        detach(dir)?;
    }
    Ok(())
}

fn detach(dir: &Path) -> Result<(), Errno> {
    unmount(dir, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)
}
