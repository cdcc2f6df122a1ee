//! Mounts and unmounts a directory: checks it, then calls `mount(2)` and `umount2(2)`, or `fusermount3` if
//! the user is not root.
//!
//! Called by `session`. Holds: an error leaves nothing mounted; unmounting works while files are open, while
//! requests wait, and if another program has already unmounted the directory.

use std::fs;
use std::io::IoSliceMut;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::mount::UnmountFlags;
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SocketFlags, SocketType,
};

use super::attach::{DetachedTree, mount_root};
use super::connection::Connection;
use super::dead_mounts::detach_uncovered;
use super::device::Device;
use super::error::{DEVICE, Errno, HELPER, MountError};
use super::mount_check::{MountTarget, SUBTYPE, check};
use super::mountinfo::{FS_TYPE, MountEntry, mounts, topmost};
use super::options::Options;

/// A mounted directory, and all other directories on which the same filesystem was mounted later. Dropping
/// this value unmounts them all.
#[derive(Debug)]
pub struct Mountpoint {
    dir: PathBuf,
    connection: Connection,
    mounted: bool,
    /// The filesystem that is still to be mounted on `dir`, once it answers.
    tree: Option<(DetachedTree, MountTarget)>,
}

impl Mountpoint {
    /// Mounts a new filesystem on `dir`. Its requests then arrive through the device. Once threads are
    /// running that answer these requests, call [`Mountpoint::complete`].
    pub fn mount(dir: &Path, options: &Options) -> Result<(Self, Device), MountError> {
        let target = check(dir)?;
        let mut mountpoint = Self::of_other(&target.dir, Connection::default());
        if !rustix::process::geteuid().is_root() {
            let device = mount_by_helper(&mountpoint.dir, options)?;
            mountpoint.is_there();
            return Ok((mountpoint, device));
        }
        let device = Device::open().map_err(device_error)?;
        if options.needs_tree() || target.has_dead_mount {
            let tree = DetachedTree::of(&device, options).map_err(MountError::Subdir)?;
            mountpoint.connection = Connection::of(tree.minor().map_err(MountError::Subdir)?);
            mountpoint.tree = Some((tree, target));
        } else {
            mount_root(&mountpoint.dir, &device, options)?;
            mountpoint.is_there();
        }
        Ok((mountpoint, device))
    }

    /// The mount of another program. It is not unmounted before [`Mountpoint::own`].
    pub fn of_other(dir: &Path, connection: Connection) -> Self {
        Self { dir: dir.to_owned(), connection, mounted: false, tree: None }
    }

    /// From now on, this program has to unmount.
    pub fn own(&mut self) {
        self.mounted = true;
    }

    fn is_there(&mut self) {
        self.mounted = true;
        let entry = topmost(&self.dir).filter(|entry| entry.fs_type == FS_TYPE);
        self.connection = Connection::of(entry.map_or(0, |entry| entry.minor()));
    }

    /// Mounts the filesystem, unless [`Mountpoint::mount`] could do that at once.
    pub fn complete(&mut self, options: &Options) -> Result<(), MountError> {
        let Some((tree, target)) = self.tree.take() else { return Ok(()) };
        tree.mount_on(&target, options)?;
        self.mounted = true;
        Ok(())
    }

    /// The directory on which the filesystem is mounted.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Sets how far the kernel reads ahead, in KiB. Only root may do that; for others the kernel's default
    /// applies.
    pub fn set_read_ahead(&self, kb: u32) {
        let file = format!("/sys/class/bdi/0:{}/read_ahead_kb", self.connection.minor);
        if let Err(e) = fs::write(&file, kb.to_string()) {
            logs::debug!(file, error = %e, "read-ahead stays at the kernel's default");
        }
    }

    /// The directories on which the filesystem is mounted and not hidden by another mount, the latest first.
    fn places(&self) -> Vec<PathBuf> {
        let table = if self.connection.minor == 0 { None } else { mounts() };
        // Without /proc the table of mounts is unknown, so fall back on the directory that was mounted first.
        let Some(table) = table else { return vec![self.dir.clone()] };
        if !self.connection.has_its_number() {
            return Vec::new();
        }
        let is_topmost = |entry: &MountEntry| {
            table.iter().rfind(|other| other.dir == entry.dir).is_some_and(|top| top.id == entry.id)
        };
        let ours = |entry: &&MountEntry| entry.fs_type == FS_TYPE && entry.minor() == self.connection.minor;
        table.iter().rev().filter(ours).filter(|e| is_topmost(e)).map(|entry| entry.dir.clone()).collect()
    }

    /// Unmounts all directories. [`Errno::BUSY`] if one is in use; no error if none is mounted any more.
    pub fn unmount(&mut self) -> Result<(), Errno> {
        self.unmount_with(UnmountFlags::empty())
    }

    /// Unmounts even if the filesystem is in use: calls on it then fail.
    pub fn unmount_by_force(&mut self) -> Result<(), Errno> {
        let unmounted = self.unmount_with(UnmountFlags::FORCE | UnmountFlags::DETACH);
        self.connection.abort();
        unmounted
    }

    fn unmount_with(&mut self, flags: UnmountFlags) -> Result<(), Errno> {
        if self.mounted {
            // Try all directories and return the first error.
            let each = self.places().into_iter().map(|dir| self.unmount_from(&dir, flags));
            each.fold(Ok(()), Result::and)?;
        }
        self.mounted = false;
        Ok(())
    }

    fn unmount_from(&self, dir: &Path, flags: UnmountFlags) -> Result<(), Errno> {
        if rustix::process::geteuid().is_root() {
            return match rustix::mount::unmount(dir, flags | UnmountFlags::NOFOLLOW) {
                Ok(()) => detach_uncovered(dir),
                // Another program has unmounted it.
                Err(Errno::INVAL | Errno::NOENT) => Ok(()),
                Err(e) => Err(e),
            };
        }
        let mut helper = Command::new(HELPER);
        helper.arg("-u").arg("-q");
        if flags.contains(UnmountFlags::DETACH) {
            helper.arg("-z");
        }
        let status = helper.arg("--").arg(dir).stdin(Stdio::null()).status();
        let unmounted = status.is_ok_and(|status| status.success()) || self.places().is_empty();
        if unmounted { Ok(()) } else { Err(Errno::BUSY) }
    }

    /// The kernel's connection.
    pub fn connection(&self) -> Connection {
        self.connection
    }
}

impl Drop for Mountpoint {
    fn drop(&mut self) {
        if self.mounted
            && self.unmount().is_err()
            && let Err(e) = self.unmount_by_force()
        {
            logs::error!(dir = %self.dir.display(), error = %e, "cannot unmount");
        }
    }
}

fn device_error(errno: Errno) -> MountError {
    match errno {
        Errno::NOENT | Errno::NODEV | Errno::NXIO => MountError::NoDevice,
        Errno::ACCESS | Errno::PERM => MountError::NoRights {
            what: "open /dev/fuse",
            remedy: "mount as root (in a container: with access to the device and CAP_SYS_ADMIN)",
        },
        errno => MountError::System { what: "open /dev/fuse", errno },
    }
}

/// Runs `fusermount3`, which mounts the directory and sends back the descriptor of the device. Its standard
/// input is the socket for that descriptor.
fn mount_by_helper(dir: &Path, options: &Options) -> Result<Device, MountError> {
    if !Path::new(DEVICE).exists() {
        return Err(MountError::NoDevice);
    }
    let (ours, theirs) =
        rustix::net::socketpair(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)
            .map_err(|e| MountError::system("create a socket pair", e))?;
    // An unescaped comma would end the option.
    let source = options.source.replace('\\', "\\\\").replace(',', "\\,");
    let mut words = vec![
        format!("fsname={source}"),
        format!("subtype={SUBTYPE}"),
        format!("max_read={}", options.io_len_max),
    ];
    let switches = [
        (options.read_only, "ro"),
        (options.allow_other, "allow_other"),
        (!options.suid, "nosuid"),
        (!options.dev, "nodev"),
        (!options.exec, "noexec"),
        (!options.follow_symlinks, "nosymfollow"),
        (options.sync, "sync"),
    ];
    words.extend(switches.iter().filter(|(on, _)| *on).map(|(_, word)| (*word).to_owned()));
    let output = Command::new(HELPER)
        .arg("-o")
        .arg(words.join(","))
        .arg("--")
        .arg(dir)
        .env("_FUSE_COMMFD", "0")
        .stdin(Stdio::from(theirs))
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .output();
    let output = output.map_err(|e| match e.kind() {
        std::io::ErrorKind::NotFound => MountError::NoHelper,
        _ => MountError::system("run fusermount3", e),
    })?;
    if !output.status.success() {
        return Err(refusal(&String::from_utf8_lossy(&output.stderr)));
    }
    receive(&ours).map(Device::of)
}

/// Turns the output of a failed helper into an error.
fn refusal(said: &str) -> MountError {
    let unknown = said.split_once("unknown option '").and_then(|(_, behind)| behind.split('\'').next());
    match unknown {
        Some(option) => MountError::OldHelper(option.to_owned()),
        None if said.contains("failed to open /dev/fuse: Permission denied") => MountError::NoRights {
            what: "open /dev/fuse",
            remedy: "mount as root, or ask root to give this user access to the device",
        },
        None if said.contains("mount failed: Operation not permitted") => MountError::NoRights {
            what: "mount",
            remedy: "fusermount3 is not setuid root here, or a container forbids mounts; mount as root",
        },
        None => MountError::Helper(said.trim().to_owned()),
    }
}

/// Receives a descriptor through a socket.
///
/// # Errors
/// When the other side sent no descriptor.
pub fn receive(socket: impl AsFd) -> Result<OwnedFd, MountError> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let mut byte = [0];
    let mut slices = [IoSliceMut::new(&mut byte)];
    rustix::net::recvmsg(socket, &mut slices, &mut ancillary, RecvFlags::CMSG_CLOEXEC)
        .map_err(|e| MountError::system("receive the device", e))?;
    for message in ancillary.drain() {
        if let RecvAncillaryMessage::ScmRights(mut fds) = message
            && let Some(fd) = fds.next()
        {
            return Ok(fd);
        }
    }
    Err(MountError::Protocol("no descriptor of /dev/fuse was received: mount again".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An option that the helper does not know is named in the error.
    #[test]
    fn an_option_that_the_helper_does_not_know_is_named() {
        let refused = refusal("fusermount3: unknown option 'nosymfollow'\n").to_string();
        assert!(refused.contains("option nosymfollow") && refused.contains("newer"), "{refused}");
        let refused = refusal("fusermount3: user has no write access to mountpoint /mnt\n").to_string();
        assert!(refused.contains("no write access"), "{refused}");
        for (said, advice) in [
            ("failed to open /dev/fuse: Permission denied", "access to the device"),
            ("mount failed: Operation not permitted", "not setuid root"),
        ] {
            let refused = refusal(&format!("fusermount3: {said}\n")).to_string();
            assert!(refused.contains(advice) && !refused.contains("directory"), "{refused}");
        }
    }
}
