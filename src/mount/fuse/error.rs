//! Errors of the transport: errno values for the kernel, and messages that tell users why mounting failed.

use std::path::PathBuf;

/// An error number from `errno.h`.
pub type Errno = rustix::io::Errno;

/// The device through which the kernel speaks the protocol.
pub const DEVICE: &str = "/dev/fuse";
/// The program that mounts for users who are not root. The package fuse3 of every distribution has it.
pub(super) const HELPER: &str = "fusermount3";

/// Why mounting failed, and what to do.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    #[error("{} does not exist: create it with mkdir", .0.display())]
    Missing(PathBuf),
    #[error("{} is not a directory", .0.display())]
    NotDirectory(PathBuf),
    #[error("{dir} is still mounted, but its program is gone: run `umount -l {dir}` and try again", dir = .0.display())]
    Stale(PathBuf),
    #[error("{dir} is already mounted: run `umount {dir}` first, or choose another directory", dir = .0.display())]
    AlreadyMounted(PathBuf),
    #[error("{} is not a mount of pohmelfs: `mount -t fuse.pohmelfs` lists all mounts", .0.display())]
    NotMounted(PathBuf),
    #[error("{dir} has files open for writing: `fuser -vm {dir}` lists the processes", dir = .0.display())]
    Writing(PathBuf),
    #[error("{} cannot be used: {errno}; choose a directory that works and that you may write to", dir.display())]
    Directory { dir: PathBuf, errno: Errno },
    #[error("{DEVICE} is missing: run `modprobe fuse`, or give the container access to this device")]
    NoDevice,
    #[error("no permission to {what}: {remedy}")]
    NoRights { what: &'static str, remedy: &'static str },
    #[error("{HELPER} is missing: install the package fuse3, or mount as root")]
    NoHelper,
    #[error(
        "{HELPER} does not know the option {0}: mount without it or as root, or install a newer package fuse3 (nosymfollow needs 3.17.1)"
    )]
    OldHelper(String),
    #[error("{HELPER} refused: {0}; choose a directory that you own, or mount as root")]
    Helper(String),
    #[error("cannot mount a single directory of the filesystem: {0}")]
    Subdir(Errno),
    #[error("the program that served {} (process {pid}) has ended: mount the directory again", dir.display())]
    Abandoned { dir: PathBuf, pid: u32 },
    #[error("{0}")]
    Protocol(String),
    #[error("io_uring cannot be used: {0}; mount with the transport auto or dev")]
    Uring(String),
    #[error("cannot {what}: {errno}")]
    System { what: &'static str, errno: Errno },
}

impl MountError {
    /// A system call failed.
    pub fn system(what: &'static str, error: impl Into<std::io::Error>) -> Self {
        let errno = Errno::from_io_error(&error.into()).unwrap_or(Errno::IO);
        Self::System { what, errno }
    }
}
