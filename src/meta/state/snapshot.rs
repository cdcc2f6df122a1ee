//! The format of a snapshot of one file, as stored below format level 6, and how one is read.
//!
//! `snapshots` decides where the files are, and which are kept. Holds: a reader returns records only from
//! blocks with the right checksum, in strictly ascending order. The reader reports the file as complete only
//! if the count and the state hash of the records match the header. So a flipped, missing, repeated or added
//! byte always gives an error, and never a wrong state.
//!
//! ```text
//! header   "PHMLSNAP" | version u32 | len u32 | Stamp (bincode) | crc32c of all before
//! block*   len u32 (> 0) | number u32 | crc32c(len, number, payload) | payload: records; packed in version 2
//! records  (key len u32, value len u32, key, value)*
//! trailer  0 u32 | blocks u32 | records u64 | hash u128 | crc32c of all before, from the 0 on
//! ```
//!
//! All numbers are little-endian.

use std::io::{BufReader, Read};
use std::path::Path;

use bytes::Bytes;

use super::packing::{self, BLOCK_LEN_MAX, PACKED_LEN_MAX};
use super::record::{KEY_LEN_MAX, StateStamp, Tally, show};
use crate::StoreError;
use crate::namespace;
use crate::runtime::disk::{Disk, FileStream, is_damage};
use crate::types::{Level, codec, unpack_records};

const MAGIC: &[u8; 8] = b"PHMLSNAP";
/// Longest header. The header contains a log position, which takes at most 64 KiB.
const HEADER_LEN_MAX: usize = 128 << 10;
/// Bytes that a record takes in a block besides its key and value.
pub(super) const RECORD_HEAD_LEN: u64 = 8;
/// Buffer of reads.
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

/// Reads one snapshot file from the start.
pub(super) struct SnapshotReader {
    file: BufReader<FileStream>,
    /// The stamp in the header.
    pub stamp: StateStamp,
    is_packed: bool,
    /// Format level of the state, as far as the file was read.
    level: Level,
    tally: Tally,
    blocks: u32,
    last_key: Bytes,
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
        let is_packed = match u32_at(&header, 8) {
            1 => false,
            2 => true,
            version => {
                return Err(SnapshotFault::Damaged(format!(
                    "it has version {version}, but this program knows versions 1 to 2: a newer program wrote it"
                )));
            }
        };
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
        let level = Level::FIRST;
        let tally = Tally::default();
        Ok(Self { file, stamp, is_packed, level, tally, blocks: 0, last_key: Bytes::new() })
    }

    /// The records of the next block. Returns `None` at the end of the file, after checking that the count
    /// and the state hash of all records are right.
    pub(super) fn block(&mut self) -> Result<Option<Vec<(Bytes, Bytes)>>, SnapshotFault> {
        let head = read(&mut self.file, 8)?;
        let Some(payload) = payload(&mut self.file, &head, self.blocks, self.is_packed)? else {
            return self.trailer(&head).map(|()| None);
        };
        let payload =
            if self.is_packed { packing::unpack(&payload).map_err(SnapshotFault::Damaged)? } else { payload };
        let records = records(&payload, self.blocks)?;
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
    is_packed: bool,
) -> Result<Option<Bytes>, SnapshotFault> {
    let len = u32_at(head, 0) as usize;
    let found = u32_at(head, 4);
    if found != number {
        return Err(SnapshotFault::Damaged(format!("block {number} has the wrong number {found}")));
    }
    if len == 0 {
        return Ok(None);
    }
    let len_max = if is_packed { PACKED_LEN_MAX } else { BLOCK_LEN_MAX };
    if len > len_max {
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
    u32::from_le_bytes(*bytes[at..].first_chunk().expect("the caller has read these bytes"))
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
        if payload(&mut reader.file, &head, reader.blocks, reader.is_packed)?.is_none() {
            return reader.trailer(&head).map(|()| reader.stamp);
        }
        reader.blocks += 1;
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

/// A file for tests and fuzzers, with a block for every 64 of `records`.
#[cfg(any(test, feature = "fuzz"))]
pub(super) fn file_of(stamp: &StateStamp, records: &[(&[u8], &[u8])], is_packed: bool) -> Vec<u8> {
    let len_of = |bytes: &[u8]| u32::try_from(bytes.len()).expect("a sample is short").to_le_bytes();
    let body = codec::encode(stamp).expect("a stamp can be encoded");
    let version = 1 + u32::from(is_packed);
    let mut file = [&MAGIC[..], &version.to_le_bytes(), &len_of(&body), &body].concat();
    file.extend(crc32c::crc32c(&file).to_le_bytes());
    let mut count = 0_u32;
    for block in records.chunks(64) {
        let mut plain = bytes::BytesMut::new();
        block.iter().for_each(|(key, value)| crate::types::pack_record(&mut plain, key, value));
        let payload = if is_packed { packing::pack(&plain) } else { plain.to_vec() };
        let head = [len_of(&payload), count.to_le_bytes()].concat();
        let crc = crc32c::crc32c_append(crc32c::crc32c(&head), &payload);
        file.extend([&head[..], &crc.to_le_bytes(), &payload].concat());
        count += 1;
    }
    file.extend(stamp.tally.trailer(count));
    file
}
