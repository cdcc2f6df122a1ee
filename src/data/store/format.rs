//! The bytes of a stored block and the name of its file.
//!
//! `directory` writes and reads these files. Holds: [`BlockHead::decode`] accepts only a complete header that
//! [`BlockHead::encode`] wrote. [`parse_name`] accepts only the exact names that [`block_name`] makes.
//!
//! ```text
//! DIR/pohmelfs-data            identity of the directory (see identity.rs)
//! DIR/pohmelfs-data.lock       held while a process uses the directory
//! DIR/blocks/00 .. ff          fan-out
//! DIR/blocks/XX/SESSION-INDEX-LEN-CHECKSUM        a block, four numbers in hexadecimal
//! DIR/blocks/XX/SESSION-INDEX-LEN-CHECKSUM.tmp    being written; removed when the store opens
//!
//! a block's file, numbers little-endian
//!      0   8  magic "PMFSBLK\n"
//!      8   4  version: the `Layout`, 1 or 2
//!     12   4  len: bytes of data, from 1 byte to 4 MiB
//!     16   8  session of the id
//!     24   8  index of the id
//!     32   4  checksum: crc32c of the data
//!     36   4  sector_count: len / 64 KiB, rounded up
//!     40 4*n  crc32c of each sector, at most 64
//!      .   .  zeros
//!    508   4  crc32c of bytes 0..508
//!
//! the data is in sectors of 64 KiB; the last one may be shorter
//! the page table has the crc32c of each 4 KiB of the full sectors (see pages.rs)
//! version 1                                  version 2, only from LARGE_LEN_MIN bytes of data on
//!    512 len  data                              512   .  the first 3,584 bytes of the page table, or zeros
//! from LARGE_LEN_MIN bytes of data on:         4096 len  data
//!      . 4*m  page table; it may be missing        .   .  the rest of the page table
//!      .   .  zeros up to a multiple of 4 KiB      .   .  zeros up to a multiple of 4 KiB
//! ```
//!
//! The first 512 bytes are the header of the file ([`BlockHead`]). The checksum at offset 508 covers the rest
//! of the header, including the zeros, so a change to any byte of the header is noticed. Zeros after the
//! header are never checked. Short blocks keep version 1, because those of small files are only a few KiB
//! long. With an extra page each, they would need a third more disk space.
//!
//! The name of a file holds all that the store's index needs. So a store opens without reading the files of
//! blocks.
//!
//! Blocks are spread over 256 folders: the *fan-out*. A block's folder is chosen by a hash of two numbers
//! from its id: `session` and `index / 1024`. So blocks that one writer uploads at the same time are in the
//! same folder and share its fsyncs. After 1024 blocks the writer's blocks go to another folder, so that one
//! large file does not fill a single folder.
//!
//! Having many folders also makes it faster to create files on ext4. ext4 looks for a free inode near the
//! folder of the new file, and spends time skipping each inode that was unlinked in the last seconds. With
//! 256 folders, new blocks seldom go to the place where a reclaim has just unlinked blocks.

use xxhash_rust::xxh3::xxh3_64;

use super::error::CopyFault;
use super::{StoredBlock, checksums};
use crate::runtime::HEAD_ROOM;
use crate::types::{BLOCK_LEN_MAX, BlockId, Checksum, PAGE_LEN, SECTOR_LEN, SessionId};

/// Name of the subdirectory of a data directory that holds the folders with the blocks.
pub(super) const BLOCKS: &str = "blocks";
/// The name of a file has this suffix while the file is being written.
pub(super) const TEMP_SUFFIX: &str = ".tmp";
/// The number of folders in [`BLOCKS`].
pub(super) const FANOUT_COUNT: usize = 1 << u8::BITS;
/// This many consecutive blocks of one session share a folder.
const FANOUT_RUN: u64 = 1024;

/// Length of the header of a block's file, in bytes.
pub(super) const HEAD_LEN: usize = HEAD_ROOM;
const CRC_AT: usize = HEAD_LEN - 4;
const TABLE_AT: usize = 40;
const MAGIC: [u8; 8] = *b"PMFSBLK\n";
const SECTOR_COUNT_MAX: usize = (BLOCK_LEN_MAX / SECTOR_LEN) as usize;
const _: () = assert!(BLOCK_LEN_MAX.is_multiple_of(SECTOR_LEN));
const _: () =
    assert!(TABLE_AT + 4 * SECTOR_COUNT_MAX <= CRC_AT, "the table of the longest block fits the head");

/// If a block has at least this length, its file has a page table (a checksum for each page), and ends with
/// zeros that fill the last page. The zeros are needed because direct I/O can only write whole pages. They
/// cost no disk space, because a partly filled page takes as much room as a full one.
const LARGE_LEN_MIN: usize = 256 << 10;

/// Where the data begins in a block's file (decision 0114).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layout {
    /// Right after the header. Each page of the data lies in two pages of the disk.
    Packed,
    /// In the second page.
    Aligned,
}

impl Layout {
    /// The layout of a new block of `len` bytes. In no other layout does the data begin later.
    pub(super) const fn newest(len: u32) -> Self {
        if (len as usize) < LARGE_LEN_MIN { Self::Packed } else { Self::Aligned }
    }

    /// The offset of the data in the file.
    pub(super) const fn data_at(self) -> usize {
        match self {
            Self::Packed => HEAD_LEN,
            Self::Aligned => PAGE_LEN as usize,
        }
    }

    const fn version(self) -> u32 {
        match self {
            Self::Packed => 1,
            Self::Aligned => 2,
        }
    }

    /// The offsets and lengths of the two parts of the page table: before the data, and after it.
    fn table_places(self, len: usize) -> [(usize, usize); 2] {
        let table_len = page_table_len(len);
        let front_len = table_len.min(self.data_at() - HEAD_LEN);
        [(HEAD_LEN, front_len), (self.data_at() + len, table_len - front_len)]
    }

    fn file_len(self, len: usize) -> usize {
        let [_, (rest_at, rest_len)] = self.table_places(len);
        if len < LARGE_LEN_MIN { rest_at } else { (rest_at + rest_len).next_multiple_of(PAGE_LEN as usize) }
    }
}

/// Length of the page table of a block of `len` bytes.
pub(super) fn page_table_len(len: usize) -> usize {
    if len < LARGE_LEN_MIN { 0 } else { len / SECTOR_LEN as usize * checksums::SECTOR_PAGES * 4 }
}

/// Length of the file of a block of `len` bytes. An aligned one may take a page more, unless it is full.
pub(super) fn file_len(len: usize) -> u64 {
    Layout::Packed.file_len(len) as u64
}

/// The number of sectors in a block of `len` bytes.
pub(super) const fn sector_count(len: u32) -> u32 {
    len.div_ceil(SECTOR_LEN)
}

/// The header of a block's file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BlockHead {
    /// The block that the file belongs to.
    pub block: StoredBlock,
    /// crc32c of each sector.
    pub sectors: Vec<u32>,
    pub layout: Layout,
    /// crc32c of each page, kept so that [`BlockHead::around`] need not compute the page table again. `None`
    /// if the header was read from a file.
    pages: Option<Vec<u32>>,
}

impl BlockHead {
    /// The header for `data`. `None` if `data` is empty, or too long for a block.
    pub(super) fn of(id: BlockId, data: &[u8]) -> Option<Self> {
        Self::of_parts(id, &[data])
    }

    /// As [`BlockHead::of`]. Also `None` if a part before the last ends within a sector.
    pub(super) fn of_parts(id: BlockId, parts: &[impl AsRef<[u8]>]) -> Option<Self> {
        let total: usize = parts.iter().map(|part| part.as_ref().len()).sum();
        let len = u32::try_from(total).ok().filter(|len| (1..=BLOCK_LEN_MAX).contains(len))?;
        let pages = checksums::of_pages(parts);
        let (_, rest) = checksums::split_sectors(parts.last()?.as_ref());
        if pages.len() * PAGE_LEN as usize + rest.len() != total {
            return None;
        }
        let rest = (!rest.is_empty()).then(|| checksums::of(rest));
        let sectors: Vec<u32> = checksums::of_sectors(&pages).chain(rest).collect();
        let checksum = checksums::of_whole(&sectors, total);
        Some(Self {
            block: StoredBlock { id, len, checksum },
            sectors,
            layout: Layout::Packed,
            pages: Some(pages),
        })
    }

    /// The offsets and lengths of the two parts of the page table: before the data, and after it.
    pub(super) fn table_places(&self) -> [(usize, usize); 2] {
        self.layout.table_places(self.block.len as usize)
    }

    /// The bytes of the file between the header and the data, and those after the data.
    pub(super) fn around(&self, data: &[impl AsRef<[u8]>]) -> [Vec<u8>; 2] {
        let pages = self.pages.clone().unwrap_or_else(|| checksums::of_pages(data));
        let [(_, front_len), (rest_at, _)] = self.table_places();
        let mut front: Vec<u8> = pages.into_iter().flat_map(u32::to_le_bytes).collect();
        let mut tail = front.split_off(front_len);
        front.resize(self.layout.data_at() - HEAD_LEN, 0);
        tail.resize(self.layout.file_len(self.block.len as usize) - rest_at, 0);
        [front, tail]
    }

    /// The bytes of the header.
    pub(super) fn encode(&self) -> [u8; HEAD_LEN] {
        let StoredBlock { id, len, checksum } = self.block;
        let count = sector_count(len);
        assert_eq!(self.sectors.len(), count as usize, "block {id}: as many checksums as sectors");
        let mut head = [0; HEAD_LEN];
        let mut put = |at: usize, bytes: &[u8]| head[at..at + bytes.len()].copy_from_slice(bytes);
        put(0, &MAGIC);
        put(8, &self.layout.version().to_le_bytes());
        put(12, &len.to_le_bytes());
        put(16, &id.session.0.to_le_bytes());
        put(24, &id.index.to_le_bytes());
        put(32, &checksum.0.to_le_bytes());
        put(36, &count.to_le_bytes());
        for (index, sector) in self.sectors.iter().enumerate() {
            put(TABLE_AT + 4 * index, &sector.to_le_bytes());
        }
        let crc = crc32c::crc32c(&head[..CRC_AT]);
        head[CRC_AT..].copy_from_slice(&crc.to_le_bytes());
        head
    }

    /// Decodes the header at the start of a file, if it is whole and belongs to `block`.
    pub(super) fn decode(bytes: &[u8], block: &StoredBlock) -> Result<Self, CopyFault> {
        let Some(head) = bytes.first_chunk::<HEAD_LEN>() else { return Err(CopyFault::Short) };
        let u32_at = |at: usize| u32::from_le_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
        let u64_at = |at: usize| u64::from(u32_at(at)) | u64::from(u32_at(at + 4)) << 32;
        let found = StoredBlock {
            id: BlockId { session: SessionId(u64_at(16)), index: u64_at(24) },
            len: u32_at(12),
            checksum: Checksum(u32_at(32)),
        };
        let count = sector_count(block.len);
        let whole = crc32c::crc32c(&head[..CRC_AT]) == u32_at(CRC_AT);
        if !whole || head[..8] != MAGIC || found != *block || u32_at(36) != count {
            return Err(CopyFault::Head);
        }
        let layouts = [Layout::Packed, Layout::newest(block.len)];
        let layout =
            layouts.into_iter().find(|layout| layout.version() == u32_at(8)).ok_or(CopyFault::Head)?;
        let sectors = (0..count as usize).map(|index| u32_at(TABLE_AT + 4 * index)).collect();
        Ok(Self { block: found, sectors, layout, pages: None })
    }
}

/// Returns the number of the folder that holds this block: 0 to 255.
pub(super) fn fanout(id: BlockId) -> usize {
    let mut key = [0; 16];
    key[..8].copy_from_slice(&id.session.0.to_le_bytes());
    key[8..].copy_from_slice(&(id.index / FANOUT_RUN).to_le_bytes());
    usize::from(xxh3_64(&key).to_le_bytes()[0])
}

/// Name of the folder with this number.
pub(super) fn fanout_name(fanout: usize) -> String {
    format!("{fanout:02x}")
}

/// The name of a block's file.
pub(super) fn block_name(block: &StoredBlock) -> String {
    let StoredBlock { id, len, checksum } = block;
    format!("{:016x}-{:016x}-{len:06x}-{checksum}", id.session.0, id.index)
}

/// The block whose file has this name. `None` if `name` is not a valid name for a block's file.
pub(super) fn parse_name(name: &str) -> Option<StoredBlock> {
    let mut parts = name.split('-');
    let mut number = || u64::from_str_radix(parts.next()?, 16).ok();
    let block = StoredBlock {
        id: BlockId { session: SessionId(number()?), index: number()? },
        len: u32::try_from(number()?).ok().filter(|len| (1..=BLOCK_LEN_MAX).contains(len))?,
        checksum: Checksum(u32::try_from(number()?).ok()?),
    };
    // The parsing above also accepts a `+` sign, capital letters and a fifth part. Refuse such names: only
    // the spelling of `block_name` counts.
    (block_name(&block) == name).then_some(block)
}

/// Makes a header from any bytes, for a fuzzer. Cuts or pads the bytes to [`HEAD_LEN`], and sets the magic,
/// the version and the checksum, because a fuzzer cannot guess these fields. Returns the header, and the
/// block that the header names.
#[cfg(feature = "fuzz")]
pub(super) fn reseal(bytes: &[u8]) -> ([u8; HEAD_LEN], StoredBlock) {
    let mut head = [0; HEAD_LEN];
    let len = bytes.len().min(HEAD_LEN);
    head[..len].copy_from_slice(&bytes[..len]);
    head[..8].copy_from_slice(&MAGIC);
    let layout = if head[8].is_multiple_of(2) { Layout::Aligned } else { Layout::Packed };
    head[8..12].copy_from_slice(&layout.version().to_le_bytes());
    let crc = crc32c::crc32c(&head[..CRC_AT]);
    head[CRC_AT..].copy_from_slice(&crc.to_le_bytes());
    let u32_at = |at: usize| u32::from_le_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
    let u64_at = |at: usize| u64::from(u32_at(at)) | u64::from(u32_at(at + 4)) << 32;
    let block = StoredBlock {
        id: BlockId { session: SessionId(u64_at(16)), index: u64_at(24) },
        // Clamp the length, so that the fuzzer calls `BlockHead::decode` only with a valid one, as the store
        // does. The store's lengths come from file names, which `parse_name` has checked.
        len: u32_at(12).clamp(1, BLOCK_LEN_MAX),
        checksum: Checksum(u32_at(32)),
    };
    (head, block)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(data: &[u8]) -> BlockHead {
        let id = BlockId { session: SessionId(0xfeed_0000_0000_0001), index: 7 };
        BlockHead { pages: None, ..BlockHead::of(id, data).unwrap() }
    }

    #[test]
    fn a_header_has_the_checksum_of_the_whole_block() {
        for len in [1_usize, 2, 65_535, 65_536, 65_537, 200_000, BLOCK_LEN_MAX as usize] {
            let data: Vec<u8> = (0..len).map(|i| (i * 7 + i / 256).to_le_bytes()[0]).collect();
            let head = block(&data);
            assert_eq!(head.block.checksum, Checksum::of(&data), "len={len}");
            assert_eq!(head.sectors, data.chunks(65_536).map(crc32c::crc32c).collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_header_is_read_as_written_and_any_changed_bit_is_noticed() {
        let head = block(&[3; 70_000]);
        let bytes = head.encode();
        assert_eq!(BlockHead::decode(&bytes, &head.block), Ok(head.clone()));
        for at in 0..HEAD_LEN {
            let mut damaged = bytes;
            damaged[at] ^= 1 << (at % 8);
            assert_eq!(BlockHead::decode(&damaged, &head.block), Err(CopyFault::Head), "byte {at}");
        }
        assert_eq!(BlockHead::decode(&bytes[..511], &head.block), Err(CopyFault::Short));
        let other = StoredBlock { id: BlockId { index: 8, ..head.block.id }, ..head.block };
        assert_eq!(BlockHead::decode(&bytes, &other), Err(CopyFault::Head));
    }

    #[test]
    fn a_short_block_has_no_aligned_layout() {
        let head = BlockHead { layout: Layout::Aligned, ..block(&[3; 70_000]) };
        assert_eq!(BlockHead::decode(&head.encode(), &head.block), Err(CopyFault::Head));
    }

    #[test]
    fn a_file_name_identifies_its_block() {
        let block = block(&[3; 70_000]).block;
        let name = block_name(&block);
        assert_eq!(name.len(), 16 + 1 + 16 + 1 + 6 + 1 + 8);
        assert_eq!(parse_name(&name), Some(block));
        for bad in
            ["", "lost+found", &name.to_uppercase(), &format!("{name}.tmp"), &format!("{name}-0"), &name[1..]]
        {
            assert_eq!(parse_name(bad), None, "{bad}");
        }
        assert_eq!(parse_name(&name.replace("-011170-", "-400001-")), None, "longer than a block can be");
        assert_eq!(parse_name(&name.replace("-011170-", "-000000-")), None, "empty");
    }

    #[test]
    fn consecutive_blocks_share_a_folder_and_sessions_spread_over_folders() {
        let at = |session, index| fanout(BlockId { session: SessionId(session), index });
        assert_eq!(at(5, 0), at(5, 1023));
        let used: std::collections::BTreeSet<usize> = (0..2000).map(|session| at(session, 0)).collect();
        assert!(used.len() > 240, "{} of 256 folders used", used.len());
    }

    #[test]
    fn golden_blocks() {
        let mut samples = Vec::new();
        for (name, len) in [("one sector", 5), ("two sectors", 70_000)] {
            let head = block(&vec![3; len]);
            let bytes = head.encode();
            assert_eq!(BlockHead::decode(&bytes, &head.block), Ok(head.clone()));
            samples.push((format!("head of a block of {name}"), bytes.to_vec()));
            let name_of = block_name(&head.block);
            assert_eq!(parse_name(&name_of), Some(head.block));
            let path = format!("{BLOCKS}/{}/{name_of}", fanout_name(fanout(head.block.id)));
            samples.push((format!("path of a block of {name}"), path.into_bytes()));
        }
        let data: Vec<u8> = (0..=250).cycle().take(265_400).collect();
        let [_, tail] = block(&data).around(&[&data]);
        samples.push(("page table and zeros of a large block".to_owned(), tail));
        let data: Vec<u8> = (0..=250).cycle().take(BLOCK_LEN_MAX as usize - 100).collect();
        let head = BlockHead { layout: Layout::Aligned, ..block(&data) };
        assert_eq!(BlockHead::decode(&head.encode(), &head.block), Ok(head.clone()));
        let [front, tail] = head.around(&[&data]);
        samples
            .push(("first page of an aligned block".to_owned(), [&head.encode()[..], &front[..]].concat()));
        samples.push(("rest of the page table of an aligned block".to_owned(), tail));
        crate::golden::check("block", samples);
    }

    #[test]
    fn parts_of_whole_sectors_have_the_header_of_their_block() {
        let id = BlockId { session: SessionId(42), index: 7 };
        let data = Vec::from_iter((0..600_000_u32).map(|i| (i * 7 + i / 251).to_le_bytes()[0]));
        let in_parts = |len| BlockHead::of_parts(id, &Vec::from_iter(data.chunks(len)));
        assert_eq!(in_parts(256 << 10).unwrap(), BlockHead::of(id, &data).unwrap());
        assert_eq!(in_parts(100_000), None);
    }
}
