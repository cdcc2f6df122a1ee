//! The inventory of the tree that a chain of streams makes, without room for that tree: the steps are done in
//! memory, and the bytes stay in the streams.

use std::collections::BTreeMap;
use std::io::{self, SeekFrom};
use std::ops::Range;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncSeek, AsyncSeekExt};

use super::inventory::{Contents, Entry, Inventory};
use super::path_map::PathMap;
use super::step::{Action, Attributes, Step, relative};
use super::stream::{Reader, bad};
use crate::types::FileKind;

struct Inode {
    kind: (FileKind, u64),
    size: u64,
    set: Option<Attributes>,
    /// By their offsets in the file. They do not overlap.
    pieces: BTreeMap<u64, Piece>,
}

#[derive(Clone, Copy)]
struct Piece {
    stream: usize,
    at: u64,
    len: u64,
}

struct Tree {
    /// Indexes of `inodes`.
    names: PathMap<usize>,
    inodes: Vec<Inode>,
}

/// Reads a full stream and those that follow it.
#[doc(hidden)]
pub async fn inventory_of_streams(
    streams: &mut [impl AsyncRead + AsyncSeek + Send + Unpin],
) -> io::Result<Inventory> {
    let mut tree = Tree { names: PathMap::default(), inodes: vec![Inode::new((FileKind::Dir, 0))] };
    let mut list = None;
    for (index, stream) in streams.iter_mut().enumerate() {
        let (header, mut reader) = Reader::open(stream).await?;
        while let Some((step, _)) = reader.next().await? {
            let misfit = || bad(format!("the step for {:?} does not fit the tree", relative(&step.path)));
            tree.step(&step, index, reader.body_end()).ok_or_else(misfit)?;
        }
        list = Some(header.snapshot.list_name().map_err(io::Error::other)?);
    }
    tree.names.remove(list.as_slice());
    let mut inventory = Inventory::default();
    for (path, &index) in tree.names.all() {
        let (inode, mut contents) = (&tree.inodes[index], Contents::default());
        for (&offset, piece) in &inode.pieces {
            let mut bytes = vec![0; usize::try_from(piece.len).map_err(io::Error::other)?];
            streams[piece.stream].seek(SeekFrom::Start(piece.at)).await?;
            streams[piece.stream].read_exact(&mut bytes).await?;
            contents.add(offset, &bytes);
        }
        let set =
            inode.set.as_ref().ok_or_else(|| bad(format!("{:?} gets no attributes", relative(&path))))?;
        inventory.add(&path, Entry::new(index as u64, inode.kind, Some(contents.finish(inode.size)), set)?);
    }
    Ok(inventory)
}

impl Tree {
    /// The bytes of the step lie before `end` in their stream: a small file is the last field of its record.
    fn step(&mut self, step: &Step, stream: usize, end: u64) -> Option<()> {
        let inode = self.names.get(&step.path).map(|index| &mut self.inodes[*index]);
        match &step.action {
            Action::Make { kind, rdev, content } => {
                let (mut inode, len) = (Inode::new((*kind, *rdev)), content.len() as u64);
                inode.write(0, Piece { stream, at: end - len, len });
                *self.names.entry(&step.path) = self.inodes.len();
                self.inodes.push(inode);
            }
            Action::MoveFrom(from) => self.names.rename(from, &step.path)?,
            Action::LinkFrom(from) => *self.names.entry(&step.path) = *self.names.get(from)?,
            Action::Remove => _ = self.names.remove(&step.path)?,
            Action::Write(ranges) => {
                let (inode, mut at) = (inode?, end - step.data_len());
                for range in ranges {
                    inode.write(range.start, Piece { stream, at, len: range.end - range.start });
                    at += range.end - range.start;
                }
            }
            Action::Punch(range) | Action::Reserve(range) => inode?.punch(range.clone()),
            Action::Resize(size) => {
                let inode = inode?;
                inode.punch(*size..u64::MAX);
                inode.size = *size;
            }
            Action::Set(set) => inode?.set = Some(set.clone()),
            Action::Note(..) => {}
        }
        Some(())
    }
}

impl Inode {
    const fn new(kind: (FileKind, u64)) -> Self {
        Self { kind, size: 0, set: None, pieces: BTreeMap::new() }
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
