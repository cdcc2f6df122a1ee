//! Makes the kernel look up a path in the mount's own filesystem, as any program would.
//!
//! Root uses a private mount. Any other user has only the mount point, and needs the right to search.
//! Holds: the thread has no descriptor of the device while it walks. So a program that is killed closes its
//! device, which ends the thread's wait.

use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;

use rustix::fs::{AtFlags, CWD, Mode, OFlags, ResolveFlags, StatxFlags, open, openat2, statx};

use super::device::Device;
use super::error::Errno;
use super::op::Request;
use super::private::PrivateMount;
use super::session::Mount;
use super::sys;

const DIR: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// A way into a filesystem from the program that serves it.
#[derive(Clone, Debug)]
pub(crate) struct PathWalker {
    device: Device,
    mount_point: PathBuf,
    minor: u32,
}

impl PathWalker {
    pub(crate) fn of(mount: &Mount) -> Self {
        Self { device: mount.own_device(), mount_point: mount.dir().into(), minor: mount.minor() }
    }

    /// Looks up a directory by its path from the root, and asks for its attributes. Blocks. `thread` gets the
    /// id of the thread that sends the requests.
    pub(crate) fn walk(&self, path: &Path, thread: &AtomicU32) -> Result<(), Errno> {
        let announce = || {
            thread.store(rustix::thread::gettid().as_raw_nonzero().get().cast_unsigned(), Ordering::SeqCst);
        };
        if rustix::process::geteuid().is_root() {
            return PrivateMount::with(&self.device, |mount| {
                announce();
                mount.enter()?;
                find(CWD, path)
            });
        }
        let aside = || {
            sys::leave_descriptors()?;
            announce();
            let top = open(&self.mount_point, DIR, Mode::empty())?;
            let found = statx(&top, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::INO)?;
            if (found.stx_dev_major, found.stx_dev_minor, found.stx_ino) != (0, self.minor, Request::ROOT) {
                return Err(Errno::STALE);
            }
            find(top, path)
        };
        thread::scope(|scope| {
            let walker = thread::Builder::new().name("fuse-walker".to_owned()).spawn_scoped(scope, aside);
            walker.map_err(|_| Errno::AGAIN)?.join().unwrap_or(Err(Errno::IO))
        })
    }
}

fn find(top: impl AsFd, path: &Path) -> Result<(), Errno> {
    let dir = openat2(top, path, DIR, Mode::empty(), ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV)?;
    statx(dir, "", AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC, StatxFlags::BASIC_STATS).map(drop)
}
