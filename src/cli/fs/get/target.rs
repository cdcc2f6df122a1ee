//! The local side of `get`: temporary files, directories that are being filled, and their attributes.
//!
//! Holds: until a copy has its attributes, only its owner can use it; a symlink is never followed.

use std::fs::{DirBuilder, File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, fchown, lchown};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rustix::fs::{self, AtFlags, CWD, Mode, OFlags, Timespec, Timestamps, XattrFlags};

use super::super::attributes::{Attributes, Keeper, Settable, local_names};
use crate::client::ClientError;
use crate::runtime;
use crate::types::copies::ACCESS_LIST;
use crate::types::{FileKind, Timestamp};

/// The directory in which the kernel names the open files of this process.
const DESCRIPTORS: &str = "/proc/self/fd";

/// What has the name `path` now.
pub(super) fn existing(path: &Path) -> io::Result<Option<Metadata>> {
    match path.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        found => found.map(Some),
    }
}

pub(super) fn dir_of(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

pub(super) fn open_dir(path: &Path) -> io::Result<File> {
    Ok(fs::open(path, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?.into())
}

/// Makes the copy of a directory, or prepares an existing one to be filled.
pub(super) fn begin_dir(keeper: &Keeper, source: &Attributes, path: &Path) -> Result<(), ClientError> {
    if existing(path)?.is_some_and(|old| !old.is_dir()) {
        std::fs::remove_file(path)?;
    }
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        made => return Ok(made?),
    }
    let old = Attributes::from(&path.symlink_metadata()?);
    super::super::name_conflicts::check_named(FileKind::Dir, old.kind)?;
    let has_list = local_names(|to| fs::llistxattr(path, to))?.iter().any(|name| name == ACCESS_LIST);
    let mode = keeper.mode_to_fill(source, &old, has_list)?;
    if mode == old.mode { Ok(()) } else { done(fs::chmod(path, Mode::from_raw_mode(mode))) }
}

/// A temporary name beside a target. It is removed on drop.
pub(super) struct Temporary(pub(super) PathBuf);

impl Temporary {
    pub(super) fn beside(target: &Path) -> Self {
        Self(target.with_file_name(format!(".pohmelfs-get-{:016x}", runtime::random_u64())))
    }

    /// Makes an empty file. Where possible it has no name yet, so that a killed process leaves nothing.
    pub(super) fn create(&self) -> io::Result<File> {
        let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
        match fs::open(dir_of(&self.0), flags, Mode::RUSR | Mode::WUSR) {
            Ok(unnamed) if Path::new(DESCRIPTORS).exists() => Ok(unnamed.into()),
            _ => File::options().write(true).create_new(true).mode(0o600).open(&self.0),
        }
    }

    /// Makes the file from [`Temporary::create`] durable, and renames it.
    pub(super) fn store(self, file: &File, target: &Path) -> io::Result<()> {
        file.sync_all()?;
        if existing(&self.0)?.is_none() {
            let descriptor = format!("{DESCRIPTORS}/{}", file.as_raw_fd());
            fs::linkat(CWD, descriptor, CWD, &self.0, AtFlags::SYMLINK_FOLLOW)?;
        }
        self.rename(target)
    }

    /// Replaces `target`, unless that is a directory with entries.
    pub(super) fn rename(self, target: &Path) -> io::Result<()> {
        match std::fs::rename(&self.0, target) {
            Err(error) if error.kind() == io::ErrorKind::IsADirectory => std::fs::remove_dir(target)?,
            renamed => return renamed,
        }
        std::fs::rename(&self.0, target)
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        // A failed removal is only logged: the user can tell from the temporary name that the file is a
        // leftover.
        if let Err(e) = std::fs::remove_file(&self.0)
            && e.kind() != io::ErrorKind::NotFound
        {
            logs::debug!(temp = %self.0.display(), error = %e, "cannot remove a temporary file");
        }
    }
}

fn done(result: rustix::io::Result<()>) -> Result<(), ClientError> {
    result.map_err(|errno| ClientError::Io(errno.into()))
}

fn times(source: &Attributes) -> Timestamps {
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

    async fn set_mode_and_times(&self, mode: u32, source: &Attributes) -> Result<(), ClientError> {
        done(fs::fchmod(self, Mode::from_raw_mode(mode)).and_then(|()| fs::futimens(self, &times(source))))
    }
}

/// A symlink or a special file, which cannot be opened.
impl Settable for Temporary {
    async fn chown(&self, uid: Option<u32>, gid: u32) -> Result<(), ClientError> {
        Ok(lchown(&self.0, uid, Some(gid))?)
    }

    async fn xattr_names(&self) -> Result<Vec<Bytes>, ClientError> {
        Ok(local_names(|to| fs::llistxattr(&self.0, to))?)
    }

    async fn set_xattr(&self, name: &Bytes, value: Option<&Bytes>) -> Result<(), ClientError> {
        done(match value {
            Some(value) => fs::lsetxattr(&self.0, &name[..], value, XattrFlags::empty()),
            None => fs::lremovexattr(&self.0, &name[..]),
        })
    }

    async fn set_mode_and_times(&self, mode: u32, source: &Attributes) -> Result<(), ClientError> {
        if source.kind != FileKind::Symlink {
            done(fs::chmod(&self.0, Mode::from_raw_mode(mode)))?;
        }
        done(fs::utimensat(CWD, &self.0, &times(source), AtFlags::SYMLINK_NOFOLLOW))
    }
}
