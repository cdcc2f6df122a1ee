//! Digests of all files of a tree, by which two sides of a backup compare it.
//!
//! Holds: a digest depends on the bytes alone, not on extents, holes or inode numbers. A large inventory is
//! kept in temporary files.
//! Not here: the tree that streams make (`replay`).

use std::cell::RefCell;
use std::{fmt, io};

use futures::future::try_join_all;
use serde::de::{self, MapAccess, Visitor};
use serde::ser::{self, SerializeMap};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::frozen::FrozenTree;
use super::ranges;
use super::send::Lacks;
use super::step::{CopiedAttributes, Names, relative};
use super::stream::{DATA_LEN_MAX, encode};
use super::walk::{TreeVisit, Walk};
use crate::runtime::{self, scratch};
use crate::types::copies::SEALED_PREFIX;
use crate::types::snapshots::Snapshot;
use crate::types::sorter::{Sorted, Sorter};
use crate::types::{Attr, FileKind, FsError, Name, NamedInode};
use crate::{Client, ClientError};

/// So many files are read at a time, a block of each.
const FILES_IN_FLIGHT: usize = 16;
const PAGE_LEN: usize = 4096;

/// The entries of a tree, by their inodes and quoted paths.
pub struct Inventory(Sorter<(u64, String), InventoryEntry>);

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct InventoryEntry {
    /// Equal for the names of one inode.
    inode: u64,
    /// `None` if they cannot be read.
    contents: Option<u64>,
    attributes: u64,
}

impl InventoryEntry {
    pub(super) fn new(
        inode: u64,
        (kind, rdev): (FileKind, u64),
        contents: Option<u64>,
        set: &CopiedAttributes,
    ) -> io::Result<Self> {
        let mode = (kind != FileKind::Symlink).then_some(set.mode);
        // A copy of a bucket keeps its own settings.
        let xattrs = Vec::from_iter(set.xattrs.iter().filter(|(name, _)| !name.starts_with(SEALED_PREFIX)));
        let attributes = xxh3_64(&encode(&(kind, rdev, mode, set.uid, set.gid, set.mtime, xattrs))?);
        Ok(Self { inode, contents, attributes })
    }
}

impl Default for Inventory {
    fn default() -> Self {
        Self(scratch::sorter())
    }
}

/// Entries by their paths. Each further name of an inode has the first one.
type ByPath = Sorted<String, (InventoryEntry, Option<String>)>;

impl Inventory {
    pub(super) async fn add(&mut self, path: &[Name], entry: InventoryEntry) -> io::Result<()> {
        scratch::push(&mut self.0, (entry.inode, format!("{:?}", relative(path))), entry).await
    }

    /// A line for each path at which `copy` differs.
    pub async fn differences(self, copy: Self) -> io::Result<Mismatches> {
        runtime::blocking("sort", || Ok(Mismatches([self.by_path()?, copy.by_path()?]))).await
    }

    fn by_path(self) -> io::Result<ByPath> {
        let mut by_inode = self.0.finish()?;
        let mut by_path = scratch::sorter();
        while let Some(((inode, first), entry)) = by_inode.pop()? {
            while let Some(((_, path), entry)) = by_inode.pop_if(|next| next.0 == inode)? {
                by_path.push(path, (entry, Some(first.clone())))?;
            }
            by_path.push(first, (entry, None))?;
        }
        Ok(by_path.finish()?)
    }

    /// The map from paths to entries that the other side reads. It can be serialized once.
    pub fn into_map(self) -> io::Result<impl Serialize> {
        Ok(Map(RefCell::new(self.0.finish()?)))
    }
}

struct Map(RefCell<Sorted<(u64, String), InventoryEntry>>);

impl Serialize for Map {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut entries = self.0.borrow_mut();
        let mut map = serializer.serialize_map(None)?;
        while let Some(((_, path), entry)) = entries.pop().map_err(ser::Error::custom)? {
            map.serialize_entry(&path, &entry)?;
        }
        map.end()
    }
}

impl<'de> Deserialize<'de> for Inventory {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self::default())
    }
}

impl<'de> Visitor<'de> for Inventory {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map from paths to digests")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((path, entry)) = map.next_entry::<String, InventoryEntry>()? {
            self.0.push((entry.inode, path), entry).map_err(de::Error::custom)?;
        }
        Ok(self)
    }
}

/// The differences between the inventories of a source and of its copy, in the order of their paths.
pub struct Mismatches([ByPath; 2]);

impl Mismatches {
    fn line(&mut self) -> io::Result<Option<String>> {
        while let Some(path) = self.0.iter().filter_map(Sorted::peek).min().cloned() {
            let [ours, theirs] = self.0.each_mut().map(|side| side.pop_if(|next| *next == path));
            let what = match (ours?.map(|found| found.1), theirs?.map(|found| found.1)) {
                (_, None) => "is missing on the target",
                (None, _) => "is only on the target",
                (_, Some((InventoryEntry { contents: None, .. }, _))) => "cannot be read on the target",
                (Some((InventoryEntry { contents: None, .. }, _)), _) => "cannot be read on the source",
                (Some((a, _)), Some((b, _))) if a.contents != b.contents => "has other contents",
                (Some((a, _)), Some((b, _))) if a.attributes != b.attributes => "has other attributes",
                (Some((_, a)), Some((_, b))) if a != b => "has other hard links",
                _ => continue,
            };
            return Ok(Some(format!("{path} {what}")));
        }
        Ok(None)
    }
}

impl Iterator for Mismatches {
    type Item = io::Result<String>;

    fn next(&mut self) -> Option<Self::Item> {
        self.line().transpose()
    }
}

/// The digest of a file whose bytes come in ascending order. Pages of zeros do not count.
#[derive(Default)]
pub(super) struct ContentsDigest {
    digest: u64,
    page_index: u64,
    page: Vec<u8>,
}

impl ContentsDigest {
    pub(super) fn add(&mut self, mut offset: u64, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let index = offset / PAGE_LEN as u64;
            let within = offset % PAGE_LEN as u64;
            if index != self.page_index {
                self.turn_to(index);
            }
            self.page.resize(usize::try_from(within).unwrap_or(0), 0);
            let (first, rest) = bytes.split_at(bytes.len().min(PAGE_LEN - self.page.len()));
            self.page.extend_from_slice(first);
            offset += first.len() as u64;
            bytes = rest;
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

#[macros::internal]
impl Client {
    /// Reads all of a snapshot, except what its copy `lacks` and its own list of gaps.
    /// Calls `read` for each entry.
    pub async fn inventory(
        &self,
        snapshot: &Snapshot,
        lacks: &Lacks,
        read: impl Fn(),
    ) -> Result<Inventory, ClientError> {
        let tree = FrozenTree::open(self, snapshot).await?;
        let tree = if lacks.shelves { tree } else { tree.with_shelves().await? };
        tree.without(&lacks.gaps).await?.inventory(read).await
    }

    /// The inventory of a received night, with the attributes that a restore gives back.
    #[macros::boxed]
    pub async fn inventory_of_night(&self, night: &Snapshot) -> Result<Inventory, ClientError> {
        FrozenTree::open(self, night).await?.with_originals(night, |_| true).await?.inventory(|| {}).await
    }
}

impl FrozenTree {
    async fn inventory(&self, read: impl Fn()) -> Result<Inventory, ClientError> {
        let mut walk = Walk::new(self, Names::new(), self.seen(self.top()).await?);
        let mut inventory = Inventory::default();
        let list = [self.origin().list_name()?];
        loop {
            let mut batch = Vec::new();
            while batch.len() < FILES_IN_FLIGHT
                && let Some(visit) = walk.next().await?
            {
                match visit {
                    TreeVisit::Entry(path, dir) if dir.attr.kind == FileKind::Dir => {
                        walk.enter(path, dir).await?
                    }
                    TreeVisit::Entry(path, _) if path == list => {}
                    TreeVisit::Entry(path, seen) | TreeVisit::Left(path, seen) => batch.push((path, seen)),
                }
            }
            if batch.is_empty() {
                return Ok(inventory);
            }
            let entries = try_join_all(batch.iter().map(|(_, seen)| entry(self, seen))).await?;
            for ((path, _), entry) in batch.iter().zip(entries) {
                inventory.add(path, entry).await?;
                read();
            }
        }
    }
}

#[macros::boxed]
async fn entry(tree: &FrozenTree, seen: &NamedInode) -> Result<InventoryEntry, ClientError> {
    let contents = match Box::pin(contents(tree, &seen.attr)).await {
        Err(ClientError::BlockLost { .. } | ClientError::Fs(FsError::Denied)) => None,
        read => Some(read?),
    };
    let Attr { inode, kind, rdev, .. } = seen.attr;
    Ok(InventoryEntry::new(inode.0, (kind, rdev), contents, &tree.attributes(seen).await?)?)
}

async fn contents(tree: &FrozenTree, attr: &Attr) -> Result<u64, ClientError> {
    let mut contents = ContentsDigest::default();
    let mut at = 0;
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

#[cfg(test)]
mod tests {
    use super::*;

    /// The long paths make both sorts use their files.
    #[tokio::test]
    async fn large_inventories_differ_where_their_entries_do() {
        let mut ours = Inventory::default();
        let mut theirs = Inventory::default();
        let above = vec![Name::new("d".repeat(250)).unwrap(); 16];
        for number in (0..1200).rev() {
            let path = [&above[..], &[Name::new(format!("{number:04}")).unwrap()]].concat();
            let entry = InventoryEntry { inode: number % 600, contents: Some(0), attributes: 0 };
            ours.add(&path, entry).await.unwrap();
            let inode = if number == 700 { 0 } else { 9000 - entry.inode };
            if number != 1100 {
                theirs
                    .add(&path, InventoryEntry { inode, attributes: (number == 5).into(), ..entry })
                    .await
                    .unwrap();
            }
        }
        let lines = ours.differences(theirs).await.unwrap();
        assert_eq!(
            Vec::from_iter(lines.map(|line| line.unwrap().rsplit('/').next().unwrap().replace('"', ""))),
            ["0005 has other attributes", "0700 has other hard links", "1100 is missing on the target"]
        );
    }
}
