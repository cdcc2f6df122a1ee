//! Checks that a new disk is mounted, and gives the server's user a directory on it.
//!
//! Holds: only an empty directory of root, such as the top of a new filesystem, gets another owner.
//! Not here: whether the contents belong to this server. The server checks that.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, lchown};
use std::path::{Path, PathBuf};

use super::file::resolved;
use crate::cli::machine::files::cannot;
use crate::cli::{Failure, text};
use crate::config::DataConfig;
use crate::data::store::directory_owner;

/// What was done to the path.
pub(super) enum NewDirectory {
    Untouched,
    Made(PathBuf),
    /// It belonged to root, and to this group.
    Given(PathBuf, u32),
}

impl NewDirectory {
    pub(super) fn prepare(
        path: &Path,
        config: &DataConfig,
        (user, group): (u32, u32),
        may_share: bool,
    ) -> Result<Self, Failure> {
        let path = &resolved(path);
        let refuse = |why: &str| Err(Failure::new(format!("{} {why}", path.display())));
        let found = match fs::metadata(path) {
            Ok(found) if !found.is_dir() => {
                return refuse("is not a directory: mount the disk, and name its mount point");
            }
            Ok(found) => Some(found),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(cannot("look at", path)(error)),
        };
        if directory_owner(path).is_some() {
            return Ok(Self::Untouched);
        }
        let place = if found.is_some() { path } else { path.parent().unwrap_or(path) };
        if !place.is_dir() {
            return refuse("lies in a directory that does not exist: mount its disk");
        }
        if let Some(owner) = found.as_ref().map(MetadataExt::uid).filter(|owner| ![0, user].contains(owner)) {
            return refuse(&format!(
                "belongs to user {owner}, but the server runs as user {user}: change its owner, if it is the right disk"
            ));
        }
        let names = fs::read_dir(place).and_then(|names| names.map(|name| Ok(name?.path())).collect());
        let names: Vec<PathBuf> = names.map_err(cannot("list", place))?;
        let beside = if may_share { &[] } else { &names[..] };
        let beside = beside.iter().map(PathBuf::as_path);
        let mut owners = place.ancestors().chain(beside).filter_map(|dir| Some((dir, directory_owner(dir)?)));
        if let Some((dir, node)) = owners.find(|(_, node)| *node != config.node_id()) {
            return refuse(&format!(
                "is on the disk of data server {node}, which uses {} or has left it: if it has left, remove that directory",
                dir.display()
            ));
        }
        let mount = mount_point(place).map_err(cannot("look at", place))?;
        let mut others = config.directories.iter().map(|other| resolved(other)).filter(|other| other != path);
        if !may_share && (mount.parent().is_none() || others.any(|other| other.starts_with(mount))) {
            return refuse(&format!(
                "has no disk of its own, but is a part of the filesystem at {}: the disk is probably not \
                 mounted. Mount it, or repeat the command with --shared",
                mount.display()
            ));
        }
        let new = match found {
            None => {
                DirBuilder::new().mode(0o700).create(path).map_err(cannot("make", path))?;
                Self::Made(path.clone())
            }
            Some(found) if found.uid() != user && names.iter().all(|name| name.ends_with("lost+found")) => {
                Self::Given(path.clone(), found.gid())
            }
            Some(_) => return Ok(Self::Untouched),
        };
        let given = lchown(path, Some(user), Some(group)).and_then(|()| File::open(place)?.sync_all());
        if let Err(error) = given {
            new.undo();
            return refuse(&format!(
                "cannot be given to user {user}: {error}; run this as root, on a writable disk"
            ));
        }
        Ok(new)
    }

    /// Leaves the path as it was found.
    pub(super) fn undo(&self) {
        let (path, undone) = match self {
            Self::Made(path) => (path, fs::remove_dir(path)),
            Self::Given(path, group) if fs::metadata(path).is_ok_and(|now| now.uid() != 0) => {
                (path, lchown(path, Some(0), Some(*group)))
            }
            _ => return,
        };
        if let Err(error) = undone {
            text::note(&format!("{} stays with the server's user: {error}\n", path.display()));
        }
    }
}

/// The top of the filesystem under `path`, which has no symlinks.
fn mount_point(path: &Path) -> io::Result<&Path> {
    match path.parent() {
        Some(parent) if fs::metadata(parent)?.dev() == fs::metadata(path)?.dev() => mount_point(parent),
        _ => Ok(path),
    }
}
