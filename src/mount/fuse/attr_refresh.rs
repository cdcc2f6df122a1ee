//! Makes the kernel ask for the attributes of one of the mount's own files, and take them in any case.
//!
//! A thread calls `chown(-1, -1)` on the file, which the filesystem must answer without a change.
//! Holds: that thread has no descriptor of the mount. So a mount that is killed meanwhile closes its device,
//! which ends the thread's wait.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags, chownat, open, statx};

use super::error::Errno;
use super::sys;

/// The thread that asks. Its states are flags, because waking a task would need a descriptor.
#[derive(Debug, Default)]
pub(crate) struct AttrRefresh {
    is_running: AtomicBool,
    /// The id of the thread, from right before its call. Otherwise 0.
    thread: AtomicU32,
}

impl AttrRefresh {
    /// Asks for the file at `path`, if it has this device and inode number. False if no thread was started.
    pub(crate) fn start(self: &Arc<Self>, path: String, device: (u32, u32), number: u64) -> bool {
        if self.is_running.swap(true, Ordering::SeqCst) {
            return false;
        }
        let refresh = self.clone();
        let started = std::thread::Builder::new().name("fuse-asker".to_owned()).spawn(move || {
            // The thread cannot write to the log. After a failure, the next append starts another one.
            let _ = refresh.ask(&path, device, number);
            refresh.thread.store(0, Ordering::SeqCst);
            refresh.is_running.store(false, Ordering::SeqCst);
        });
        if started.is_err() {
            self.is_running.store(false, Ordering::SeqCst);
        }
        started.is_ok()
    }

    fn ask(&self, path: &str, device: (u32, u32), number: u64) -> Result<(), Errno> {
        sys::leave_descriptors()?;
        let file = open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        let found = statx(&file, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::INO)?;
        // Any other file would lose its setuid bit.
        if ((found.stx_dev_major, found.stx_dev_minor), found.stx_ino) != (device, number) {
            return Err(Errno::STALE);
        }
        self.thread.store(rustix::thread::gettid().as_raw_nonzero().get().cast_unsigned(), Ordering::SeqCst);
        chownat(&file, "", None, None, AtFlags::EMPTY_PATH)
    }

    pub(crate) fn is_running(&self) -> bool {
        self.is_running.load(Ordering::SeqCst)
    }

    /// The id of the thread, once it makes its call.
    pub(crate) fn thread(&self) -> Option<u32> {
        Some(self.thread.load(Ordering::SeqCst)).filter(|thread| *thread != 0)
    }
}
