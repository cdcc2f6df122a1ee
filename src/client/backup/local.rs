//! Does steps in a local directory. Every call blocks.
//!
//! Holds: no symlink is followed, and only regular files are written, so a stream reaches nothing outside
//! the directory. No other user can enter the directory until the end.

use std::fs::File;
use std::io::{self, Write};
use std::ops::Range;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::{Buf, Bytes};
use rustix::fs::{self, AtFlags, FallocateFlags, FileType, Gid, Mode, OFlags, Uid};
use rustix::io::Errno;

use super::progress::Progress;
use super::step::{Action, CopiedAttributes, TreeStep, advice_for, private_mode, relative};
use super::stream::bad;
use crate::types::copies::ACCESS_LIST;
use crate::types::{FileKind, Name, Timestamp};

const NO_FOLLOW: AtFlags = AtFlags::SYMLINK_NOFOLLOW;

/// A directory that is being filled.
#[derive(Debug)]
pub(super) struct LocalTree {
    top: OwnedFd,
    /// `None` once the tree is whole.
    undo: Option<Undo>,
    /// The attributes that the top gets at the end.
    last: Option<CopiedAttributes>,
    /// The inodes in the tree, with its top. `progress` counts one for each stream that changes it.
    inode_count: u64,
    progress: Progress,
}

#[derive(Debug)]
enum Undo {
    Remove(PathBuf),
    Restore(Mode, Uid),
}

impl LocalTree {
    pub(super) fn new(dir: &Path, progress: Progress) -> io::Result<Self> {
        let is_new = match fs::mkdir(dir, Mode::RWXU) {
            Err(Errno::EXIST) => false,
            made => made.map(|()| true)?,
        };
        let top = fs::open(dir, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        if !names_in(&top)?.is_empty() {
            let text = "the directory is not empty: name a new one";
            return Err(io::Error::new(io::ErrorKind::DirectoryNotEmpty, text));
        }
        let before = fs::fstat(&top)?;
        fs::fchown(&top, Some(rustix::process::geteuid()), None)?;
        fs::fchmod(&top, Mode::RWXU)?;
        let restore = Undo::Restore(Mode::from_raw_mode(before.st_mode), Uid::from_raw(before.st_uid));
        Ok(Self {
            top,
            undo: Some(if is_new { Undo::Remove(dir.into()) } else { restore }),
            last: None,
            inode_count: 1,
            progress,
        })
    }

    pub(super) fn run(&mut self, steps: Vec<(TreeStep, Bytes)>) -> io::Result<()> {
        for (step, data) in steps {
            let named = |e: io::Error| io::Error::new(e.kind(), format!("{:?}: {e}", relative(&step.path)));
            match &step.action {
                Action::Set(set) if step.path.is_empty() => self.last = Some(set.clone()),
                Action::Note(..) if step.path.is_empty() => self.progress.leave_out(),
                _ => self.step(&step, data).map_err(named)?,
            }
            self.progress.count(&step);
        }
        Ok(())
    }

    /// Leaves the top to the caller alone: after half a stream, new contents may have old modes.
    pub(super) fn keep_closed(&mut self) {
        self.last = None;
    }

    pub(super) fn finish(mut self) -> io::Result<()> {
        if let Some(last) = &self.last {
            self.set(&self.top, b".", last)?;
        }
        fs::syncfs(&self.top)?;
        self.undo = None;
        self.progress.set_inodes(self.inode_count);
        Ok(())
    }

    fn step(&mut self, step: &TreeStep, mut data: Bytes) -> io::Result<()> {
        let (dir, name) = self.spot(&step.path)?;
        if matches!(
            step.action,
            Action::Make { .. } | Action::MoveFrom(_) | Action::LinkFrom(_) | Action::Remove
        ) {
            unlock(&dir, b".")?;
        }
        match &step.action {
            Action::Make { kind, rdev, content } => {
                self.inode_count += 1;
                make(&dir, name, *kind, *rdev, content)
            }
            Action::MoveFrom(from) => {
                let (from_dir, from) = self.spot(from)?;
                unlock(&from_dir, b".")?;
                unlock(&from_dir, from)?;
                Ok(fs::renameat(from_dir, from, dir, name)?)
            }
            Action::LinkFrom(from) => {
                let (from_dir, from) = self.spot(from)?;
                Ok(fs::linkat(from_dir, from, dir, name, AtFlags::empty())?)
            }
            Action::Remove => {
                self.inode_count = self.inode_count.saturating_sub(remove(&dir, name)?);
                Ok(())
            }
            Action::Write(ranges) => {
                let file = open_file(&dir, name)?;
                for range in ranges {
                    let len = usize::try_from(range.end - range.start).map_err(io::Error::other)?;
                    file.write_all_at(&data[..len], range.start)?;
                    data.advance(len);
                }
                Ok(())
            }
            // Reserved zeros become a hole: they take no space in a cluster, and may not fit the local disk.
            Action::Punch(range) | Action::Reserve(range) => punch(&open_file(&dir, name)?, range),
            Action::Resize(size) => open_file(&dir, name)?.set_len(*size),
            Action::Set(set) => self.set(&dir, name, set),
            Action::Note(..) => {
                self.progress.leave_out();
                Ok(())
            }
        }
    }

    /// The directory of the last name of a path, and that name.
    fn spot<'p>(&self, path: &'p [Name]) -> io::Result<(OwnedFd, &'p [u8])> {
        let (last, way) = path.split_last().ok_or(Errno::INVAL)?;
        let dir = way.iter().try_fold(self.top.try_clone()?, |dir, name| open_dir(&dir, name.as_bytes()))?;
        Ok((dir, last.as_bytes()))
    }

    fn set(&self, dir: &OwnedFd, name: &[u8], set: &CopiedAttributes) -> io::Result<()> {
        let kind = unlock(dir, name)?;
        let uid = Some(Uid::from_raw(set.uid));
        let gid = Some(Gid::from_raw(set.gid));
        if !self.if_possible(fs::chownat(dir, name, uid, gid, NO_FOLLOW))? {
            is_possible(fs::chownat(dir, name, None, gid, NO_FOLLOW))?;
        }
        let now = fs::statat(dir, name, NO_FOLLOW)?;
        let original = set.original(if kind == FileType::Directory { FileKind::Dir } else { FileKind::File });
        let with_list = original.mode_with_list(now.st_uid, now.st_gid);
        let mut mode = original.mode_of_copy(now.st_uid, now.st_gid, now.st_gid);
        // Before Linux 6.13, no call for extended attributes takes a directory and a name.
        let path = [format!("/proc/self/fd/{}/", dir.as_raw_fd()).as_bytes(), name].concat();
        let mut list = vec![0u8; 64 << 10];
        let len = match fs::llistxattr(&path[..], &mut list[..]) {
            Err(Errno::NOTSUP) => 0,
            len => len?,
        };
        for old in
            list[..len].split(|byte| *byte == 0).filter(|old| !matches!(*old, b"" | b"security.selinux"))
        {
            self.if_possible(fs::lremovexattr(&path[..], old))?;
        }
        for (key, value) in &set.xattrs {
            let stored = match key == ACCESS_LIST && with_list.is_none() {
                true => Err(Errno::PERM),
                false => fs::lsetxattr(&path[..], &key[..], value, fs::XattrFlags::empty()),
            };
            if self.if_possible(stored)? && key == ACCESS_LIST {
                mode = with_list.unwrap_or(mode);
            }
        }
        let time = |at: Timestamp| fs::Timespec { tv_sec: at.secs(), tv_nsec: at.nanos().into() };
        let times = fs::Timestamps { last_access: time(set.atime), last_modification: time(set.mtime) };
        fs::utimensat(dir, name, &times, NO_FOLLOW)?;
        if kind != FileType::Symlink {
            fs::chmodat(dir, name, Mode::from_raw_mode(mode), AtFlags::empty())?;
        }
        Ok(())
    }

    /// Like [`is_possible`], and counts what is left out.
    fn if_possible(&self, result: Result<(), Errno>) -> io::Result<bool> {
        let is_set = is_possible(result)?;
        if !is_set {
            self.progress.leave_out();
        }
        Ok(is_set)
    }

    fn take_back(&self, undo: Undo) -> io::Result<()> {
        names_in(&self.top)?.iter().try_for_each(|name| remove(&self.top, name).map(drop))?;
        Ok(match undo {
            Undo::Remove(dir) => fs::rmdir(dir),
            Undo::Restore(mode, uid) => {
                fs::fchown(&self.top, Some(uid), None).and(fs::fchmod(&self.top, mode))
            }
        }?)
    }
}

impl Drop for LocalTree {
    fn drop(&mut self) {
        if let Some(Err(error)) = self.undo.take().map(|undo| self.take_back(undo)) {
            logs::warn!(%error, "cannot remove what was unpacked so far");
        }
    }
}

/// False if the caller or the filesystem cannot set an attribute. EINVAL means an id that the user namespace
/// lacks, and ext4 says ENOSPC when the attributes of an inode fill one block.
fn is_possible(result: Result<(), Errno>) -> io::Result<bool> {
    match result {
        Err(Errno::PERM | Errno::NOTSUP | Errno::INVAL | Errno::NOSPC | Errno::TOOBIG | Errno::RANGE) => {
            Ok(false)
        }
        other => Ok(other.map(|()| true)?),
    }
}

fn make(dir: &OwnedFd, name: &[u8], kind: FileKind, rdev: u64, content: &[u8]) -> io::Result<()> {
    let mode = Mode::from_raw_mode(private_mode(kind));
    match kind {
        FileKind::File => {
            let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
            File::from(fs::openat(dir, name, flags, mode)?).write_all(content)
        }
        FileKind::Dir => Ok(fs::mkdirat(dir, name, mode)?),
        FileKind::Symlink => Ok(fs::symlinkat(content, dir, name)?),
        _ => fs::mknodat(dir, name, FileType::from_raw_mode(kind.mode_type()), mode, rdev).map_err(|errno| {
            match advice_for(kind) {
                Some(advice) if errno == Errno::PERM => {
                    io::Error::new(errno.kind(), format!("{errno}; {advice}"))
                }
                _ => errno.into(),
            }
        }),
    }
}

/// Lets the owner change a read-only inode, and returns its kind. A later step sets the mode again.
fn unlock(dir: &OwnedFd, name: &[u8]) -> io::Result<FileType> {
    let mode = fs::statat(dir, name, NO_FOLLOW)?.st_mode;
    let kind = FileType::from_raw_mode(mode);
    let needed = if kind == FileType::Directory { 0o700 } else { 0o200 };
    if kind != FileType::Symlink && mode & needed != needed {
        fs::chmodat(dir, name, Mode::from_raw_mode(mode | needed), AtFlags::empty())?;
    }
    Ok(kind)
}

fn open_dir(dir: &OwnedFd, name: &[u8]) -> io::Result<OwnedFd> {
    match fs::openat(dir, name, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()) {
        Err(Errno::NOTDIR | Errno::LOOP) => Err(bad("the path leads through a file or a symlink")),
        opened => Ok(opened?),
    }
}

fn open_file(dir: &OwnedFd, name: &[u8]) -> io::Result<File> {
    if unlock(dir, name)? != FileType::RegularFile {
        return Err(bad("the stream writes to something that is no regular file"));
    }
    Ok(fs::openat(dir, name, OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?.into())
}

fn punch(file: &File, range: &Range<u64>) -> io::Result<()> {
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    match fs::fallocate(file, flags, range.start, range.end - range.start) {
        Err(Errno::NOTSUP) => {
            let len = range.end.min(file.metadata()?.len()).saturating_sub(range.start);
            fs::seek(file, fs::SeekFrom::Start(range.start))?;
            io::copy(&mut io::Read::take(io::repeat(0), len), &mut &*file).map(drop)
        }
        punched => Ok(punched?),
    }
}

fn names_in(dir: &OwnedFd) -> io::Result<Vec<Vec<u8>>> {
    let names =
        fs::Dir::read_from(dir)?.map(|entry| entry.map(|entry| entry.file_name().to_bytes().to_vec()));
    Ok(names.filter(|name| !matches!(name.as_deref(), Ok(b"." | b".."))).collect::<Result<_, _>>()?)
}

/// Removes a tree without recursion, because a stream chooses the depth. Returns how many inodes are gone.
fn remove(dir: &OwnedFd, name: &[u8]) -> io::Result<u64> {
    let mut count = 0;
    let mut dir = dir.try_clone()?;
    let mut left = vec![name.to_vec()];
    let mut above = Vec::new();
    loop {
        if let Some(name) = left.pop() {
            let is_last_name = fs::statat(&dir, &name[..], NO_FOLLOW)?.st_nlink == 1;
            match fs::unlinkat(&dir, &name[..], AtFlags::empty()) {
                Err(Errno::ISDIR) => {
                    unlock(&dir, &name)?;
                    dir = open_dir(&dir, &name)?;
                    above.push((name, std::mem::replace(&mut left, names_in(&dir)?)));
                }
                removed => count += removed.map(|()| u64::from(is_last_name))?,
            }
        } else if let Some((name, rest)) = above.pop() {
            dir = open_dir(&dir, b"..")?;
            left = rest;
            fs::unlinkat(&dir, &name[..], AtFlags::REMOVEDIR)?;
            count += 1;
        } else {
            return Ok(count);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_whose_access_list_is_left_out_is_closed_to_its_group() {
        let dir = std::env::temp_dir().join(format!("pohmelfs-unpack-{}", crate::runtime::random_u64()));
        let mut tree = LocalTree::new(&dir, Progress::default()).unwrap();
        // No filesystem takes this list.
        let at = Timestamp(1);
        let xattrs = vec![("system.posix_acl_access".into(), "?".into())];
        let set = Action::Set(CopiedAttributes { mode: 0o660, uid: 0, gid: 0, atime: at, mtime: at, xattrs });
        let make = Action::Make { kind: FileKind::File, rdev: 0, content: Bytes::new() };
        let step = |action| (TreeStep { path: vec![Name::new("f").unwrap()], action }, Bytes::new());
        tree.run(vec![step(make), step(set)]).unwrap();
        assert_eq!(fs::stat(dir.join("f")).unwrap().st_mode & 0o777, 0o600);
    }
}
