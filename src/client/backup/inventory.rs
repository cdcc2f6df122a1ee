//! Digests of all files of a tree, by which two sides of a backup compare it.
//!
//! Holds: a digest depends on the bytes alone, not on extents, holes or inode numbers.
//! Not here: the tree that streams make (`replay`).

use std::collections::{BTreeMap, BTreeSet, HashMap};

use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::frozen::Frozen;
use super::ranges;
use super::step::{Attributes, Names, relative};
use super::stream::{DATA_LEN_MAX, encode};
use super::walk::{Visit, Walk};
use crate::types::copies::SEALED_PREFIX;
use crate::types::snapshots::Snapshot;
use crate::types::{Attr, FileKind, FsError, InodeId, Name, Seen};
use crate::{Client, ClientError};

/// So many files are read at a time, a block of each.
const FILES_IN_FLIGHT: usize = 16;
const PAGE_LEN: usize = 4096;

/// The entries of a tree by their quoted paths.
#[doc(hidden)]
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Inventory(BTreeMap<String, Entry>);

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Entry {
    /// Equal for the names of one inode.
    inode: u64,
    /// `None` if they cannot be read.
    contents: Option<u64>,
    attributes: u64,
}

impl Entry {
    pub(super) fn new(
        inode: u64,
        (kind, rdev): (FileKind, u64),
        contents: Option<u64>,
        set: &Attributes,
    ) -> std::io::Result<Self> {
        let mode = (kind != FileKind::Symlink).then_some(set.mode);
        // A copy of a bucket keeps its own settings.
        let xattrs = Vec::from_iter(set.xattrs.iter().filter(|(name, _)| !name.starts_with(SEALED_PREFIX)));
        let attributes = xxh3_64(&encode(&(kind, rdev, mode, set.uid, set.gid, set.mtime, xattrs))?);
        Ok(Self { inode, contents, attributes })
    }
}

#[doc(hidden)]
impl Inventory {
    pub(super) fn add(&mut self, path: &[Name], entry: Entry) {
        self.0.insert(format!("{:?}", relative(path)), entry);
    }

    /// A line for each path at which `copy` differs.
    #[must_use]
    pub fn differences(&self, copy: &Self) -> Vec<String> {
        let (mut first_names, mut lines) = (HashMap::new(), Vec::new());
        for path in BTreeSet::from_iter(self.0.keys().chain(copy.0.keys())) {
            let [ours, theirs] = [(0, self), (1, copy)].map(|(side, all)| {
                all.0.get(path).map(|entry| (entry, *first_names.entry((side, entry.inode)).or_insert(path)))
            });
            let what = match (ours, theirs) {
                (_, None) => "is missing on the target",
                (None, _) => "is only on the target",
                (_, Some((Entry { contents: None, .. }, _))) => "cannot be read on the target",
                (Some((Entry { contents: None, .. }, _)), _) => "cannot be read on the source",
                (Some((a, _)), Some((b, _))) if a.contents != b.contents => "has other contents",
                (Some((a, _)), Some((b, _))) if a.attributes != b.attributes => "has other attributes",
                (Some((_, a)), Some((_, b))) if a != b => "has other hard links",
                _ => continue,
            };
            lines.push(format!("{path} {what}"));
        }
        lines
    }
}

/// The digest of a file whose bytes come in ascending order. Pages of zeros do not count.
#[derive(Default)]
pub(super) struct Contents {
    digest: u64,
    page_index: u64,
    page: Vec<u8>,
}

impl Contents {
    pub(super) fn add(&mut self, mut offset: u64, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let (index, within) = (offset / PAGE_LEN as u64, offset % PAGE_LEN as u64);
            if index != self.page_index {
                self.turn_to(index);
            }
            self.page.resize(usize::try_from(within).unwrap_or(0), 0);
            let (first, rest) = bytes.split_at(bytes.len().min(PAGE_LEN - self.page.len()));
            self.page.extend_from_slice(first);
            (offset, bytes) = (offset + first.len() as u64, rest);
        }
    }

    fn turn_to(&mut self, index: u64) {
        if let Some(last) = self.page.iter().rposition(|byte| *byte != 0) {
            self.digest = xxh3_64_with_seed(&self.page[..=last], self.digest ^ self.page_index);
        }
        self.page.clear();
        self.page_index = index;
    }

    pub(super) fn finish(mut self, size: u64) -> u64 {
        self.turn_to(0);
        xxh3_64_with_seed(&size.to_le_bytes(), self.digest)
    }
}

impl Client {
    /// Reads all of a snapshot, except the files `gaps` and its own list of gaps.
    #[doc(hidden)]
    pub async fn inventory(&self, snapshot: &Snapshot, gaps: &[InodeId]) -> Result<Inventory, ClientError> {
        let tree = Frozen::open(self, snapshot).await?.without(gaps).await?;
        let mut walk = Walk::new(&tree, Names::new(), tree.seen(tree.top()).await?);
        let (mut inventory, list) = (Inventory::default(), [tree.origin().list_name()?]);
        loop {
            let mut batch = Vec::new();
            while batch.len() < FILES_IN_FLIGHT
                && let Some(visit) = walk.next().await?
            {
                match visit {
                    Visit::Entry(path, dir) if dir.attr.kind == FileKind::Dir => {
                        walk.enter(path, dir).await?
                    }
                    Visit::Entry(path, _) if path == list => {}
                    Visit::Entry(path, seen) | Visit::Left(path, seen) => batch.push((path, seen)),
                }
            }
            if batch.is_empty() {
                return Ok(inventory);
            }
            let entries = try_join_all(batch.iter().map(|(_, seen)| entry(&tree, seen))).await?;
            batch.iter().zip(entries).for_each(|((path, _), entry)| inventory.add(path, entry));
        }
    }
}

async fn entry(tree: &Frozen, seen: &Seen) -> Result<Entry, ClientError> {
    let contents = match Box::pin(contents(tree, &seen.attr)).await {
        Err(ClientError::BlockLost { .. } | ClientError::Fs(FsError::Denied)) => None,
        read => Some(read?),
    };
    let Attr { inode, kind, rdev, .. } = seen.attr;
    Ok(Entry::new(inode.0, (kind, rdev), contents, &tree.attributes(seen).await?)?)
}

async fn contents(tree: &Frozen, attr: &Attr) -> Result<u64, ClientError> {
    let (mut contents, mut at) = (Contents::default(), 0);
    if attr.kind == FileKind::Symlink {
        let target = tree.read_link(attr.inode).await?;
        contents.add(0, &target);
        return Ok(contents.finish(target.len() as u64));
    }
    tree.may_read(attr).await?;
    let size = if attr.kind == FileKind::File { attr.size } else { 0 };
    while at < size {
        let (_, page, next) = tree.page(attr.inode, at..size).await?;
        for (_, extents) in ranges::actions(&[], &page, DATA_LEN_MAX) {
            let bytes = tree.read_extents(attr.inode, &extents).await?.concat();
            let mut rest = &bytes[..];
            for extent in extents {
                let len = usize::try_from(extent.len).unwrap_or(usize::MAX);
                contents.add(extent.offset, rest.split_off(..len).ok_or(FsError::BadExtent)?);
            }
        }
        at = next;
    }
    Ok(contents.finish(size))
}
