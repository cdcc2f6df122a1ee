//! The kernel's table of mounts, `/proc/self/mountinfo` (proc(5)). Reading the table accesses no mount, so it
//! works even if a mount hangs.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags, open, statx};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

const TABLE: &str = "/proc/self/mountinfo";
/// The type that the table gives for POHMELFS.
pub const FS_TYPE: &str = "fuse.pohmelfs";

/// A line of the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountEntry {
    /// The number of the mount. If a filesystem is mounted on several directories, each of these mounts has
    /// its own number.
    pub id: u64,
    /// The directory on which it is mounted.
    pub dir: PathBuf,
    /// Which directory of the filesystem appears at `dir`.
    pub root: PathBuf,
    /// The device number, `MAJOR:MINOR`.
    pub device: String,
    /// The type of the filesystem.
    pub fs_type: String,
    /// The source that was given when it was mounted.
    pub source: String,
    /// The options of the filesystem, which all its mounts share.
    pub options: String,
    /// The id of the user who mounted it, if FUSE reports it, else 0.
    pub owner: u32,
}

impl MountEntry {
    /// The minor device number; 0 if the device number is malformed.
    pub(super) fn minor(&self) -> u32 {
        self.device.split_once(':').and_then(|(_, minor)| minor.parse().ok()).unwrap_or(0)
    }

    /// True if the filesystem has this option.
    #[must_use]
    pub fn has(&self, option: &str) -> bool {
        self.options.split(',').any(|own| own == option)
    }
}

/// Waits for changes of the table.
#[derive(Debug)]
pub struct Changes(AsyncFd<File>);

impl Changes {
    /// Watches the table from now on.
    ///
    /// # Errors
    /// When there is no `/proc`, or no descriptor is free.
    pub fn watch() -> io::Result<Self> {
        super::sys::watch(File::open(TABLE)?, Interest::PRIORITY).map(Self)
    }

    /// Returns when the table has changed since the last call. Dropping this call loses no change.
    ///
    /// # Errors
    /// When the runtime is shutting down.
    pub async fn next(&self) -> io::Result<()> {
        self.0.ready(Interest::PRIORITY).await?.clear_ready();
        Ok(())
    }
}

/// All mounts, in the order in which they were mounted. `None`: there is no `/proc`.
#[must_use]
pub fn mounts() -> Option<Vec<MountEntry>> {
    // Read as bytes, because paths need not be UTF-8.
    Some(parse(&std::fs::read(TABLE).ok()?))
}

/// The topmost mount on `dir`, which must be an absolute path.
pub(super) fn topmost(dir: &Path) -> Option<MountEntry> {
    let here = Vec::from_iter(lines().into_iter().filter(|line| line.entry.dir == dir));
    // A later mount may lie beneath an earlier one.
    let is_covered = |line: &Line| {
        here.iter().any(|other| other.parent == line.entry.id && other.entry.id != other.parent)
    };
    here.iter().rfind(|line| !is_covered(line)).map(|line| line.entry.clone())
}

/// An entry with what it takes to mount it again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    pub entry: MountEntry,
    /// The number of the mount that holds the directory of this one.
    pub parent: u64,
    /// The options that this mount has of its own, such as `ro` and `nosuid`.
    pub flags: Vec<String>,
}

impl Line {
    /// The root of this mount and its inode number, also if its program has died. Unlike the table, this
    /// walks the path. `None` if the path fails, or leads to another mount.
    #[must_use]
    pub fn open(&self) -> Option<(OwnedFd, u64)> {
        let root =
            open(&self.entry.dir, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()).ok()?;
        let cached = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
        let found = statx(&root, "", cached, StatxFlags::INO | StatxFlags::MNT_ID).ok()?;
        // Linux tells the number of the mount since 5.8.
        let is_this = if found.stx_mask & StatxFlags::MNT_ID.bits() == 0 {
            format!("{}:{}", found.stx_dev_major, found.stx_dev_minor) == self.entry.device
        } else {
            found.stx_mnt_id == self.entry.id
        };
        is_this.then_some((root, found.stx_ino))
    }

    /// The last known path of the mount's root in its filesystem. The table marks one that the kernel has
    /// lost.
    #[must_use]
    pub fn root(&self) -> PathBuf {
        let root = self.entry.root.as_os_str().as_bytes();
        OsString::from_vec(root.strip_suffix(b"//deleted").unwrap_or(root).to_vec()).into()
    }
}

/// All mounts, in the order of [`mounts`].
#[must_use]
pub fn lines() -> Vec<Line> {
    parse_lines(&std::fs::read(TABLE).unwrap_or_default())
}

/// As [`lines`], for the table of any process.
pub(crate) fn parse_lines(table: &[u8]) -> Vec<Line> {
    let line = |bytes: &[u8]| {
        let text = String::from_utf8_lossy(bytes);
        let mut words = text.split(' ');
        let parent = words.nth(1)?.parse().ok()?;
        let flags = words.nth(3)?.split(',').map(str::to_owned).collect();
        Some(Line { entry: entry(bytes)?, parent, flags })
    };
    table.split(|b| *b == b'\n').filter_map(line).collect()
}

/// Parses a table in the format of `/proc/self/mountinfo`. Malformed lines are skipped.
#[must_use]
pub fn parse(table: &[u8]) -> Vec<MountEntry> {
    table.split(|b| *b == b'\n').filter_map(entry).collect()
}

fn entry(line: &[u8]) -> Option<MountEntry> {
    let text = |word: &[u8]| String::from_utf8_lossy(word).into_owned();
    let path = |word: &[u8]| PathBuf::from(OsString::from_vec(unescape(word)));
    let mut words = line.split(|b| *b == b' ');
    let id = text(words.next()?).parse().ok()?;
    let device = text(words.nth(1)?);
    let root = path(words.next()?);
    let dir = path(words.next()?);
    let mut behind = words.skip_while(|word| *word != b"-").skip(1);
    let fs_type = text(behind.next()?);
    let source = behind.next().map(|word| text(&unescape(word))).unwrap_or_default();
    let options = behind.next().map(text).unwrap_or_default();
    let owner = options.split(',').find_map(|option| option.strip_prefix("user_id=")?.parse().ok());
    Some(MountEntry { id, dir, root, device, fs_type, source, options, owner: owner.unwrap_or(0) })
}

/// Decodes a field of the table, in which space, tab, newline and backslash are escaped as `\ooo`.
fn unescape(word: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(word.len());
    let mut rest = word;
    while let Some((first, behind)) = rest.split_first() {
        let octal = if *first == b'\\' { behind.get(..3) } else { None };
        let byte = octal.and_then(|o| u8::from_str_radix(std::str::from_utf8(o).ok()?, 8).ok());
        match byte {
            Some(byte) => {
                out.push(byte);
                rest = &behind[3..];
            }
            None => {
                out.push(*first);
                rest = behind;
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_lines_are_skipped() {
        let table =
            b"22 1 0:20 /d\\040e /mnt/a\\040b rw,relatime shared:5 - fuse.pohmelfs x,y\\040z ro,user_id=4711,group_id=0\n\
            23 1 0:21 / /mnt/c rw - ext4 /dev/sda1 rw\nbroken\n24 1 0:22 / /mnt/\xff rw - tmpfs\n";
        let found = parse(table);
        let short: Vec<_> =
            found.iter().map(|e| (e.device.as_str(), e.fs_type.as_str(), e.owner, e.minor())).collect();
        assert_eq!(
            short,
            [("0:20", "fuse.pohmelfs", 4711, 20), ("0:21", "ext4", 0, 21), ("0:22", "tmpfs", 0, 22)]
        );
        let first = &found[0];
        assert_eq!((first.id, first.source.as_str()), (22, "x,y z"));
        assert_eq!((&first.dir, &first.root), (&PathBuf::from("/mnt/a b"), &PathBuf::from("/d e")));
        assert!(first.has("ro") && !first.has("rw"));
        assert_eq!(found[2].dir.as_os_str().len(), "/mnt/x".len());
    }
}
