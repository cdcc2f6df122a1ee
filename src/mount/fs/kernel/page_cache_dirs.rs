//! The directories of `-o pagecache=DIR`, and whether a file lies in one of them (decision 0115).
//!
//! The directories are paths, so they may be made or replaced at any time. The kernel's names suggest the
//! path of a file, and the cluster confirms it at each open.
//! Holds: a file that has a name elsewhere, or whose path is unknown, counts as outside.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::client::{Client, Kernel};
use crate::types::{InodeId, Name};

/// A file below more directories than this counts as outside. Outdated names may form a circle.
const DEPTH_MAX: usize = 256;

/// The directories to which `-o pagecache` is confined.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct PageCacheDirs {
    /// The mounted directory.
    pub(crate) top: InodeId,
    /// Paths from `top`.
    pub(crate) dirs: Vec<PathBuf>,
    /// Their paths in the cluster when the mount began, separated by newlines.
    pub(crate) shown: String,
}

impl PageCacheDirs {
    /// The names from the top to a file as the kernel last saw them, each with its inode. `None` if they pass
    /// none of the directories.
    pub(super) fn way_to(&self, kernel: &dyn Kernel, file: InodeId) -> Option<Vec<(Name, InodeId)>> {
        let mut way = Vec::new();
        let mut at = file;
        while at != self.top && way.len() < DEPTH_MAX {
            let (dir, name) = kernel.place(at)?;
            way.push((name, at));
            at = dir;
        }
        way.reverse();
        let (_, above) = way.split_last()?;
        let path = PathBuf::from_iter(above.iter().map(|(name, _)| OsStr::from_bytes(name.as_bytes())));
        let is_inside = at == self.top && self.dirs.iter().any(|dir| path.starts_with(dir));
        is_inside.then_some(way)
    }

    /// True if the only name of a file lies in one of the directories now. The kernel's names do not prove
    /// that: another machine may have moved a program's working directory.
    pub(super) async fn contain(&self, kernel: &dyn Kernel, client: &Client, file: InodeId) -> bool {
        let Some(way) = self.way_to(kernel, file) else { return false };
        let mut dir = self.top;
        for (name, inode) in way {
            match client.child(dir, &name).await {
                Ok(Some(attr)) if attr.inode == inode && (inode != file || attr.nlink == 1) => dir = inode,
                // After an error too, the file is read directly. The open reports errors that concern it.
                _ => return false,
            }
        }
        true
    }
}
