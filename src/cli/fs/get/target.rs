//! The local side of `get`: temporary files, and the attributes of copies.
//!
//! Holds: until a copy has its attributes, only its owner can use it; a symlink is never followed.

use std::fs::File;
use std::io;
use std::os::unix::fs::{OpenOptionsExt, fchown, lchown};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rustix::fs::{self, AtFlags, CWD, Mode, OFlags, Timespec, Timestamps, XattrFlags};

use super::super::attributes::{FileAttributes, Settable, local_names};
use super::super::copy::leftovers;
use super::super::copy::local_tree::{LocalPath, existing, path_of};
use super::aliases::AliasGuard;
use crate::client::ClientError;
use crate::types::{FileKind, Timestamp};

pub(super) const TEMPORARY: &str = ".pohmelfs-get-";

pub(super) fn dir_of(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// A temporary name beside a target. It is removed on drop.
pub(super) struct Temporary {
    pub(super) path: PathBuf,
    target: LocalPath,
    guard: AliasGuard,
}

impl Temporary {
    pub(super) fn beside(target: LocalPath, guard: AliasGuard) -> Self {
        Self { path: target.path.with_file_name(leftovers::name_for(TEMPORARY, &target.path)), target, guard }
    }

    /// Makes an empty file. Where possible it has no name yet, so that a killed process leaves nothing.
    /// Otherwise a lock tells other copies that the file is no leftover.
    pub(super) fn create(&self) -> io::Result<File> {
        let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
        let named = match fs::open(dir_of(&self.path), flags, Mode::RUSR | Mode::WUSR) {
            Ok(unnamed) if path_of(&unnamed).is_some() => return Ok(unnamed.into()),
            _ => File::options().write(true).create_new(true).mode(0o600).open(&self.path)?,
        };
        if let Err(error) = named.try_lock() {
            logs::debug!(%error, "cannot lock a temporary file");
        }
        Ok(named)
    }

    /// Makes the file from [`Temporary::create`] durable, and renames it.
    pub(super) fn store(self, file: &File) -> io::Result<()> {
        file.sync_all()?;
        if let (None, Some(descriptor)) = (existing(&self.path)?, path_of(file)) {
            fs::linkat(CWD, descriptor, CWD, &self.path, AtFlags::SYMLINK_FOLLOW)?;
        }
        self.rename()
    }

    /// Makes the target another name of `twin`.
    pub(super) fn link(self, twin: &LocalPath) -> io::Result<()> {
        std::fs::hard_link(&twin.path, &self.path)?;
        self.rename()
    }

    /// Replaces the target, unless that is a directory with entries.
    pub(super) fn rename(self) -> io::Result<()> {
        let target = &self.target.path;
        self.guard.make(target, || {
            match std::fs::rename(&self.path, target) {
                Err(error) if error.kind() == io::ErrorKind::IsADirectory => std::fs::remove_dir(target)?,
                renamed => return renamed,
            }
            std::fs::rename(&self.path, target)
        })
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        // A failed removal is only logged: the next copy removes the leftover.
        if let Err(e) = std::fs::remove_file(&self.path)
            && e.kind() != io::ErrorKind::NotFound
        {
            logs::debug!(temp = %self.path.display(), error = %e, "cannot remove a temporary file");
        }
    }
}

fn done(result: rustix::io::Result<()>) -> Result<(), ClientError> {
    result.map_err(|errno| ClientError::Io(errno.into()))
}

fn times(source: &FileAttributes) -> Timestamps {
    let spec = |at: Timestamp| Timespec { tv_sec: at.secs(), tv_nsec: at.nanos().into() };
    Timestamps { last_access: spec(source.atime), last_modification: spec(source.mtime) }
}

/// A regular file or a directory.
impl Settable for File {
    async fn chown(&self, uid: Option<u32>, gid: u32) -> Result<(), ClientError> {
        Ok(fchown(self, uid, Some(gid))?)
    }

    async fn xattr_names(&self) -> Result<Vec<Bytes>, ClientError> {
        Ok(local_names(|to| fs::flistxattr(self, to))?)
    }

    async fn set_xattr(&self, name: &Bytes, value: Option<&Bytes>) -> Result<(), ClientError> {
        done(match value {
            Some(value) => fs::fsetxattr(self, &name[..], value, XattrFlags::empty()),
            None => fs::fremovexattr(self, &name[..]),
        })
    }

    async fn set_mode_and_times(&self, mode: u32, source: &FileAttributes) -> Result<(), ClientError> {
        done(fs::fchmod(self, Mode::from_raw_mode(mode)).and_then(|()| fs::futimens(self, &times(source))))
    }
}

/// A symlink or a special file, which cannot be opened.
impl Settable for Temporary {
    async fn chown(&self, uid: Option<u32>, gid: u32) -> Result<(), ClientError> {
        Ok(lchown(&self.path, uid, Some(gid))?)
    }

    async fn xattr_names(&self) -> Result<Vec<Bytes>, ClientError> {
        Ok(local_names(|to| fs::llistxattr(&self.path, to))?)
    }

    async fn set_xattr(&self, name: &Bytes, value: Option<&Bytes>) -> Result<(), ClientError> {
        done(match value {
            Some(value) => fs::lsetxattr(&self.path, &name[..], value, XattrFlags::empty()),
            None => fs::lremovexattr(&self.path, &name[..]),
        })
    }

    async fn set_mode_and_times(&self, mode: u32, source: &FileAttributes) -> Result<(), ClientError> {
        if source.kind != FileKind::Symlink {
            done(fs::chmod(&self.path, Mode::from_raw_mode(mode)))?;
        }
        done(fs::utimensat(CWD, &self.path, &times(source), AtFlags::SYMLINK_NOFOLLOW))
    }
}
