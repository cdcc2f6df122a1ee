//! The inventory of the tree that a chain of streams makes, without room for that tree: the steps are sorted
//! by their inodes and done for one inode at a time, and the bytes stay in the streams.
//!
//! Holds: the memory grows with the moves, removals and hard links of the streams, and not with their files.

use std::collections::BTreeMap;
use std::io::{self, SeekFrom};
use std::ops::Range;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncSeek, AsyncSeekExt};

use super::inventory::{ContentsDigest, Inventory, InventoryEntry};
use super::renames::{NameId, Renames};
use super::step::{Action, CopiedAttributes, TreeStep, relative};
use super::stream::{Reader, bad};
use crate::runtime::scratch;
use crate::types::sorter::Sorter;
use crate::types::{FileKind, Name};

/// So many successive edits of an inode share one copy of its path in the sorter.
const EDITS_MAX: usize = 16;

struct Inode {
    kind: (FileKind, u64),
    size: u64,
    set: Option<CopiedAttributes>,
    /// By their offsets in the file. They do not overlap.
    pieces: BTreeMap<u64, Piece>,
    /// Its further names, also those that were removed.
    links: Vec<NameId>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Piece {
    stream: usize,
    at: u64,
    len: u64,
}

/// What a step does to an inode.
#[derive(Serialize, Deserialize)]
enum Edit {
    Make((FileKind, u64), Piece),
    Link(NameId),
    /// Changes nothing, but the inode must exist.
    Use,
    Write(Vec<(u64, Piece)>),
    Punch(Range<u64>),
    Resize(u64),
    Set(CopiedAttributes),
}

/// An inode is known by the id of the name with which it was made.
struct Tree {
    renames: Renames,
    /// The inodes of the other names.
    links: BTreeMap<NameId, NameId>,
    edits: Sorter<NameId, Vec<Edit>>,
    /// The edits that are not in the sorter yet.
    last: (NameId, Vec<Edit>),
}

/// Reads a full stream and those that follow it.
pub async fn inventory_of_streams(
    streams: &mut [impl AsyncRead + AsyncSeek + Send + Unpin],
) -> io::Result<Inventory> {
    let Tree { renames, links, edits, .. } = Tree::read(streams).await?;
    let path_of = renames.into_paths();
    let mut edits = edits.finish()?;
    let mut inventory = Inventory::default();
    let mut number = 0;
    while let Some(id) = edits.peek().cloned() {
        let mut inode = None;
        while let Some((_, some)) = edits.pop_if(|next| *next == id)? {
            for edit in some {
                inode = Some(Inode::edited(inode, edit).ok_or_else(|| misfit(&id.1))?);
            }
        }
        let Some(inode) = inode else { continue };
        let names = inode.links.iter().chain([&id]).filter(|name| *links.get(*name).unwrap_or(name) == id);
        let paths = Vec::from_iter(names.filter_map(&path_of));
        let Some(first) = paths.first() else { continue };
        let set =
            inode.set.as_ref().ok_or_else(|| bad(format!("{:?} gets no attributes", relative(first))))?;
        number += 1;
        let entry = InventoryEntry::new(number, inode.kind, Some(inode.digest(streams).await?), set)?;
        for path in &paths {
            inventory.add(path, entry).await?;
        }
    }
    Ok(inventory)
}

fn misfit(path: &[Name]) -> io::Error {
    bad(format!("the step for {:?} does not fit the tree", relative(path)))
}

impl Tree {
    async fn read(streams: &mut [impl AsyncRead + Send + Unpin]) -> io::Result<Self> {
        let renames = Renames::default();
        let mut list = None;
        let last =
            (renames.id(&[]), vec![Edit::Make((FileKind::Dir, 0), Piece { stream: 0, at: 0, len: 0 })]);
        let mut tree = Self { renames, links: BTreeMap::new(), edits: scratch::sorter(), last };
        for (index, stream) in streams.iter_mut().enumerate() {
            let (header, mut reader) = Reader::open(stream).await?;
            while let Some((step, _)) = reader.next().await? {
                tree.step(step, index, reader.body_end()).await?;
            }
            list = Some(header.snapshot.list_name().map_err(io::Error::other)?);
        }
        if let Some(list) = list {
            tree.renames.remove(&[list]);
        }
        tree.turn_to(NameId::default()).await?;
        Ok(tree)
    }

    fn inode(&self, path: &[Name]) -> NameId {
        let name = self.renames.id(path);
        self.links.get(&name).cloned().unwrap_or(name)
    }

    /// The bytes of the step lie before `end` in their stream: a small file is the last field of its record.
    async fn step(&mut self, step: TreeStep, stream: usize, end: u64) -> io::Result<()> {
        let mut at = end - step.data_len();
        let path = &step.path;
        let inode = self.inode(step.paths().last().unwrap_or(path));
        let edit = match step.action {
            Action::Make { kind, rdev, content } => {
                let len = content.len() as u64;
                Edit::Make((kind, rdev), Piece { stream, at: end - len, len })
            }
            Action::MoveFrom(from) => {
                self.renames.rename(&from, path).ok_or_else(|| misfit(path))?;
                Edit::Use
            }
            Action::LinkFrom(_) => {
                self.links.insert(self.renames.id(path), inode.clone());
                Edit::Link(self.renames.id(path))
            }
            Action::Remove => {
                self.renames.remove(path);
                Edit::Use
            }
            Action::Write(ranges) => Edit::Write(Vec::from_iter(ranges.iter().map(|range| {
                let piece = Piece { stream, at, len: range.end - range.start };
                at += piece.len;
                (range.start, piece)
            }))),
            Action::Punch(range) | Action::Reserve(range) => Edit::Punch(range),
            Action::Resize(size) => Edit::Resize(size),
            Action::Set(set) => Edit::Set(set),
            Action::Note(..) => return Ok(()),
        };
        // Attributes may be long, so an entry of the sorter has one set at most.
        let is_full = self.last.1.len() == EDITS_MAX || matches!(self.last.1.last(), Some(Edit::Set(_)));
        if is_full || self.last.0 != inode {
            self.turn_to(inode).await?;
        }
        self.last.1.push(edit);
        Ok(())
    }

    async fn turn_to(&mut self, inode: NameId) -> io::Result<()> {
        let (last, edits) = std::mem::replace(&mut self.last, (inode, Vec::new()));
        scratch::push(&mut self.edits, last, edits).await
    }
}

impl Inode {
    /// `None` if the edit needs an inode that was not made.
    fn edited(inode: Option<Self>, edit: Edit) -> Option<Self> {
        let mut inode = match edit {
            Edit::Make(kind, _) => {
                Self { kind, size: 0, set: None, pieces: BTreeMap::new(), links: Vec::new() }
            }
            _ => inode?,
        };
        match edit {
            Edit::Make(_, content) => inode.write(0, content),
            Edit::Link(name) => inode.links.push(name),
            Edit::Use => {}
            Edit::Write(pieces) => pieces.into_iter().for_each(|(offset, piece)| inode.write(offset, piece)),
            Edit::Punch(range) => inode.punch(range),
            Edit::Resize(size) => {
                inode.punch(size..u64::MAX);
                inode.size = size;
            }
            Edit::Set(set) => inode.set = Some(set),
        }
        Some(inode)
    }

    async fn digest(&self, streams: &mut [impl AsyncRead + AsyncSeek + Unpin]) -> io::Result<u64> {
        let mut contents = ContentsDigest::default();
        for (&offset, piece) in &self.pieces {
            let mut bytes = vec![0; usize::try_from(piece.len).map_err(io::Error::other)?];
            streams[piece.stream].seek(SeekFrom::Start(piece.at)).await?;
            streams[piece.stream].read_exact(&mut bytes).await?;
            contents.add(offset, &bytes);
        }
        Ok(contents.finish(self.size))
    }

    fn write(&mut self, offset: u64, piece: Piece) {
        self.punch(offset..offset + piece.len);
        self.pieces.extend((piece.len > 0).then_some((offset, piece)));
        self.size = self.size.max(offset + piece.len);
    }

    fn punch(&mut self, range: Range<u64>) {
        while let Some((&offset, &piece)) = self.pieces.range(..range.end).next_back()
            && offset + piece.len > range.start
        {
            self.pieces.remove(&offset);
            if offset < range.start {
                self.pieces.insert(offset, Piece { len: range.start - offset, ..piece });
            }
            let skip = range.end - offset;
            if skip < piece.len {
                self.pieces.insert(range.end, Piece { at: piece.at + skip, len: piece.len - skip, ..piece });
            }
        }
    }
}
