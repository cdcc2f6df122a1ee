//! Finds what refers to certain blocks: files, noncurrent versions, items of the trash, and files in
//! snapshots. No index leads from a block to its files, so the search walks trees. The check starts it only
//! after it has found damage.
//!
//! Holds: a block that cannot be read is traced to at least one file if the caller may list one, and that
//! file is named with every snapshot in which it has the block.

use std::collections::{BTreeMap, BTreeSet};

use crate::client::{Client, ClientError};
use crate::types::object_versions::{VersionId, VersionListing};
use crate::types::snapshots::Snapshot;
use crate::types::{
    BlockId, Cookie, Extent, ExtentSource, FileKind, FsError, InodeId, Query, QueryReply, ROOT_INODE,
};

/// Entries or extents that one question to a snapshot asks for.
const PAGE: u32 = 1000;

/// How bad the state of a block is; the worst comes last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Harm {
    /// A replica is missing or corrupt.
    Endangered,
    /// No server that answers has a replica that can be read.
    Unreadable,
}

/// What keeps a file that has no name.
#[derive(Debug)]
pub(super) enum FileKeeper {
    Trash,
    /// As `DIR@NAME`.
    Snapshot(String),
    /// The history of its bucket, as this version.
    History(VersionId),
}

/// What refers to harmed blocks.
#[derive(Debug, Default)]
pub(super) struct Holders {
    /// The paths of files, by the harm of their worst block.
    pub(super) files: BTreeMap<Harm, Vec<Vec<u8>>>,
    /// Removed or earlier files with bytes that cannot be read, each with the path that it had.
    pub(super) kept: Vec<(FileKeeper, Vec<u8>)>,
    /// True if a version of an object cannot be read, be it current or not.
    pub(super) has_versions: bool,
    /// The number of blocks that cannot be read, and for which nothing was found.
    pub(super) untraced_count: usize,
}

/// Returns at most `max` paths for each kind of harm, and as many kept files.
pub(super) async fn find(
    client: &Client,
    blocks: &BTreeMap<BlockId, Harm>,
    max: usize,
) -> Result<Holders, ClientError> {
    let lost = blocks.iter().filter(|(_, harm)| **harm == Harm::Unreadable).map(|(id, _)| *id);
    let untraced = lost.collect();
    let suspects = BTreeSet::new();
    let found = Holders::default();
    let bar = crate::cli::progress::things(None, "files searched");
    let mut search = Search { bar, client, blocks, max, untraced, suspects, found };
    let has_lost = !search.untraced.is_empty();
    search.files().await?;
    if has_lost {
        unless_hidden(search.versions().await)?;
        unless_hidden(search.trash().await)?;
        let snapshots = unless_hidden(client.all_snapshots().await)?.unwrap_or_default();
        for snapshot in &snapshots {
            search.trace_in(snapshot).await?;
        }
        for snapshot in &snapshots {
            unless_hidden(search.name_in(snapshot).await)?;
        }
    }
    Ok(Holders { untraced_count: search.untraced.len(), ..search.found })
}

struct Search<'a> {
    client: &'a Client,
    blocks: &'a BTreeMap<BlockId, Harm>,
    max: usize,
    bar: indicatif::ProgressBar,
    /// The unreadable blocks that no file has had so far.
    untraced: BTreeSet<BlockId>,
    /// Up to `max` files that have had an unreadable block.
    suspects: BTreeSet<InodeId>,
    found: Holders,
}

impl Search<'_> {
    async fn files(&mut self) -> Result<(), ClientError> {
        // Depth first, with one page of names in memory for each level.
        let mut open = vec![(self.client.readdir_at(ROOT_INODE, false), Vec::new())];
        while let Some((entries, dir)) = open.last_mut() {
            let Some(entry) = unless_hidden(entries.next().await)?.flatten() else {
                open.pop();
                continue;
            };
            let path = [&dir[..], b"/", entry.name.as_bytes()].concat();
            if entry.kind == FileKind::Dir {
                open.push((self.client.readdir_at(entry.inode, false), path));
            } else if entry.kind == FileKind::File
                && let Some(harm) = self.harm_of(None, entry.inode).await?
            {
                let paths = self.found.files.entry(harm).or_default();
                paths.extend((paths.len() < self.max).then_some(path));
            }
        }
        self.found.files.values_mut().for_each(|paths| paths.sort());
        Ok(())
    }

    async fn versions(&mut self) -> Result<(), ClientError> {
        for bucket in self.client.versioned_buckets(ROOT_INODE).await?.buckets {
            let top = [&b"/"[..], &bucket.path, b"/"].concat();
            let unreadable = self.found.files.get(&Harm::Unreadable);
            self.found.has_versions |= unreadable.into_iter().flatten().any(|path| path.starts_with(&top));
            let mut next = Some(VersionListing::all());
            while let Some(listing) = next.take()
                && let Some(page) = unless_hidden(self.client.list_versions(bucket.dir, listing).await)?
            {
                for (key, version) in page.nameless() {
                    if self.harm_of(None, version.attr.inode).await? == Some(Harm::Unreadable) {
                        self.keep(FileKeeper::History(version.id), [&top[..], key].concat());
                        self.found.has_versions = true;
                    }
                }
                next = VersionListing::behind(&page);
            }
        }
        Ok(())
    }

    async fn trash(&mut self) -> Result<(), ClientError> {
        let mut items = self.client.sorted_trash("/".as_ref(), || {}).await?;
        while let Some(item) = items.next().transpose()? {
            if item.kind == FileKind::File && self.harm_of(None, item.inode).await? == Some(Harm::Unreadable)
            {
                self.keep(FileKeeper::Trash, item.path);
            }
        }
        Ok(())
    }

    /// Walks a snapshot for as long as some block is untraced. Walking all of them could take days.
    async fn trace_in(&mut self, snapshot: &Snapshot) -> Result<(), ClientError> {
        let mut pages = vec![(snapshot.dir, Cookie::default())];
        while let Some((inode, after)) = pages.pop()
            && !self.untraced.is_empty()
        {
            let query = Query::ReadDir { inode, after, limit: PAGE, with_attrs: false };
            let (entries, end) = match unless_hidden(self.client.query_at(snapshot.number, query).await)? {
                Some(QueryReply::Page { entries, end }) => (entries, end),
                Some(other) => return Err(ClientError::Protocol(format!("{other:?} in answer to ReadDir"))),
                None => continue,
            };
            if !end {
                pages.extend(entries.last().map(|last| (inode, last.cookie)));
            }
            for entry in entries {
                if entry.kind == FileKind::Dir {
                    pages.push((entry.inode, Cookie::default()));
                } else if entry.kind == FileKind::File {
                    self.harm_of(Some(snapshot), entry.inode).await?;
                }
            }
        }
        Ok(())
    }

    /// Names the suspects that have an unreadable block in a snapshot.
    async fn name_in(&mut self, snapshot: &Snapshot) -> Result<(), ClientError> {
        let room = self.max.saturating_sub(self.found.kept.len());
        let inodes: Vec<InodeId> =
            if room > 0 { self.suspects.iter().copied().collect() } else { Vec::new() };
        for (inode, paths) in inodes.iter().zip(self.client.paths_at(snapshot.number, &inodes).await?) {
            if let Some(names) = paths.first()
                && self.harm_of(Some(snapshot), *inode).await? == Some(Harm::Unreadable)
            {
                let top = snapshot.path.trim_end_matches('/').as_bytes();
                let path: Vec<&[u8]> = [top].into_iter().chain(names.iter().map(|n| n.as_bytes())).collect();
                self.keep(
                    FileKeeper::Snapshot(format!("{}@{}", snapshot.path, snapshot.name)),
                    path.join(&b'/'),
                );
            }
        }
        Ok(())
    }

    fn keep(&mut self, keeper: FileKeeper, path: Vec<u8>) {
        if self.found.kept.len() < self.max {
            self.found.kept.push((keeper, path));
        }
    }

    /// The harm of the worst block of a file, as it is now or in a snapshot.
    async fn harm_of(&mut self, at: Option<&Snapshot>, file: InodeId) -> Result<Option<Harm>, ClientError> {
        self.bar.inc(1);
        let mut worst = None;
        let mut offset = 0;
        while let Some((extents, end)) = unless_hidden(self.extents(at, file, offset).await)? {
            for extent in &extents {
                if let ExtentSource::Block { block, .. } = &extent.source {
                    worst = worst.max(self.blocks.get(&block.id).copied());
                    self.untraced.remove(&block.id);
                }
                offset = extent.end();
            }
            if end || extents.is_empty() {
                break;
            }
        }
        if worst == Some(Harm::Unreadable) && self.suspects.len() < self.max {
            self.suspects.insert(file);
        }
        Ok(worst)
    }

    async fn extents(
        &self,
        at: Option<&Snapshot>,
        inode: InodeId,
        offset: u64,
    ) -> Result<(Vec<Extent>, bool), ClientError> {
        let len = u64::MAX - offset;
        let Some(snapshot) = at else {
            return self.client.extents_page(inode, offset, len).await.map(|page| (page.extents, page.end));
        };
        match self
            .client
            .query_at(snapshot.number, Query::Extents { inode, offset, len, limit: PAGE })
            .await?
        {
            QueryReply::Extents { extents, end, .. } => Ok((extents, end)),
            other => Err(ClientError::Protocol(format!("{other:?} in answer to Extents"))),
        }
    }
}

/// Skips what was removed during the walk, and what the user may not list.
fn unless_hidden<T>(result: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    let is_hidden = |error| matches!(error, FsError::NotFound | FsError::Stale | FsError::Denied);
    match result {
        Err(error) if error.fs().is_some_and(is_hidden) => Ok(None),
        other => other.map(Some),
    }
}
