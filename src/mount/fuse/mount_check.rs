//! Finds out what is mounted on a directory, and whether a filesystem can be mounted there.
//!
//! `mountpoint` and `attach` ask here before they mount or remount.

use std::fs;
use std::path::{Path, PathBuf};

use super::error::{Errno, MountError};
use super::mountinfo::{MountEntry, mounts};

/// The filesystem type in `/proc/mounts`.
pub const FS_TYPE: &str = "fuse.pohmelfs";
pub(super) const SUBTYPE: &str = "pohmelfs";

/// The absolute path of the directory, if it can be mounted on.
pub(super) fn check(dir: &Path) -> Result<PathBuf, MountError> {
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
    if find(&full).is_some_and(|entry| entry.fs_type == FS_TYPE) {
        return Err(MountError::AlreadyMounted(dir.to_owned()));
    }
    Ok(full)
}

/// The topmost mount on `dir`, which must be an absolute path.
pub(super) fn find(dir: &Path) -> Option<MountEntry> {
    mounts()?.into_iter().rfind(|entry| entry.dir == dir)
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
