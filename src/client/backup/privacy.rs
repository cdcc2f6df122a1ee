//! What is private when a rollback begins. In S3 that is a property of a key, whichever inode has it.
//!
//! Holds: no file is public afterwards at a path whose file was not public before. It loses the ACL
//! `public-read`; where that is not possible or not enough, its mode keeps "others" out.

use bytes::Bytes;

use super::bucket_policies::BucketPolicies;
use super::changes::TreeChanges;
use super::frozen::FrozenTree;
use super::marks;
use super::progress::Progress;
use super::step::relative;
use super::walk::Walk;
use crate::ClientError;
use crate::types::copies::seal;
use crate::types::objects::{Note, ObjectUpdate};
use crate::types::{Attr, Cred, FileKind, FsError, Name, NamedInode, SetAttr};

/// The sealed attribute of a bucket or an object whose mode the ACL `private` of S3 has closed.
pub const CLOSED_BY_ACL: &str = "trusted.pohmelfs.s3.closed";
/// On a file, this note is the ACL `public-read`.
pub(super) const PUBLIC: Note = Note::Cors;

pub(super) struct Privacy {
    pub(super) present: FrozenTree,
    /// The states before the last rollbacks, the newest first. One that was interrupted may have removed a
    /// private object, and not yet made the old one.
    pub(super) earlier: Vec<FrozenTree>,
    pub(super) restored: FrozenTree,
    pub(super) policies: BucketPolicies,
}

/// What was last at a path.
enum Found<'a> {
    Nothing,
    /// The caller may not look.
    Unknown,
    /// True if the modes of the whole path let everybody read it.
    Inode(&'a FrozenTree, Box<NamedInode>, bool),
}

impl Privacy {
    /// True if the file at `path` may get this [`PUBLIC`] note.
    pub(super) async fn may_publish(&self, path: &[Name], note: &Bytes) -> Result<bool, ClientError> {
        Ok(match self.find(path, FileKind::File).await? {
            Found::Nothing => true,
            Found::Unknown => false,
            Found::Inode(tree, seen, is_open) => {
                is_open && public_note(tree, &seen).await?.as_ref() == Some(note)
            }
        })
    }

    /// True if the live file `file` would become public at `path` with its restored mode.
    pub(super) async fn must_close(&self, path: &[Name], file: &NamedInode) -> Result<bool, ClientError> {
        let was_closed = match self.find(path, FileKind::File).await? {
            Found::Nothing => return Ok(false),
            Found::Unknown => true,
            Found::Inode(.., is_open) => !is_open,
        };
        let is_exposed = (was_closed && self.policies.cover(&self.restored, path).await?)
            || (self.is_confined() && self.has_withdrawn_note(&self.present, path, file).await?);
        Ok(is_exposed && matches!(find_in(&self.restored, path).await?, Found::Inode(.., true)))
    }

    /// True if `file` has the ACL `public-read` in `tree`, and must not have it at `path`.
    async fn has_withdrawn_note(
        &self,
        tree: &FrozenTree,
        path: &[Name],
        file: &NamedInode,
    ) -> Result<bool, ClientError> {
        match public_note(tree, file).await {
            Ok(Some(note)) => Ok(!self.may_publish(path, &note).await?),
            Ok(None) => Ok(false),
            // The rollback has made the file.
            Err(error) if matches!(error.fs(), Some(FsError::NotFound | FsError::Stale)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Only a key for all files may change notes.
    fn is_confined(&self) -> bool {
        self.present.client.key().is_some_and(|key| key.info().is_confined())
    }

    /// The value of [`CLOSED_BY_ACL`] for `heir`, if it takes the place of an inode with that ACL.
    pub(super) async fn closure(&self, path: &[Name], heir: &Attr) -> Result<Option<Vec<u8>>, ClientError> {
        let Found::Inode(tree, old, _) = self.find(path, heir.kind).await? else { return Ok(None) };
        if old.bare || old.attr.mode & 0o77 != 0 || old.attr.inode == heir.inode {
            return Ok(None);
        }
        let as_root = tree.client.with_cred(Cred::root()).view_of(tree.number);
        let value = marks::read(&as_root, old.attr.inode, CLOSED_BY_ACL).await?.unwrap_or_default();
        Ok(value.strip_prefix(&seal(&old.attr)[..]).map(|rest| [&seal(heir)[..], rest].concat()))
    }

    /// True if `dir` has its path already, and so keeps its settings.
    pub(super) async fn stays(&self, path: &[Name], dir: &Attr) -> Result<bool, ClientError> {
        Ok(matches!(self.find(path, dir.kind).await?, Found::Inode(_, old, _) if old.attr.inode == dir.inode))
    }

    /// Guards the private files that get no step, but whose directory the rollback opens or puts in the place
    /// of another one.
    pub(super) async fn guard_unchanged(&self, progress: &Progress) -> Result<(), ClientError> {
        let new = &self.restored;
        let changes = TreeChanges::between(&self.present, new).await?;
        for dir in Vec::from_iter(changes.kept_dirs()) {
            let exposes = match self.find(&dir.path, FileKind::Dir).await? {
                Found::Nothing => false,
                Found::Inode(_, old, is_open) if old.attr.inode == dir.new.attr.inode => {
                    !is_open && matches!(find_in(new, &dir.path).await?, Found::Inode(.., true))
                }
                _ => true,
            };
            let mut walk = Walk::new(new, dir.path.clone(), dir.new.clone());
            while exposes && let Some((path, seen)) = changes.next_unchanged(&mut walk).await? {
                progress.go_on()?;
                if seen.attr.kind == FileKind::File && Box::pin(self.guard(&path, &seen)).await? {
                    progress.count_private(relative(&path));
                }
            }
        }
        Ok(())
    }

    /// True if the file had to be changed.
    async fn guard(&self, path: &[Name], file: &NamedInode) -> Result<bool, ClientError> {
        let tree = &self.restored;
        let inode = file.attr.inode;
        let is_withdrawn = self.has_withdrawn_note(tree, path, file).await?;
        if is_withdrawn && !self.is_confined() {
            tree.client.change_object(ObjectUpdate::Note(inode, PUBLIC, Bytes::new())).await?;
        }
        let closes =
            (is_withdrawn || self.policies.cover(tree, path).await?) && self.must_close(path, file).await?;
        if closes && let Some((name, way)) = path.split_last() {
            // A confined key may change only a file that it has reached by its live name.
            let dir = tree.trail(tree.top(), way).await?.pop().ok_or(FsError::Stale)?;
            tree.client.lookup(dir.attr.inode, name).await?;
            let set = SetAttr { mode: Some(file.attr.mode & !0o7), ..SetAttr::default() };
            tree.client.setattr_at(inode, set, false).await?;
        }
        Ok(is_withdrawn || closes)
    }

    async fn find(&self, path: &[Name], kind: FileKind) -> Result<Found<'_>, ClientError> {
        for tree in std::iter::once(&self.present).chain(&self.earlier) {
            match find_in(tree, path).await? {
                Found::Nothing => {}
                Found::Inode(_, seen, _) if seen.attr.kind != kind => {}
                found => return Ok(found),
            }
        }
        Ok(Found::Nothing)
    }
}

async fn find_in<'a>(tree: &'a FrozenTree, path: &[Name]) -> Result<Found<'a>, ClientError> {
    let mut trail = match tree.trail(tree.top(), path).await {
        Err(error) if error.fs() == Some(FsError::Denied) => return Ok(Found::Unknown),
        trail => trail?,
    };
    let is_open = trail
        .iter()
        .all(|NamedInode { attr, .. }| attr.mode & if attr.kind == FileKind::Dir { 1 } else { 4 } != 0);
    Ok(trail.pop().map_or(Found::Nothing, |seen| Found::Inode(tree, Box::new(seen), is_open)))
}

async fn public_note(tree: &FrozenTree, seen: &NamedInode) -> Result<Option<Bytes>, ClientError> {
    if seen.attr.kind != FileKind::File {
        return Ok(None);
    }
    Ok(tree.notes(seen).await?.into_iter().find(|(note, _)| *note == PUBLIC).map(|(_, bytes)| bytes))
}
