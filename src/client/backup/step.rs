//! Steps: the changes that turn one tree into another, and which of them may run at the same time.
//!
//! `plan` makes them; `stream` carries them; `target` and `unpack` do them.
//! Holds: a path is a list of valid names below the top of the tree, so no step can spell `..` or `/`.

use std::ffi::OsStr;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::path_map::PathMap;
use crate::types::copies::{ACCESS_LIST, Original};
use crate::types::objects::{NOTES_LEN_MAX, Note};
use crate::types::{FileKind, INLINE_LEN_MAX, MODE_BITS, Name, NameError, Timestamp};

/// Maximum number of names in a path: twice as many as the longest path of Linux has.
pub(super) const DEPTH_MAX: usize = 4096;
/// Maximum number of ranges in one step of a stream.
pub(super) const RANGES_MAX: usize = 1024;
/// How the name of the temporary directory begins, in which inodes wait for their new names.
const MOVING: &str = ".pohmelfs-moving-";

/// A path below the top of a tree. The top itself has no names.
pub(super) type Names = Vec<Name>;

/// One change of a tree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TreeStep {
    pub(super) path: Names,
    pub(super) action: Action,
}

/// What happens at the path of a step. Streams are kept in files, so the positions are frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Action {
    /// A new inode that only its maker may use. `content` is a symlink's target, or a small file.
    Make {
        kind: FileKind,
        rdev: u64,
        content: Bytes,
    },
    /// The name at the other path moves here.
    MoveFrom(Names),
    /// The inode at the other path gets this name too.
    LinkFrom(Names),
    /// The name goes, with everything below it.
    Remove,
    /// The ranges get the bytes that come with the step. No ranges: the sender cannot read the file (`gaps`).
    Write(Vec<Range<u64>>),
    /// The range becomes a hole.
    Punch(Range<u64>),
    /// The range becomes reserved zeros.
    Reserve(Range<u64>),
    Resize(u64),
    /// The last step for each inode that has changed.
    Set(CopiedAttributes),
    /// Replaces a note of S3; no bytes remove it. It follows the writes, which would remove an ETag.
    Note(Note, Bytes),
}

/// All attributes that a copy keeps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CopiedAttributes {
    pub(super) mode: u32,
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) atime: Timestamp,
    pub(super) mtime: Timestamp,
    /// Names and values. Access lists come last, because they may take away the permission to set the others.
    pub(super) xattrs: Vec<(Bytes, Bytes)>,
}

impl CopiedAttributes {
    /// The same without any right for "others".
    pub(super) fn closed_to_others(&self) -> Self {
        let mut closed = Self { mode: self.mode & !0o7, ..self.clone() };
        for (_, list) in closed.xattrs.iter_mut().filter(|(name, _)| name == ACCESS_LIST) {
            let mut bytes = list.to_vec();
            // Theirs is the last entry: tag (2 bytes), rights (2), id (4).
            if let Some(entry) = bytes.last_chunk_mut::<8>() {
                entry[2] = 0;
            }
            *list = bytes.into();
        }
        closed
    }

    pub(super) fn sort_xattrs(&mut self) {
        self.xattrs.sort_by_key(|(name, _)| (name.starts_with(b"system."), name.clone()));
    }

    /// The rights of the inode that is copied.
    pub(super) fn original(&self, kind: FileKind) -> Original<'_> {
        let list = self.xattrs.iter().find(|(name, _)| name == ACCESS_LIST).map(|(_, list)| &list[..]);
        Original { kind, mode: self.mode, uid: self.uid, gid: self.gid, list }
    }
}

impl TreeStep {
    /// The number of bytes that come with a valid step.
    pub(super) fn data_len(&self) -> u64 {
        let Action::Write(ranges) = &self.action else { return 0 };
        ranges.iter().map(|range| range.end - range.start).sum()
    }

    /// True if the sender has given up on the file.
    pub(super) fn is_gap(&self) -> bool {
        matches!(&self.action, Action::Write(ranges) if ranges.is_empty())
    }

    /// False for a step that no sender makes.
    pub(super) fn is_valid(&self) -> bool {
        let is_offset = |offset: u64| i64::try_from(offset).is_ok();
        let is_range = |range: &Range<u64>| !range.is_empty() && is_offset(range.end);
        let depth_min = usize::from(!matches!(self.action, Action::Set(_) | Action::Note(..)));
        self.paths().all(|path| (depth_min..=DEPTH_MAX).contains(&path.len()))
            && match &self.action {
                Action::Make { content, .. } => content.len() <= INLINE_LEN_MAX,
                Action::Write(ranges) => {
                    ranges.len() <= RANGES_MAX
                        && ranges.iter().all(is_range)
                        && ranges.is_sorted_by(|a, b| a.end <= b.start)
                }
                Action::Punch(range) | Action::Reserve(range) => is_range(range),
                Action::Note(_, bytes) => bytes.len() <= NOTES_LEN_MAX,
                Action::Resize(size) => is_offset(*size),
                Action::Set(set) => set.mode <= MODE_BITS && set.uid.max(set.gid) < u32::MAX,
                Action::MoveFrom(_) | Action::LinkFrom(_) | Action::Remove => true,
            }
    }

    pub(super) fn paths(&self) -> impl Iterator<Item = &Names> {
        let other = match &self.action {
            Action::MoveFrom(from) | Action::LinkFrom(from) => Some(from),
            _ => None,
        };
        std::iter::once(&self.path).chain(other)
    }

    /// True if a name goes, for good or into the temporary directory. That makes room in quotas.
    fn makes_room(&self) -> bool {
        self.action == Action::Remove || self.sets_aside()
    }

    /// True if an inode begins to wait for its new name.
    pub(super) fn sets_aside(&self) -> bool {
        matches!(self.action, Action::MoveFrom(_)) && self.is_temporary()
    }

    /// True for a step at the temporary directory, or in it.
    pub(super) fn is_temporary(&self) -> bool {
        self.path.first().is_some_and(|name| name.as_bytes().starts_with(MOVING.as_bytes()))
    }
}

/// The temporary directory of the steps between two snapshots with these ids.
pub(super) fn temporary_dir(old: u128, new: u128) -> Result<Name, NameError> {
    Name::new(format!("{MOVING}{:x}", old ^ new))
}

/// Sorts steps into waves. The steps of one wave may run in any order, because none of their paths begins
/// with another one, and none needs the room that another one makes.
pub(super) fn waves<T>(steps: Vec<(TreeStep, T)>) -> Vec<Vec<(TreeStep, T)>> {
    // The first wave that is free of steps at a path, and the first that is free of steps below it.
    let mut free = PathMap::<(usize, usize)>::default();
    let mut numbers = Vec::with_capacity(steps.len());
    // The first wave that has all the room that the steps so far make.
    let mut with_room = 0;
    for (step, _) in &steps {
        let above = step.paths().flat_map(|path| free.along(path)).map(|(at, _)| *at);
        let below = step.paths().filter_map(|path| free.get(path)).map(|(_, below)| *below);
        let mut wave = above.chain(below).max().unwrap_or(0);
        if step.makes_room() {
            with_room = usize::max(with_room, wave + 1);
        } else {
            wave = wave.max(with_room);
        }
        for path in step.paths() {
            free.entry_through(path, |(_, below)| *below = (wave + 1).max(*below)).0 = wave + 1;
        }
        numbers.push(wave);
    }
    let mut waves = Vec::new();
    for (wave, step) in numbers.into_iter().zip(steps) {
        waves.resize_with(waves.len().max(wave + 1), Vec::new);
        waves[wave].push(step);
    }
    waves
}

/// The path of `name` in the directory `dir`.
pub(super) fn child(dir: &[Name], name: &Name) -> Names {
    dir.iter().chain([name]).cloned().collect()
}

/// The same path as a relative one; the top is `.`.
pub(super) fn relative(path: &[Name]) -> PathBuf {
    if path.is_empty() {
        return ".".into();
    }
    path.iter().map(|name| OsStr::from_bytes(name.as_bytes())).collect()
}

/// What to do if making an inode gives EPERM.
pub(super) fn advice_for(kind: FileKind) -> Option<&'static str> {
    matches!(kind, FileKind::CharDev | FileKind::BlockDev).then_some(
        "only root can make a device: write the target as root, with a key for all files, or remove the \
         device from the source before the next snapshot or backup",
    )
}

/// The mode of a new inode until its last step.
pub(super) fn private_mode(kind: FileKind) -> u32 {
    if kind == FileKind::Dir { 0o700 } else { 0o600 }
}
