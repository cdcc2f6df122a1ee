//! Finds the directory of a data server on a disk, for `init` and `disk`.
//!
//! Holds: a directory that the server has on a disk is found, whichever command has made it.
//! Not here: whether its contents are whole, and of this cluster. The server checks that.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::cli::Failure;
use crate::config::{DataConfig, STATE_DIRECTORY};
use crate::data::store::{Disk, RealDisk, directory_owner, has_first_name, size_on};

/// The directory that `server` has on `disk`: the path itself, or a directory in it.
pub(in crate::cli) fn existing(disk: &Path, server: &DataConfig) -> Option<PathBuf> {
    let is_own = |path: &PathBuf| directory_owner(path) == Some(server.node_id());
    [disk.to_owned(), disk.join(&server.name)].into_iter().find(is_own).or_else(|| {
        // A directory that was renamed is a copy, or the operator has put it aside.
        let inner = disk.read_dir().ok()?.flatten().map(|entry| entry.path());
        let mut own =
            inner.filter(|path| share_filesystem(path, disk) && is_own(path) && has_first_name(path));
        let first = own.next()?;
        own.next().is_none().then_some(first)
    })
}

/// The directory that `server` has on `disk`, or else the one that `init` makes.
pub(super) fn directory_on(disk: &Path, server: &DataConfig) -> PathBuf {
    existing(disk, server).unwrap_or_else(|| disk.join(&server.name))
}

/// `server`, with its directory on each of `disks`.
pub(super) fn placed(server: DataConfig, disks: &[PathBuf]) -> DataConfig {
    DataConfig { directories: disks.iter().map(|disk| directory_on(disk, &server)).collect(), ..server }
}

/// True if both paths exist, on one filesystem.
pub(in crate::cli) fn share_filesystem(one: &Path, other: &Path) -> bool {
    matches!([one, other].map(Path::metadata), [Ok(one), Ok(other)] if one.dev() == other.dev())
}

/// Fails unless the operator has chosen the default directory for `server`. `doubt` says why that is in
/// question. A server that has run before gives its `former_size`, and may return to a filesystem of just
/// that size. A new server may use a disk that is mounted on the directory.
pub(super) fn require_default_chosen(
    server: &DataConfig,
    former_size: Option<u64>,
    doubt: &str,
) -> Result<(), Failure> {
    let default = Path::new(STATE_DIRECTORY);
    let nearest = default.ancestors().find(|path| path.exists()).unwrap_or(default);
    let fits = match former_size {
        Some(size) => RealDisk.space(nearest).is_ok_and(|space| size_on(space, server.reserve_bytes) == size),
        None => default.exists() && default.parent().is_some_and(|parent| !share_filesystem(default, parent)),
    };
    (fits || existing(default, server).is_some()).then_some(()).ok_or_else(|| {
        Failure::usage(format!(
            "{doubt}: name the disks of {} with --data-dirs, or accept its blocks in {STATE_DIRECTORY} with \
             --shared",
            server.name
        ))
    })
}

/// The doubt about the default directory on a machine that names only fast disks.
pub(super) const ONLY_FAST: &str = "--fast-dirs chooses no disk for the standard tier";

/// Why `server` must not begin to store blocks in `directory`.
pub(super) fn objection(directory: &Path, server: &DataConfig, may_share: bool) -> Option<String> {
    let owned = directory.ancestors().find_map(|dir| Some((dir, directory_owner(dir)?)));
    let parent = directory.parent()?;
    let place = if directory.exists() { directory } else { parent };
    match owned {
        Some((dir, node)) if node != server.node_id() => Some(format!(
            "{} belongs to data server {node}, but {} has the id {}: choose another disk, or empty that directory \
             if `pohmelfs cluster members` shows its server as removed",
            dir.display(),
            server.name,
            server.node
        )),
        Some(_) => None,
        None if may_share || parent == Path::new(STATE_DIRECTORY) => None,
        None => doubt_of_mount(place),
    }
}

/// Refuses an empty directory of the root filesystem as a disk of a new cluster. One with contents may be
/// that of a repeated command.
pub(super) fn require_mounted(disk: &Path) -> Result<(), Failure> {
    let is_empty = disk.read_dir().is_ok_and(|mut entries| entries.next().is_none());
    match doubt_of_mount(disk) {
        Some(doubt) if is_empty => Err(Failure::usage(doubt)),
        _ => Ok(()),
    }
}

/// The mount point of a disk that is not mounted is a directory of the root filesystem.
fn doubt_of_mount(place: &Path) -> Option<String> {
    share_filesystem(place, Path::new("/")).then(|| {
        let place = place.display();
        format!(
            "{place} is a part of the root filesystem: mount its disk, or repeat the command with --shared"
        )
    })
}
