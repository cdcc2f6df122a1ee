//! How the value of an extended attribute is stored, and how many such records an inode may have.
//!
//! `xattr` and `acl` both write these records.

use bytes::Bytes;

pub(crate) use crate::namespace::store::records::XATTR_COUNT_MAX;

/// The first byte of each stored value.
const VERSION: u8 = 1;

/// The value in a stored record.
pub(super) fn value_of(record: &Bytes) -> Bytes {
    if record.is_empty() { Bytes::new() } else { record.slice(1..) }
}

/// The record that stores a value.
pub(super) fn record_of(value: &[u8]) -> Bytes {
    let mut record = Vec::with_capacity(1 + value.len());
    record.push(VERSION);
    record.extend_from_slice(value);
    record.into()
}
