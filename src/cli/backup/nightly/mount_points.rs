//! Tells a local target whose disk is not mounted from a new one.
//!
//! A mark on the source directory has the mount point under which each target last lay (decision 0082).

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::night::BackupFault;
use crate::client::Client;
use crate::mount::fuse::mountinfo::mounts;
use crate::types::{InodeId, codec};

const MARK: &str = "user.pohmelfs.mark.mounts";
/// Room for some fifty targets, in an attribute that no quota counts. The oldest ones go.
const MARK_LEN_MAX: usize = 2048;

/// Where a target lies. Stored, so the fields are frozen.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    /// Checksums of its path, with symlinks and without.
    paths: [u32; 2],
    mount_point: Vec<u8>,
}

impl Entry {
    fn mount_point(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.mount_point))
    }

    /// True if this entry is about the target at `resolved`, which is no longer on its mount.
    fn is_lost(&self, now: &Self, resolved: &Path) -> bool {
        self.paths.iter().any(|path| now.paths.contains(path))
            && resolved.starts_with(self.mount_point())
            && !now.mount_point().starts_with(self.mount_point())
    }
}

pub(super) struct MountPoints {
    resolved: PathBuf,
    now: Entry,
    known: Vec<Entry>,
}

impl MountPoints {
    /// `None` without a table of mounts.
    pub(super) async fn read(
        client: &Client,
        source: InodeId,
        target: &Path,
    ) -> Result<Option<Self>, BackupFault> {
        // This comes before the table, because it makes an automounter mount the disk.
        let (given, resolved) = resolve(target).map_err(|e| BackupFault::at(target, e))?;
        let Some(table) = mounts() else { return Ok(None) };
        let above = table.into_iter().filter(|one| one.fs_type != "autofs" && resolved.starts_with(&one.dir));
        let mount_point = above.map(|one| one.dir).max().unwrap_or("/".into());
        let paths = [&given, &resolved].map(|path| crc32c::crc32c(path.as_os_str().as_bytes()));
        let now = Entry { paths, mount_point: mount_point.as_os_str().as_bytes().to_vec() };
        let known = match client.getxattr_at(source, MARK).await {
            Err(error) if error.fs().is_some() => Vec::new(),
            // Users can write anything there, which must stop no backup.
            mark => codec::decode(&mark?).unwrap_or_default(),
        };
        Ok(Some(Self { resolved, now, known }))
    }

    /// The directory above the target that was a mount point at its last backup, and is none now.
    pub(super) fn lost(&self) -> Option<&Path> {
        self.known.iter().find(|old| old.is_lost(&self.now, &self.resolved)).map(Entry::mount_point)
    }

    /// Notes where the target lies now, and forgets a lost mount point.
    pub(super) async fn remember(self, client: &Client, source: InodeId) -> Result<(), BackupFault> {
        let is_known = self.known.contains(&self.now) && self.lost().is_none();
        let Self { now, mut known, resolved } = self;
        let count = known.len();
        // A symlink may lead to several disks in turn, which keep an entry each.
        known.retain(|old| old.paths[1] != now.paths[1] && !old.is_lost(&now, &resolved));
        let can_go = now.mount_point() != Path::new("/");
        if is_known || (!can_go && known.len() == count) {
            return Ok(());
        }
        known.extend(can_go.then_some(now));
        loop {
            let mark = codec::encode(&known).map_err(BackupFault::new)?;
            if mark.len() <= MARK_LEN_MAX {
                return Ok(client.set_mark(source, MARK, mark.into()).await?);
            }
            known.remove(0);
        }
    }
}

/// The absolute path, and the same without symlinks as far as it exists.
fn resolve(target: &Path) -> io::Result<(PathBuf, PathBuf)> {
    let given = PathBuf::from_iter(std::path::absolute(target)?.components());
    let nearest = given.ancestors().find(|path| path.join(".").exists()).unwrap_or(&given);
    let mut resolved = nearest.canonicalize()?;
    resolved.extend(given.components().skip(nearest.components().count()));
    Ok((given, resolved))
}
