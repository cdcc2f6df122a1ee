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

/// A warning for each path that leads to no directory. That is no error, because one may be made later.
pub(super) async fn warnings(client: &Client, cached: Option<&PageCacheDirs>) -> Vec<String> {
    let mut warnings = Vec::new();
    let Some(PageCacheDirs { top, dirs, .. }) = cached else { return warnings };
    for dir in dirs {
        let option = format!("-o pagecache={}", dir.display());
        match is_dir(client, *top, dir).await {
            Ok(true) => {}
            Ok(false) => warnings.push(format!(
                "{option} has no effect until that directory is made: its path begins at the root of the \
                 mount, and must have no symlinks"
            )),
            Err(error) => warnings.push(format!("{option} may have no effect: {error}")),
        }
    }
    warnings
}

async fn is_dir(client: &Client, mut dir: InodeId, path: &Path) -> Result<bool, ClientError> {
    for part in path {
        let name = Name::new(part.as_bytes())?;
        match client.child(dir, &name).await? {
            Some(attr) if attr.kind == FileKind::Dir => dir = attr.inode,
            _ => return Ok(false),
        }
    }
    Ok(true)
}
