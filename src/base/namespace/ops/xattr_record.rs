//! How the value of an extended attribute is stored, and how many such records an inode may have.
//!
//! `xattr` and `acl` both write these records.

use bytes::Bytes;

/// Maximum number of attributes of one inode, not counting its access list. Even with names of 255 bytes, the
/// list of names fits into the 64 KiB that `listxattr(2)` can return.
pub(crate) const XATTR_COUNT_MAX: u16 = 255;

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
