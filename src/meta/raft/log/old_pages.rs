//! Tells the old pages of a reused file from those that its segment has written.
//!
//! Old bytes after the last record would look like damage, and damage would look like old bytes. So a reused
//! segment begins with the checksums of the pages that its file had before, and each write ends with a whole
//! page. A page that still has its old checksum was never written, and readers see zeros in its place.
//!
//! Holds: a reused segment reads like one that was preallocated with zeros, so the same rules tell an
//! unfinished write from damage; no whole record is hidden. Not here: those rules (`scan`).

use std::io;

use bytes::Bytes;

use super::record::{self, LogRecord, PAGE_LEN, SEGMENT_HEADER_LEN};
use crate::runtime::Buffer;
use crate::runtime::disk::{DiskFile, Way};
use crate::types::Checksum;

/// The bytes of one read: few enough that a sync of the log does not wait long behind it.
const READ_LEN: usize = 256 << 10;

/// The checksums of all pages of `file`. `None` if the file does not end with a whole page.
pub(super) fn sums_of(file: &dyn DiskFile) -> io::Result<Option<Vec<u32>>> {
    let mut sums = Vec::new();
    let mut buffer = Buffer::new(READ_LEN, 0, 0);
    loop {
        // Each direct write of the log would have to drop its pages from the page cache again.
        let len = file.read_into(&mut buffer, (sums.len() * PAGE_LEN) as u64, Way::Direct)?;
        if !len.is_multiple_of(PAGE_LEN) {
            return Ok(None);
        }
        sums.extend(buffer[..len].chunks(PAGE_LEN).map(|page| Checksum::of(page).0));
        if len < READ_LEN {
            return Ok(Some(sums));
        }
    }
}

/// The file of segment `number`, with zeros in place of the old pages at its end.
pub(super) fn blanked(bytes: Bytes, number: u64) -> Bytes {
    let Some(sums) = sums_in(&bytes, number) else { return bytes };
    let is_written =
        |(at, page): (usize, &[u8])| !record::is_blank(page) && sums.get(at) != Some(&crc32c::crc32c(page));
    let last_written = bytes.chunks(PAGE_LEN).enumerate().rposition(is_written);
    let written_len = last_written.map_or(0, |at| (at + 1) * PAGE_LEN);
    if written_len >= bytes.len() {
        return bytes;
    }
    // The end of a record may equal the old bytes, whether it was written or not. What follows it is old.
    let whole_len = record::whole_len(&bytes, number);
    let kept_len = written_len.max(whole_len);
    let mut bytes = Vec::from(bytes);
    bytes[kept_len..].fill(0);
    let bytes = Bytes::from(bytes);
    // These zeros are not in the file, so a record that needs them must read as one whose end is missing.
    if record::whole_len(&bytes, number) > whole_len { bytes.slice(..kept_len) } else { bytes }
}

/// The checksums in the second record of a reused segment.
fn sums_in(bytes: &Bytes, number: u64) -> Option<Vec<u32>> {
    let key = record::check_segment_header(bytes, number).ok()?.key(number);
    let record_at = |at: usize| record::record(&bytes.slice(at..), key, u32::try_from(at).ok()?).ok();
    let (_, state_len) = record_at(SEGMENT_HEADER_LEN)?;
    match record_at(SEGMENT_HEADER_LEN + state_len)? {
        (LogRecord::OldPages(sums), _) => Some(sums),
        _ => None,
    }
}
