//! The local side of a copy.
//!
//! Holds: a name is reached from its root through directories only, even if another program has put a
//! symlink in the place of one. Without `/proc`, that is checked just before the name is used.

use std::fs::{DirEntry, File, Metadata, ReadDir};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use rustix::fs::{self, AtFlags, CWD, Mode, OFlags, StatxAttributes, StatxFlags};
use rustix::io::Errno;

use super::super::attributes::{FileAttributes, is_copied, local_names};
use super::super::join;
use super::super::name_conflicts::is_descriptor;
use super::side::{CopyRoute, ListingPage, PAGE, Side, Stat};
use crate::client::ClientError;
use crate::runtime;
use crate::types::Name;

/// The directory in which the kernel names the open files of this process.
const DESCRIPTORS: &str = "/proc/self/fd";

/// A path that leads to an open file, if the kernel offers one.
pub fn path_of(open: &impl AsRawFd) -> Option<PathBuf> {
    static EXISTS: LazyLock<bool> = LazyLock::new(|| Path::new(DESCRIPTORS).exists());
    EXISTS.then(|| format!("{DESCRIPTORS}/{}", open.as_raw_fd()).into())
}

/// What has the name `path` now.
pub fn existing(path: &Path) -> io::Result<Option<Metadata>> {
    match path.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        found => found.map(Some),
    }
}

/// A path for system calls, which is valid while this value lives. Its methods block.
#[derive(Clone)]
pub struct LocalPath {
    pub path: PathBuf,
    /// True if a symlink here stands for the file behind it.
    follows: bool,
    _dir: Option<Arc<OwnedFd>>,
}

impl LocalPath {
    /// The directory that has this name now.
    pub fn enter(&self) -> io::Result<Self> {
        let dir = fs::open(&self.path, self.flags(OFlags::PATH | OFlags::DIRECTORY), Mode::empty())?;
        let path = path_of(&dir).unwrap_or_else(|| self.path.clone());
        Ok(Self { path, follows: true, _dir: Some(Arc::new(dir)) })
    }

    fn child(self, name: &Name) -> io::Result<Self> {
        let dir = self.enter()?;
        Ok(Self { path: join(&dir.path, name.as_bytes()), follows: false, ..dir })
    }

    fn flags(&self, flags: OFlags) -> OFlags {
        flags | OFlags::CLOEXEC | if self.follows { OFlags::empty() } else { OFlags::NOFOLLOW }
    }

    pub fn open_dir(&self) -> io::Result<File> {
        Ok(fs::open(&self.path, self.flags(OFlags::DIRECTORY), Mode::empty())?.into())
    }

    /// Opens a regular file for reading.
    pub fn open(&self) -> io::Result<(File, Metadata)> {
        // The name may lead to a pipe by now, whose open would wait for a writer.
        let flags = self.flags(OFlags::RDONLY | OFlags::NONBLOCK);
        let file = File::from(match fs::open(&self.path, flags, Mode::empty()) {
            // A file server has a lease on the file. An open that may wait breaks the lease.
            Err(Errno::WOULDBLOCK) => fs::open(&self.path, flags - OFlags::NONBLOCK, Mode::empty())?,
            opened => opened?,
        });
        match file.metadata()? {
            metadata if metadata.is_file() => Ok((file, metadata)),
            _ => Err(io::Error::other("it is no longer a regular file: copy it again")),
        }
    }
}

pub struct LocalTree {
    pub roots: Vec<PathBuf>,
    /// True if a root that is a symlink stands for the file behind it.
    pub follows: bool,
    /// True if listings find out which files have no extended attributes.
    pub finds_bare: bool,
}

impl LocalTree {
    /// Runs `work` on a thread for blocking work.
    pub async fn at<T: Send + 'static>(
        &self,
        route: &CopyRoute,
        work: impl FnOnce(LocalPath) -> io::Result<T> + Send + 'static,
    ) -> Result<T, ClientError> {
        let path = self.roots[route.root].clone();
        let names = route.names.clone();
        let root = LocalPath { follows: self.follows || is_descriptor(&path), path, _dir: None };
        let done =
            runtime::blocking("use local file", move || work(names.iter().try_fold(root, LocalPath::child)?));
        done.await.map_err(|error| ClientError::Io(error).at(self.path(route)))
    }
}

impl Side for LocalTree {
    type Cursor = Option<(LocalPath, ReadDir)>;

    fn roots(&self) -> &[PathBuf] {
        &self.roots
    }

    async fn stat(&self, route: &CopyRoute) -> Result<Option<Stat>, ClientError> {
        let stat = |at: LocalPath| if at.follows { at.path.metadata().map(Some) } else { existing(&at.path) };
        Ok(self.at(route, stat).await?.as_ref().map(Stat::from))
    }

    async fn page(
        &self,
        route: &CopyRoute,
        dir: &Stat,
        cursor: &mut Self::Cursor,
    ) -> Result<ListingPage, ClientError> {
        let open = cursor.take();
        let shown = self.path(route);
        let device = dir.id.device;
        let finds_bare = self.finds_bare;
        let read = move |place: LocalPath| {
            let (dir, mut names) = match open {
                Some(open) => open,
                None => place.enter().and_then(|dir| dir.path.read_dir().map(|names| (dir, names)))?,
            };
            let mut entries = Vec::new();
            for entry in names.by_ref().take(PAGE.into()) {
                let entry = entry?;
                entries.push(
                    examine(&entry, device, finds_bare).map_err(|e| e.at(shown.join(entry.file_name()))),
                );
            }
            Ok((entries, (dir, names)))
        };
        let (entries, open) = self.at(route, read).await?;
        *cursor = Some(open);
        Ok(ListingPage { is_last: entries.len() < PAGE.into(), entries })
    }

    async fn attributes(&self, route: &CopyRoute, stat: &Stat) -> Result<FileAttributes, ClientError> {
        let basic = stat.basic.clone();
        if stat.is_bare {
            return Ok(basic);
        }
        let read = move |place: LocalPath| match (&place.path, place.follows) {
            (path, true) => {
                basic.with_local(|to| fs::listxattr(path, to), |name, to| fs::getxattr(path, name, to))
            }
            (path, false) => {
                basic.with_local(|to| fs::llistxattr(path, to), |name, to| fs::lgetxattr(path, name, to))
            }
        };
        self.at(route, read).await
    }

    async fn read_link(&self, route: &CopyRoute, _: &Stat) -> Result<Bytes, ClientError> {
        Ok(self.at(route, |place| place.path.read_link()).await?.into_os_string().into_vec().into())
    }
}

/// `device` is that of the entry's directory.
fn examine(entry: &DirEntry, device: u64, finds_bare: bool) -> Result<(Name, Stat), ClientError> {
    let mut stat = Stat::from(&entry.metadata()?);
    let path = entry.path();
    // An error comes again when the attributes are read.
    stat.is_bare = finds_bare
        && local_names(|to| fs::llistxattr(&path, to))
            .is_ok_and(|all| !all.iter().any(|name| is_copied(name)));
    // A bind mount has the device of its origin. Linux tells of it since 5.8.
    let is_bound = || {
        fs::statx(CWD, &path, AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT, StatxFlags::empty())
            .is_ok_and(|found| found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
    };
    stat.is_mount_point = stat.is_dir() && (stat.id.device != device || is_bound());
    Ok((Name::new(entry.file_name().as_bytes())?, stat))
}
