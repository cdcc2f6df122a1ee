//! Finds the directories of `-o pagecache=DIR` when a mount begins.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use crate::client::{Client, ClientError};
use crate::fs::PageCacheDirs;
use crate::types::{FileKind, InodeId, Name};

/// `dirs` are paths below `subdir`. `None` if there are none.
pub(super) async fn find(
    client: &Client,
    subdir: &Path,
    dirs: &[PathBuf],
) -> Result<Option<PageCacheDirs>, ClientError> {
    if dirs.is_empty() {
        return Ok(None);
    }
    let top = client.resolve(subdir, true).await?.found.attr.inode;
    let paths = super::notify::paths(subdir, dirs);
    let shown = Vec::from_iter(paths.iter().map(|path| path.to_string_lossy())).join("\n");
    Ok(Some(PageCacheDirs { top, dirs: dirs.to_vec(), shown }))
}

/// Why a path leads to no directory.
enum Obstacle {
    Missing,
    /// This beginning of the path is a file or a symlink.
    NotDir(PathBuf),
}

/// A warning for each path that leads to no directory. That is no error, because one may be made later.
pub(super) async fn warnings(
    client: &Client,
    mount_point: &Path,
    cached: Option<&PageCacheDirs>,
) -> Vec<String> {
    let mut warnings = Vec::new();
    let Some(PageCacheDirs { top, dirs, .. }) = cached else { return warnings };
    for dir in dirs {
        match find_obstacle(client, *top, dir).await {
            Ok(None) => {}
            Ok(Some(obstacle)) => warnings.push(warning(dir, &obstacle, mount_point)),
            Err(error) => {
                warnings.push(format!("-o pagecache={} may have no effect: {error}", dir.display()))
            }
        }
    }
    warnings
}

fn warning(dir: &Path, obstacle: &Obstacle, mount_point: &Path) -> String {
    let why = match obstacle {
        Obstacle::Missing => "until that directory is made".to_owned(),
        Obstacle::NotDir(path) => format!("because {} is not a directory", path.display()),
    };
    let mount_point = std::path::absolute(mount_point).unwrap_or_else(|_| mount_point.to_owned());
    let given = Path::new("/").join(dir);
    let advice = match given.strip_prefix(mount_point) {
        Ok(rest) => format!("leave out the mount point, as in -o pagecache=/{}", rest.display()),
        Err(_) => "its path begins at the root of the mount, and must have no symlinks".to_owned(),
    };
    format!("-o pagecache={} has no effect {why}: {advice}", dir.display())
}

async fn find_obstacle(
    client: &Client,
    mut dir: InodeId,
    path: &Path,
) -> Result<Option<Obstacle>, ClientError> {
    let mut walked = PathBuf::new();
    for part in path {
        walked.push(part);
        let name = Name::new(part.as_bytes())?;
        match client.child(dir, &name).await? {
            Some(attr) if attr.kind == FileKind::Dir => dir = attr.inode,
            Some(_) => return Ok(Some(Obstacle::NotDir(walked))),
            None => return Ok(Some(Obstacle::Missing)),
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_names_the_mistake_in_the_path() {
        for (dir, obstacle, expected) in [
            ("mnt2/sw", Obstacle::Missing, "until that directory is made: its path begins"),
            ("link/sw", Obstacle::NotDir("link".into()), "because link is not a directory"),
            ("mnt/sw", Obstacle::Missing, "as in -o pagecache=/sw"),
        ] {
            let said = warning(Path::new(dir), &obstacle, Path::new("/mnt"));
            assert!(said.contains(expected), "{said}");
        }
    }
}
