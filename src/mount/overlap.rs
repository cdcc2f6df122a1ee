//! Finds the mounts of this machine that show the same files as another device.
//!
//! `cp` and `mv` take such a file for two, and destroy it when they copy it onto itself.
//! Holds: two such mounts, of which one is writable, *clash* unless one has `-o separate`.
//! Not here: making them one filesystem (`shared_superblock`).

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use futures::future::join_all;

use super::fuse::mountinfo::{self, Line, MountEntry};
use super::fuse::{FS_TYPE, MountError};
use super::options::MountOptions;
use super::status::{self, MountStatus};
use crate::client::{Client, ClientError};
use crate::types::{FileKind, FsError, SYMLINKS_MAX};

/// The entry in the `settings` of a mount's status that says whether it has `-o separate`.
pub(super) const SEPARATE: &str = "separate";
/// The setting that only a mount of a snapshot has. Such a mount shows none of the live files.
pub(super) const SNAPSHOT: &str = "snapshot";

/// What one mount shows, and to whom.
#[derive(Clone, Debug)]
pub(super) struct MountView {
    pub(super) dir: PathBuf,
    /// An absolute path in the cluster.
    pub(super) subdir: PathBuf,
    /// `None` if all users can use the mount.
    only_user: Option<u32>,
    is_writable: bool,
    is_separate: bool,
}

impl MountView {
    pub(super) fn of_new(dir: &Path, options: &MountOptions) -> Self {
        Self {
            dir: dir.to_owned(),
            subdir: Path::new("/").join(&options.subdir),
            only_user: (!options.fuse.allow_other).then(|| rustix::process::geteuid().as_raw()),
            is_writable: !options.fuse.read_only,
            is_separate: options.separate,
        }
    }

    fn of(Line { entry, flags, .. }: &Line, status: &MountStatus) -> Self {
        // Root's program shares unless it has the option. That of 0.7 says no more.
        let seems_separate = entry.owner == 0 && !status.shares;
        Self {
            dir: entry.dir.clone(),
            subdir: Path::new("/")
                .join(&status.root)
                .join(entry.root.strip_prefix("/").unwrap_or(&entry.root)),
            only_user: (!entry.has("allow_other")).then_some(entry.owner),
            is_writable: !flags.iter().any(|flag| flag == "ro"),
            is_separate: status.settings.get(SEPARATE).map_or(seems_separate, |value| value == "yes"),
        }
    }

    /// Replaces the symlinks in `subdir`. A key that may not look at the parents has to go by the given path.
    pub(super) async fn resolve(&mut self, client: &Client) {
        match Box::pin(without_symlinks(client, &self.subdir)).await {
            Ok(path) => self.subdir = path,
            Err(error) => {
                logs::debug!(subdir = %self.subdir.display(), %error, "cannot resolve a mounted path")
            }
        }
    }

    /// True if one user can overwrite a file of one mount through the other.
    fn endangers(&self, other: &Self) -> bool {
        (self.subdir.starts_with(&other.subdir) || other.subdir.starts_with(&self.subdir))
            && (self.is_writable || other.is_writable)
            && self.only_user.zip(other.only_user).is_none_or(|(one, another)| one == another)
    }

    pub(super) fn warning(&self, other: &Self, reason: &str) -> String {
        format!(
            "{} and {} show the same files as two devices, because {reason}: `cp` and `mv` of a file onto \
             itself through both mounts destroy the file",
            self.dir.display(),
            other.dir.display()
        )
    }

    pub(super) fn refusal(&self, other: &Self, reason: &str) -> MountError {
        let warning = self.warning(other, reason);
        MountError::Protocol(format!("refused: {warning}; mount both alike, or accept that with -o separate"))
    }
}

async fn without_symlinks(client: &Client, path: &Path) -> Result<PathBuf, ClientError> {
    let mut left = path.to_owned();
    for _ in 0..=SYMLINKS_MAX {
        let mut plain = PathBuf::new();
        let mut names = left.iter();
        let target = loop {
            let Some(name) = names.next() else { return Ok(plain) };
            if name == ".." {
                plain.pop();
            } else if client.lstat(plain.join(name)).await?.kind == FileKind::Symlink {
                break client.readlink(plain.join(name)).await?;
            } else {
                plain.push(name);
            }
        };
        left = plain.join(OsStr::from_bytes(&target)).join(names.as_path());
    }
    Err(FsError::Loop.into())
}

/// A filesystem on this machine that shows live files, and whose program answers.
pub(super) struct MountedFs {
    /// Its oldest mount.
    pub(super) first: MountEntry,
    pub(super) views: Vec<MountView>,
    pub(super) status: MountStatus,
}

impl MountedFs {
    pub(super) async fn all() -> Vec<Self> {
        let mut by_device: BTreeMap<String, Vec<Line>> = BTreeMap::new();
        for line in mountinfo::lines().into_iter().filter(|line| line.entry.fs_type == FS_TYPE) {
            by_device.entry(line.entry.device.clone()).or_default().push(line);
        }
        let asked = by_device.into_values().map(|lines| async move {
            let first = lines.first()?.entry.clone();
            let status = status::ask(&first).await.inspect_err(|reason| {
                logs::info!(%reason, "cannot get the status of another mount: that mount is ignored");
            });
            let status = status.ok().filter(|status| !status.settings.contains_key(SNAPSHOT))?;
            let views = lines.iter().map(|line| MountView::of(line, &status)).collect();
            Some(Self { first, views, status })
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// A mount of this filesystem whose files are in danger if `new` is another device.
    pub(super) fn overlap(&self, new: &MountView) -> Option<&MountView> {
        self.views.iter().find(|view| view.endangers(new))
    }

    /// The same, unless the user has asked for that.
    pub(super) fn clash(&self, new: &MountView) -> Option<&MountView> {
        self.overlap(new).filter(|view| !view.is_separate && !new.is_separate)
    }
}

/// Call this before a remount makes `mounted` writable.
///
/// # Errors
/// If it is read-only, and would then clash with another mount.
#[macros::boxed]
pub async fn allow_writes(mounted: &MountEntry) -> Result<(), MountError> {
    let all = MountedFs::all().await;
    let Some(own) = all.iter().find(|one| one.first.device == mounted.device) else { return Ok(()) };
    let Some(view) = own.views.iter().rfind(|view| view.dir == mounted.dir) else { return Ok(()) };
    if view.is_writable {
        return Ok(());
    }
    let wanted = MountView { is_writable: true, ..view.clone() };
    let mut others =
        all.iter().filter(|one| one.first != own.first && one.status.cluster_id == own.status.cluster_id);
    match others.find_map(|other| other.clash(&wanted)) {
        Some(same) => Err(wanted.refusal(same, "they were mounted as separate filesystems")),
        None => Ok(()),
    }
}
