//! Targets on which several spellings lead to one entry, such as those that ignore case.
//!
//! Holds: a name that the survey has not found replaces only an entry of exactly that spelling. That needs no
//! knowledge of the filesystem's rules, nor its inode numbers, which FUSE may give to each spelling anew.

use std::collections::HashSet;
use std::ffi::OsString;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

use super::super::FILES_IN_FLIGHT;
use super::super::copy::local_tree::existing;
use super::super::copy::side::CopyRoute;

/// A directory and its names. It is listed only if a new name turns out to be taken.
type Listing = Option<(CopyRoute, HashSet<OsString>)>;

/// Lets the new names of each directory appear one at a time.
#[derive(Default)]
pub(super) struct NewNames {
    hasher: RandomState,
    locks: [Arc<Mutex<Listing>>; FILES_IN_FLIGHT],
}

impl NewNames {
    pub(super) fn guard(&self, route: &CopyRoute, is_new: bool) -> AliasGuard {
        let parent = if is_new { route.parent() } else { None };
        AliasGuard(parent.map(|dir| {
            let index = usize::from(self.hasher.hash_one(&dir).to_le_bytes()[0]) % self.locks.len();
            (dir, self.locks[index].clone())
        }))
    }
}

/// Checks one name. It has nothing to do for a name that the survey has found.
pub(super) struct AliasGuard(Option<(CopyRoute, Arc<Mutex<Listing>>)>);

impl AliasGuard {
    /// Runs `make`, which makes or replaces `path`, unless that is an alias. Blocks.
    pub(super) fn make(&self, path: &Path, make: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let (Some((route, lock)), Some(dir), Some(name)) = (&self.0, path.parent(), path.file_name()) else {
            return make();
        };
        let mut listing = lock.lock();
        let has_name = |listing: &Listing| {
            listing.as_ref().is_some_and(|(of, names)| of == route && names.contains(name))
        };
        if existing(path)?.is_some() && !has_name(&listing) {
            let entries = match dir.read_dir() {
                // The survey could not list it either, so nothing will be deleted.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return make(),
                entries => entries?,
            };
            let names: io::Result<HashSet<OsString>> = entries.map(|entry| Ok(entry?.file_name())).collect();
            *listing = Some((route.clone(), names?));
            if !has_name(&listing) {
                return Err(io::Error::other(
                    "not copied: the target's filesystem takes this for another name in the directory; \
                     rename one of the two, or use --exclude",
                ));
            }
        }
        make()
    }
}

/// True if both paths exist, and only their inode numbers may tell them apart.
pub(super) fn look_alike(one: &Path, other: &Path) -> bool {
    // The kernel caches the attributes of each spelling by themselves.
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::STATX_FORCE_SYNC;
    let [one, other] = [one, other].map(|path| {
        let found = statx(CWD, path, flags, StatxFlags::BASIC_STATS).ok()?;
        let times = [found.stx_mtime, found.stx_ctime].map(|time| (time.tv_sec, time.tv_nsec));
        Some((found.stx_mode, found.stx_size, times))
    });
    one.is_some() && one == other
}
