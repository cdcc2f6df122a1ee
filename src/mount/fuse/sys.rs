//! System calls of the mount without a safe wrapper.
#![allow(
    unsafe_code,
    reason = "the effect of an ioctl depends on its number; unshare(2) and signals act on threads"
)]

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use rustix::ioctl::{Opcode, Setter, ioctl, opcode};
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap, munmap};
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

/// Writes `bytes`, and one more byte at an address that no process has mapped.
pub(super) fn write_before_unreadable_byte(fd: BorrowedFd<'_>, bytes: &[u8]) -> Result<(), Errno> {
    let pieces = [
        libc::iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() },
        libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 1 },
    ];
    // SAFETY: the kernel only reads the pieces, and checks their addresses.
    match unsafe { libc::writev(fd.as_raw_fd(), pieces.as_ptr(), 2) } {
        0.. => Ok(()),
        _ => Err(Errno::from_io_error(&io::Error::last_os_error()).unwrap_or(Errno::IO)),
    }
}

/// Gives this thread its own mount namespace and root directory until it ends.
pub fn own_mounts() -> Result<(), Errno> {
    // SAFETY: the threads continue to share all descriptors.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS) }
}

/// Gives this thread its own, empty table of descriptors (Linux 5.9). From then on, the thread must use and
/// drop nothing that has a descriptor from before, such as the log or a waker.
pub(super) fn leave_descriptors() -> Result<(), Errno> {
    leave_range(0, u32::MAX)
}

/// Like [`leave_descriptors`], but the thread keeps one.
pub(super) fn keep_only(kept: BorrowedFd<'_>) -> Result<(), Errno> {
    let kept = kept.as_raw_fd().cast_unsigned();
    leave_range(kept + 1, u32::MAX)?;
    kept.checked_sub(1).map_or(Ok(()), |last| leave_range(0, last))
}

fn leave_range(first: u32, last: u32) -> Result<(), Errno> {
    // SAFETY: the descriptors stay open for all other threads, and the callers touch none of them.
    match unsafe { libc::syscall(libc::SYS_close_range, first, last, libc::CLOSE_RANGE_UNSHARE) } {
        0 => Ok(()),
        _ => Err(Errno::NOSYS),
    }
}

/// Gives this thread its own working directory.
pub(super) fn own_directory() -> Result<(), Errno> {
    // SAFETY: the threads continue to share all descriptors.
    unsafe { unshare_unsafe(UnshareFlags::FS) }
}

/// Opens a node of the FUSE filesystem that has the working directory.
pub(super) fn open_node(node: u64, flags: libc::c_int) -> Result<OwnedFd, Errno> {
    let [high, low] = [node >> 32, node & 0xffff_ffff].map(|half| u32::try_from(half).unwrap_or(0));
    // `struct file_handle`: length and type, then the node and its generation (`fuse_encode_fh`).
    let handle: [u32; 5] = [12, 0x81, high, low, 0];
    let flags = flags | libc::O_CLOEXEC;
    // SAFETY: the kernel reads as many bytes as the handle says, and does not keep the pointer.
    let opened =
        unsafe { libc::syscall(libc::SYS_open_by_handle_at, libc::AT_FDCWD, handle.as_ptr(), flags) };
    match i32::try_from(opened) {
        // SAFETY: the descriptor is new, so nothing else owns it.
        Ok(fd @ 0..) => Ok(unsafe { OwnedFd::from_raw_fd(fd) }),
        _ => Err(Errno::from_io_error(&io::Error::last_os_error()).unwrap_or(Errno::IO)),
    }
}

/// A writable mapping of a file, which the program never touches. Children do not inherit it.
pub(super) struct SharedMapping {
    start: *mut std::ffi::c_void,
    len: usize,
}

impl SharedMapping {
    pub(super) fn of(file: &OwnedFd, len: usize) -> Result<Self, Errno> {
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: the kernel chooses a free address, and no reference to that memory is made.
        let start = unsafe { mmap(std::ptr::null_mut(), len, access, MapFlags::SHARED, file, 0) }?;
        let mapping = Self { start, len };
        // SAFETY: the range is that of the mapping, and the advice changes no contents.
        unsafe { madvise(start, len, Advice::LinuxDontFork) }.map(|()| mapping)
    }

    /// Makes a page dirty. Unlike a store, this raises no signal if it fails.
    pub(super) fn dirty(&self, page: usize) -> Result<(), Errno> {
        let page_len = rustix::param::page_size();
        assert!((page + 1) * page_len <= self.len, "page {page} of {} bytes", self.len);
        // SAFETY: the page lies in the mapping, and the advice changes no contents.
        unsafe {
            madvise(self.start.wrapping_byte_add(page * page_len), page_len, Advice::LinuxPopulateWrite)
        }
    }
}

impl Drop for SharedMapping {
    fn drop(&mut self) {
        // SAFETY: nothing refers to the memory. The call cannot fail for a whole mapping.
        unsafe { munmap(self.start, self.len) }.unwrap_or_default();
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

/// The time since boot, in the ticks in which `/proc` gives the start of a process.
pub(crate) fn boot_ticks() -> u64 {
    let mut now = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call writes only to `now`. It cannot fail, because all supported kernels have this clock.
    unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut now) };
    let per_second = rustix::param::clock_ticks_per_second();
    now.tv_sec.unsigned_abs() * per_second + now.tv_nsec.unsigned_abs() * per_second / 1_000_000_000
}

/// Orders the open files of two descriptors, each given with its thread (`kcmp(2)`). May wait for an exec.
pub(crate) fn compare_open_files(a: (u32, u32), b: (u32, u32)) -> Option<std::cmp::Ordering> {
    const KCMP_FILE: libc::c_int = 0;
    let fds = (libc::c_ulong::from(a.1), libc::c_ulong::from(b.1));
    // SAFETY: with this type, all arguments are numbers, and the call changes nothing.
    match unsafe { libc::syscall(libc::SYS_kcmp, a.0, b.0, KCMP_FILE, fds.0, fds.1) } {
        0 => Some(std::cmp::Ordering::Equal),
        1 => Some(std::cmp::Ordering::Less),
        2 => Some(std::cmp::Ordering::Greater),
        _ => None,
    }
}
