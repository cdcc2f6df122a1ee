//! The tree of a snapshot, or a part of it, as a source of copies.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::index::Index;
use super::marks::Receipt;
use super::originals::Originals;
use super::shelves::Shelves;
use super::snapshot_path::SnapshotPart;
use super::step::{CopiedAttributes, Names};
use super::stream::Origin;
use super::view::SnapshotView;
use crate::connection::unexpected;
use crate::types::objects::Notes;
use crate::types::past::{PastAnswer, PastQuery};
use crate::types::snapshots::{Snapshot, Touch};
use crate::types::{Access, Attr, Cookie, FileKind, FsError, InodeId, Name, NamedInode, Query};
use crate::{Client, ClientError};

/// Queries that wait together share the round in which a server makes sure that it is up to date.
pub(super) const QUERIES_IN_FLIGHT: usize = 128;
/// The names of the directories in which streams wait begin so. A stored tree may have one with just
/// this name at its top, where release 0.3 let streams wait.
pub(super) const STAGING: &str = ".pohmelfs-receive";
/// The attribute of the file `steps` in such a directory.
pub(super) const CHECKPOINT: &str = "user.checkpoint";

/// The name under which a stream waits inside its target. It fits no other directory, and no copy.
pub(super) fn staging_inside(target: InodeId) -> Result<Name, ClientError> {
    Ok(Name::new(format!("{STAGING}-in-{:016x}", xxh3_64(&target.0.to_le_bytes())))?)
}

#[derive(Clone, Debug)]
pub(super) struct FrozenTree {
    view: SnapshotView,
    top: InodeId,
    /// The top, unless it is the directory of the snapshot.
    below: Option<InodeId>,
    /// If set, the top has at most this entry.
    only: Option<(Name, Option<NamedInode>)>,
    origin: Origin,
    /// The names at the top that are no part of the tree, because streams wait there.
    hidden: Vec<Name>,
    gaps: Arc<Gaps>,
    /// If set, it tells paths and changes in place of the cluster.
    pub(super) index: Option<Arc<Index>>,
    /// If set, the tree shows the attributes that its inodes record.
    originals: Option<Arc<Originals>>,
    /// If set, the tree shows the histories of its buckets as files.
    shelves: Option<Arc<Shelves>>,
}

/// Where the next page of a directory begins.
pub(super) enum PageStart {
    After(Cookie),
    OnShelf(Bytes),
}

/// The names that an incomplete copy of the tree lacks.
#[derive(Debug, Default)]
struct Gaps {
    paths: BTreeSet<Names>,
    by_dir: BTreeMap<InodeId, Vec<Name>>,
}

impl Deref for FrozenTree {
    type Target = SnapshotView;

    fn deref(&self) -> &SnapshotView {
        &self.view
    }
}

impl FrozenTree {
    #[macros::boxed(Self)]
    pub(super) async fn open(client: &Client, snapshot: &Snapshot) -> Result<Self, ClientError> {
        Self::of(client, &snapshot.into()).await
    }

    /// The tree of a file is its directory without the other entries.
    pub(super) async fn of(client: &Client, part: &SnapshotPart) -> Result<Self, ClientError> {
        let snapshot = &part.snapshot;
        let origin = Origin { id: part.id(), name: snapshot.name.clone(), at: snapshot.taken };
        let view = client.as_key_user().view_of(snapshot.number);
        let top = part.top;
        let below = (top != snapshot.dir).then_some(top);
        let only = match &part.only {
            Some(name) => Some((name.clone(), view.child(top, name).await?)),
            None => None,
        };
        let mut hidden = vec![staging_inside(top)?];
        let older = Name::new(STAGING)?;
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
        Ok(Self {
            view,
            top,
            below,
            only,
            origin,
            hidden,
            gaps: Arc::default(),
            index: None,
            originals: None,
            shelves: None,
        })
    }

    /// The tree with the histories of its buckets, as streams carry it.
    #[macros::boxed]
    pub(super) async fn with_shelves(self) -> Result<Self, ClientError> {
        if self.only.is_some() {
            return Ok(self);
        }
        let origin = self.origin.with_shelves();
        Ok(match Shelves::read(&self.view, (self.top, self.below), &origin.name).await? {
            Some(shelves) => Self { origin, shelves: Some(Arc::new(shelves)), ..self },
            None => self,
        })
    }

    /// The name and the inode of the shelf in `dir`.
    pub(super) fn shelf_in(&self, dir: InodeId) -> Option<(Name, NamedInode)> {
        self.shelves.as_ref()?.in_dir(dir)
    }

    /// The shelves, if `id` is one of them.
    fn shelves_with(&self, id: InodeId) -> Option<&Shelves> {
        self.shelves.as_deref().filter(|shelves| shelves.seen(id).is_some())
    }

    pub(super) async fn seen(&self, id: InodeId) -> Result<NamedInode, ClientError> {
        match self.shelves.as_ref().and_then(|shelves| shelves.seen(id)) {
            Some(shelf) => Ok(shelf),
            None => self.view.seen(id).await,
        }
    }

    pub(super) async fn child(&self, dir: InodeId, name: &Name) -> Result<Option<NamedInode>, ClientError> {
        if let Some(shelves) = self.shelves_with(dir) {
            return Box::pin(shelves.child(dir, name)).await;
        }
        match self.shelf_in(dir).filter(|(of_shelf, _)| of_shelf == name) {
            Some((_, shelf)) => Ok(Some(shelf)),
            None => self.view.child(dir, name).await,
        }
    }

    /// Where the entries of a directory begin, other than its shelf. `None` if it has none.
    pub(super) fn first_page(&self, dir: &Attr) -> Option<PageStart> {
        match self.shelves_with(dir.inode) {
            Some(_) => Some(PageStart::OnShelf(Bytes::new())),
            None => (dir.size > 0).then_some(PageStart::After(Cookie(0))),
        }
    }

    /// A page of a directory, and the start of the next one.
    pub(super) async fn entries_from(
        &self,
        dir: InodeId,
        start: PageStart,
    ) -> Result<(Vec<(Name, NamedInode)>, Option<PageStart>), ClientError> {
        match start {
            PageStart::After(after) => {
                let (page, end) = self.list(dir, after, 1000).await?;
                let next = if end { None } else { page.last().map(|last| PageStart::After(last.cookie)) };
                Ok((page.into_iter().map(|entry| (entry.name, entry.seen)).collect(), next))
            }
            PageStart::OnShelf(from) => {
                let shelves = self.shelves_with(dir).ok_or(FsError::Stale)?;
                let (page, next) = Box::pin(shelves.page(dir, from)).await?;
                Ok((page, next.map(PageStart::OnShelf)))
            }
        }
    }

    /// The extended attribute that a shelf or a version has only in copies.
    pub(super) async fn label(&self, id: InodeId) -> Result<Option<(Bytes, Bytes)>, ClientError> {
        match &self.shelves {
            Some(shelves) => Box::pin(shelves.label(id)).await,
            None => Ok(None),
        }
    }

    /// The tree of a night with the attributes of its source. A schedule's snapshot of the target has them
    /// too, because it may be all that is left. Privileges need `is_trusted` for the keeper.
    pub(super) async fn with_originals(
        self,
        of: &Snapshot,
        is_trusted: impl Fn(u32) -> bool,
    ) -> Result<Self, ClientError> {
        let mut found = None;
        if of.period_secs.is_some() {
            found = Receipt::of(&self.view, self.top).await?.or(Receipt::of(&self.view, of.dir).await?);
        } else if of.is_backup {
            found = Receipt::of_night(&self.client, of).await?;
        }
        let Some(Receipt { keeper: Some(keeper), is_exact, .. }) = found else { return Ok(self) };
        Ok(Self { originals: Some(Arc::new(Originals::new(keeper, is_exact && is_trusted(keeper)))), ..self })
    }

    /// The tree as a copy has it that lacks these files.
    #[macros::boxed]
    pub(super) async fn without(self, files: &[InodeId]) -> Result<Self, ClientError> {
        if files.is_empty() {
            return Ok(self);
        }
        let paths = self.paths(files).await?.concat();
        let dirs = self.dirs_of(&paths).await?;
        let mut by_dir = BTreeMap::<_, Vec<_>>::new();
        for (name, dir) in paths.iter().filter_map(|path| path.split_last()) {
            by_dir.entry(dirs[dir].attr.inode).or_default().push(name.clone());
        }
        let gaps = Arc::new(Gaps { paths: paths.into_iter().collect(), by_dir });
        Ok(Self { origin: self.origin.incomplete(), gaps, ..self })
    }

    /// The directories that the index has found unreadable.
    pub(super) fn closed(&self) -> Vec<InodeId> {
        self.index.iter().flat_map(|index| index.closed.keys().copied()).collect()
    }

    /// The tree without these directories, as the source of a stream.
    pub(super) async fn without_closed(self) -> Result<Self, ClientError> {
        let origin = self.origin.clone();
        let closed = self.closed();
        Ok(Self { origin, ..self.without(&closed).await? })
    }

    /// The directories in which these paths end.
    pub(super) async fn dirs_of(&self, paths: &[Names]) -> Result<BTreeMap<Names, NamedInode>, ClientError> {
        let top = self.seen(self.top).await?;
        let mut dirs = BTreeMap::new();
        for path in paths {
            let way = &path[..path.len().saturating_sub(1)];
            let mut dir = top.clone();
            if !dirs.contains_key(way) {
                for name in way {
                    dir = self.child(dir.attr.inode, name).await?.ok_or(FsError::NotFound)?;
                }
                dirs.insert(way.to_vec(), dir);
            }
        }
        Ok(dirs)
    }

    pub(super) fn has_gaps(&self) -> bool {
        !self.gaps.paths.is_empty()
    }

    pub(super) fn has_gaps_in(&self, dir: InodeId) -> bool {
        self.gaps.by_dir.contains_key(&dir)
    }

    pub(super) fn hides(&self, path: &[Name]) -> bool {
        path.first().is_some_and(|name| self.hidden.contains(name))
            || (self.has_gaps() && (1..=path.len()).any(|len| self.gaps.paths.contains(&path[..len])))
    }

    pub(super) const fn top(&self) -> InodeId {
        self.top
    }

    pub(super) const fn origin(&self) -> &Origin {
        &self.origin
    }

    /// The only name that the top can have, and what it leads to.
    pub(super) const fn only(&self) -> Option<&(Name, Option<NamedInode>)> {
        self.only.as_ref()
    }

    /// The inodes and the names that may differ in `other`.
    pub(super) async fn touched_until(
        &self,
        other: &Self,
    ) -> Result<(BTreeSet<InodeId>, BTreeSet<(InodeId, Name)>), ClientError> {
        if self.top != other.top || self.only.is_some() || other.only.is_some() {
            let text = format!(
                "{} and {} are snapshots of different directories",
                self.origin.name, other.origin.name
            );
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text).into());
        }
        let mut inodes = BTreeSet::new();
        let mut names = BTreeSet::new();
        if let Some((ours, theirs)) = self.index.as_ref().zip(other.index.as_ref()) {
            (inodes, names) = ours.touched_until(theirs);
        } else {
            for touch in
                self.client.touched_between(self.number, other.number, self.below.or(other.below)).await?
            {
                match touch {
                    Touch::Inode(inode) => inodes.insert(inode),
                    Touch::Name(dir, name) => names.insert((dir, name)),
                };
            }
        }
        for (tree, opposite) in [(self, other), (other, self)] {
            let Some(shelves) = &tree.shelves else { continue };
            let mut unshelved =
                Vec::from_iter(shelves.buckets().filter(|dir| opposite.shelf_in(*dir).is_none()));
            let mut paths = opposite.paths(&unshelved).await?.into_iter();
            unshelved.retain(|_| paths.next().is_some_and(|paths| !paths.is_empty()));
            Box::pin(shelves.add_touched(opposite.number, &unshelved, (&mut inodes, &mut names))).await?;
        }
        for (dir, missing) in self.gaps.by_dir.iter().chain(&other.gaps.by_dir) {
            inodes.insert(*dir);
            names.extend(missing.iter().map(|name| (*dir, name.clone())));
        }
        Ok((inodes, names))
    }

    /// The paths of each inode; none if the tree lacks it.
    pub(super) async fn paths(&self, inodes: &[InodeId]) -> Result<Vec<Vec<Names>>, ClientError> {
        let mut all = match (&self.only, &self.index) {
            (None, Some(index)) => inodes.iter().map(|inode| index.paths(*inode)).collect(),
            (None, None) => Box::pin(self.paths_in_cluster(inodes)).await?,
            // Nothing below the entry is asked for: a directory there is removed or made whole.
            (Some((name, entry)), _) => Vec::from_iter(inodes.iter().map(|inode| match entry {
                Some(entry) if entry.attr.inode == *inode => vec![vec![name.clone()]],
                _ => Vec::from_iter((*inode == self.top).then(Names::new)),
            })),
        };
        all.iter_mut().for_each(|paths| paths.retain(|path| !self.hides(path)));
        Ok(all)
    }

    async fn paths_in_cluster(&self, inodes: &[InodeId]) -> Result<Vec<Vec<Names>>, ClientError> {
        let mut all = self.client.paths_below(self.below, self.number, inodes).await?;
        if let Some(shelves) = &self.shelves {
            all.iter_mut().zip(shelves.paths(inodes).await?).for_each(|(paths, more)| paths.extend(more));
        }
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
        // Only the cluster knows the directories that guard a version without a name.
        if attr.uid == cred.uid && attr.nlink > 0 {
            return if attr.mode & bits == bits { Ok(()) } else { Err(FsError::Denied.into()) };
        }
        self.ask(Query::Access { inode: attr.inode, access }).await.map(drop)
    }

    /// What S3 gateways keep with the inode.
    pub(super) async fn notes(&self, seen: &NamedInode) -> Result<Notes, ClientError> {
        if seen.bare {
            return Ok(Notes::new());
        }
        let query = PastQuery::Notes { number: self.number, inode: seen.attr.inode };
        let answer = Box::pin(self.client.ask_past(query)).await?;
        if let PastAnswer::Notes(notes) = answer { Ok(notes) } else { Err(unexpected(&answer)) }
    }

    pub(super) async fn attributes(&self, seen: &NamedInode) -> Result<CopiedAttributes, ClientError> {
        let Attr { inode, mode, uid, gid, atime, mtime, .. } = seen.attr;
        let names = if seen.bare { Vec::new() } else { self.xattr_names(inode).await? };
        let mut xattrs = Vec::new();
        for name in names {
            xattrs.push((name.clone(), self.xattr(inode, name).await?));
        }
        if let Some(label) = self.label(inode).await? {
            xattrs.retain(|(name, _)| *name != label.0);
            xattrs.push(label);
        }
        let mut set = CopiedAttributes { mode, uid, gid, atime, mtime, xattrs };
        set.sort_xattrs();
        Ok(match &self.originals {
            Some(originals) => originals.restore(seen.attr.kind, set),
            None => set,
        })
    }
}
