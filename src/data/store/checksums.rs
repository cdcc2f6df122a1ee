//! The checksums of a block at three sizes: pages (4 KiB), sectors (64 KiB) and the whole.
//!
//! The checksum of a sector can be computed from the checksums of its pages, and the checksum of the block
//! from the checksums of its sectors. So a put reads its bytes only once, and a read can verify the page
//! checksums against the sector checksum.

use std::sync::LazyLock;

use crate::types::{Checksum, PAGE_LEN, SECTOR_LEN};

/// Pages in a full sector.
pub(super) const SECTOR_PAGES: usize = (SECTOR_LEN / PAGE_LEN) as usize;

static BY_PAGE: LazyLock<Shift> = LazyLock::new(|| Shift::new(PAGE_LEN));
static BY_SECTOR: LazyLock<Shift> = LazyLock::new(|| Shift::new(SECTOR_LEN));

pub(super) fn of(bytes: &[u8]) -> u32 {
    Checksum::of(bytes).0
}

/// Splits `bytes` into its full sectors and the rest.
pub(super) fn split_sectors(bytes: &[u8]) -> (&[[u8; SECTOR_LEN as usize]], &[u8]) {
    bytes.as_chunks()
}

/// The checksum of each page in the full sectors of `parts`.
pub(super) fn of_pages(parts: &[impl AsRef<[u8]>]) -> Vec<u32> {
    let sectors = parts.iter().flat_map(|part| split_sectors(part.as_ref()).0);
    sectors.flat_map(|sector| sector.chunks(PAGE_LEN as usize)).map(of).collect()
}

/// Computes the checksum of each full sector from the page checksums in `pages`.
pub(super) fn of_sectors(pages: &[u32]) -> impl Iterator<Item = u32> {
    let (sectors, _) = pages.as_chunks::<SECTOR_PAGES>();
    sectors.iter().map(|pages| BY_PAGE.join(pages))
}

/// Computes the checksum of a block of `len` bytes from the sector checksums in `sectors`.
pub(super) fn of_whole(sectors: &[u32], len: usize) -> Checksum {
    let (full, last) = sectors.split_at(len / SECTOR_LEN as usize);
    let append = |sum, &sector| shift(sum, len % SECTOR_LEN as usize) ^ sector;
    Checksum(last.iter().fold(BY_SECTOR.join(full), append))
}

/// The checksum of a part A followed by a part B is `shift(crc(A), len(B)) ^ crc(B)`. B is at most a sector.
/// `crc32c_combine` does the same, but takes as long as the checksums of twenty sectors.
fn shift(checksum: u32, len: usize) -> u32 {
    static ZEROS: [u8; SECTOR_LEN as usize] = [0; _];
    !crc32c::crc32c_append(!checksum, &ZEROS[..len])
}

/// [`shift`] for one length, precomputed for each value of each of the four bytes of a checksum. The function
/// is linear, so its result is the XOR of four lookups.
struct Shift([[u32; 256]; 4]);

impl Shift {
    fn new(len: u32) -> Self {
        let bits: [u32; 32] = std::array::from_fn(|bit| shift(1 << bit, len as usize));
        let entry = |at: usize, byte: usize| {
            (0..8).filter(|bit| byte >> bit & 1 == 1).fold(0, |sum, bit| sum ^ bits[at * 8 + bit])
        };
        Self(std::array::from_fn(|at| std::array::from_fn(|byte| entry(at, byte))))
    }

    /// Joins the checksums of consecutive `parts` into one. Each part has the length that this table was made
    /// for.
    fn join(&self, parts: &[u32]) -> u32 {
        parts.iter().fold(0, |sum, part| self.apply(sum) ^ part)
    }

    fn apply(&self, checksum: u32) -> u32 {
        self.0.iter().zip(checksum.to_le_bytes()).fold(0, |sum, (table, byte)| sum ^ table[usize::from(byte)])
    }
}
