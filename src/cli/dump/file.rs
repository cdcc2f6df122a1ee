//! The file format of a dump: its reader and its writer.
//!
//! `cli/dump` writes; `cli/restore` and `pohmelfs dump --verify` read. Holds: a reader returns only records
//! from blocks with a correct checksum, in ascending order of their keys, and succeeds only if their number
//! and state hash match the header. So a flipped, missing, repeated or added byte is always an error and
//! never a different state.
//!
//! ```text
//! header   "PHMLDUMP" | version u32, 1 | len u32 | Header (bincode) | crc32c of all bytes so far
//! block*   len u32 (> 0) | number u32, from 0 | records_len u32 | crc32c | lz4 block, len bytes
//!          (the crc32c covers the three numbers and the lz4 block)
//! trailer  0 u32 | blocks u32 | records u64 | state hash u128 | crc32c of the trailer so far
//! ```
//!
//! All numbers are little-endian. A decompressed block is `records_len` bytes of packed records
//! (`types/dump.rs`).

use std::fmt;
use std::io::{self, Read, Write};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::{DUMP_BLOCK_LEN_MAX, DumpStamp, Tally, codec, unpack_records};

const MAGIC: &[u8; 8] = b"PHMLDUMP";
/// How the files of `pohmelfs backup` and `pohmelfs send` begin.
const STREAM_MAGIC: &[u8; 8] = b"POHMSEND";
const VERSION: u32 = 1;
/// Longest header in bytes: a stamp and the version of the program.
const HEADER_LEN_MAX: usize = 64 << 10;
/// Number of bytes in a block's head that follow the field `len`.
const HEAD_REST: usize = 12;
/// Number of bytes in the trailer after its first field, which is always 0.
const TRAILER_REST: usize = 32;

/// The header of a dump.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DumpHeader {
    /// Which state the dump holds.
    pub(crate) stamp: DumpStamp,
    /// Version of the program that wrote the dump, for people.
    pub(crate) program: String,
}

/// Why a dump is not usable.
#[derive(Debug)]
pub(crate) enum DumpFault {
    /// The file could not be read; another try may succeed.
    Io(io::Error),
    /// The bytes are not those that were written.
    Damaged(String),
    /// This program does not know the format's version.
    Version(u32),
    /// The file is a backup of files.
    Stream,
}

impl From<io::Error> for DumpFault {
    fn from(e: io::Error) -> Self {
        match e.kind() {
            io::ErrorKind::UnexpectedEof => Self::Damaged("the file ends too early".into()),
            _ => Self::Io(e),
        }
    }
}

impl fmt::Display for DumpFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io(e) => e.fmt(f),
            Self::Stream => f.write_str("this is a stream of files, not a dump: use `pohmelfs receive`"),
            Self::Damaged(what) => {
                write!(
                    f,
                    "the dump is damaged: {what}; copy the file again from where it was kept, or use an older dump"
                )
            }
            Self::Version(version) => write!(
                f,
                "the dump has format version {version}, and this program reads version {VERSION}: use the program that wrote the dump, or a later one"
            ),
        }
    }
}

/// Writes a dump.
pub(crate) struct DumpWriter<W> {
    out: W,
    stamp: DumpStamp,
    tally: Tally,
    blocks: u32,
    last_key: Bytes,
    /// Bytes written.
    pub(crate) len: u64,
}

impl<W: Write> DumpWriter<W> {
    /// Begins a dump.
    pub(crate) fn new(out: W, header: &DumpHeader) -> io::Result<Self> {
        let body = codec::encode(header).map_err(io::Error::other)?;
        let mut bytes = Vec::with_capacity(body.len() + 20);
        bytes.extend_from_slice(MAGIC);
        bytes.extend_from_slice(&VERSION.to_le_bytes());
        bytes.extend_from_slice(&u32::try_from(body.len()).map_err(io::Error::other)?.to_le_bytes());
        bytes.extend_from_slice(&body);
        bytes.extend_from_slice(&crc32c::crc32c(&bytes).to_le_bytes());
        let tally = Tally::default();
        let mut writer = Self { out, stamp: header.stamp, tally, blocks: 0, last_key: Bytes::new(), len: 0 };
        writer.put(&bytes)?;
        Ok(writer)
    }

    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.len += bytes.len() as u64;
        self.out.write_all(bytes)
    }

    /// Writes a block of packed records, whose keys follow those of earlier blocks. Returns the records.
    pub(crate) fn block(&mut self, packed: &Bytes) -> io::Result<Vec<(Bytes, Bytes)>> {
        let wrong = || io::Error::other("the server sent records out of order");
        let records = if packed.len() <= DUMP_BLOCK_LEN_MAX { unpack_records(packed) } else { None };
        let records = records.ok_or_else(wrong)?;
        for (key, value) in &records {
            if *key <= self.last_key {
                return Err(wrong());
            }
            self.last_key = key.clone();
            self.tally.add(key, value);
        }
        let compressed = lz4_flex::block::compress(packed);
        let mut head = Vec::with_capacity(16);
        for number in [compressed.len(), self.blocks as usize, packed.len()] {
            head.extend_from_slice(&u32::try_from(number).map_err(io::Error::other)?.to_le_bytes());
        }
        let crc = crc32c::crc32c_append(crc32c::crc32c(&head), &compressed);
        head.extend_from_slice(&crc.to_le_bytes());
        self.put(&head)?;
        self.put(&compressed)?;
        self.blocks += 1;
        Ok(records)
    }

    /// Writes the trailer. Fails if the written records do not match the count and the state hash in the
    /// header's stamp. Does not fsync.
    pub(crate) fn finish(mut self) -> io::Result<(W, u64)> {
        if self.tally != self.stamp.tally {
            return Err(io::Error::other(format!(
                "the {} records received do not match the {} records of the server's state",
                self.tally.records, self.stamp.tally.records
            )));
        }
        self.put(&self.tally.trailer(self.blocks))?;
        self.out.flush()?;
        Ok((self.out, self.len))
    }
}

/// A block of a dump.
#[derive(Debug)]
pub(crate) struct DumpFileBlock {
    /// The number of the block, from 0.
    pub(crate) number: u32,
    /// The records, packed as on the wire.
    pub(crate) packed: Bytes,
    /// The same records, unpacked.
    pub(crate) records: Vec<(Bytes, Bytes)>,
}

/// Reads a dump from the start.
pub(crate) struct DumpReader<R> {
    input: R,
    /// The header that was read.
    pub(crate) header: DumpHeader,
    tally: Tally,
    blocks: u32,
    last_key: Bytes,
}

impl<R: Read> DumpReader<R> {
    /// Reads the header.
    pub(crate) fn new(mut input: R) -> Result<Self, DumpFault> {
        let no_dump =
            || DumpFault::Damaged("it does not begin like a dump (`pohmelfs dump FILE` makes one)".into());
        let mut head = [0; 16];
        match input.read_exact(&mut head) {
            Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => return Err(no_dump()),
            other => other?,
        }
        if !head.starts_with(MAGIC) {
            return Err(if head.starts_with(STREAM_MAGIC) { DumpFault::Stream } else { no_dump() });
        }
        // Magic, version and length keep their places in every future version.
        let version = u32_at(&head, 8);
        let len = u32_at(&head, 12) as usize;
        if len > HEADER_LEN_MAX {
            return Err(DumpFault::Damaged("its header is too long".into()));
        }
        let body = read(&mut input, len)?;
        if u32_at(&read(&mut input, 4)?, 0) != crc32c::crc32c_append(crc32c::crc32c(&head), &body) {
            return Err(DumpFault::Damaged("wrong checksum of the header".into()));
        }
        if version != VERSION {
            return Err(DumpFault::Version(version));
        }
        let header = codec::decode(&body).map_err(|e| DumpFault::Damaged(e.to_string()))?;
        Ok(Self { input, header, tally: Tally::default(), blocks: 0, last_key: Bytes::new() })
    }

    /// The next block, or `None` when the dump is complete and its sums are correct.
    pub(crate) fn block(&mut self) -> Result<Option<DumpFileBlock>, DumpFault> {
        let number = self.blocks;
        let damaged = |what: &str| DumpFault::Damaged(format!("block {number} {what}"));
        let len_bytes = read(&mut self.input, 4)?;
        let len = u32_at(&len_bytes, 0) as usize;
        if len == 0 {
            return self.trailer(&len_bytes).map(|()| None);
        }
        let head = read(&mut self.input, HEAD_REST)?;
        let found = u32_at(&head, 0);
        let records_len = u32_at(&head, 4) as usize;
        let longest = lz4_flex::block::get_maximum_output_size(DUMP_BLOCK_LEN_MAX);
        if found != number || len > longest || records_len > DUMP_BLOCK_LEN_MAX {
            return Err(damaged("has an invalid header"));
        }
        let compressed = read(&mut self.input, len)?;
        let crc = crc32c::crc32c_append(crc32c::crc32c(&len_bytes), &head[..8]);
        if u32_at(&head, 8) != crc32c::crc32c_append(crc, &compressed) {
            return Err(damaged("has a wrong checksum"));
        }
        let packed = lz4_flex::block::decompress(&compressed, records_len)
            .ok()
            .filter(|packed| packed.len() == records_len)
            .ok_or_else(|| damaged("cannot be decompressed"))?;
        let packed = Bytes::from(packed);
        let records = unpack_records(&packed).ok_or_else(|| damaged("has malformed records"))?;
        for (key, value) in &records {
            if *key <= self.last_key {
                return Err(damaged("has records out of order"));
            }
            self.tally.add(key, value);
            self.last_key = key.clone();
        }
        self.blocks += 1;
        Ok(Some(DumpFileBlock { number, packed, records }))
    }

    fn trailer(&mut self, zero: &[u8]) -> Result<(), DumpFault> {
        let rest = read(&mut self.input, TRAILER_REST)?;
        if u32_at(&rest, 28) != crc32c::crc32c_append(crc32c::crc32c(zero), &rest[..28]) {
            return Err(DumpFault::Damaged("wrong checksum of the trailer".into()));
        }
        if rest != self.tally.trailer(self.blocks)[4..] || self.tally != self.header.stamp.tally {
            return Err(DumpFault::Damaged("its records do not match its checksum".into()));
        }
        if self.input.read(&mut [0])? != 0 {
            return Err(DumpFault::Damaged("bytes follow its end".into()));
        }
        Ok(())
    }
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let mut four = [0; 4];
    four.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(four)
}

/// Reads exactly `len` bytes. The caller bounds `len`.
fn read(input: &mut impl Read, len: usize) -> Result<Vec<u8>, DumpFault> {
    let mut bytes = vec![0; len];
    input.read_exact(&mut bytes)?;
    Ok(bytes)
}

/// Parses the input as a dump twice: first unchanged, then with all checksums corrected. The second pass is
/// needed because a fuzzer cannot guess checksums.
#[cfg(feature = "fuzz")]
pub(crate) fn fuzz(input: &[u8]) {
    for bytes in [input.to_vec(), reseal(input)] {
        let Ok(mut reader) = DumpReader::new(&bytes[..]) else { continue };
        while let Ok(Some(block)) = reader.block() {
            for (key, value) in &block.records {
                drop(crate::namespace::dump_record(key, value));
            }
        }
    }
}

#[cfg(any(test, feature = "fuzz"))]
fn reseal(bytes: &[u8]) -> Vec<u8> {
    let mut out = bytes.to_vec();
    let mut at = 16_usize;
    if let Some(len) = out.get(12..16).map(|four| u32_at(four, 0) as usize)
        && let Some(end) = at.checked_add(len).filter(|end| end.saturating_add(4) <= out.len())
    {
        let crc = crc32c::crc32c(&out[..end]).to_le_bytes();
        out[end..end + 4].copy_from_slice(&crc);
        at = end + 4;
    }
    while at + 16 <= out.len() {
        let len = u32_at(&out, at) as usize;
        if len == 0 {
            if at + 4 + TRAILER_REST <= out.len() {
                let crc = crc32c::crc32c(&out[at..at + 32]).to_le_bytes();
                out[at + 32..at + 36].copy_from_slice(&crc);
            }
            break;
        }
        let Some(end) = (at + 16).checked_add(len).filter(|end| *end <= out.len()) else { break };
        let crc = crc32c::crc32c_append(crc32c::crc32c(&out[at..at + 12]), &out[at + 16..end]).to_le_bytes();
        out[at + 12..at + 16].copy_from_slice(&crc);
        at = end;
    }
    out
}

/// Valid inputs of [`fuzz`].
#[cfg(any(test, feature = "fuzz"))]
pub(crate) fn fuzz_seeds() -> Vec<Vec<u8>> {
    let blocks: [&[(&[u8], &[u8])]; 2] = [&[(b"a", b"one"), (b"b", b"")], &[(b"bc", b"three")]];
    (0..=blocks.len()).filter_map(|count| sample(&blocks[..count]).ok()).collect()
}

/// A small dump.
#[cfg(any(test, feature = "fuzz"))]
fn sample(blocks: &[&[(&[u8], &[u8])]]) -> io::Result<Vec<u8>> {
    let mut stamp = DumpStamp::default();
    for (key, value) in blocks.iter().copied().flatten() {
        stamp.tally.add(key, value);
    }
    let mut writer = DumpWriter::new(Vec::new(), &DumpHeader { stamp, program: "0.1.0".into() })?;
    for block in blocks {
        let mut packed = bytes::BytesMut::new();
        block.iter().for_each(|(key, value)| crate::types::pack_record(&mut packed, key, value));
        writer.block(&packed.freeze())?;
    }
    writer.finish().map(|(bytes, _)| bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_all(bytes: &[u8]) -> Result<Vec<(Bytes, Bytes)>, DumpFault> {
        let mut reader = DumpReader::new(bytes)?;
        let mut all = Vec::new();
        while let Some(block) = reader.block()? {
            all.extend(block.records);
        }
        Ok(all)
    }

    fn whole() -> Vec<u8> {
        let long = vec![7; 3000];
        sample(&[&[(b"a", b"one"), (b"b", &long)], &[(b"bc", b"three")], &[(b"c", b""), (b"d", b"x")]])
            .unwrap()
    }

    #[test]
    fn a_dump_is_read_as_it_was_written() {
        let bytes = whole();
        let keys: Vec<Bytes> = read_all(&bytes).unwrap().into_iter().map(|(key, _)| key).collect();
        assert_eq!(keys, ["a", "b", "bc", "c", "d"]);
        assert!(bytes.len() < 1000, "it is compressed: {} bytes", bytes.len());
        for seed in fuzz_seeds() {
            read_all(&seed).unwrap();
            assert_eq!(reseal(&seed), seed, "what is whole stays as it is");
        }
    }

    /// The file format never changes, because dumps are kept for years. This test compares a new dump with
    /// recorded bytes. A newer compressor may change the compressed blocks, but nothing else may differ. Even
    /// then, the recorded dump must stay readable.
    #[test]
    fn the_bytes_of_a_dump_never_change() {
        crate::golden::check("dump_file", vec![("a dump of five records".into(), whole())]);
    }

    #[test]
    fn a_dump_cut_at_any_length_is_refused() {
        let bytes = whole();
        for len in 0..bytes.len() {
            let told = read_all(&bytes[..len]).unwrap_err().to_string();
            assert!(told.contains("damaged") && told.contains("copy the file again"), "{len} bytes: {told}");
        }
        let longer = [&bytes[..], b"\0"].concat();
        assert!(read_all(&longer).unwrap_err().to_string().contains("bytes follow its end"));
    }

    #[test]
    fn any_flipped_bit_is_noticed() {
        let bytes = whole();
        for at in 0..bytes.len() {
            for bit in 0..8 {
                let mut flipped = bytes.clone();
                flipped[at] ^= 1 << bit;
                std::assert_matches!(read_all(&flipped), Err(DumpFault::Damaged(_)), "byte {at}, bit {bit}");
            }
        }
    }

    #[test]
    fn missing_repeated_and_foreign_blocks_are_noticed() {
        let bytes = whole();
        let other = sample(&[&[(b"a", b"two")]]).unwrap();
        let block = |bytes: &[u8], from: usize| from + 16 + u32_at(bytes, from) as usize;
        let first = 16 + u32_at(&bytes, 12) as usize + 4;
        let second = block(&bytes, first);
        let third = block(&bytes, block(&bytes, first));
        let without = [&bytes[..second], &bytes[third..]].concat();
        let twice = [&bytes[..third], &bytes[second..]].concat();
        let swapped = [&bytes[..first], &other[first..block(&other, first)], &bytes[second..]].concat();
        for wrong in [without, twice, swapped] {
            std::assert_matches!(read_all(&wrong), Err(DumpFault::Damaged(_)));
        }
    }

    #[test]
    fn the_error_names_an_unknown_version() {
        let mut bytes = whole();
        bytes[8] = 9;
        let told = read_all(&reseal(&bytes)).unwrap_err().to_string();
        assert!(told.contains("version 9") && told.contains("a later one"), "{told}");
        let told = read_all(b"a letter to a friend, of more than 16 bytes").unwrap_err().to_string();
        assert!(told.contains("does not begin like a dump"), "{told}");
    }

    #[test]
    fn a_dump_with_a_wrong_sum_is_not_finished() {
        let stamp = DumpStamp::default();
        let header = DumpHeader { stamp, program: String::new() };
        let mut writer = DumpWriter::new(Vec::new(), &header).unwrap();
        let mut packed = bytes::BytesMut::new();
        crate::types::pack_record(&mut packed, b"k", b"v");
        let packed = packed.freeze();
        writer.block(&packed).unwrap();
        assert!(writer.block(&packed).is_err(), "out of order");
        assert!(writer.finish().is_err());
    }
}
