//! The index file of a directory: a log of the names in its folders of blocks.
//!
//! ```text
//! DIR/pohmelfs-data.index    frames, then zeros; numbers are little-endian
//! frame   version u8, 1 | folder u8 | empties the folder u8 | has a stamp u8 | count u32 | stamp u64
//!         | count names | xxh3 of all that, seeded with the hash of the frame before
//! name    session u64 | index u64 | len u32, with the highest bit set for a removal | checksum u32
//! ```
//!
//! A frame with a stamp says: while the folder has this stamp, it holds exactly the names logged so far. That
//! stays true for ever, so an old file or the beginning of a damaged one is incomplete, but never wrong.
//! Not here: what is logged, and when (`listings`).

use std::collections::HashMap;
use std::io::{self, BufReader, Read};
use std::path::Path;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::StoredBlock;
use super::format::{BLOCKS, FANOUT_COUNT};
use crate::runtime::disk::{Disk, FileStream};
use crate::types::{BLOCK_LEN_MAX, BlockId, Checksum, PAGE_LEN, SessionId};

pub(super) const FILE: &str = "pohmelfs-data.index";
const TEMP: &str = "pohmelfs-data.index.tmp";
const VERSION: u8 = 1;
const HEAD_LEN: usize = 16;
pub(super) const NAME_LEN: usize = 24;
const HASH_LEN: usize = 8;
const REMOVED: u32 = 1 << 31;
/// The most names in a frame. It bounds what a damaged count makes a reader allocate.
const NAMES_MAX: usize = 1 << 16;
/// The file is read in pieces of this length, and a long one grows by as many zeros at a time. Small appends
/// between the writes of blocks would scatter it over the disk, and each part would cost a start one seek.
pub(super) const PIECE_LEN: usize = 1 << 20;

/// A block, and whether its name is there now.
pub(super) type IndexChange = (StoredBlock, bool);

/// What the file says of one folder.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct FolderListing {
    pub blocks: Vec<StoredBlock>,
    pub stamp: Option<u64>,
}

/// The end of the log, where frames are appended. The file is open only during a call.
#[derive(Debug, Default)]
pub(super) struct IndexLog {
    /// The length of the frames in the file, and the frames that follow them.
    pub written_len: u64,
    pub unwritten: Vec<u8>,
    hash: u64,
}

impl IndexLog {
    /// Reads the index file of `dir`.
    pub(super) fn load(disk: &dyn Disk, dir: &Path) -> io::Result<(Self, Vec<FolderListing>)> {
        Self::decode(BufReader::with_capacity(PIECE_LEN, FileStream::new(disk.open(&dir.join(FILE))?)))
    }

    /// Replays the frames before the first damaged one. Returns a listing for each folder.
    fn decode(mut bytes: impl Read) -> io::Result<(Self, Vec<FolderListing>)> {
        let mut log = Self::default();
        let mut frame = Vec::new();
        // Each removal is kept with the number of additions before it.
        let mut folders = vec![(FolderListing::default(), HashMap::new()); FANOUT_COUNT];
        while let Some(changes) = log.read_frame(&mut bytes, &mut frame)? {
            let folder = &mut folders[usize::from(frame[1])];
            if frame[2] != 0 {
                *folder = Default::default();
            }
            let (listing, removals) = folder;
            listing.stamp = (frame[3] != 0).then(|| u64::from_le_bytes(field(&frame, 8)));
            listing.blocks.reserve(changes.len());
            for (block, is_there) in changes {
                if is_there {
                    listing.blocks.push(block);
                } else {
                    removals.insert(block, listing.blocks.len());
                }
            }
        }
        let listings = folders.into_iter().map(|(mut listing, removals)| {
            let mut places = 0..;
            listing.blocks.retain(|block| places.next() >= removals.get(block).copied());
            listing.blocks.sort_unstable_by_key(|block| (block.id, block.len, block.checksum.0));
            listing.blocks.dedup();
            listing
        });
        Ok((log, listings.collect()))
    }

    /// Reads the next frame into `frame`, and returns its names. `None` at the end of the log.
    fn read_frame(
        &mut self,
        bytes: &mut impl Read,
        frame: &mut Vec<u8>,
    ) -> io::Result<Option<Vec<IndexChange>>> {
        let mut more = |frame: &mut Vec<u8>, len: usize| {
            bytes.by_ref().take(len as u64).read_to_end(frame).map(|read| read == len)
        };
        frame.clear();
        if !more(frame, HEAD_LEN)? {
            return Ok(None);
        }
        let count = u32::from_le_bytes(field(frame, 4)) as usize;
        if frame[0] != VERSION || count > NAMES_MAX || !more(frame, count * NAME_LEN + HASH_LEN)? {
            return Ok(None);
        }
        let (body, stored) = frame.split_at(frame.len() - HASH_LEN);
        let hash = xxh3_64_with_seed(body, self.hash);
        let changes: Option<_> = body[HEAD_LEN..].chunks(NAME_LEN).map(decode_name).collect();
        if stored != hash.to_le_bytes() || changes.is_none() {
            return Ok(None);
        }
        self.hash = hash;
        self.written_len += frame.len() as u64;
        Ok(changes)
    }

    /// Logs all names of a folder, in place of its earlier ones.
    pub(super) fn push_all(&mut self, folder: usize, blocks: &[StoredBlock], stamp: Option<u64>) {
        self.push(folder, true, &Vec::from_iter(blocks.iter().map(|block| (*block, true))), stamp);
    }

    /// Logs the changes of a folder.
    pub(super) fn push(&mut self, folder: usize, empties: bool, changes: &[IndexChange], stamp: Option<u64>) {
        for first in (0..changes.len().max(1)).step_by(NAMES_MAX) {
            let end = changes.len().min(first + NAMES_MAX);
            let start = self.unwritten.len();
            let stamp = if end == changes.len() { stamp } else { None };
            let bytes = &mut self.unwritten;
            let folder = folder.to_le_bytes()[0];
            bytes.extend([VERSION, folder, (empties && first == 0).into(), stamp.is_some().into()]);
            bytes.extend(&(end - first).to_le_bytes()[..4]);
            bytes.extend(stamp.unwrap_or(0).to_le_bytes());
            for (block, is_there) in &changes[first..end] {
                bytes.extend(&block.id.session.0.to_le_bytes());
                bytes.extend(&block.id.index.to_le_bytes());
                bytes.extend(&(block.len | if *is_there { 0 } else { REMOVED }).to_le_bytes());
                bytes.extend(&block.checksum.0.to_le_bytes());
            }
            self.hash = xxh3_64_with_seed(&bytes[start..], self.hash);
            bytes.extend(self.hash.to_le_bytes());
        }
    }

    /// Makes the unwritten frames durable. After an error they stay for the next call, which is futile after
    /// `NotFound`: the earlier frames are gone.
    pub(super) fn write(&mut self, disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        if self.unwritten.is_empty() { Ok(()) } else { self.write_to(disk, &dir.join(FILE)) }
    }

    fn write_to(&mut self, disk: &dyn Disk, path: &Path) -> io::Result<()> {
        let file = if self.written_len == 0 {
            // Leave nothing in the mount point of a disk that was just unmounted.
            disk.canonical(&path.with_file_name(BLOCKS))?;
            disk.create(path).and_then(|file| disk.sync_parent(path).map(|()| file))?
        } else {
            disk.open_to_write(path)?
        };
        let len = file.length()?;
        let end = self.written_len + self.unwritten.len() as u64;
        if len < self.written_len {
            return Err(io::ErrorKind::NotFound.into());
        }
        file.write_at(&self.unwritten, self.written_len)?;
        if end > len {
            let growth = usize::try_from(end / 4).unwrap_or(PIECE_LEN).clamp(PAGE_LEN as usize, PIECE_LEN);
            file.write_at(&vec![0; growth], end)?;
        }
        file.sync()?;
        self.written_len = end;
        self.unwritten = Vec::new();
        Ok(())
    }

    /// Rewrites the file without its history. All frames must have been written. Fails with `NotFound` if
    /// some are gone or damaged.
    pub(super) fn compact(&mut self, disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        let loaded = Self::load(disk, dir).map_err(|error| io::Error::new(io::ErrorKind::NotFound, error));
        let (found, listings) = loaded?;
        if found.hash != self.hash {
            return Err(io::Error::new(io::ErrorKind::NotFound, "the file is damaged"));
        }
        let mut short = Self::default();
        let temp = dir.join(TEMP);
        for (folder, listing) in listings.into_iter().enumerate() {
            short.push_all(folder, &listing.blocks, listing.stamp);
        }
        if let Err(error) = short.write_to(disk, &temp).and_then(|()| disk.rename(&temp, &dir.join(FILE))) {
            // If the file stays, the next attempt overwrites it.
            let _ = disk.unlink(&temp);
            return Err(error);
        }
        *self = short;
        disk.sync_dir(dir)
    }
}

fn field<const LEN: usize>(bytes: &[u8], at: usize) -> [u8; LEN] {
    let mut field = [0; LEN];
    field.copy_from_slice(&bytes[at..at + LEN]);
    field
}

fn decode_name(name: &[u8]) -> Option<IndexChange> {
    let session = SessionId(u64::from_le_bytes(field(name, 0)));
    let id = BlockId { session, index: u64::from_le_bytes(field(name, 8)) };
    let len = u32::from_le_bytes(field(name, 16));
    let checksum = Checksum(u32::from_le_bytes(field(name, 20)));
    let block = StoredBlock { id, len: len & !REMOVED, checksum };
    (1..=BLOCK_LEN_MAX).contains(&block.len).then_some((block, len & REMOVED == 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(index: u64) -> StoredBlock {
        StoredBlock { id: BlockId { session: SessionId(42), index }, len: 300, checksum: Checksum(7) }
    }

    fn folder_3(bytes: &[u8]) -> FolderListing {
        IndexLog::decode(bytes).unwrap().1.swap_remove(3)
    }

    /// Damage at any byte leaves what the frames before it have said.
    #[test]
    fn golden_index_file() {
        let mut log = IndexLog::default();
        log.push_all(3, &[block(1), block(2)], Some(5));
        let first_len = log.unwritten.len();
        let changes = [(1, false), (2, false), (2, true), (3, true), (3, true)];
        log.push(3, false, &changes.map(|(index, is_there)| (block(index), is_there)), Some(6));
        let bytes = log.unwritten;
        assert_eq!(folder_3(&bytes), FolderListing { blocks: vec![block(2), block(3)], stamp: Some(6) });
        for at in 0..bytes.len() {
            let first = FolderListing { blocks: vec![block(1), block(2)], stamp: Some(5) };
            let left = if at < first_len { FolderListing::default() } else { first };
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert_eq!([&folder_3(&damaged), &folder_3(&bytes[..at])], [&left; 2]);
        }
        assert_eq!(folder_3(&bytes[first_len..]), FolderListing::default(), "a frame needs those before it");
        crate::golden::check("index_file", vec![("a listing and its changes".to_owned(), bytes)]);
    }

    #[test]
    fn only_the_last_frame_of_a_long_listing_has_the_stamp() {
        let mut log = IndexLog::default();
        let blocks = Vec::from_iter((0..=NAMES_MAX as u64).map(block));
        log.push_all(3, &blocks, Some(5));
        assert!(folder_3(&log.unwritten) == FolderListing { blocks, stamp: Some(5) });
        assert_eq!(folder_3(&log.unwritten[..log.unwritten.len() - 1]).stamp, None);
    }
}
