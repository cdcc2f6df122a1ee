//! The on-disk format of the raft log: segment headers, record headers and record bodies.
//!
//! ```text
//! segment: | "PMRAFTLG" | version u32 | salt u32 | number u64 | crc32c u32 of bytes 0..24 | records | room
//! record:  | magic u32 | body len u32 | synced u32 | crc32c u32 of the body | kind u8, zeros u24 |
//!          | crc32c u32 of (segment key, offset, bytes 0..20) | body
//! entry:   | term u64 | index u64 | data
//! sums:    | crc32c u32 of each page that the file had before it was reused (`old_pages`)
//! ```
//!
//! All numbers are little-endian. Holds: a checksum covers every byte of each header and body.
//!
//! - The checksum of a record header also covers the position of the record, so that an older record in
//!   reused disk space is rejected. The *key* of a segment is made of its number and its salt.
//! - Only a reused file (version 3) has a salt other than 0. The salt is random and never leaves the server,
//!   so that no client can write bytes that would pass as a record of a later segment.
//! - The field `synced` says how many bytes of the segment were known to be on disk when the record was made.
//!   Damage before that offset cannot come from an unfinished write.
//! - The field `zeros` counts the zero bytes at the end of the body. Without this count, those bytes would
//!   look like preallocated space that an unfinished write did not reach.
//! - Segments of version 1 are not preallocated: the file ends with the last record, and the field `zeros` is
//!   always 0.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::{Checksum, codec};

pub(super) const SEGMENT_HEADER_LEN: usize = 28;
pub(super) const HEADER_LEN: usize = 24;
/// Offset of the byte in a record header that holds the record's kind.
pub(super) const KIND_AT: usize = 16;
const SEGMENT_MAGIC: &[u8; 8] = b"PMRAFTLG";
const MAGIC: u32 = 0x474f_4c52;
/// The smallest page size of any machine: a write fills the page cache in units of at least this many bytes.
pub(super) const PAGE_LEN: usize = 4096;
/// Bytes of term and index before the data of an entry.
const ID_LEN: usize = 16;
/// Maximum length in bytes of an encoded entry, and so of the commands in one call of `propose`. The limit is
/// below the maximum length of a frame.
pub const ENTRY_LEN_MAX: usize = 4 << 20;
/// Longest body that is accepted: the longest entry, plus 1 MiB of margin for the other fields.
pub(super) const BODY_LEN_MAX: usize = ENTRY_LEN_MAX + (1 << 20);

/// Largest index that is accepted. No real log comes near this limit, which keeps additions to an index from
/// overflowing.
pub(crate) const INDEX_MAX: u64 = u64::MAX >> 1;

/// Identifies an entry. `index` counts from 0, as in openraft.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct EntryId {
    pub(crate) term: u64,
    pub(crate) index: u64,
}

/// What an entry carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EntryKind {
    Blank,
    Normal,
    Membership,
}

/// An entry as the log keeps it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoredEntry {
    pub(crate) id: EntryId,
    pub(crate) kind: EntryKind,
    pub(crate) data: Bytes,
}

impl StoredEntry {
    /// The length of this entry's record, including the record header.
    pub(super) fn record_len(&self) -> usize {
        HEADER_LEN + ID_LEN + self.data.len()
    }
}

/// A vote of this node: for which node, in which term, and whether a majority voted the same way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredVote {
    pub(crate) term: u64,
    pub(crate) node: u64,
    pub(crate) committed: bool,
}

/// The part that this node plays in its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MemberStanding {
    /// Not known yet: the node neither votes nor stores entries.
    #[default]
    Blank,
    /// The node joined an existing cluster with an empty disk: it stores entries, but does not vote.
    Joining,
    /// The node is a full member: it stores entries and may vote.
    Member,
}

/// The marks of the log: all state besides the entries. Each change writes a record with all marks, and the
/// newest such record is the valid one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HardState {
    pub(crate) standing: MemberStanding,
    pub(crate) vote: Option<StoredVote>,
    pub(crate) committed: Option<EntryId>,
    /// Entries up to this one are purged; the log begins after it.
    pub(crate) purged: Option<EntryId>,
    /// The last entry of the log at the time of this record. A record that lowers this value truncates the
    /// log after that entry.
    pub(crate) last: Option<EntryId>,
    /// The machine's boot id at the time when this record and the following ones were written.
    pub(crate) boot: u128,
}

/// A decoded record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum LogRecord {
    Entry(StoredEntry),
    State(HardState),
    /// The checksums of the pages of a reused file. This record follows the first state of its segment.
    OldPages(Vec<u32>),
}

const KIND_STATE: u8 = 1;
const KIND_BLANK: u8 = 2;
const KIND_NORMAL: u8 = 3;
const KIND_MEMBERSHIP: u8 = 4;
const KIND_OLD_PAGES: u8 = 5;

/// Says what follows the last record in a segment file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Behind {
    /// The end of the file (version 1).
    End,
    /// Zeros: room for more records (version 2).
    Room,
    /// Zeros up to the end of a page, and then the pages of an older segment (version 3).
    OldPages { salt: u32 },
}

impl Behind {
    const fn version(self) -> u32 {
        match self {
            Self::End => 1,
            Self::Room => 2,
            Self::OldPages { .. } => 3,
        }
    }

    const fn salt(self) -> u32 {
        match self {
            Self::End | Self::Room => 0,
            Self::OldPages { salt } => salt,
        }
    }

    /// The value that the checksums of all record headers in segment `number` cover.
    pub(super) fn key(self, number: u64) -> u64 {
        number ^ (u64::from(self.salt()) << 32)
    }

    /// What the header in `bytes` says if it is that of a reused file. Verifies nothing.
    pub(super) fn if_reused(bytes: &[u8]) -> Self {
        let header = bytes.get(..SEGMENT_HEADER_LEN);
        Self::OldPages { salt: header.map_or(0, |header| u32_at(header, 12)) }
    }
}

/// The header of segment `number`.
pub(super) fn segment_header(number: u64, behind: Behind) -> Vec<u8> {
    let mut out = Vec::with_capacity(SEGMENT_HEADER_LEN);
    out.extend_from_slice(SEGMENT_MAGIC);
    out.extend_from_slice(&behind.version().to_le_bytes());
    out.extend_from_slice(&behind.salt().to_le_bytes());
    out.extend_from_slice(&number.to_le_bytes());
    let crc = crc32c::crc32c(&out);
    out.extend_from_slice(&crc.to_le_bytes());
    out
}

/// Checks that `bytes` begin with the header of segment `number`. Returns what may follow the last record.
pub(super) fn check_segment_header(bytes: &[u8], number: u64) -> Result<Behind, String> {
    let found = bytes.get(..SEGMENT_HEADER_LEN).ok_or("it is shorter than its header")?;
    let known = [Behind::End, Behind::Room, Behind::if_reused(found)];
    if let Some(behind) = known.into_iter().find(|behind| found == segment_header(number, *behind)) {
        return Ok(behind);
    }
    let version = u32_at(found, 8);
    if found[..8] == *SEGMENT_MAGIC && known.iter().all(|behind| behind.version() != version) && sealed(found)
    {
        return Err("it was written by another version of this program".into());
    }
    Err("its header is damaged".into())
}

fn sealed(header: &[u8]) -> bool {
    crc32c::crc32c(&header[..24]).to_le_bytes() == header[24..28]
}

fn put_header(out: &mut [u8], place: RecordPosition, synced: u32, kind: u8) {
    let (header, body) = out.split_at_mut(HEADER_LEN);
    let len = u32::try_from(body.len()).expect("a body is at most BODY_LEN_MAX");
    header[0..4].copy_from_slice(&MAGIC.to_le_bytes());
    header[4..8].copy_from_slice(&len.to_le_bytes());
    header[8..12].copy_from_slice(&synced.to_le_bytes());
    header[12..16].copy_from_slice(&Checksum::of(body).0.to_le_bytes());
    let zeros = if place.behind == Behind::End { 0 } else { zeros_at_end(body) };
    let [zeros @ .., _] = zeros.to_le_bytes();
    header[KIND_AT] = kind;
    header[KIND_AT + 1..KIND_AT + 4].copy_from_slice(&zeros);
    let crc = header_crc(header, place.behind.key(place.number), place.offset);
    header[20..24].copy_from_slice(&crc.to_le_bytes());
}

fn zeros_at_end(body: &[u8]) -> u32 {
    let zeros = body.iter().rev().take_while(|byte| **byte == 0).count();
    u32::try_from(zeros).expect("a body is at most BODY_LEN_MAX, which three bytes can count")
}

fn header_crc(header: &[u8], key: u64, offset: u32) -> u32 {
    let crc = crc32c::crc32c(&key.to_le_bytes());
    let crc = crc32c::crc32c_append(crc, &offset.to_le_bytes());
    crc32c::crc32c_append(crc, &header[..20])
}

/// The position at which a record will be written.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecordPosition {
    /// The number of the record's segment.
    pub(super) number: u64,
    pub(super) behind: Behind,
    pub(super) offset: u32,
}

/// Appends the record of `entry`, which will be written at `place`.
pub(super) fn put_entry(out: &mut Vec<u8>, entry: &StoredEntry, place: RecordPosition, synced: u32) {
    let start = out.len();
    out.reserve(entry.record_len());
    out.resize(start + HEADER_LEN, 0);
    out.extend_from_slice(&entry.id.term.to_le_bytes());
    out.extend_from_slice(&entry.id.index.to_le_bytes());
    out.extend_from_slice(&entry.data);
    let kind = match entry.kind {
        EntryKind::Blank => KIND_BLANK,
        EntryKind::Normal => KIND_NORMAL,
        EntryKind::Membership => KIND_MEMBERSHIP,
    };
    put_header(&mut out[start..], place, synced, kind);
}

/// Appends the record of `state`, which will be written at `place`.
pub(super) fn put_state(out: &mut Vec<u8>, state: &HardState, place: RecordPosition, synced: u32) {
    let start = out.len();
    out.resize(start + HEADER_LEN, 0);
    codec::encode_into(state, out).expect("a state is some hundred bytes");
    put_header(&mut out[start..], place, synced, KIND_STATE);
}

/// Appends the record with the checksums of a reused file's pages, which will be written at `place`.
pub(super) fn put_old_pages(out: &mut Vec<u8>, sums: &[u32], place: RecordPosition, synced: u32) {
    let start = out.len();
    out.resize(start + HEADER_LEN, 0);
    out.extend(sums.iter().flat_map(|sum| sum.to_le_bytes()));
    put_header(&mut out[start..], place, synced, KIND_OLD_PAGES);
}

/// Appends a record with any kind and body, and with valid checksums. A fuzzer needs this, because it cannot
/// guess checksums.
#[cfg(feature = "fuzz")]
pub(super) fn put_body(out: &mut Vec<u8>, kind: u8, body: &[u8], place: RecordPosition) {
    let start = out.len();
    out.resize(start + HEADER_LEN, 0);
    out.extend_from_slice(body);
    put_header(&mut out[start..], place, 0, kind);
}

/// Why bytes could not be decoded as a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Bad {
    /// The bytes end before the record does: a write did not finish.
    Short,
    /// All bytes are there, but they are wrong.
    Damaged(&'static str),
}

/// Header fields that have passed their checksum.
pub(super) struct RecordHeader {
    pub(super) body_len: usize,
    pub(super) synced: u32,
    body_crc: u32,
    kind: u8,
    /// Zero bytes at the end of the body.
    zeros: usize,
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

/// Decodes the header at the beginning of `bytes`. The bytes begin at `offset` in the segment of `key`.
pub(super) fn header(bytes: &[u8], key: u64, offset: u32) -> Result<RecordHeader, Bad> {
    let header = bytes.get(..HEADER_LEN).ok_or(Bad::Short)?;
    if u32_at(header, 0) != MAGIC || u32_at(header, 20) != header_crc(header, key, offset) {
        return Err(Bad::Damaged("a record header fails its checksum"));
    }
    let body_len = u32_at(header, 4) as usize;
    if body_len > BODY_LEN_MAX {
        return Err(Bad::Damaged("a record is longer than the limit"));
    }
    let zeros = (u32_at(header, KIND_AT) >> 8) as usize;
    if zeros > body_len {
        return Err(Bad::Damaged("a record ends in more zeros than it has bytes"));
    }
    Ok(RecordHeader {
        body_len,
        synced: u32_at(header, 8),
        body_crc: u32_at(header, 12),
        kind: header[KIND_AT],
        zeros,
    })
}

/// `bytes` is the rest of the file, beginning with a record that could not be decoded. Returns true if that
/// record looks like an unfinished write into preallocated zeros. An unfinished write stores only a prefix of
/// its data, and that prefix ends at a page boundary.
pub(super) fn unfinished(bytes: &[u8], key: u64, offset: u32) -> bool {
    let offset_in_page = offset as usize % PAGE_LEN;
    let written = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    let stopped = (offset_in_page + written).next_multiple_of(PAGE_LEN) - offset_in_page;
    // The length of the complete record, without the zeros at the end of its body. If the header cannot be
    // decoded, the length of a header serves as a lower bound.
    let whole = match header(bytes, key, offset) {
        Ok(header) => HEADER_LEN + header.body_len - header.zeros,
        Err(_) => HEADER_LEN,
    };
    stopped < whole && bytes.len() > whole
}

/// True if all bytes are zero.
pub(super) fn is_blank(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

/// Decodes the record at the beginning of `bytes`, and returns it with its length. The data of an entry is a
/// slice of `bytes`, not a copy.
pub(super) fn record(bytes: &Bytes, key: u64, offset: u32) -> Result<(LogRecord, usize), Bad> {
    let header = header(bytes, key, offset)?;
    let end = HEADER_LEN + header.body_len;
    if bytes.len() < end {
        return Err(Bad::Short);
    }
    let body = bytes.slice(HEADER_LEN..end);
    if Checksum::of(&body).0 != header.body_crc {
        return Err(Bad::Damaged("a record fails its checksum"));
    }
    let kind = match header.kind {
        KIND_STATE => {
            let state: HardState =
                codec::decode(&body).map_err(|_| Bad::Damaged("a state record cannot be decoded"))?;
            if [state.committed, state.purged, state.last].iter().flatten().any(|id| id.index > INDEX_MAX) {
                return Err(Bad::Damaged("a state record names an impossibly high index"));
            }
            return Ok((LogRecord::State(state), end));
        }
        KIND_OLD_PAGES => {
            let sums = body.as_chunks::<4>().0.iter().copied().map(u32::from_le_bytes);
            return Ok((LogRecord::OldPages(sums.collect()), end));
        }
        KIND_BLANK => EntryKind::Blank,
        KIND_NORMAL => EntryKind::Normal,
        KIND_MEMBERSHIP => EntryKind::Membership,
        _ => return Err(Bad::Damaged("a record is of an unknown kind")),
    };
    if body.len() < ID_LEN {
        return Err(Bad::Damaged("an entry is too short"));
    }
    let id = EntryId { term: u64_at(&body, 0), index: u64_at(&body, 8) };
    if id.index > INDEX_MAX {
        return Err(Bad::Damaged("an entry has an impossibly high index"));
    }
    Ok((LogRecord::Entry(StoredEntry { id, kind, data: body.slice(ID_LEN..) }), end))
}

/// The offset up to which `bytes` are the header and whole records of segment `number`.
pub(super) fn whole_len(bytes: &Bytes, number: u64) -> usize {
    let Ok(behind) = check_segment_header(bytes, number) else { return 0 };
    let mut at = SEGMENT_HEADER_LEN;
    while let Ok(offset) = u32::try_from(at)
        && let Ok((_, len)) = record(&bytes.slice(at..), behind.key(number), offset)
    {
        at += len;
    }
    at
}

/// True if a valid record header after offset `from` says that the byte at `from` had been synced. In that
/// case, bad bytes at `from` are real damage, and not the result of an unfinished write.
pub(super) fn durable_behind(bytes: &Bytes, key: u64, from: usize) -> bool {
    (from + 1..bytes.len().saturating_sub(HEADER_LEN - 1)).any(|at| {
        let offset = u32::try_from(at).unwrap_or(u32::MAX);
        u32_at(bytes, at) == MAGIC
            && header(&bytes[at..], key, offset).is_ok_and(|h| h.synced as usize > from)
    })
}
