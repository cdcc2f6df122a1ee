//! Shows the histories of a snapshot's buckets as shelves and labels (`types/shelves`), so that a stream
//! carries them with its ordinary steps.
//!
//! Holds: a version has the same inode at its key and on the shelf, so it moves there without its bytes. The
//! memory grows with the buckets and with the changed versions.
//! Not here: turning shelves into histories again (`unshelve`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_128;

use super::marks;
use super::step::{Names, child};
use super::stream::encode;
use super::view::SnapshotView;
use crate::ClientError;
use crate::connection::unexpected;
use crate::types::past::{PastAnswer, PastQuery};
use crate::types::shelves::{
    HistoryAnswer, HistoryQuery, PastBucket, PastVersion, SHELF, ShelfLabel, VersionLabel,
};
use crate::types::{Attr, InodeId, Name, NamedInode};

/// No cluster has so many inodes. With this bit, the id of a bucket is that of its shelf.
const SHELF_BIT: u64 = 1 << 63;

/// The shelves of one tree.
#[derive(Debug)]
pub(super) struct Shelves {
    view: SnapshotView,
    /// The top of the tree, unless it is the directory of the snapshot.
    top: Option<InodeId>,
    by_bucket: BTreeMap<InodeId, Shelf>,
}

#[derive(Debug)]
struct Shelf {
    name: Name,
    path: Names,
    seen: NamedInode,
    label: ShelfLabel,
}

impl Shelves {
    /// The shelves below `top`, for the snapshot of this name. `None` if there is none.
    pub(super) async fn read(
        view: &SnapshotView,
        (top, below): (InodeId, Option<InodeId>),
        name: &str,
    ) -> Result<Option<Self>, ClientError> {
        let mut shelves = Self { view: view.clone(), top: below, by_bucket: BTreeMap::new() };
        let mut next = marks::read(view, top, HistoryQuery::SIGN).await?.map(|_| InodeId(0));
        while let Some(from) = next {
            let answer = shelves.ask(HistoryQuery::Buckets(from)).await?;
            let HistoryAnswer::Buckets(page, rest) = answer else { return Err(unexpected(&answer)) };
            for bucket in page {
                shelves.by_bucket.insert(bucket.dir, Shelf::new(view, bucket, digest_of(name)).await?);
            }
            next = rest;
        }
        Ok((!shelves.by_bucket.is_empty()).then_some(shelves))
    }

    /// The name and the inode of the shelf that `dir` has, if it is a bucket.
    pub(super) fn in_dir(&self, dir: InodeId) -> Option<(Name, NamedInode)> {
        self.by_bucket.get(&dir).map(|shelf| (shelf.name.clone(), shelf.seen.clone()))
    }

    /// The attributes of `id`, if it is a shelf.
    pub(super) fn seen(&self, id: InodeId) -> Option<NamedInode> {
        self.shelf(id).map(|shelf| shelf.seen.clone())
    }

    /// The file with this name on a shelf.
    pub(super) async fn child(&self, shelf: InodeId, name: &Name) -> Result<Option<NamedInode>, ClientError> {
        let id = str::from_utf8(name.as_bytes()).ok().and_then(|text| text.parse().ok()).map(InodeId);
        match id {
            Some(id) if self.shelves_of(&[id]).await? == [Some(shelf)] => self.view.seen(id).await.map(Some),
            _ => Ok(None),
        }
    }

    /// A page of the files on a shelf, and the cursor of the next one.
    pub(super) async fn page(
        &self,
        shelf: InodeId,
        from: Bytes,
    ) -> Result<(Vec<(Name, NamedInode)>, Option<Bytes>), ClientError> {
        let (page, next) = self.versions_in(bucket_of(shelf), from).await?;
        let nameless = page.into_iter().filter(|seen| seen.attr.nlink == 0);
        let named = nameless.map(|seen| Ok((name_of(seen.attr.inode)?, seen)));
        Ok((named.collect::<Result<_, ClientError>>()?, next))
    }

    /// The path of each inode that is a shelf, or lies on one.
    pub(super) async fn paths(&self, inodes: &[InodeId]) -> Result<Vec<Option<Names>>, ClientError> {
        let mut paths = Vec::new();
        for (id, holder) in inodes.iter().zip(self.shelves_of(inodes).await?) {
            paths.push(match holder.and_then(|holder| self.shelf(holder)) {
                Some(shelf) => Some(child(&shelf.path, &name_of(*id)?)),
                None => self.shelf(*id).map(|shelf| shelf.path.clone()),
            });
        }
        Ok(paths)
    }

    /// The extended attribute that says which shelf or version an inode is.
    pub(super) async fn label(&self, id: InodeId) -> Result<Option<(Bytes, Bytes)>, ClientError> {
        if let Some(shelf) = self.shelf(id) {
            return Ok(Some((ShelfLabel::NAME.into(), encode(&shelf.label)?.into())));
        }
        let Some(version) = self.versions(&[id]).await?.pop().flatten() else { return Ok(None) };
        Ok(Some((VersionLabel::NAME.into(), encode(&version.label)?.into())))
    }

    /// Adds the inodes and the names in which these shelves may differ from those of the snapshot `other`.
    /// That has the buckets `unshelved_there` as directories without a shelf.
    pub(super) async fn add_touched(
        &self,
        other: u32,
        unshelved_there: &[InodeId],
        (inodes, names): (&mut BTreeSet<InodeId>, &mut BTreeSet<(InodeId, Name)>),
    ) -> Result<(), ClientError> {
        let mut touched = self.touched(other).await?;
        // The other tree lacks the labels of these buckets, although no record need have changed.
        for bucket in unshelved_there {
            let mut next = Some(Bytes::new());
            while let Some(from) = next {
                let (page, rest) = self.versions_in(*bucket, from).await?;
                touched.extend(page.iter().filter(|seen| seen.attr.nlink > 0).map(|seen| seen.attr.inode));
                next = rest;
            }
        }
        for (id, shelf) in touched.iter().zip(self.shelves_of(&touched).await?) {
            inodes.insert(*id);
            if let Some(shelf) = shelf {
                names.insert((shelf, name_of(*id)?));
            }
        }
        for (bucket, shelf) in &self.by_bucket {
            inodes.extend([*bucket, shelf.seen.attr.inode]);
            names.insert((*bucket, shelf.name.clone()));
        }
        Ok(())
    }

    pub(super) fn buckets(&self) -> impl Iterator<Item = InodeId> {
        self.by_bucket.keys().copied()
    }

    fn shelf(&self, id: InodeId) -> Option<&Shelf> {
        self.by_bucket.get(&bucket_of(id)).filter(|shelf| shelf.seen.attr.inode == id)
    }

    /// The shelf on which each inode lies.
    async fn shelves_of(&self, inodes: &[InodeId]) -> Result<Vec<Option<InodeId>>, ClientError> {
        let shelf = |version: PastVersion| (!version.is_current()).then_some(shelf_of(version.bucket));
        Ok(self.versions(inodes).await?.into_iter().map(|version| version.and_then(shelf)).collect())
    }

    async fn versions(&self, inodes: &[InodeId]) -> Result<Vec<Option<PastVersion>>, ClientError> {
        let mut all = Vec::new();
        while all.len() < inodes.len() {
            let some = inodes[all.len()..].iter().take(PastQuery::PAGE).copied().collect();
            match self.ask(HistoryQuery::Versions(some)).await? {
                HistoryAnswer::Versions(page) if !page.is_empty() => all.extend(page),
                other => return Err(unexpected(&other)),
            }
        }
        Ok(all)
    }

    async fn versions_in(
        &self,
        bucket: InodeId,
        from: Bytes,
    ) -> Result<(Vec<NamedInode>, Option<Bytes>), ClientError> {
        let answer = self.ask(HistoryQuery::Page(bucket, from)).await?;
        if let HistoryAnswer::Page(page, next) = answer { Ok((page, next)) } else { Err(unexpected(&answer)) }
    }

    async fn touched(&self, other: u32) -> Result<Vec<InodeId>, ClientError> {
        let older = other.min(self.view.number);
        let newer = other.max(self.view.number);
        let mut all = BTreeSet::new();
        let mut cursor = Some(None);
        while let Some(after) = cursor {
            let answer = self.ask_about(older, HistoryQuery::Touched { newer, after }).await?;
            let HistoryAnswer::Touched(page, next) = answer else { return Err(unexpected(&answer)) };
            all.extend(page);
            cursor = next.map(Some);
        }
        Ok(all.into_iter().collect())
    }

    async fn ask(&self, query: HistoryQuery) -> Result<HistoryAnswer, ClientError> {
        self.ask_about(self.view.number, query).await
    }

    async fn ask_about(&self, number: u32, query: HistoryQuery) -> Result<HistoryAnswer, ClientError> {
        let answer = Box::pin(self.view.client.ask_past(PastQuery::History { number, top: self.top, query }));
        match answer.await? {
            PastAnswer::History(answer) => Ok(answer),
            other => Err(unexpected(&other)),
        }
    }
}

impl Shelf {
    /// Only the sender may enter a shelf, because the directories that guarded its versions are not on it.
    async fn new(view: &SnapshotView, bucket: PastBucket, copy: u128) -> Result<Self, ClientError> {
        let PastBucket { dir, path, versioning } = bucket;
        let mut name = Name::new(SHELF)?;
        let mut count = 0_u64;
        while view.child(dir, &name).await?.is_some() {
            count += 1;
            name = Name::new(format!("{SHELF}-{count}"))?;
        }
        let of_bucket = view.seen(dir).await?.attr;
        let cred = view.client.cred();
        let attr = Attr {
            inode: shelf_of(dir),
            mode: 0o700,
            uid: cred.uid,
            gid: cred.gid,
            mtime: of_bucket.btime,
            ..of_bucket
        };
        let seen = NamedInode { attr, bare: true, open: false };
        Ok(Self { path: child(&path, &name), name, seen, label: ShelfLabel { copy, versioning } })
    }
}

/// The value of [`ShelfLabel::copy`]. The parts and the copies of a snapshot have its name, but not its id.
pub(super) fn digest_of(snapshot: &str) -> u128 {
    xxh3_128(snapshot.strip_suffix("-incomplete").unwrap_or(snapshot).as_bytes())
}

const fn shelf_of(bucket: InodeId) -> InodeId {
    InodeId(bucket.0 | SHELF_BIT)
}

const fn bucket_of(shelf: InodeId) -> InodeId {
    InodeId(shelf.0 & !SHELF_BIT)
}

fn name_of(version: InodeId) -> Result<Name, ClientError> {
    Ok(Name::new(version.0.to_string())?)
}
