//! System calls of the mount without a safe wrapper.
#![allow(
    unsafe_code,
    reason = "the effect of an ioctl depends on its number; unshare(2) and signals act on threads"
)]

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use rustix::ioctl::{Opcode, Setter, ioctl, opcode};
use rustix::thread::{Pid, UnshareFlags, unshare_unsafe};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::error::Errno;

/// `FUSE_DEV_IOC_CLONE`: its argument is the number of a descriptor.
const CLONE: Opcode = opcode::read::<u32>(229, 0);

/// Connects `new`, a newly opened descriptor of `/dev/fuse`, to the mount of `old`.
pub fn clone_device(new: &OwnedFd, old: &OwnedFd) -> Result<(), Errno> {
    let old = u32::try_from(old.as_raw_fd()).map_err(|_| Errno::BADF)?;
    // SAFETY: this ioctl reads one `u32` through the pointer and does not keep the pointer.
    unsafe { ioctl(new.as_fd(), Setter::<CLONE, u32>::new(old)) }
}

/// Gives this thread its own mount namespace and root directory until it ends.
pub fn own_mounts() -> Result<(), Errno> {
    // SAFETY: the threads continue to share all descriptors.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS) }
}

/// Gives this thread its own, empty table of descriptors (Linux 5.9). From then on, the thread must use and
/// drop nothing that has a descriptor from before, such as the log or a waker.
pub(super) fn leave_descriptors() -> Result<(), Errno> {
    // SAFETY: the descriptors stay open for all other threads, and the only caller touches none of them.
    match unsafe { libc::syscall(libc::SYS_close_range, 0, u32::MAX, libc::CLOSE_RANGE_UNSHARE) } {
        0 => Ok(()),
        _ => Err(Errno::NOSYS),
    }
}

/// Lets tasks wait for events of a file.
pub fn watch(file: File, interest: Interest) -> io::Result<AsyncFd<File>> {
    // SAFETY: the file owns the descriptor while it is registered, and no other code can close or replace it.
    Ok(unsafe { AsyncFd::register_with_interest(file, interest)? })
}

/// Ends with EINTR the system call in which a thread of this process waits.
pub fn interrupt(thread: Pid) -> io::Result<()> {
    extern "C" fn nothing(_: libc::c_int) {}
    // SAFETY: zeros are a valid `sigaction`, without `SA_RESTART`. The handler touches nothing, and the
    // program has no other use for SIGURG.
    let is_sent = unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = nothing as extern "C" fn(libc::c_int) as usize;
        libc::sigaction(libc::SIGURG, &raw const action, std::ptr::null_mut()) == 0
            && libc::syscall(libc::SYS_tgkill, libc::getpid(), thread.as_raw_nonzero().get(), libc::SIGURG)
                == 0
    };
    if is_sent { Ok(()) } else { Err(io::Error::last_os_error()) }
}
