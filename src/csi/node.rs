//! Binds volumes from the node's mount into the directories of pods. All calls here block.
//!
//! Holds: a volume appears with all its flags in one step, and only from a mount that answers. Nothing but an
//! empty directory is ever removed.
//! Not here: the mount's program, which runs apart so that this one may restart.

use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{CWD, Mode, OFlags, StatVfsMountFlags, fstat, fstatvfs, open, openat, stat, statvfs};
use rustix::io::Errno;
use rustix::mount::{
    MountAttrFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags, move_mount, open_tree, unmount,
};

use super::checks;
use super::messages::{Condition, Publish, Published, Usage, VolumeStats, signed};
use super::status::{Code, Status};
use crate::mount::table;

/// The units of [`Usage`].
const BYTES: i32 = 1;
const INODES: i32 = 2;

/// The node service.
#[derive(Clone, Debug)]
pub struct Node {
    pub(crate) name: String,
    mount: PathBuf,
    /// The directory of the volumes, relative to `mount`.
    root: PathBuf,
}

/// Makes the directory `dir`, or takes a mount off it whose program has died.
///
/// # Errors
/// Those of `umount(2)` and `mkdir(2)`.
pub fn prepare_mount_point(dir: &Path) -> io::Result<()> {
    while table::at(dir).is_some() && matches!(statvfs(dir), Err(Errno::NOTCONN | Errno::CONNABORTED)) {
        unmount(dir, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?;
    }
    fs::create_dir_all(dir)
}

fn target(path: &str) -> Result<&Path, Status> {
    Some(Path::new(path))
        .filter(|path| path.is_absolute())
        .ok_or_else(|| Code::InvalidArgument.because("give the target as an absolute path"))
}

fn failed<E: Into<io::Error>>(what: &str, path: &Path) -> impl FnOnce(E) -> Status {
    move |error| Code::Internal.because(format!("cannot {what} {}: {}", path.display(), error.into()))
}

/// True if the volume `id` is mounted on `path`.
fn is_published(id: &str, path: &Path) -> bool {
    // The kernel appends `//deleted` to a removed directory.
    table::at(path)
        .is_some_and(|entry| entry.root.ends_with(id) || entry.root.ends_with(Path::new(id).join("deleted")))
}

/// A bind mount. A remount could set the flags too, but would not reach the namespace of the kubelet.
#[allow(unsafe_code, reason = "rustix lacks mount_setattr(2)")]
fn bind(source: &OwnedFd, target: &Path, flags: MountAttrFlags) -> io::Result<()> {
    let tree = open_tree(
        source,
        "",
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH,
    )?;
    let private = rustix::mount::MountPropagationFlags::PRIVATE.bits().into();
    let attr =
        libc::mount_attr { attr_set: flags.bits().into(), attr_clr: 0, propagation: private, userns_fd: 0 };
    // SAFETY: the call only reads the string and `attr`, whose size it is given.
    if unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            tree.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            &raw const attr,
            size_of_val(&attr),
        )
    } != 0
    {
        return Err(io::Error::last_os_error());
    }
    Ok(move_mount(&tree, "", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
}

/// True if `target` is what [`bind`] would make.
fn is_bound(source: &OwnedFd, target: &Path, flags: MountAttrFlags) -> io::Result<bool> {
    let (ours, theirs, mut wanted) = (fstat(source)?, stat(target)?, fstatvfs(source)?.f_flag);
    let pairs = [
        (MountAttrFlags::MOUNT_ATTR_RDONLY, StatVfsMountFlags::RDONLY),
        (MountAttrFlags::MOUNT_ATTR_NOEXEC, StatVfsMountFlags::NOEXEC),
        (MountAttrFlags::MOUNT_ATTR_NOSUID, StatVfsMountFlags::NOSUID),
        (MountAttrFlags::MOUNT_ATTR_NODEV, StatVfsMountFlags::NODEV),
    ];
    wanted.extend(pairs.into_iter().filter(|(flag, _)| flags.contains(*flag)).map(|(_, shown)| shown));
    Ok((ours.st_dev, ours.st_ino, wanted) == (theirs.st_dev, theirs.st_ino, statvfs(target)?.f_flag))
}

impl Node {
    /// `name` is the node's name in Kubernetes, `mount` a mount of the whole cluster, and `root` the
    /// directory of the volumes in the cluster.
    #[must_use]
    pub fn new(name: String, mount: PathBuf, root: &Path) -> Self {
        Self { name, mount, root: root.strip_prefix("/").unwrap_or(root).to_owned() }
    }

    fn open(&self, id: &str) -> Result<OwnedFd, Status> {
        let away = |errno: Errno| {
            Code::Unavailable.because(format!(
                "no mount answers at {} ({errno}): see the node's mount pod",
                self.mount.display()
            ))
        };
        table::at(&self.mount).ok_or(Errno::NOENT).map_err(away)?;
        let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
        let mount = open(&self.mount, flags, Mode::empty()).map_err(away)?;
        openat(mount, self.root.join(checks::volume_id(id)?), flags | OFlags::NOFOLLOW, Mode::empty())
            .and_then(|volume| {
                if fstat(&volume)?.st_dev == stat(&self.mount)?.st_dev {
                    Ok(volume)
                } else {
                    Err(Errno::LOOP)
                }
            })
            .map_err(|errno| match errno {
                Errno::NOENT | Errno::NOTDIR | Errno::LOOP => checks::no_volume(id),
                errno => away(errno),
            })
    }

    pub(crate) fn publish(&self, request: &Publish) -> Result<(), Status> {
        let target = target(&request.target_path)?;
        let mut flags = checks::flags_of(&request.capability.clone().unwrap_or_default())?;
        if request.readonly {
            flags |= MountAttrFlags::MOUNT_ATTR_RDONLY;
        }
        let source = self.open(&request.volume_id)?;
        prepare_mount_point(target).map_err(failed("make", target))?;
        if table::at(target).is_none() {
            bind(&source, target, flags).map_err(failed("mount on", target))?;
            logs::info!(volume = request.volume_id, ?target, "volume published");
        } else if !is_bound(&source, target, flags).map_err(failed("check", target))? {
            return Err(Code::AlreadyExists.because("the target has another volume, or other options"));
        }
        Ok(())
    }
}

pub fn unpublish(request: &Published) -> Result<(), Status> {
    let (id, target) = (checks::required(&request.volume_id, "the volume's id")?, target(&request.path)?);
    while is_published(id, target) {
        unmount(target, UnmountFlags::NOFOLLOW).map_err(failed("unmount", target))?;
        logs::info!(volume = id, ?target, "volume unpublished");
    }
    match fs::remove_dir(target) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed("remove", target)(error)),
        _ => Ok(()),
    }
}

pub fn stats(request: &Published) -> Result<VolumeStats, Status> {
    let path = Path::new(checks::required(&request.path, "the volume's path")?);
    if !is_published(checks::volume_id(&request.volume_id)?, path) {
        return Err(Code::NotFound.because(format!("the volume is not mounted on {}", path.display())));
    }
    let usage = |unit, total: u64, free: u64, scale: u64| {
        let [total, available, used] =
            [total, free, total.saturating_sub(free)].map(|n| signed(n.saturating_mul(scale)));
        Usage { available, total, used, unit }
    };
    let (usage, message) = match statvfs(path) {
        Ok(s) => (
            vec![usage(BYTES, s.f_blocks, s.f_bavail, s.f_frsize), usage(INODES, s.f_files, s.f_ffree, 1)],
            "the mount answers".to_owned(),
        ),
        Err(Errno::NOTCONN | Errno::CONNABORTED) => {
            (Vec::new(), "the mount has ended: delete the pod".to_owned())
        }
        Err(errno) => (Vec::new(), format!("{errno}: see `pohmelfs status`")),
    };
    Ok(VolumeStats { condition: Some(Condition { abnormal: usage.is_empty(), message }), usage })
}
