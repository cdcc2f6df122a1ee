//! The other directories that the servers of a machine have on a disk that is replaced or removed.
//!
//! Holds: the only metadata server of a cluster never gets an empty directory, in which it would found a new
//! cluster.

use std::fs::{DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt, lchown};
use std::path::Path;

use super::file::ConfigFile;
use crate::cli::machine::disks::share_filesystem;
use crate::cli::machine::files::cannot;
use crate::cli::{Failure, text};

/// Says whether the disk of the former data directory `old` can be unmounted.
pub(super) fn verdict(file: &ConfigFile, old: &str, is_lost: bool) -> String {
    let path = Path::new(old);
    // A look at a lost disk may hang, so only the paths tell what else it has.
    let is_there =
        |other: &Path| if is_lost { is_beside(file, path, other) } else { share_filesystem(path, other) };
    let mut all =
        file.servers.iter().flat_map(|server| server.directories.iter().map(move |dir| (server, dir)));
    match all.find(|(_, dir)| dir.as_path() != path && is_there(dir)) {
        None => format!("the disk of {old} can be unmounted"),
        Some((server, dir)) => format!(
            "the {} {} still uses the disk of {old}. To free the disk, stop the service, move {} to another one, \
             and change that path in {}",
            server.part.title(),
            server.name,
            dir.display(),
            file.path.display()
        ),
    }
}

/// The directory that takes the place of `old` on the disk `new`. If the metadata is beside `old`, it may
/// have to follow, so the blocks do not take the top of an empty filesystem.
pub(super) fn successor(file: &ConfigFile, old: &str, new: String) -> String {
    let path = Path::new(&new);
    let leaves_room = file.meta.iter().any(|meta| is_beside(file, Path::new(old), &meta.directory))
        && !file.has(&new)
        && !share_filesystem(path, &path.join(".."))
        && path
            .read_dir()
            .is_ok_and(|mut names| names.all(|name| name.is_ok_and(|name| name.file_name() == "lost+found")));
    if leaves_room { format!("{new}/{}", file.config.name) } else { new }
}

/// True if `init` has made the data directory `path` on the disk that it was also given for `other`.
fn is_beside(file: &ConfigFile, path: &Path, other: &Path) -> bool {
    path.ends_with(&file.config.name) && path.parent().is_some_and(|disk| other.starts_with(disk))
}

/// Gives the metadata server a directory on the new disk of `path`, if it had one on the old disk.
pub(super) fn renew_metadata(
    file: &ConfigFile,
    path: &Path,
    (user, group): (u32, u32),
) -> Result<(), Failure> {
    let Some((meta, disk)) = file.meta.as_ref().zip(path.parent()) else { return Ok(()) };
    let name = &meta.name;
    let directory = &meta.directory;
    if directory.parent() != Some(disk)
        || !share_filesystem(path, disk)
        || directory.try_exists().map_err(cannot("look at", directory))?
    {
        return Ok(());
    }
    if !meta.join && meta.peers.len() == 1 {
        text::note(&format!(
            "{name} has lost {} with the old disk, and stays down because its `peers` lists no other server: \
             bring that directory back, or see `pohmelfs restore --help`\n",
            directory.display()
        ));
        return Ok(());
    }
    let made = DirBuilder::new().mode(0o700).create(directory);
    made.and_then(|()| lchown(directory, Some(user), Some(group)))
        .and_then(|()| File::open(disk)?.sync_all())
        .map_err(cannot("make", directory))?;
    // `peers` does not tell how many voters the cluster has now.
    text::note(&format!(
        "{name} was on the old disk too, and has got an empty {}: the service starts it within 30 s. With \
         three or more voters, it copies the metadata once all others run. If it was one of two voters, the \
         cluster stays down: save the other one with `pohmelfs dump --from ADDRESS --as-it-is FILE`, and \
         see `pohmelfs restore --help`\n",
        directory.display()
    ));
    Ok(())
}
