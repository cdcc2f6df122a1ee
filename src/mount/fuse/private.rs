//! A mount of the program's own filesystem that only one thread has, for a moment.
//!
//! It is made from the device, so no path leads to it. It has no other mounts inside, keeps no directory from
//! being unmounted, and is writable even if all other mounts are not. Needs root and Linux 5.15.
//! Holds: the thread has no descriptor of the device while it uses the mount. So a program that is killed
//! closes its device, which ends the thread's wait.

use std::os::fd::{AsFd, OwnedFd};
use std::thread;
use std::time::Duration;

use rustix::fs::{StatVfsMountFlags, fstatvfs};
use rustix::mount::{FsPickFlags, fsconfig_reconfigure, fsconfig_set_flag, fspick};

use super::attach::DetachedTree;
use super::device::Device;
use super::error::Errno;
use super::options::Options;
use super::sys;

pub(crate) struct PrivateMount(DetachedTree);

impl PrivateMount {
    /// Runs `work` in a new thread, and waits for it. `work` must use nothing that has a descriptor, such as
    /// the log or a waker. The filesystem lives until `work` returns, even if it is unmounted meanwhile.
    pub(crate) fn with<T: Send>(
        device: &Device,
        work: impl FnOnce(&Self) -> Result<T, Errno> + Send,
    ) -> Result<T, Errno> {
        let aside = || {
            sys::own_directory()?;
            sys::keep_only(device.fd().as_fd())?;
            let mount = Self(DetachedTree::of(device, &Options::default())?);
            sys::keep_only(mount.0.as_fd())?;
            let done = work(&mount);
            // A thread gives up its directory only after it can be joined. By then the next mount could
            // exist, and an unmounted filesystem would never end.
            rustix::process::chdir("/").and(done)
        };
        thread::scope(|scope| {
            let thread = thread::Builder::new().name("fuse-private".to_owned()).spawn_scoped(scope, aside);
            thread.map_err(|_| Errno::AGAIN)?.join().unwrap_or(Err(Errno::IO))
        })
    }

    /// Sends STATFS, a request without effects. Returns whether the filesystem is read-only.
    pub(crate) fn knock(&self) -> Result<bool, Errno> {
        Ok(fstatvfs(&self.0)?.f_flag.contains(StatVfsMountFlags::RDONLY))
    }

    /// Makes the filesystem writable. Read-only mounts stay so, because each has its own flag.
    pub(crate) fn make_writable(&self) -> Result<(), Errno> {
        let context = fspick(&self.0, "", FsPickFlags::FSPICK_CLOEXEC | FsPickFlags::FSPICK_EMPTY_PATH)?;
        fsconfig_set_flag(&context, "rw")?;
        fsconfig_reconfigure(&context)
    }

    /// Makes the mount the thread's working directory, by which a file handle can name it.
    pub(crate) fn enter(&self) -> Result<Inside<'_>, Errno> {
        rustix::process::fchdir(&self.0).map(|()| Inside { mount: self })
    }
}

/// A thread whose working directory is its private mount.
pub(crate) struct Inside<'m> {
    pub(crate) mount: &'m PrivateMount,
}

impl Inside<'_> {
    /// Opens a node with `O_PATH`. If the kernel does not have the node, it looks up `.` in it.
    pub(crate) fn open(&self, node: u64) -> Result<OwnedFd, Errno> {
        sys::open_node(node, libc::O_PATH)
    }

    pub(super) fn open_for_writing(&self, node: u64) -> Result<OwnedFd, Errno> {
        sys::open_node(node, libc::O_RDWR)
    }

    pub(crate) fn sleep(&self, time: Duration) {
        thread::sleep(time);
    }
}
