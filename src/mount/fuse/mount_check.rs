//! Finds out whether a filesystem can be mounted on a directory.
//!
//! `mountpoint` and `attach` ask here before they mount.

use std::fs;
use std::path::{Path, PathBuf};

use super::dead_mounts::dead_mount_on;
use super::error::{Errno, MountError};
use super::mountinfo::{FS_TYPE, topmost};

pub(super) const SUBTYPE: &str = "pohmelfs";

/// A directory that can be mounted on.
#[derive(Debug)]
pub(super) struct MountTarget {
    /// Its absolute path.
    pub(super) dir: PathBuf,
    /// True if the new mount takes the place of one whose program has died. Only root can do that.
    pub(super) has_dead_mount: bool,
}

pub(super) fn check(dir: &Path) -> Result<MountTarget, MountError> {
    if rustix::process::geteuid().is_root()
        && let Some(dir) = dead_mount_on(dir)
    {
        return Ok(MountTarget { dir, has_dead_mount: true });
    }
    let failed = |e: std::io::Error| match Errno::from_io_error(&e) {
        Some(Errno::NOENT) => MountError::Missing(dir.to_owned()),
        Some(Errno::NOTDIR) => MountError::NotDirectory(dir.to_owned()),
        Some(Errno::NOTCONN | Errno::CONNABORTED) => MountError::Stale(dir.to_owned()),
        errno => MountError::Directory { dir: dir.to_owned(), errno: errno.unwrap_or(Errno::IO) },
    };
    let full = fs::canonicalize(dir).map_err(failed)?;
    if !fs::metadata(&full).map_err(failed)?.is_dir() {
        return Err(MountError::NotDirectory(dir.to_owned()));
    }
    if topmost(&full).is_some_and(|entry| entry.fs_type == FS_TYPE) {
        return Err(MountError::AlreadyMounted(dir.to_owned()));
    }
    Ok(MountTarget { dir: full, has_dead_mount: false })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unusable_directories_are_refused_with_advice() {
        let dir = tempfile::tempdir().unwrap();
        let missing = check(&dir.path().join("missing")).unwrap_err().to_string();
        assert!(missing.contains("mkdir"), "{missing}");
        fs::write(dir.path().join("file"), "").unwrap();
        std::assert_matches!(check(&dir.path().join("file")), Err(MountError::NotDirectory(_)));
        std::assert_matches!(check(&dir.path().join("file/x")), Err(MountError::NotDirectory(_)));
        assert!(check(dir.path()).is_ok());
    }
}
