//! The bytes of the journal of a directory. Numbers are little-endian.
//!
//! ```text
//! first page                      a record, from the start of a page
//!   0   8  magic "PMFSJRNL"         0   8  salt
//!   8   4  version, 1               8   8  the salt again if the block was removed, else zeros
//!  12   8  salt, odd               16   4  crc32c of bytes 20 .. 40 + len
//!  20   4  crc32c of all before    20   4  len
//!                                  24  16  session and index of the id
//!                                  40 len  data, then zeros to the end of the page
//! ```
//!
//! Holds: no two records share a page, so a torn write harms no other record. [`decode`] looks at every page,
//! so a torn or damaged record hides no later one. The salt is random, and new after each checkpoint: neither
//! older records nor the bytes of a user's file pass for a record.

use bytes::{Buf, Bytes};

use super::format::BlockHead;
use crate::types::{BlockId, PAGE_LEN, SessionId};

pub(super) const PAGE: usize = PAGE_LEN as usize;
/// Where a record says that its block was removed.
pub(super) const REMOVED_AT: usize = 8;
const CRC_AT: usize = 16;
const SUMMED_AT: usize = 20;
const DATA_AT: usize = 40;
/// The magic and the version.
const START: [u8; 12] = *b"PMFSJRNL\x01\0\0\0";
/// The longest block in a journal. For a longer one, writing its bytes twice costs more than the flushes.
pub(super) const SHORT_LEN_MAX: usize = 128 << 10;

/// A block in a journal.
#[derive(Clone, Debug)]
pub(super) struct JournalRecord {
    pub head: BlockHead,
    pub data: Bytes,
    /// Where the record begins.
    pub at: usize,
    pub is_removed: bool,
}

pub(super) const fn record_len(len: usize) -> usize {
    (DATA_AT + len).next_multiple_of(PAGE)
}

pub(super) fn first_page(salt: u64) -> Vec<u8> {
    let mut page = [&START[..], &salt.to_le_bytes()].concat();
    page.extend(crc32c::crc32c(&page).to_le_bytes());
    page.resize(PAGE, 0);
    page
}

pub(super) fn record(salt: u64, head: &BlockHead, data: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(record_len(data.len()));
    bytes.extend(salt.to_le_bytes());
    bytes.resize(SUMMED_AT, 0);
    bytes.extend(head.block.len.to_le_bytes());
    bytes.extend(head.block.id.session.0.to_le_bytes());
    bytes.extend(head.block.id.index.to_le_bytes());
    bytes.extend_from_slice(data);
    let crc = crc32c::crc32c(&bytes[SUMMED_AT..]);
    bytes[CRC_AT..SUMMED_AT].copy_from_slice(&crc.to_le_bytes());
    bytes.resize(record_len(data.len()), 0);
    bytes
}

/// `None` if the first page is damaged.
pub(super) fn salt_of_first_page(bytes: &[u8]) -> Option<u64> {
    let salt = bytes.get(START.len()..PAGE)?.get_u64_le();
    bytes.starts_with(&first_page(salt)[..START.len() + 12]).then_some(salt)
}

/// Only the second page never begins with a user's bytes. If the journal was empty, this is the salt before
/// the last checkpoint, whose blocks are then written once more.
fn salt_of_first_record(bytes: &Bytes) -> Option<u64> {
    let salt = bytes.get(PAGE..PAGE + REMOVED_AT)?.get_u64_le();
    record_at(bytes, PAGE, salt).map(|_| salt)
}

/// The salt of a journal, and its whole records. `None` if the first page and the first record are damaged.
pub(super) fn decode(bytes: &Bytes) -> Option<(u64, Vec<JournalRecord>)> {
    let salt = salt_of_first_page(bytes).or_else(|| salt_of_first_record(bytes))?;
    let pages = (PAGE..bytes.len()).step_by(PAGE);
    Some((salt, pages.filter_map(|at| record_at(bytes, at, salt)).collect()))
}

fn record_at(bytes: &Bytes, at: usize, salt: u64) -> Option<JournalRecord> {
    let mut fields = bytes.get(at..at + DATA_AT)?;
    let is_ours = fields.get_u64_le() == salt;
    let is_removed = fields.get_u64_le() == salt;
    let crc = fields.get_u32_le();
    let len = fields.get_u32_le() as usize;
    let id = BlockId { session: SessionId(fields.get_u64_le()), index: fields.get_u64_le() };
    if !is_ours
        || len > SHORT_LEN_MAX
        || crc != crc32c::crc32c(bytes.get(at + SUMMED_AT..at + DATA_AT + len)?)
    {
        return None;
    }
    let data = bytes.slice(at + DATA_AT..at + DATA_AT + len);
    Some(JournalRecord { head: BlockHead::of(id, &data)?, data, at, is_removed })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(salt: u64, index: u64) -> Vec<u8> {
        record(salt, &BlockHead::of(BlockId { session: SessionId(42), index }, b"bytes").unwrap(), b"bytes")
    }

    #[test]
    fn a_damaged_or_older_record_is_left_out_and_hides_no_other() {
        for at in 0..DATA_AT + 5 {
            let mut bytes = [first_page(77), sample(77, 1), sample(77, 2), sample(75, 3)].concat();
            bytes[PAGE + at] ^= 1;
            let (_, records) = decode(&bytes.into()).unwrap();
            let found =
                Vec::from_iter(records.iter().filter(|r| !r.is_removed).map(|r| r.head.block.id.index));
            assert_eq!(found, if (REMOVED_AT..CRC_AT).contains(&at) { vec![1, 2] } else { vec![2] }, "{at}");
        }
    }

    #[test]
    fn a_damaged_first_page_hides_no_record() {
        let mut bytes = [vec![0; PAGE], sample(77, 1), sample(77, 2), sample(75, 3)].concat();
        let (salt, records) = decode(&bytes.clone().into()).unwrap();
        assert_eq!((salt, records.len()), (77, 2));
        bytes[PAGE + DATA_AT] ^= 1;
        assert!(decode(&bytes.into()).is_none(), "a later page may hold a user's bytes");
    }

    #[test]
    fn golden_journal() {
        let samples = [("start of the first page", first_page(77)), ("start of a record", sample(77, 7))];
        crate::golden::check(
            "journal",
            samples.map(|(name, bytes)| (name.into(), bytes[..48].into())).into(),
        );
    }
}
