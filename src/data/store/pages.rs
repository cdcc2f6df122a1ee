//! Reads a few pages (4 KiB each) of a large block, without the rest of their sectors.
//!
//! The header of a block's file has checksums only for whole sectors (64 KiB). To verify less than a sector,
//! this module uses the page table, which has a checksum for each page.
//! Holds: bytes are returned only if they match the page table, and the table matches the header's checksums.
//!
//! The table is optional: if it is missing or damaged, the caller (`files`) reads whole sectors instead.

use std::ops::Range;
use std::sync::OnceLock;

use bytes::Bytes;

use super::StoredBlock;
use super::checksums::{self, SECTOR_PAGES};
use super::format::{BlockHead, Layout, page_table_len};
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
    let mut table = Vec::new();
    for (at, len) in head.table_places().into_iter().filter(|(_, len)| *len > 0) {
        let Ok(part) = file.read_uncached_at(at as u64, len) else { return true };
        table.extend(part);
    }
    let is_absent = head.layout == Layout::Packed && table.iter().all(|byte| *byte == 0);
    let row_count = page_table_len(head.block.len as usize) / ROW_LEN;
    !is_absent && verified(&table, &head.sectors[..row_count]).is_none()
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
fn place_of(layout: Layout, start: u32, end: u32) -> (usize, usize) {
    let from = start - start % PAGE_LEN;
    (layout.data_at() + from as usize, (end.next_multiple_of(PAGE_LEN) - from) as usize)
}

fn prefetch_place(file: &dyn DiskFile, (at, len): (usize, usize)) {
    file.prefetch(at as u64, len);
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
    /// The first page of the file. Each read verifies the rows of the table that it uses.
    first_page: Vec<u8>,
    /// The part of the table that follows the data, once a read has needed it.
    rest: OnceLock<Option<Vec<u8>>>,
}

impl PagedFile {
    /// Reads the first page of the file. Meanwhile the disk fetches bytes `start..end`, which are read next.
    pub(super) fn load(file: Box<dyn DiskFile>, block: &StoredBlock, start: u32, end: u32) -> Option<Self> {
        file.expect_random_reads();
        // A packed file needs these pages too, and the one before them.
        prefetch_place(&*file, place_of(Layout::Aligned, start, end));
        let first_page = read_place(&*file, (0, PAGE_LEN as usize))?;
        let head = BlockHead::decode(&first_page, block).ok()?;
        if head.layout == Layout::Packed {
            prefetch_place(&*file, place_of(Layout::Packed, start, end));
        }
        Some(Self { file, head, first_page, rest: OnceLock::new() })
    }

    /// The bytes of the page table for one sector.
    fn row(&self, sector: usize) -> Option<&[u8]> {
        let [(front_at, front_len), rest_place] = self.head.table_places();
        let from = sector * ROW_LEN;
        if from < front_len {
            return self.first_page.get(front_at + from..)?.get(..ROW_LEN);
        }
        let rest = self.rest.get_or_init(|| read_place(&*self.file, rest_place));
        rest.as_ref()?.get(from - front_len..)?.get(..ROW_LEN)
    }

    /// Bytes `start..end` of the block, usually with one call to the disk.
    pub(super) fn read(&self, start: u32, end: u32) -> Option<(BlockHead, Bytes)> {
        let sectors = sectors_of(start, end);
        let mut rows = Vec::new();
        for sector in sectors.clone() {
            rows.extend_from_slice(self.row(sector)?);
        }
        let sums = verified(&rows, &self.head.sectors[sectors])?;
        let wanted = &sums[(start % SECTOR_LEN / PAGE_LEN) as usize..];
        let pages = read_place(&*self.file, place_of(self.head.layout, start, end))?;
        let are_good =
            pages.chunks(PAGE_LEN as usize).zip(wanted).all(|(page, sum)| checksums::of(page) == *sum);
        let skip = (start % PAGE_LEN) as usize;
        let len = (end - start) as usize;
        are_good.then(|| (self.head.clone(), Bytes::from(pages).slice(skip..skip + len)))
    }
}
