//! Binds volumes from the node's mount into the directories of pods. Calls that are not async block.
//!
//! Holds: a volume appears with all its flags in one step, and only from a mount that answers. Nothing but an
//! empty directory is ever removed. A volume counts as unpublished only when its changes are stored.
//! Not here: the mount's program, which runs apart so that this one may restart.

use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{
    CWD, Mode, OFlags, ResolveFlags, StatVfsMountFlags, fstat, fstatvfs, open, openat, openat2, stat, statvfs,
};
use rustix::io::Errno;
use rustix::mount::{
    MountAttrFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags, move_mount, open_tree, unmount,
};

use super::checks;
use super::messages::{
    OneHealth, Publish, Published, VolumeFault, VolumeHealth, VolumeStats, VolumeUsage, signed,
};
use super::status::{Code, Status};
use crate::mount::fuse::mountinfo::{self, Line, MountEntry};
use crate::mount::table;
use crate::mount::unmount::{self, Program};
use crate::runtime;

/// The units of [`VolumeUsage`].
const BYTES: i32 = 1;
const INODES: i32 = 2;
/// The status of a [`VolumeFault`].
const INACCESSIBLE: i32 = 2;

/// The node service.
#[derive(Clone, Debug)]
pub struct NodeService {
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
    while table::at(dir).is_some() && is_dead(dir) {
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

/// A bind mount that is not attached yet. A remount could set the flags too, but would not reach the
/// namespace of the kubelet.
#[allow(unsafe_code, reason = "rustix lacks mount_setattr(2)")]
fn tree_of(source: &OwnedFd, flags: MountAttrFlags) -> io::Result<OwnedFd> {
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
    Ok(tree)
}

fn attach(tree: &OwnedFd, target: &Path, how: MoveMountFlags) -> Result<(), Errno> {
    move_mount(tree, "", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | how)
}

fn bind(source: &OwnedFd, target: &Path, flags: MountAttrFlags) -> io::Result<()> {
    Ok(attach(&tree_of(source, flags)?, target, MoveMountFlags::empty())?)
}

fn is_dead(dir: &Path) -> bool {
    matches!(statvfs(dir), Err(Errno::NOTCONN | Errno::CONNABORTED))
}

/// True if `target` is what [`bind`] would make.
fn is_bound(source: &OwnedFd, target: &Path, flags: MountAttrFlags) -> io::Result<bool> {
    let ours = fstat(source)?;
    let theirs = stat(target)?;
    let mut wanted = fstatvfs(source)?.f_flag;
    let pairs = [
        (MountAttrFlags::MOUNT_ATTR_RDONLY, StatVfsMountFlags::RDONLY),
        (MountAttrFlags::MOUNT_ATTR_NOEXEC, StatVfsMountFlags::NOEXEC),
        (MountAttrFlags::MOUNT_ATTR_NOSUID, StatVfsMountFlags::NOSUID),
        (MountAttrFlags::MOUNT_ATTR_NODEV, StatVfsMountFlags::NODEV),
    ];
    wanted.extend(pairs.into_iter().filter(|(flag, _)| flags.contains(*flag)).map(|(_, shown)| shown));
    Ok((ours.st_dev, ours.st_ino, wanted) == (theirs.st_dev, theirs.st_ino, statvfs(target)?.f_flag))
}

impl NodeService {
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
        let mut flags = checks::flags_of(&request.capability.clone().unwrap_or_default(), &request.context)?;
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

    /// The caller may also ask about a volume that it has failed to publish.
    pub(crate) fn health(&self, request: &Published) -> Result<OneHealth, Status> {
        let id = checks::volume_id(&request.volume_id)?;
        let is_in_use = is_published(id, Path::new(&request.path));
        let probed = if is_in_use { stats(request).map(drop) } else { self.open(id).map(drop) };
        let faults = match probed {
            Ok(()) => Vec::new(),
            Err(Status { code: Code::Unavailable, message }) => {
                vec![VolumeFault { status: INACCESSIBLE, reason: "MountDoesNotAnswer".into(), message }]
            }
            Err(other) => return Err(other),
        };
        Ok(OneHealth { health: Some(VolumeHealth { volume_id: id.to_owned(), faults }) })
    }

    /// The binds of volumes, and of paths in them, that come from an earlier mount of this node.
    pub(crate) fn outdated(&self) -> Vec<Line> {
        let Some(live) = table::at(&self.mount) else { return Vec::new() };
        let volumes = Path::new("/").join(&self.root);
        let is_outdated = |Line { entry, .. }: &Line| {
            entry.fs_type == live.fs_type
                && entry.device != live.device
                && entry.root.starts_with(&volumes)
                && entry.root != volumes
        };
        mountinfo::lines().into_iter().filter(is_outdated).collect()
    }

    /// Binds the same inode with the same flags in the place of `old`, if its program has died. A container
    /// then only has to restart.
    pub(crate) fn rebind(&self, old: &Line) -> io::Result<()> {
        let target = &old.entry.dir;
        let Some((_, inode)) = old.open() else { return Ok(()) };
        if !is_dead(target) {
            return Ok(());
        }
        let root = old.root();
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        // A pod may have put a symlink into its volume meanwhile.
        let within = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        let source = openat2(open(&self.mount, flags, Mode::empty())?, &root, flags, Mode::empty(), within)?;
        if fstat(&source)?.st_ino != inode {
            return Err(io::Error::other(format!("{} is another file now", root.display())));
        }
        let tree = tree_of(&source, old.flags.iter().filter_map(|flag| checks::mount_flag(flag)).collect())?;
        // Since Linux 6.5 the bare directory need not show in between.
        let is_beneath = attach(&tree, target, MoveMountFlags::MOVE_MOUNT_BENEATH).is_ok();
        unmount(target, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?;
        if !is_beneath {
            attach(&tree, target, MoveMountFlags::empty())?;
        }
        logs::info!(?target, "a dead bind is replaced: restart the containers that use it");
        Ok(())
    }

    /// Success tells Kubernetes that this node may go.
    pub(crate) async fn unpublish(&self, request: &Published) -> Result<(), Status> {
        let id = checks::required(&request.volume_id, "the volume's id")?.to_owned();
        let target = target(&request.path)?.to_owned();
        let volume = id.clone();
        let dir = target.clone();
        let mount = self.mount.clone();
        let mounted = runtime::blocking("csi-unpublish", move || {
            let own = match table::at(&dir) {
                Some(entry) if is_published(&volume, &dir) => Some(entry),
                _ => None,
            };
            let live = table::at(&mount);
            match own {
                // The top of the node's mount outlives the volume and its bind.
                Some(own) => live.filter(|live| live.device == own.device).or(Some(own)),
                // An earlier call may have failed after its unmount.
                None if live.is_some() && dir.exists() => live,
                None => None,
            }
        })
        .await;
        store(mounted.as_ref()).await?;
        let dir = target.clone();
        runtime::blocking("csi-unpublish", move || {
            while is_published(&id, &dir) {
                unmount(&dir, UnmountFlags::NOFOLLOW).map_err(failed("unmount", &dir))?;
                logs::info!(volume = id, target = ?dir, "volume unpublished");
            }
            Ok::<_, Status>(())
        })
        .await?;
        // Programs could write until now.
        store(mounted.as_ref().filter(|mounted| mounted.dir != target)).await?;
        runtime::blocking("csi-unpublish", move || match fs::remove_dir(&target) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed("remove", &target)(error)),
            _ => Ok(()),
        })
        .await
    }
}

/// Waits until the program of a mount has stored what it has accepted. If this process does not see the
/// program's socket, an fsync of the mount's directory does the same, but needs the cluster even for nothing.
async fn store(mounted: Option<&MountEntry>) -> Result<(), Status> {
    let Some(mounted) = mounted else { return Ok(()) };
    let stored = if let Ok(mut program) = Program::connect(&unmount::socket_of(mounted)).await {
        program.store(|_| ()).await.map_err(|left| left.to_string())
    } else {
        let dir = mounted.dir.clone();
        runtime::blocking("csi-store", move || match fs::File::open(&dir).and_then(|top| top.sync_all()) {
            Err(_) if is_dead(&dir) => {
                logs::warn!(?dir, "the mount has died: changes that it had not stored are lost");
                Ok(())
            }
            synced => synced.map_err(|error| format!("the last changes are not stored: {error}")),
        })
        .await
    };
    stored.map_err(|why| Code::Unavailable.because(format!("{why}; see `pohmelfs status`")))
}

pub fn stats(request: &Published) -> Result<VolumeStats, Status> {
    let path = Path::new(checks::required(&request.path, "the volume's path")?);
    if !is_published(checks::volume_id(&request.volume_id)?, path) {
        return Err(Code::NotFound.because(format!("the volume is not mounted on {}", path.display())));
    }
    let usage = |unit, total: u64, free: u64, scale: u64| {
        let [total, available, used] =
            [total, free, total.saturating_sub(free)].map(|n| signed(n.saturating_mul(scale)));
        VolumeUsage { available, total, used, unit }
    };
    let figures = statvfs(path).map_err(|errno| {
        Code::Unavailable.because(match errno {
            Errno::NOTCONN | Errno::CONNABORTED => {
                "the mount has ended: restart the containers when the mount pod is ready".to_owned()
            }
            errno => format!("{errno}: see `pohmelfs status`"),
        })
    })?;
    let bytes = usage(BYTES, figures.f_blocks, figures.f_bavail, figures.f_frsize);
    let inodes = usage(INODES, figures.f_files, figures.f_ffree, 1);
    Ok(VolumeStats { usage: vec![bytes, inodes] })
}
