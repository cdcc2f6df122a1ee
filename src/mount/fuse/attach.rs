//! Mount operations that only root can do: mount a single directory of a filesystem, add a mount of a
//! filesystem that is already served, and change the options of a mount that is in use.
//!
//! The kernel mounts the root of a filesystem. A directory below the root can be mounted only if the root is
//! already mounted somewhere. So the root is first mounted where no other process sees it: in a mount
//! namespace that belongs to one thread and ends with that thread.

use std::ffi::CString;
use std::fs;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::thread;

use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, StatxFlags, lstat, open, statx};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, FsPickFlags, MountAttrFlags, MountFlags, MountPropagationFlags,
    MoveMountFlags, OpenTreeFlags, UnmountFlags, fsconfig_create, fsconfig_reconfigure, fsconfig_set_flag,
    fsconfig_set_string, fsmount, fsopen, fspick, mount_change, mount_remount, move_mount, open_tree,
};

use super::device::Device;
use super::error::{Errno, MountError};
use super::mount_check::{MountTarget, SUBTYPE, check};
use super::mountinfo::{FS_TYPE, MountEntry, topmost};
use super::options::{Options, Shows, Submount};
use super::{dead_mounts, sys};

const CLONE: OpenTreeFlags = OpenTreeFlags::OPEN_TREE_CLONE.union(OpenTreeFlags::OPEN_TREE_CLOEXEC);

/// A filesystem, or a directory of one, that is not attached to any directory. Dropping it unmounts it.
#[derive(Debug)]
pub(super) struct DetachedTree(OwnedFd);

impl AsFd for DetachedTree {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl DetachedTree {
    /// The filesystem served through `device`: a new one, or one that is mounted already.
    pub(super) fn of(device: &Device, options: &Options) -> Result<Self, Errno> {
        let context = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
        fsconfig_set_string(&context, "source", options.source.as_str())?;
        fsconfig_set_string(&context, "subtype", SUBTYPE)?;
        for (key, value) in parameters(device, options) {
            fsconfig_set_string(&context, key, value)?;
        }
        let flags = [(options.allow_other, "allow_other"), (options.sync, "sync")];
        for (_, flag) in flags.iter().filter(|(on, _)| *on) {
            fsconfig_set_flag(&context, *flag)?;
        }
        fsconfig_create(&context)?;
        let attributes = [
            (options.read_only, MountAttrFlags::MOUNT_ATTR_RDONLY),
            (!options.suid, MountAttrFlags::MOUNT_ATTR_NOSUID),
            (!options.dev, MountAttrFlags::MOUNT_ATTR_NODEV),
            (!options.exec, MountAttrFlags::MOUNT_ATTR_NOEXEC),
            (!options.follow_symlinks, MountAttrFlags::MOUNT_ATTR_NOSYMFOLLOW),
        ];
        let attributes = attributes.iter().filter(|(on, _)| *on).map(|(_, attribute)| *attribute).collect();
        fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes).map(Self)
    }

    /// The number of the kernel's connection. Sends no request to the filesystem, which may not answer yet.
    pub(super) fn minor(&self) -> Result<u32, Errno> {
        let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
        statx(&self.0, "", flags, StatxFlags::empty()).map(|found| found.stx_dev_minor)
    }

    /// Returns a mount tree whose root is `options.subdir`, with the submounts. The filesystem must
    /// already answer requests. `dir` is the absolute path of any directory; the root of the filesystem is
    /// mounted there for a moment.
    fn below(self, options: &Options, dir: &Path) -> Result<Self, Errno> {
        let subdir = Path::new("/").join(&options.subdir);
        let submounts = options.submounts.clone();
        let dir = dir.to_owned();
        let aside = move || {
            sys::own_mounts()?;
            // Make the mounts private. Otherwise the new mount would also appear in the namespace from which
            // this thread's namespace was copied.
            mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
            self.attach(&dir)?;
            let null = open("/dev/null", OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
            // Make the mounted filesystem the root directory of this thread. Symlinks in `subdir` then lead
            // to directories of that filesystem, not to directories of this machine.
            rustix::process::chroot(&dir)?;
            fill(&subdir, &submounts, &null)?;
            open_tree(CWD, &subdir, CLONE | OpenTreeFlags::AT_RECURSIVE).map(Self)
        };
        let thread = thread::Builder::new().name("fuse-subdir".to_owned()).spawn(aside);
        let ended = thread.map_err(|e| Errno::from_io_error(&e).unwrap_or(Errno::AGAIN))?.join();
        ended.unwrap_or(Err(Errno::IO))
    }

    /// Mounts what `options` name on `target`, in one step. The filesystem must already answer requests.
    pub(super) fn mount_on(self, target: &MountTarget, options: &Options) -> Result<(), MountError> {
        let dir = &target.dir;
        let part =
            if options.needs_tree() { self.below(options, dir).map_err(MountError::Subdir)? } else { self };
        let attached = if target.has_dead_mount { dead_mounts::replace(part, dir) } else { part.attach(dir) };
        attached.map_err(|errno| MountError::System { what: "mount", errno })
    }

    fn attach(self, dir: &Path) -> Result<(), Errno> {
        move_mount(&self.0, "", CWD, dir, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
    }
}

/// Attaches the submounts below `top`, where no other thread sees them. `null` is `/dev/null`.
fn fill(top: &Path, all: &[Submount], null: &Result<OwnedFd, Errno>) -> Result<(), Errno> {
    let tree_of = |submount: &Submount| match &submount.shows {
        Shows::Tree(tree) => rustix::io::fcntl_dupfd_cloexec(&**tree, 0),
        Shows::Own(own) => open_tree(CWD, Path::new("/").join(&own.subdir), CLONE),
        Shows::Nothing => Err(Errno::NOENT),
    };
    // Take all trees first: a submount may hide the source of another.
    let trees: Vec<_> = all.iter().map(tree_of).collect();
    for (submount, tree) in all.iter().zip(trees) {
        let path = top.join(&submount.below);
        let below = submount.below.display();
        let kind = match lstat(&path).map(|found| FileType::from_raw_mode(found.st_mode)) {
            Err(Errno::NOENT | Errno::NOTDIR) | Ok(FileType::Symlink) => {
                logs::error!(%below, "a submount is not mounted anew: its directory is gone");
                continue;
            }
            kind => kind?,
        };
        match (tree.and_then(|tree| DetachedTree(tree).attach(&path)), &submount.shows) {
            (Ok(()), Shows::Own(own)) => mount_remount(&path, MountFlags::BIND | flags_of(own), "")?,
            (Ok(()), _) => {}
            (Err(_), _) => {
                logs::error!(%below, "a submount is lost, and its path is blocked: unmount it, and mount again");
                let closed = MountFlags::RDONLY | MountFlags::NODEV;
                if kind == FileType::Directory {
                    rustix::mount::mount("lost", &path, "tmpfs", closed, c"mode=0")?;
                } else {
                    // A device on a mount with `nodev` cannot be opened.
                    let null = null.as_ref().map_err(|errno| *errno)?;
                    DetachedTree(open_tree(null, "", CLONE | OpenTreeFlags::AT_EMPTY_PATH)?).attach(&path)?;
                    mount_remount(&path, MountFlags::BIND | closed, "")?;
                }
            }
        }
        // The next mount may lie in this one, and must not also appear at this one's source.
        mount_change(&path, MountPropagationFlags::PRIVATE)?;
    }
    Ok(())
}

/// The parameters of a FUSE mount. All kernel versions accept numbers as text.
fn parameters(device: &Device, options: &Options) -> [(&'static str, String); 5] {
    [
        ("fd", device.fd().as_raw_fd().to_string()),
        ("rootmode", "40000".to_owned()),
        ("user_id", "0".to_owned()),
        ("group_id", "0".to_owned()),
        // Without this limit, a kernel with pages of 64 KiB sends longer requests than agreed.
        ("max_read", options.io_len_max.to_string()),
    ]
}

/// Mounts the root of a filesystem on `dir`.
pub(super) fn mount_root(dir: &Path, device: &Device, options: &Options) -> Result<(), MountError> {
    let mut data = parameters(device, options).map(|(key, value)| format!("{key}={value}")).join(",");
    if options.allow_other {
        data.push_str(",allow_other");
    }
    let data = CString::new(data).map_err(|_| MountError::Protocol("mount options with NUL".to_owned()))?;
    let mounted =
        rustix::mount::mount(options.source.as_str(), dir, FS_TYPE, flags_of(options), data.as_c_str());
    mounted.map_err(|errno| match errno {
        Errno::PERM | Errno::ACCESS => MountError::NoRights {
            what: "mount",
            remedy: "mount(2) needs CAP_SYS_ADMIN (in a container: --cap-add SYS_ADMIN)",
        },
        Errno::NODEV => MountError::NoDevice,
        Errno::BUSY => MountError::AlreadyMounted(dir.to_owned()),
        errno => MountError::System { what: "mount", errno },
    })
}

/// Mounts on `dir` a filesystem that another program already serves through `device`. Programs see the same
/// device number in both mounts, and so the same files. The new mount has its own values for the options that
/// the kernel handles, except `sync`. Needs Linux 5.15.
///
/// # Errors
/// [`MountError`]; nothing is mounted then.
pub fn join(dir: &Path, device: OwnedFd, options: &Options) -> Result<MountEntry, MountError> {
    let target = check(dir)?;
    let full = target.dir.clone();
    let device = Device::of(device);
    let tree = if options.needs_tree() || target.has_dead_mount {
        Some(DetachedTree::of(&device, options).map_err(MountError::Subdir)?)
    } else {
        mount_root(&full, &device, options)?;
        None
    };
    // Close this process's descriptor of the device. The serving program may end at any time, and the kernel
    // notices that end only when the last descriptor of the device is closed. If this descriptor stayed open,
    // every call on the mount would wait for an answer that never comes.
    drop(device);
    if let Some(tree) = tree {
        tree.mount_on(&target, options)?;
    }
    let joined = || {
        fs::metadata(&full).map_err(|e| MountError::system("use the mount", e))?;
        let entry = topmost(&full).filter(|entry| entry.fs_type == FS_TYPE);
        let entry = entry.ok_or(MountError::System { what: "find the mount", errno: Errno::NOENT })?;
        if entry.has("ro") && !options.read_only {
            // Make the filesystem writable. Other read-only mounts stay read-only, because each mount also
            // has its own flag.
            reconfigure(&full, &["rw"])?;
        }
        Ok(entry)
    };
    joined().inspect_err(|_| {
        // In the place of a dead mount, even a broken one must stay.
        if !target.has_dead_mount
            && let Err(error) = rustix::mount::unmount(&full, UnmountFlags::DETACH)
        {
            logs::warn!(dir = %full.display(), %error, "cannot unmount after a failed start");
        }
    })
}

/// The options that the kernel handles itself.
fn flags_of(options: &Options) -> MountFlags {
    let mut flags = MountFlags::empty();
    flags.set(MountFlags::RDONLY, options.read_only);
    flags.set(MountFlags::NOSUID, !options.suid);
    flags.set(MountFlags::NODEV, !options.dev);
    flags.set(MountFlags::NOEXEC, !options.exec);
    flags.set(MountFlags::NOSYMFOLLOW, !options.follow_symlinks);
    flags.set(MountFlags::SYNCHRONOUS, options.sync);
    flags
}

/// Changes those mount options that the kernel handles itself; the program that serves the mount continues.
/// Other mounts of the same filesystem keep their options, except `sync`, which all mounts of a filesystem
/// share. `None` leaves `sync` unchanged.
///
/// # Errors
/// When `dir` is not a mount of pohmelfs, when files are open for writing and the mount should become
/// read-only, or when the user is not root.
pub fn remount(dir: &Path, options: &Options, sync: Option<bool>) -> Result<(), MountError> {
    let full: PathBuf = fs::canonicalize(dir).map_err(|e| MountError::system("find the directory", e))?;
    let entry = topmost(&full).filter(|entry| entry.fs_type == FS_TYPE);
    let entry = entry.ok_or_else(|| MountError::NotMounted(dir.to_owned()))?;
    mount_remount(&full, MountFlags::BIND | flags_of(options), "").map_err(|errno| match errno {
        Errno::BUSY => MountError::Writing(dir.to_owned()),
        errno => remounting(errno),
    })?;
    let mut of_all = Vec::new();
    if !options.read_only && entry.has("ro") {
        of_all.push("rw");
    }
    match sync {
        Some(true) if !entry.has("sync") => of_all.push("sync"),
        Some(false) if entry.has("sync") => of_all.push("async"),
        _ => {}
    }
    if of_all.is_empty() { Ok(()) } else { reconfigure(&full, &of_all) }
}

/// Changes options that all mounts of a filesystem share.
fn reconfigure(dir: &Path, flags: &[&str]) -> Result<(), MountError> {
    let change = || {
        let context = fspick(CWD, dir, FsPickFlags::FSPICK_CLOEXEC)?;
        flags.iter().try_for_each(|flag| fsconfig_set_flag(&context, *flag))?;
        fsconfig_reconfigure(&context)
    };
    change().map_err(remounting)
}

fn remounting(errno: Errno) -> MountError {
    match errno {
        Errno::PERM => MountError::NoRights { what: "remount", remedy: "run this command as root" },
        errno => MountError::System { what: "remount", errno },
    }
}
