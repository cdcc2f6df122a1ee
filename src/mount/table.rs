//! Finds the POHMELFS mount that contains a path. Never accesses the mount itself, which may hang.

use std::path::{Component, Path, PathBuf};

use super::fuse::FS_TYPE;
use super::fuse::mountinfo::{MountEntry, mounts};

/// Returns the mount that contains `path`. If `path` is a symlink outside of any mount, the target of the
/// symlink is used instead.
#[must_use]
pub fn find(path: &Path) -> Option<MountEntry> {
    it_or_its_target(path, innermost)
}

/// Returns the mount whose root directory is `path`. If `path` is a symlink outside of any mount, the target
/// of the symlink is used instead.
#[must_use]
pub fn at(path: &Path) -> Option<MountEntry> {
    it_or_its_target(path, on)
}

/// All mounts of a filesystem, given its device number, in the order in which they were mounted.
#[must_use]
pub fn all_of(device: &str) -> Vec<MountEntry> {
    all().into_iter().filter(|entry| entry.device == device).collect()
}

/// All mounts of POHMELFS, in the order in which they were mounted.
pub fn all() -> Vec<MountEntry> {
    mounts().unwrap_or_default().into_iter().filter(|entry| entry.fs_type == FS_TYPE).collect()
}

fn it_or_its_target(
    path: &Path,
    look: impl Fn(&[MountEntry], &Path) -> Option<MountEntry>,
) -> Option<MountEntry> {
    let table = mounts()?;
    let path = absolute(path)?;
    if innermost(&table, &path).is_some() {
        // The path lies in a mount. Do not check whether the path is a symlink: that would access the mount,
        // which may hang.
        return look(&table, &path);
    }
    let target = path.parent()?.join(std::fs::read_link(&path).ok()?);
    look(&table, &absolute(&target)?)
}

fn on(table: &[MountEntry], path: &Path) -> Option<MountEntry> {
    innermost(table, path).filter(|entry| entry.dir == path)
}

/// An absolute path without `.` and `..`. Symlinks are resolved, except in the last name.
fn absolute(path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    let mut plain = PathBuf::new();
    for part in path.components() {
        match part {
            Component::ParentDir => {
                plain.pop();
            }
            other => plain.push(other),
        }
    }
    let (Some(parent), Some(name)) = (plain.parent(), plain.file_name()) else { return Some(plain) };
    Some(parent.canonicalize().map_or_else(|_| plain.clone(), |parent| parent.join(name)))
}

fn innermost(table: &[MountEntry], path: &Path) -> Option<MountEntry> {
    // If two mounts are on the same directory, the later one hides the other.
    let holds = table.iter().filter(|entry| path.starts_with(&entry.dir));
    holds.max_by_key(|entry| entry.dir.as_os_str().len()).filter(|entry| entry.fs_type == FS_TYPE).cloned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fuse::mountinfo::parse;

    const TABLE: &[u8] = b"21 1 8:1 / / rw - ext4 /dev/sda rw\n\
        22 21 0:50 / /mnt/a\\040b rw,relatime shared:5 - fuse.pohmelfs x rw\n\
        23 22 0:51 / /mnt/a\\040b/tmp rw - tmpfs x rw\n";

    #[test]
    fn a_path_belongs_to_the_innermost_mount() {
        let found = |path: &str| innermost(&parse(TABLE), Path::new(path)).map(|m| m.device);
        assert_eq!(found("/mnt/a b"), Some("0:50".into()));
        assert_eq!(found("/mnt/a b/c/d"), Some("0:50".into()));
        assert_eq!(found("/mnt/a b/tmp/x"), None);
        assert_eq!(found("/mnt"), None);
        assert_eq!(found("/mnt/a bc"), None);
        let on = |path: &str| on(&parse(TABLE), Path::new(path)).map(|m| m.device);
        assert_eq!(on("/mnt/a b"), Some("0:50".into()));
        assert_eq!(on("/mnt/a b/c"), None, "a path inside the mount must not unmount it");
    }
}
