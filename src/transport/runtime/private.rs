//! Keeps the program's own files and directories from other users, whatever the umask.
//!
//! Holds: what is made here is closed from its first moment. Not here: copies of users' files, which have
//! their own permissions (`types/copies`).

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// The permissions of group and others.
const OF_OTHERS: u32 = 0o077;

/// Options that create a file for its owner alone.
#[must_use]
pub fn file() -> OpenOptions {
    let mut options = File::options();
    options.mode(0o600);
    options
}

/// A builder of directories for their owner alone.
#[must_use]
pub fn dir() -> DirBuilder {
    let mut builder = DirBuilder::new();
    builder.mode(0o700);
    builder
}

/// Opens a log or a lock file for appending, and closes an existing one to other users. A device, a pipe and
/// the file of another user stay as they are.
///
/// # Errors
/// Those of `open(2)` and `fchmod(2)`, unless the filesystem has no permissions.
pub fn append(path: &Path) -> io::Result<File> {
    let file = file().create(true).append(true).open(path)?;
    let found = file.metadata()?;
    if found.is_file()
        && let Some(closed) = closed(&found)
        && let Err(error) = file.set_permissions(closed)
        && !matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::Unsupported)
    {
        return Err(error);
    }
    Ok(file)
}

/// Closes a directory to other users. In the directory of another user, such as the root of a container's
/// volume, it closes this user's entries instead.
///
/// # Errors
/// Those of `chmod(2)`.
pub fn close_dir(path: &Path) -> io::Result<()> {
    let own = rustix::process::geteuid();
    let found = fs::metadata(path)?;
    let Some(permissions) = closed(&found) else { return Ok(()) };
    if own.is_root() || found.uid() == own.as_raw() {
        return fs::set_permissions(path, permissions);
    }
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        let found = entry.metadata()?;
        if found.uid() == own.as_raw()
            && !found.is_symlink()
            && let Some(permissions) = closed(&found)
        {
            fs::set_permissions(entry.path(), permissions)?;
        }
    }
    Ok(())
}

/// The permissions that close a file, if it is open.
fn closed(file: &fs::Metadata) -> Option<Permissions> {
    (file.mode() & OF_OTHERS != 0).then(|| Permissions::from_mode(file.mode() & !OF_OTHERS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_open_log_and_an_open_directory_are_closed() {
        let dir = tempfile::TempDir::new().unwrap();
        let [old, new] = ["old", "new"].map(|name| dir.path().join(name));
        fs::write(&old, "line").unwrap();
        for path in [&old, dir.path()] {
            fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
        }
        for path in [&old, &new] {
            append(path).unwrap();
        }
        close_dir(dir.path()).unwrap();
        let modes = [&old, &new, dir.path()].map(|path| path.metadata().unwrap().mode() & 0o777);
        assert_eq!(modes, [0o700, 0o600, 0o700]);
    }
}
