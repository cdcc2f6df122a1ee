//! Reads a few pages (4 KiB each) of a large block, without the rest of their sectors.
//!
//! The header of a block's file has checksums only for whole sectors (64 KiB). To verify less than a sector,
//! this module uses the page table, which follows the data in the file and has a checksum for each page.
//! Holds: bytes are returned only if they match the page table, and the table matches the header's checksums.
//!
//! The table is optional: if it is missing or damaged, the caller (`files`) reads whole sectors instead.
//! That is why files with and without a table have the same format version.

use std::ops::Range;
use std::sync::OnceLock;

use bytes::Bytes;

use super::StoredBlock;
use super::checksums::{self, SECTOR_PAGES};
use super::format::{BlockHead, HEAD_LEN, page_table_len};
use crate::runtime::disk::DiskFile;
use crate::types::{PAGE_LEN, SECTOR_LEN};

/// A read of at most this many bytes fetches single pages instead of whole sectors. A longer read would save
/// too little to make up for the extra read of the page table.
const READ_LEN_MAX: u32 = SECTOR_LEN / 2;
/// Bytes of the page table for one sector.
const ROW_LEN: usize = 4 * SECTOR_PAGES;

/// True if the page table of the file cannot be read, or does not match the verified `head`. A file that
/// release 0.1 wrote has zeros or nothing in place of the table. That does not count as damage.
pub(super) fn is_table_damaged(file: &dyn DiskFile, head: &BlockHead) -> bool {
    let len = page_table_len(head.block.len as usize);
    let Ok(table) = file.read_uncached_at(HEAD_LEN as u64 + u64::from(head.block.len), len) else {
        return true;
    };
    table.iter().any(|byte| *byte != 0) && verified(&table, &head.sectors[..len / ROW_LEN]).is_none()
}

/// Decodes the page checksums in `rows`, a part of a page table with one row for each sector. Returns them
/// only if the checksums of each row combine to the checksum of that sector in `sectors`.
fn verified(rows: &[u8], sectors: &[u32]) -> Option<Vec<u32>> {
    let sums: Vec<u32> = rows.as_chunks().0.iter().copied().map(u32::from_le_bytes).collect();
    let add_up = checksums::of_sectors(&sums).eq(sectors.iter().copied());
    add_up.then_some(sums)
}

/// True if bytes `start..end` of a block are best read by pages.
pub(super) fn suits(block: &StoredBlock, start: u32, end: u32) -> bool {
    end - start <= READ_LEN_MAX && sectors_of(start, end).end * ROW_LEN <= page_table_len(block.len as usize)
}

fn sectors_of(start: u32, end: u32) -> Range<usize> {
    (start / SECTOR_LEN) as usize..end.div_ceil(SECTOR_LEN) as usize
}

/// The offset in the file, and the length, of the pages that cover bytes `start..end` of its block.
fn place_of(start: u32, end: u32) -> (usize, usize) {
    let from = start - start % PAGE_LEN;
    (HEAD_LEN + from as usize, (end.next_multiple_of(PAGE_LEN) - from) as usize)
}

/// The offset in the file, and the length, of the page table.
fn table_place(block: &StoredBlock) -> (usize, usize) {
    (HEAD_LEN + block.len as usize, page_table_len(block.len as usize))
}

/// The bytes of the page table that lie in the same pages of the file as the rows of `sectors`. The table of
/// a full block spans two pages, and the disk should read only the one that is needed.
fn table_part(block: &StoredBlock, sectors: &Range<usize>) -> Range<usize> {
    let (at, len) = table_place(block);
    let page = PAGE_LEN as usize;
    let from = at + sectors.start * ROW_LEN;
    let to = at + sectors.end * ROW_LEN;
    (from - from % page).saturating_sub(at)..len.min(to.next_multiple_of(page) - at)
}

fn read_place(file: &dyn DiskFile, (at, len): (usize, usize)) -> Option<Vec<u8>> {
    file.read_at(at as u64, len).ok().filter(|bytes| bytes.len() == len)
}

/// The open file of a large block, with its header and its page table.
///
/// After a `None` from any method, the caller reads whole sectors. That read finds and reports the fault.
#[derive(Debug)]
pub(super) struct PagedFile {
    file: Box<dyn DiskFile>,
    head: BlockHead,
    /// The [`table_part`] of the first read, with its offset. Each read verifies the rows that it uses.
    part: (usize, Vec<u8>),
    /// The whole table, once a read has needed other rows.
    table: OnceLock<Option<Vec<u8>>>,
}

impl PagedFile {
    /// Reads the header, and the part of the table for bytes `start..end`, which will be read first.
    pub(super) fn load(file: Box<dyn DiskFile>, block: &StoredBlock, start: u32, end: u32) -> Option<Self> {
        let part = table_part(block, &sectors_of(start, end));
        let rows = (table_place(block).0 + part.start, part.len());
        file.expect_random_reads();
        // The disk works on these two while it reads the header.
        for (at, len) in [rows, place_of(start, end)] {
            file.prefetch(at as u64, len);
        }
        let head = BlockHead::decode(&read_place(&*file, (0, HEAD_LEN))?, block).ok()?;
        let part = (part.start, read_place(&*file, rows)?);
        Some(Self { file, head, part, table: OnceLock::new() })
    }

    fn rows(&self, sectors: &Range<usize>) -> Option<&[u8]> {
        let (at, part) = &self.part;
        let from = sectors.start * ROW_LEN;
        let to = sectors.end * ROW_LEN;
        from.checked_sub(*at).and_then(|skip| part.get(skip..to - at)).or_else(|| {
            let table = self.table.get_or_init(|| read_place(&*self.file, table_place(&self.head.block)));
            table.as_ref()?.get(from..to)
        })
    }

    /// Bytes `start..end` of the block, usually with one call to the disk.
    pub(super) fn read(&self, start: u32, end: u32) -> Option<(BlockHead, Bytes)> {
        let sectors = sectors_of(start, end);
        let rows = self.rows(&sectors)?;
        let sums = verified(rows, &self.head.sectors[sectors])?;
        let wanted = &sums[(start % SECTOR_LEN / PAGE_LEN) as usize..];
        let pages = read_place(&*self.file, place_of(start, end))?;
        let are_good =
            pages.chunks(PAGE_LEN as usize).zip(wanted).all(|(page, sum)| checksums::of(page) == *sum);
        let skip = (start % PAGE_LEN) as usize;
        let len = (end - start) as usize;
        are_good.then(|| (self.head.clone(), Bytes::from(pages).slice(skip..skip + len)))
    }
}
