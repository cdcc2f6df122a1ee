//! The namespace by path, for tools: resolves paths, and offers each call of `by_inode` for a path.
//!
//! Paths are bytes with `/` between names. They begin at the root, with or without a leading `/`.
//! Holds: symlinks are followed as the kernel follows them. A symlink in the middle of a path is always
//! followed; a symlink at the end only if the call says so. One path may pass at most [`SYMLINKS_MAX`]
//! symlinks. `..` leads to the parent of the directory that was reached; it does not simply cancel the
//! previous name. Errors name the path.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use bytes::Bytes;

use crate::types::{
    Attr, FileKind, Found, FsError, InodeId, Name, Query, ROOT_INODE, Rename, RenameMode, SYMLINKS_MAX,
    SetAttr, XattrMode,
};

use crate::error::At;
use crate::{Client, ClientError};

/// Maximum number of steps (names and `..`) that remain to be followed while a path is resolved. Each symlink
/// adds the steps of its target, so a loop of symlinks with long targets could pile up very many.
const STEPS_MAX: usize = 64 << 10;

/// Where a path leads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resolved {
    /// The inode at the end of the path.
    pub found: Found,
    /// The directory that contains the last name. If the path leads to the root or ends in `..`, this is the
    /// inode in `found`.
    pub parent: InodeId,
}

/// The directory that holds (or will hold) the last name of a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParentAndName {
    /// The directory that holds `name`, or will hold it.
    pub parent: InodeId,
    /// The last name of the path.
    pub name: Name,
    /// The path ends in `/`, so it can only mean a directory.
    pub must_be_dir: bool,
}

#[derive(Debug)]
enum Step {
    Name(Name),
    Up,
}

/// Splits a path into steps: names and `..`. The flag is true if the path must lead to a directory, because
/// it ends in `/`, `.` or `..`.
fn steps(path: &[u8]) -> Result<(Vec<Step>, bool), ClientError> {
    let mut steps = Vec::new();
    for part in path.split(|&b| b == b'/') {
        match part {
            b"" | b"." => {}
            b".." => steps.push(Step::Up),
            name => steps.push(Step::Name(Name::new(name)?)),
        }
    }
    let last = path.rsplit(|&b| b == b'/').next().unwrap_or_default();
    Ok((steps, matches!(last, b"" | b"." | b"..")))
}

impl Client {
    /// Resolves `path`. A symlink at its end is followed if `follow` is true.
    ///
    /// # Errors
    /// [`ClientError::Fs`] with the errors of `stat(2)`. The error names the path.
    #[macros::boxed]
    pub async fn resolve(&self, path: impl AsRef<Path>, follow: bool) -> Result<Resolved, ClientError> {
        let path = path.as_ref();
        let (start, rest) = self.start_of(path.as_os_str().as_bytes()).at(path)?;
        self.resolve_from(start, rest, follow).await.at(path)
    }

    /// The inode at which a path begins, and the rest of the path.
    fn start_of<'p>(&self, path: &'p [u8]) -> Result<(InodeId, &'p [u8]), ClientError> {
        let Some(top) = &self.top else { return Ok((ROOT_INODE, path)) };
        match Path::new(OsStr::from_bytes(path)).strip_prefix(&top.path) {
            Ok(rest) if top.snapshot.is_some() || rest.iter().all(|name| name != "..") => {
                Ok((top.inode, rest.as_os_str().as_bytes()))
            }
            _ => Err(FsError::Denied.into()),
        }
    }

    async fn resolve_from(&self, start: InodeId, path: &[u8], follow: bool) -> Result<Resolved, ClientError> {
        let (first, mut must_be_dir) = steps(path)?;
        let mut left: VecDeque<Step> = first.into();
        let mut at = start;
        let mut here: Option<Resolved> = None;
        let mut symlinks = 0;
        while let Some(step) = left.pop_front() {
            if matches!(step, Step::Up) {
                let found = self.parent_of(at).await?;
                at = found.attr.inode;
                here = Some(Resolved { found, parent: at });
                continue;
            }
            let mut names = Vec::new();
            let mut next = Some(step);
            while let Some(Step::Name(name)) = next {
                names.push(name);
                let more = names.len() < Query::WALK_MAX && matches!(left.front(), Some(Step::Name(_)));
                next = if more { left.pop_front() } else { None };
            }
            let count = names.len();
            let walked = self.walk_query(at, names.clone()).await?;
            let rest = usize::try_from(walked.rest).unwrap_or(usize::MAX).min(count);
            for name in names.drain(count - rest..).rev() {
                left.push_front(Step::Name(name));
            }
            let attr = &walked.found.attr;
            let last = left.is_empty();
            if attr.kind == FileKind::Symlink && (!last || follow || must_be_dir) {
                if self.top.is_some() {
                    return Err(FsError::NotDir.into());
                }
                symlinks += 1;
                if symlinks > SYMLINKS_MAX {
                    return Err(FsError::Loop.into());
                }
                let target = self.readlink_at(attr.inode).await?;
                let (more, dir_meant) = steps(&target)?;
                must_be_dir |= last && dir_meant;
                at = if target.first() == Some(&b'/') { ROOT_INODE } else { walked.parent };
                more.into_iter().rev().for_each(|step| left.push_front(step));
                if left.len() > STEPS_MAX {
                    return Err(FsError::NameTooLong.into());
                }
                here = None;
                continue;
            }
            if rest > 0 {
                return Err(FsError::NotDir.into());
            }
            at = attr.inode;
            here = Some(Resolved { parent: walked.parent, found: walked.found });
        }
        let resolved = match here {
            Some(resolved) => resolved,
            None => {
                let found = self.getattr_found(at).await?;
                Resolved { found, parent: at }
            }
        };
        if must_be_dir && !path.is_empty() && resolved.found.attr.kind != FileKind::Dir {
            return Err(FsError::NotDir.into());
        }
        Ok(resolved)
    }

    async fn getattr_found(&self, inode: InodeId) -> Result<Found, ClientError> {
        Ok(Found { attr: self.getattr(inode).await?, servers: Vec::new() })
    }

    /// The directory and the name at the end of `path`, whether or not the name exists.
    ///
    /// # Errors
    /// [`ClientError::Fs`] if the path before the last name cannot be resolved. EINVAL if the path does not
    /// end in a name, such as `/` or `a/..`.
    #[macros::boxed]
    pub async fn spot(&self, path: impl AsRef<Path>) -> Result<ParentAndName, ClientError> {
        let path = path.as_ref();
        self.spot_of(path.as_os_str().as_bytes()).await.at(path)
    }

    async fn spot_of(&self, path: &[u8]) -> Result<ParentAndName, ClientError> {
        let (start, path) = self.start_of(path)?;
        let end = path.iter().rposition(|&b| b != b'/').map_or(0, |i| i + 1);
        let trimmed = &path[..end];
        let must_be_dir = end < path.len();
        let cut = trimmed.iter().rposition(|&b| b == b'/').map_or(0, |i| i + 1);
        let name = match &trimmed[cut..] {
            b"" | b"." | b".." => return Err(FsError::Invalid.into()),
            name => Name::new(name)?,
        };
        // The path before the name keeps its final slash, because that path must lead to a directory.
        let parent = if trimmed[..cut].iter().all(|&b| b == b'/') {
            start
        } else {
            self.resolve_from(start, &trimmed[..cut], true).await?.found.attr.inode
        };
        Ok(ParentAndName { parent, name, must_be_dir })
    }

    /// The attributes of `path`, following symlinks.
    ///
    /// # Errors
    /// Those of [`Client::resolve`].
    pub async fn stat(&self, path: impl AsRef<Path>) -> Result<Attr, ClientError> {
        Ok(self.resolve(path, true).await?.found.attr)
    }

    /// The attributes of `path`; if it is a symlink, those of the symlink itself.
    ///
    /// # Errors
    /// Those of [`Client::resolve`].
    pub async fn lstat(&self, path: impl AsRef<Path>) -> Result<Attr, ClientError> {
        Ok(self.resolve(path, false).await?.found.attr)
    }

    /// Changes attributes. A symlink at the end of the path is followed if `follow` is true.
    ///
    /// # Errors
    /// Those of [`Client::setattr_at`].
    #[macros::boxed]
    pub async fn setattr(
        &self,
        path: impl AsRef<Path>,
        set: SetAttr,
        follow: bool,
    ) -> Result<Attr, ClientError> {
        let path = path.as_ref();
        let inode = self.resolve(path, follow).await?.found.attr.inode;
        self.setattr_at(inode, set, false).await.at(path)
    }

    /// Creates a directory.
    ///
    /// # Errors
    /// Those of `mkdir(2)`.
    #[macros::boxed]
    pub async fn mkdir(&self, path: impl AsRef<Path>, mode: u32) -> Result<Attr, ClientError> {
        let path = path.as_ref();
        let spot = self.spot(path).await?;
        self.mkdir_at(spot.parent, spot.name, mode).await.at(path)
    }

    /// Creates a directory and all missing directories above it. Existing ones are no error.
    ///
    /// # Errors
    /// Those of `mkdir(2)`; ENOTDIR where something other than a directory is in the way.
    #[macros::boxed]
    pub async fn mkdir_all(&self, path: impl AsRef<Path>, mode: u32) -> Result<Attr, ClientError> {
        let path = path.as_ref();
        // Begin at the end of the path: usually only the last directory is missing.
        let mut missing: Vec<&Path> = Vec::new();
        let mut at = path;
        let mut attr = loop {
            match self.stat(at).await {
                Ok(attr) if attr.kind == FileKind::Dir => break attr,
                Ok(_) => return Err(ClientError::from(FsError::NotDir).at(at)),
                Err(e) if e.is_not_found() => {}
                Err(e) => return Err(e),
            }
            missing.push(at);
            at = at.parent().unwrap_or(Path::new("/"));
        };
        while let Some(next) = missing.pop() {
            attr = match self.mkdir(next, mode).await {
                // Another client created it meanwhile.
                Err(e) if e.is_exists() => self.stat(next).await?,
                made => made?,
            };
        }
        Ok(attr)
    }

    /// Creates a special file.
    ///
    /// # Errors
    /// Those of `mknod(2)`.
    #[macros::boxed]
    pub async fn mknod(
        &self,
        path: impl AsRef<Path>,
        kind: FileKind,
        mode: u32,
        rdev: u64,
    ) -> Result<Attr, ClientError> {
        let path = path.as_ref();
        let spot = self.spot(path).await?;
        self.mknod_at(spot.parent, spot.name, kind, mode, rdev).await.at(path)
    }

    /// Creates a symlink at `path`.
    ///
    /// # Errors
    /// Those of `symlink(2)`.
    #[macros::boxed]
    pub async fn symlink(
        &self,
        target: impl AsRef<Path>,
        path: impl AsRef<Path>,
    ) -> Result<Attr, ClientError> {
        let path = path.as_ref();
        let spot = self.spot(path).await?;
        let target = Bytes::copy_from_slice(target.as_ref().as_os_str().as_bytes());
        self.symlink_at(spot.parent, spot.name, target).await.at(path)
    }

    /// The target of the symlink at `path`.
    ///
    /// # Errors
    /// Those of `readlink(2)`.
    #[macros::boxed]
    pub async fn readlink(&self, path: impl AsRef<Path>) -> Result<Bytes, ClientError> {
        let path = path.as_ref();
        let inode = self.resolve(path, false).await?.found.attr.inode;
        self.readlink_at(inode).await.at(path)
    }

    /// Gives the inode at `existing` another name, `path`. A symlink at `existing` is not followed, as in
    /// `link(2)`.
    ///
    /// # Errors
    /// Those of `link(2)`.
    #[macros::boxed]
    pub async fn link(
        &self,
        existing: impl AsRef<Path>,
        path: impl AsRef<Path>,
    ) -> Result<Attr, ClientError> {
        let path = path.as_ref();
        let inode = self.resolve(existing, false).await?.found.attr.inode;
        let spot = self.spot(path).await?;
        self.link_at(inode, spot.parent, spot.name).await.at(path)
    }

    /// Removes `path`, which must not be a directory.
    ///
    /// # Errors
    /// Those of `unlink(2)`.
    #[macros::boxed]
    pub async fn unlink(&self, path: impl AsRef<Path>) -> Result<Option<Attr>, ClientError> {
        let path = path.as_ref();
        let spot = self.spot(path).await?;
        if spot.must_be_dir {
            return Err(ClientError::from(FsError::NotDir).at(path));
        }
        self.unlink_at(spot.parent, spot.name).await.at(path)
    }

    /// Removes an empty directory.
    ///
    /// # Errors
    /// Those of `rmdir(2)`.
    #[macros::boxed]
    pub async fn rmdir(&self, path: impl AsRef<Path>) -> Result<(), ClientError> {
        let path = path.as_ref();
        let spot = self.spot(path).await?;
        self.rmdir_at(spot.parent, spot.name).await.at(path)
    }

    /// Moves `from` to `to`.
    ///
    /// # Errors
    /// Those of `renameat2(2)`; the error names `from`.
    #[macros::boxed]
    pub async fn rename(
        &self,
        from: impl AsRef<Path>,
        to: impl AsRef<Path>,
        mode: RenameMode,
    ) -> Result<Option<Attr>, ClientError> {
        let from = from.as_ref();
        let source = self.spot(from).await?;
        let target = self.spot(to).await?;
        let rename = Rename {
            from_parent: source.parent,
            from_name: source.name,
            to_parent: target.parent,
            to_name: target.name,
            mode,
        };
        self.rename_at(rename).await.at(from)
    }

    /// The value of an extended attribute, following symlinks.
    ///
    /// # Errors
    /// Those of `getxattr(2)`.
    pub async fn getxattr(
        &self,
        path: impl AsRef<Path>,
        name: impl Into<Bytes>,
    ) -> Result<Bytes, ClientError> {
        let path = path.as_ref();
        let inode = self.resolve(path, true).await?.found.attr.inode;
        self.getxattr_at(inode, name).await.at(path)
    }

    /// Sets an extended attribute, following symlinks.
    ///
    /// # Errors
    /// Those of `setxattr(2)`.
    pub async fn setxattr(
        &self,
        path: impl AsRef<Path>,
        name: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<(), ClientError> {
        let path = path.as_ref();
        let inode = self.resolve(path, true).await?.found.attr.inode;
        self.setxattr_at(inode, name, value, XattrMode::Any).await.at(path)
    }

    /// The names of the extended attributes, following symlinks.
    ///
    /// # Errors
    /// Those of `listxattr(2)`.
    #[macros::boxed]
    pub async fn listxattr(&self, path: impl AsRef<Path>) -> Result<Vec<Bytes>, ClientError> {
        let path = path.as_ref();
        let inode = self.resolve(path, true).await?.found.attr.inode;
        self.listxattr_at(inode).await.at(path)
    }

    /// Removes an extended attribute, following symlinks.
    ///
    /// # Errors
    /// Those of `removexattr(2)`.
    pub async fn removexattr(
        &self,
        path: impl AsRef<Path>,
        name: impl Into<Bytes>,
    ) -> Result<(), ClientError> {
        let path = path.as_ref();
        let inode = self.resolve(path, true).await?.found.attr.inode;
        self.removexattr_at(inode, name).await.at(path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_split_as_the_kernel_does() {
        let shape = |path: &str| {
            let (steps, dir) = steps(path.as_bytes()).unwrap();
            let text: Vec<String> = steps
                .iter()
                .map(|s| match s {
                    Step::Name(n) => n.to_string(),
                    Step::Up => "^".into(),
                })
                .collect();
            (text.join(" "), dir)
        };
        assert_eq!(shape("/"), (String::new(), true));
        assert_eq!(shape("//a/./b"), ("a b".into(), false));
        assert_eq!(shape("a/../b/"), ("a ^ b".into(), true));
        assert_eq!(shape("a/.."), ("a ^".into(), true));
        assert!(steps(&[b'x'; 256]).is_err());
    }
}
