//! Disks that a test can fill.

use std::path::PathBuf;

use rustix::mount::{MountFlags, UnmountFlags};
use tempfile::TempDir;

/// A filesystem in memory, unmounted when this is dropped.
pub struct SmallDisk(TempDir);

impl SmallDisk {
    pub fn mount(mib: usize) -> Option<Self> {
        if !rustix::process::geteuid().is_root() {
            crate::skip("a small disk is mounted, which needs root");
            return None;
        }
        let dir = TempDir::new().unwrap();
        let size = std::ffi::CString::new(format!("size={mib}m")).unwrap();
        rustix::mount::mount("none", dir.path(), "tmpfs", MountFlags::empty(), Some(&*size)).unwrap();
        Some(Self(dir))
    }

    pub fn path(&self) -> PathBuf {
        self.0.path().to_owned()
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        if let Err(error) = rustix::mount::unmount(self.0.path(), UnmountFlags::DETACH) {
            eprintln!("{}: {error}", self.0.path().display());
        }
    }
}
