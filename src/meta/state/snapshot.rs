//! The format of a snapshot file, and how one is read and written.
//!
//! `snapshots` decides where the files are, and which are kept. Holds: a reader returns records only from
//! blocks with the right checksum, in strictly ascending order. The reader reports the file as complete only
//! if the count and the state hash of the records match the header. So a flipped, missing, repeated or added
//! byte always gives an error, and never a wrong state.
//!
//! ```text
//! header   "PHMLSNAP" | version u32 | len u32 | Stamp (bincode) | crc32c of all before
//! block*   len u32 (> 0) | number u32 | crc32c(len, number, payload) | payload: packed records (`packing`)
//! records  (key len u32, value len u32, key, value)*
//! trailer  0 u32 | blocks u32 | records u64 | hash u128 | crc32c of all before, from the 0 on
//! ```
//!
//! All numbers are little-endian.

use std::io::{BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::packing::{BLOCK_LEN, SnapshotPacking};
use super::record::{KEY_LEN_MAX, StateStamp, Tally, show};
use crate::StoreError;
use crate::namespace;
use crate::runtime::disk::{Disk, DiskFile, FileStream, is_damage};
use crate::types::{Level, codec, unpack_records};

const MAGIC: &[u8; 8] = b"PHMLSNAP";
/// Longest header. The header contains a log position, which takes at most 64 KiB.
const HEADER_LEN_MAX: usize = 128 << 10;
/// Bytes that a record takes in a block besides its key and value.
pub(super) const RECORD_HEAD_LEN: u64 = 8;
/// Buffer of reads and writes.
const BUFFER_LEN: usize = 1 << 20;

/// Why a file cannot be used.
pub(super) enum SnapshotFault {
    /// The file could not be read or written; another try may succeed.
    Io(std::io::Error),
    /// The bytes of the file differ from those that were written.
    Damaged(String),
}

impl From<std::io::Error> for SnapshotFault {
    fn from(e: std::io::Error) -> Self {
        match e.kind() {
            std::io::ErrorKind::UnexpectedEof => Self::Damaged("it ends too early".into()),
            _ => Self::Io(e),
        }
    }
}

impl std::fmt::Display for SnapshotFault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Io(e) => e.fmt(f),
            Self::Damaged(what) => write!(f, "the snapshot is damaged: {what}"),
        }
    }
}

impl SnapshotFault {
    /// True if the file itself may be at fault: its bytes, or the sectors or the filesystem's records of it.
    pub(super) fn is_of_file(&self) -> bool {
        let Self::Io(e) = self else { return true };
        is_damage(e)
    }

    /// The error for a file at `path`.
    pub(super) fn into_error(self, doing: &str, path: &Path) -> StoreError {
        let context = format!("{doing} {}", path.display());
        match &self {
            Self::Io(e) => StoreError::of_disk(context, e),
            Self::Damaged(_) => StoreError::new(context, self),
        }
    }
}

/// Where the payload of a block was written, and what is in it.
pub(super) struct WrittenBlock {
    at: u64,
    len: usize,
    checksum: u64,
    tally: Tally,
}

impl WrittenBlock {
    /// The payload, if `file` still has it.
    pub(super) fn read(&self, file: &dyn DiskFile) -> Option<Vec<u8>> {
        file.read_at(self.at, self.len).ok().filter(|packed| xxh3_64(packed) == self.checksum)
    }
}

/// Writes one snapshot file. The caller names and renames it.
pub(super) struct SnapshotWriter {
    path: PathBuf,
    file: BufWriter<FileStream>,
    stamp: StateStamp,
    tally: Tally,
    packing: SnapshotPacking,
    block: Vec<u8>,
    block_tally: Tally,
    blocks: u32,
    /// The blocks since the end of the last partition.
    partition: Vec<WrittenBlock>,
    len: u64,
}

impl SnapshotWriter {
    /// Starts a file for the state with this stamp.
    pub(super) fn create(
        disk: &dyn Disk,
        path: &Path,
        stamp: &StateStamp,
        packing: SnapshotPacking,
    ) -> Result<Self, StoreError> {
        let failed = |e: &dyn std::fmt::Display| StoreError::new(format!("writing {}", path.display()), e);
        let created = disk.create(path).map_err(|e| SnapshotFault::Io(e).into_error("making", path))?;
        let file = FileStream::new(created);
        let body = codec::encode(stamp).map_err(|e| failed(&e))?;
        let mut header = Vec::with_capacity(body.len() + 20);
        header.extend_from_slice(MAGIC);
        header.extend_from_slice(&packing.version().to_le_bytes());
        header.extend_from_slice(&u32::try_from(body.len()).map_err(|e| failed(&e))?.to_le_bytes());
        header.extend_from_slice(&body);
        header.extend_from_slice(&crc32c::crc32c(&header).to_le_bytes());
        let mut out = Self {
            path: path.to_owned(),
            file: BufWriter::with_capacity(BUFFER_LEN, file),
            stamp: stamp.clone(),
            tally: Tally::default(),
            packing,
            block: Vec::with_capacity(BLOCK_LEN + 4096),
            block_tally: Tally::default(),
            partition: Vec::new(),
            len: 0,
            blocks: 0,
        };
        out.put(&header)?;
        Ok(out)
    }

    fn put(&mut self, bytes: &[u8]) -> Result<(), StoreError> {
        self.len += bytes.len() as u64;
        self.file.write_all(bytes).map_err(|e| SnapshotFault::Io(e).into_error("writing", &self.path))
    }

    /// Adds a record. Keys must come in ascending order.
    pub(super) fn add(&mut self, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        self.block_tally.add(key, value);
        for len in [key.len(), value.len()] {
            // Lengths were bounded when the record was applied.
            self.block.extend_from_slice(&u32::try_from(len).unwrap_or(u32::MAX).to_le_bytes());
        }
        self.block.extend_from_slice(key);
        self.block.extend_from_slice(value);
        if self.block.len() >= BLOCK_LEN { self.end_block() } else { Ok(()) }
    }

    fn end_block(&mut self) -> Result<(), StoreError> {
        if self.block.is_empty() {
            return Ok(());
        }
        let packed = self.packing.pack(&mut self.block);
        let tally = std::mem::take(&mut self.block_tally);
        self.put_block(&packed, xxh3_64(&packed), tally)
    }

    /// Adds a block of another file with the same packing. A partition has either records or such blocks.
    pub(super) fn copy(&mut self, block: &WrittenBlock, packed: &[u8]) -> Result<(), StoreError> {
        self.put_block(packed, block.checksum, block.tally)
    }

    /// Ends the block, and returns the blocks since the last call.
    pub(super) fn end_partition(&mut self) -> Result<Vec<WrittenBlock>, StoreError> {
        self.end_block().map(|()| std::mem::take(&mut self.partition))
    }

    pub(super) const fn packing(&self) -> SnapshotPacking {
        self.packing
    }

    fn put_block(&mut self, block: &[u8], checksum: u64, tally: Tally) -> Result<(), StoreError> {
        let mut head = [0; 12];
        head[..4].copy_from_slice(&u32::try_from(block.len()).unwrap_or(u32::MAX).to_le_bytes());
        head[4..8].copy_from_slice(&self.blocks.to_le_bytes());
        let crc = crc32c::crc32c_append(crc32c::crc32c(&head[..8]), block);
        head[8..].copy_from_slice(&crc.to_le_bytes());
        self.put(&head)?;
        self.partition.push(WrittenBlock { at: self.len, len: block.len(), checksum, tally });
        self.put(block)?;
        self.tally.join(tally);
        self.blocks += 1;
        Ok(())
    }

    /// An error unless the blocks so far have the count and the state hash that the stamp names.
    pub(super) fn check(&self) -> Result<(), String> {
        self.stamp.check(self.tally)
    }

    /// Ends the file and makes its bytes durable.
    pub(super) fn finish(self) -> Result<(), StoreError> {
        let path = self.path.clone();
        let file = self.finish_for_now()?;
        file.sync().map_err(|e| SnapshotFault::Io(e).into_error("syncing", &path))
    }

    /// Ends the file without syncing it.
    fn finish_for_now(mut self) -> Result<Box<dyn DiskFile>, StoreError> {
        self.end_block()?;
        self.put(&self.tally.trailer(self.blocks))?;
        let path = self.path;
        let file = self.file.into_inner();
        file.map(FileStream::into_file)
            .map_err(|e| SnapshotFault::Io(e.into_error()).into_error("writing", &path))
    }
}

/// Reads one snapshot file from the start.
pub(super) struct SnapshotReader {
    file: BufReader<FileStream>,
    /// The stamp in the header.
    pub stamp: StateStamp,
    packing: SnapshotPacking,
    /// Format level of the state, as far as the file was read.
    level: Level,
    tally: Tally,
    blocks: u32,
    last_key: Bytes,
    /// Where the first block begins.
    at: u64,
}

impl SnapshotReader {
    /// Opens a file and checks its header.
    pub(super) fn open(disk: &dyn Disk, path: &Path) -> Result<Self, SnapshotFault> {
        let opened = disk.open(path)?;
        let mut file = BufReader::with_capacity(BUFFER_LEN, FileStream::uncached(opened));
        let mut header = [0; 16];
        file.read_exact(&mut header)?;
        if &header[..8] != MAGIC {
            return Err(SnapshotFault::Damaged("it does not begin like a snapshot".into()));
        }
        let packing = SnapshotPacking::of_version(u32_at(&header, 8)).map_err(SnapshotFault::Damaged)?;
        let len = u32_at(&header, 12) as usize;
        if len > HEADER_LEN_MAX {
            return Err(SnapshotFault::Damaged("its header is too long".into()));
        }
        let body = read(&mut file, len)?;
        let crc = u32_at(&read(&mut file, 4)?, 0);
        if crc != crc32c::crc32c_append(crc32c::crc32c(&header), &body) {
            return Err(SnapshotFault::Damaged("wrong checksum of the header".into()));
        }
        let stamp = codec::decode(&body).map_err(|e| SnapshotFault::Damaged(e.to_string()))?;
        let at = (header.len() + body.len() + 4) as u64;
        let level = Level::FIRST;
        let tally = Tally::default();
        Ok(Self { file, stamp, packing, level, tally, blocks: 0, last_key: Bytes::new(), at })
    }

    /// The records of the next block. Returns `None` at the end of the file, after checking that the count
    /// and the state hash of all records are right.
    pub(super) fn block(&mut self) -> Result<Option<Vec<(Bytes, Bytes)>>, SnapshotFault> {
        let head = read(&mut self.file, 8)?;
        let Some(payload) = payload(&mut self.file, &head, self.blocks, self.packing)? else {
            return self.trailer(&head).map(|()| None);
        };
        let records = records(&self.packing.unpack(payload).map_err(SnapshotFault::Damaged)?, self.blocks)?;
        for (key, value) in &records {
            if *key <= self.last_key || key.len() > KEY_LEN_MAX {
                return Err(SnapshotFault::Damaged(format!(
                    "key {} is out of order, or too long",
                    show(key)
                )));
            }
            let level = namespace::level_in(key, value).map_err(|e| SnapshotFault::Damaged(e.to_string()))?;
            self.level = level.unwrap_or(self.level);
            self.tally.add(key, value);
            self.last_key = key.clone();
        }
        self.blocks += 1;
        Ok(Some(records))
    }

    fn trailer(&mut self, head: &[u8]) -> Result<(), SnapshotFault> {
        let rest = read(&mut self.file, 28)?;
        if u32_at(&rest, 24) != crc32c::crc32c_append(crc32c::crc32c(head), &rest[..24]) {
            return Err(SnapshotFault::Damaged("wrong checksum of the trailer".into()));
        }
        if rest != self.tally.trailer(self.blocks)[8..] || self.tally != self.stamp.tally {
            return Err(SnapshotFault::Damaged("its records do not add up".into()));
        }
        if self.file.read(&mut [0])? != 0 {
            return Err(SnapshotFault::Damaged("bytes follow its end".into()));
        }
        Ok(())
    }
}

/// Reads and verifies the payload that follows `head`, the head of block `number`. Returns None if `head`
/// turns out to begin the trailer.
fn payload(
    file: &mut impl Read,
    head: &[u8],
    number: u32,
    packing: SnapshotPacking,
) -> Result<Option<Bytes>, SnapshotFault> {
    let len = u32_at(head, 0) as usize;
    let found = u32_at(head, 4);
    if found != number {
        return Err(SnapshotFault::Damaged(format!("block {number} has the wrong number {found}")));
    }
    if len == 0 {
        return Ok(None);
    }
    if len > packing.len_max() {
        return Err(SnapshotFault::Damaged(format!("block {number} is too long")));
    }
    let crc = u32_at(&read(file, 4)?, 0);
    let payload = Bytes::from(read(file, len)?);
    if crc != crc32c::crc32c_append(crc32c::crc32c(head), &payload) {
        return Err(SnapshotFault::Damaged(format!("wrong checksum of block {number}")));
    }
    Ok(Some(payload))
}

/// The records in a payload.
fn records(payload: &Bytes, number: u32) -> Result<Vec<(Bytes, Bytes)>, SnapshotFault> {
    unpack_records(payload)
        .ok_or_else(|| SnapshotFault::Damaged(format!("a record does not fit block {number}")))
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let mut four = [0; 4];
    four.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(four)
}

/// Reads exactly `len` bytes. The caller has checked `len` against a limit.
fn read(file: &mut impl Read, len: usize) -> Result<Vec<u8>, SnapshotFault> {
    let mut bytes = vec![0; len];
    file.read_exact(&mut bytes)?;
    Ok(bytes)
}

/// Reads a whole file, and checks everything in it. Returns its stamp, and the format level of its state.
pub(super) fn verify(disk: &dyn Disk, path: &Path) -> Result<(StateStamp, Level), SnapshotFault> {
    let mut reader = SnapshotReader::open(disk, path)?;
    while reader.block()?.is_some() {}
    Ok((reader.stamp, reader.level))
}

/// Compares all checksums of a file, and unpacks nothing. That finds any damage to a file whose records have
/// been added up before.
pub(super) fn verify_checksums(disk: &dyn Disk, path: &Path) -> Result<StateStamp, SnapshotFault> {
    let mut reader = SnapshotReader::open(disk, path)?;
    reader.tally = reader.stamp.tally;
    loop {
        let head = read(&mut reader.file, 8)?;
        if payload(&mut reader.file, &head, reader.blocks, reader.packing)?.is_none() {
            return reader.trailer(&head).map(|()| reader.stamp);
        }
        reader.blocks += 1;
    }
}

/// The stamp of a file, and the bytes of its records when they are unpacked. Reads only the heads of the
/// blocks, and verifies none of them.
pub(super) fn measure(disk: &dyn Disk, path: &Path) -> Result<(StateStamp, u64), SnapshotFault> {
    let SnapshotReader { stamp, packing, mut at, .. } = SnapshotReader::open(disk, path)?;
    let file = disk.open(path)?;
    let mut head = [0; 16];
    let mut sum = 0;
    loop {
        file.read_exact_at(&mut head, at)?;
        let len = u32_at(&head, 0);
        if len == 0 {
            return Ok((stamp, sum));
        }
        sum += u64::from(if packing == SnapshotPacking::Plain { len } else { u32_at(&head, 12) });
        at += 12 + u64::from(len);
    }
}

/// Returns a copy of a snapshot file with corrected checksums, as far as the lengths in the file make sense.
/// A fuzzer needs this, because it cannot guess checksums.
#[cfg(feature = "fuzz")]
pub(super) fn reseal(bytes: &[u8]) -> Vec<u8> {
    let mut out = bytes.to_vec();
    let set = |out: &mut [u8], range: std::ops::Range<usize>, crc: u32| {
        out[range].copy_from_slice(&crc.to_le_bytes());
    };
    if out.len() < 16 {
        return out;
    }
    let mut at = 16_usize.saturating_add(u32_at(&out, 12) as usize);
    if at.saturating_add(4) > out.len() {
        return out;
    }
    let crc = crc32c::crc32c(&out[..at]);
    set(&mut out, at..at + 4, crc);
    at += 4;
    while at + 12 <= out.len() {
        let len = u32_at(&out, at) as usize;
        if len == 0 {
            if at + 36 <= out.len() {
                let crc = crc32c::crc32c(&out[at..at + 32]);
                set(&mut out, at + 32..at + 36, crc);
            }
            break;
        }
        let Some(end) = (at + 12).checked_add(len).filter(|end| *end <= out.len()) else { break };
        let crc = crc32c::crc32c_append(crc32c::crc32c(&out[at..at + 8]), &out[at + 12..end]);
        set(&mut out, at + 8..at + 12, crc);
        at = end;
    }
    out
}
