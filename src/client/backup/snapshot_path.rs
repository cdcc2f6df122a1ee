//! Finds what `PATH@NAME` means: a whole snapshot, or one directory or file of it.
//!
//! Holds: the caller needs today's permissions on the part of the path that exists, and those of that time
//! within the snapshot. No symlink of a snapshot is followed.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use futures::FutureExt;
use xxhash_rust::xxh3::xxh3_128;

use super::step::{Names, relative};
use crate::error::At;
use crate::types::snapshots::{Snapshot, Which};
use crate::types::{FileKind, FsError, InodeId, Name};
use crate::{Client, ClientError};

/// A snapshot, or one directory or file of it. [`Client::snapshot_part`] finds it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotPart {
    pub(super) snapshot: Snapshot,
    /// The directory; for a file the one that has it.
    pub(super) top: InodeId,
    /// If set, the part is only this entry of `top`.
    pub(super) only: Option<Name>,
    pub(super) inode: InodeId,
    /// The path under which it was found.
    pub(super) path: PathBuf,
    /// The start of that path. The rest was walked in the snapshot.
    start: PathBuf,
}

impl From<&Snapshot> for SnapshotPart {
    fn from(whole: &Snapshot) -> Self {
        Self {
            snapshot: whole.clone(),
            top: whole.dir,
            only: None,
            inode: whole.dir,
            path: whole.path.clone().into(),
            start: whole.path.clone().into(),
        }
    }
}

impl SnapshotPart {
    /// The snapshot that contains it.
    #[must_use]
    pub const fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    /// The directory or file.
    #[must_use]
    pub const fn inode(&self) -> InodeId {
        self.inode
    }

    /// True for a directory.
    #[must_use]
    pub const fn is_dir(&self) -> bool {
        self.only.is_none()
    }

    /// True if it is all of its snapshot.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.is_dir() && self.top == self.snapshot.dir
    }

    /// The id that its copies get. Each part has another one, so that no stream fits a copy of another part.
    #[must_use]
    pub fn id(&self) -> u128 {
        if self.is_whole() {
            return self.snapshot.id;
        }
        // Copies of a snapshot share its id, and give the same inode numbers to other files.
        let Snapshot { id, dir, number, .. } = self.snapshot;
        let numbers = [dir.0, number.into(), self.top.0].map(u64::to_le_bytes);
        let name = self.only.as_ref();
        let name = name.map_or(&[][..], |name| name.as_bytes());
        xxh3_128(&[&id.to_le_bytes()[..], numbers.as_flattened(), name].concat())
    }

    /// What stands for this part in a snapshot of its [place](Client::place_of).
    pub(super) fn counterpart(&self, present: &Snapshot) -> Self {
        Self { snapshot: present.clone(), top: present.dir, ..self.clone() }
    }
}

impl Client {
    /// What `path` was in the snapshot `name`. That is a snapshot of `path` itself, or else of the nearest
    /// directory above it that has one of this name. The path need not exist any more.
    ///
    /// # Errors
    /// [`FsError::NotFound`] if there is no such snapshot, or if it lacks the path.
    #[macros::boxed]
    #[macros::internal]
    pub async fn snapshot_part(
        &self,
        path: impl AsRef<Path>,
        name: &str,
    ) -> Result<SnapshotPart, ClientError> {
        if let Some(flaw) = Snapshot::flaw_of_name(name) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, flaw).into());
        }
        let shown = format!("{}@{name}", path.as_ref().display());
        let path = PathBuf::from_iter(Path::new("/").join(path).components());
        self.find_part(&path, name).boxed().await.at(shown)
    }

    async fn find_part(&self, path: &Path, name: &str) -> Result<SnapshotPart, ClientError> {
        let bound = Path::new(self.core.connection.tokens.path().unwrap_or("/"));
        let mut living = Vec::new();
        let mut named = None;
        for dir in path.ancestors() {
            if dir != path && !dir.starts_with(bound) {
                break;
            }
            match self.stat(dir).await {
                Ok(attr) if attr.kind == FileKind::Dir => {
                    if let Some(own) = self.list_snapshots(Which::Of(attr.inode), Some(name)).await?.pop() {
                        return self.descend(own, attr.inode, dir, path).await;
                    }
                    living.push((dir, attr.inode));
                }
                Err(error) if !matches!(error.fs(), Some(FsError::NotFound | FsError::NotDir)) => {
                    return Err(error);
                }
                Ok(_) | Err(_) => {}
            }
            if named.is_none() {
                named = Some(self.list_snapshots(Which::All, Some(name)).await?);
            }
            let former = named.iter().flatten().rfind(|snapshot| Path::new(&snapshot.path) == dir);
            if let Some(former) = former {
                return self.descend(former.clone(), former.dir, dir, path).await;
            }
        }
        // The snapshot's directory may lie above that of the key, or beside a symlink of the path.
        while let Some((dir, inode)) = living.pop() {
            let mut showing = self.list_snapshots(Which::Showing(inode), Some(name)).await?;
            if !showing.is_empty() {
                return self.descend(showing.swap_remove(0), inode, dir, path).await;
            }
        }
        Err(missing("`pohmelfs snapshot ls` lists the snapshots".into()))
    }

    /// The live directory that stands for the top of a part. A directory that has lost its path becomes an
    /// entry of the one above.
    pub(super) async fn place_of(&self, part: &SnapshotPart) -> Result<(InodeId, SnapshotPart), ClientError> {
        if part.path == part.start {
            return Ok((part.top, part.clone()));
        }
        // With a symlink in place of one of her directories, a user could lead root's rollback anywhere.
        let spot =
            async { self.beneath(&part.start, self.stat(&part.start).await?.inode).spot(&part.path).await };
        let spot = spot.await.map_err(|error| match error.fs() {
            Some(FsError::NotFound | FsError::NotDir) => {
                missing("a directory above it is gone too: name that one, or make it".into()).at(&part.path)
            }
            _ => error,
        })?;
        match self.child(spot.parent, &spot.name).await.at(&part.path)? {
            Some(live) if part.is_dir() && live.inode == part.top => Ok((part.top, part.clone())),
            _ => Ok((spot.parent, self.as_entry(part).await?)),
        }
    }

    /// A part as the only entry of the directory above it, if its path has led through that directory.
    pub(super) async fn as_entry(&self, part: &SnapshotPart) -> Result<SnapshotPart, ClientError> {
        let Some(name) = part.path.file_name() else {
            return Ok(part.clone());
        };
        if !part.is_dir() || part.path == part.start {
            return Ok(part.clone());
        }
        let top = self.view_of(part.snapshot.number).parent(part.top).await?;
        Ok(SnapshotPart { top, only: Some(Name::new(name.as_bytes())?), ..part.clone() })
    }

    /// Walks in a snapshot from the directory `top`, which has the path `from`, down to `path`.
    async fn descend(
        &self,
        snapshot: Snapshot,
        top: InodeId,
        from: &Path,
        path: &Path,
    ) -> Result<SnapshotPart, ClientError> {
        let rest = path.iter().skip(from.iter().count());
        let way = rest.map(|name| Name::new(name.as_bytes())).collect::<Result<Names, _>>()?;
        let view = self.view_of(snapshot.number);
        let mut part = SnapshotPart {
            snapshot,
            top,
            only: None,
            inode: top,
            path: path.to_owned(),
            start: from.to_owned(),
        };
        for name in &way {
            if !part.is_dir() {
                return Err(FsError::NotDir.into());
            }
            let Some(seen) = view.child(part.top, name).await? else {
                let name = &part.snapshot.name;
                let way = relative(&way);
                return Err(missing(format!("{}@{name} has no {}", from.display(), way.display())));
            };
            part.inode = seen.attr.inode;
            match seen.attr.kind {
                FileKind::Dir => part.top = part.inode,
                _ => part.only = Some(name.clone()),
            }
        }
        Ok(part)
    }
}

fn missing(left: String) -> ClientError {
    ClientError::Partial { left, source: Box::new(FsError::NotFound.into()) }
}
