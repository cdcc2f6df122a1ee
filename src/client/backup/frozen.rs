//! The whole tree of a snapshot, as a source of copies.

use std::collections::BTreeSet;
use std::io;
use std::ops::Deref;

use xxhash_rust::xxh3::xxh3_64;

use super::step::{Attributes, Names};
use super::stream::Origin;
use super::view::SnapshotView;
use crate::connection::unexpected;
use crate::types::objects::Notes;
use crate::types::past::{PastAnswer, PastQuery};
use crate::types::snapshots::{Snapshot, Touch};
use crate::types::{Access, Attr, FileKind, FsError, InodeId, Name, Query, Seen};
use crate::{Client, ClientError};

/// Queries that wait together share the round in which a server makes sure that it is up to date.
pub(super) const QUERIES_IN_FLIGHT: usize = 128;
/// The names of the directories in which streams wait begin so. Release 0.3 used it inside a target.
pub(super) const STAGING: &str = ".pohmelfs-receive";
/// The attribute of the file `steps` in such a directory.
pub(super) const CHECKPOINT: &str = "user.checkpoint";

/// The name under which a stream waits inside its target. It fits no other directory, and no copy.
pub(super) fn staging_inside(target: InodeId) -> Result<Name, ClientError> {
    Ok(Name::new(format!("{STAGING}-in-{:016x}", xxh3_64(&target.0.to_le_bytes())))?)
}

#[derive(Clone, Debug)]
pub(super) struct Frozen {
    view: SnapshotView,
    top: InodeId,
    origin: Origin,
    /// The names at the top that are no part of the tree, because streams wait there.
    hidden: Vec<Name>,
}

impl Deref for Frozen {
    type Target = SnapshotView;

    fn deref(&self) -> &SnapshotView {
        &self.view
    }
}

impl Frozen {
    pub(super) async fn open(client: &Client, snapshot: &Snapshot) -> Result<Self, ClientError> {
        let origin = Origin { id: snapshot.id, name: snapshot.name.clone(), at: snapshot.taken };
        let (view, top) = (client.as_key_user().view_of(snapshot.number), snapshot.dir);
        let (mut hidden, older) = (vec![staging_inside(top)?], Name::new(STAGING)?);
        // A user may have chosen that name too.
        let proof = async {
            let dir = view.child(top, &older).await?.ok_or(FsError::NotFound)?.attr.inode;
            let steps = view.child(dir, &Name::new("steps")?).await?.ok_or(FsError::NotFound)?;
            view.xattr(steps.attr.inode, CHECKPOINT.into()).await
        };
        match Box::pin(proof).await {
            Ok(_) => hidden.push(older),
            Err(error) if error.fs().is_some() => {}
            Err(error) => return Err(error),
        }
        Ok(Self { view, top, origin, hidden })
    }

    pub(super) fn hides(&self, path: &[Name]) -> bool {
        path.first().is_some_and(|name| self.hidden.contains(name))
    }

    pub(super) const fn top(&self) -> InodeId {
        self.top
    }

    pub(super) const fn origin(&self) -> &Origin {
        &self.origin
    }

    /// The inodes and the names that may differ in `other`.
    pub(super) async fn touched_until(
        &self,
        other: &Self,
    ) -> Result<(BTreeSet<InodeId>, BTreeSet<(InodeId, Name)>), ClientError> {
        if self.top != other.top {
            let text = format!(
                "{} and {} are snapshots of different directories",
                self.origin.name, other.origin.name
            );
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text).into());
        }
        let (mut inodes, mut names) = (BTreeSet::new(), BTreeSet::new());
        for touch in Box::pin(self.client.touched_between(self.number, other.number)).await? {
            match touch {
                Touch::Inode(inode) => inodes.insert(inode),
                Touch::Name(dir, name) => names.insert((dir, name)),
            };
        }
        Ok((inodes, names))
    }

    /// The paths of each inode; none if the tree lacks it.
    pub(super) async fn paths(&self, inodes: &[InodeId]) -> Result<Vec<Vec<Names>>, ClientError> {
        let mut all = Box::pin(self.client.paths_at(self.number, inodes)).await?;
        all.iter_mut().for_each(|paths| paths.retain(|path| !self.hides(path)));
        Ok(all)
    }

    /// Checks what an open would check.
    pub(super) async fn may_read(&self, attr: &Attr) -> Result<(), ClientError> {
        let cred = self.client.cred();
        let (access, bits) = match attr.kind {
            FileKind::Dir if !cred.is_root() => (Access::READ.and(Access::EXEC), 0o500),
            FileKind::File if !cred.is_root() => (Access::READ, 0o400),
            _ => return Ok(()),
        };
        if attr.uid == cred.uid {
            return if attr.mode & bits == bits { Ok(()) } else { Err(FsError::Denied.into()) };
        }
        self.ask(Query::Access { inode: attr.inode, access }).await.map(drop)
    }

    /// What S3 gateways keep with the inode.
    pub(super) async fn notes(&self, seen: &Seen) -> Result<Notes, ClientError> {
        if seen.bare {
            return Ok(Notes::new());
        }
        let query = PastQuery::Notes { number: self.number, inode: seen.attr.inode };
        let answer = Box::pin(self.client.ask_past(query)).await?;
        if let PastAnswer::Notes(notes) = answer { Ok(notes) } else { Err(unexpected(&answer)) }
    }

    pub(super) async fn attributes(&self, seen: &Seen) -> Result<Attributes, ClientError> {
        let Attr { inode, mode, uid, gid, atime, mtime, .. } = seen.attr;
        let mut names = if seen.bare { Vec::new() } else { self.xattr_names(inode).await? };
        names.sort_by_key(|name| (name.starts_with(b"system."), name.clone()));
        let mut xattrs = Vec::new();
        for name in names {
            xattrs.push((name.clone(), self.xattr(inode, name).await?));
        }
        Ok(Attributes { mode, uid, gid, atime, mtime, xattrs })
    }
}
