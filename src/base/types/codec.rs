//! Turns values into bytes and back: bincode 1.3 with varints, a limit on the length, and no trailing bytes.
//!
//! Called for every stored record and every message. Holds: decoding never panics, and allocates at most a
//! small multiple of the input's length. New enum variants go to the end; a changed struct needs a new
//! version of its record. Checksums and frames are left to the callers, because they depend on the medium.
//!
//! The functions are `#[inline(never)]`, because the compiler then reuses an instance that a lower crate has
//! made instead of making its own. `lib.rs` makes the instances for requests and replies.

use std::any::type_name;

use bincode::Options;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Longest encoded value, in bytes: the metadata of a frame, or a stored record. No page of a listing needs
/// as much as 16 MiB.
pub const ENCODED_LEN_MAX: u64 = 16 << 20;

/// The bytes are not a value of the wanted type, or the value is too long to encode.
#[derive(Debug, thiserror::Error)]
#[error("cannot {what} {type_name}: {reason}")]
pub struct CodecError {
    what: &'static str,
    type_name: &'static str,
    reason: String,
}

fn options() -> impl Options {
    bincode::DefaultOptions::new().with_varint_encoding().reject_trailing_bytes()
}

fn error(what: &'static str, type_name: &'static str, cause: &bincode::ErrorKind) -> CodecError {
    CodecError { what, type_name, reason: cause.to_string() }
}

/// Checks the length of an encoded value. With a limit in its options, bincode would need two more encoders
/// for each type, and a further pass over each value.
fn within_limit(len: bincode::Result<u64>, type_name: &'static str) -> Result<usize, CodecError> {
    let len = len.map_err(|e| error("encode", type_name, &e))?;
    let allowed = if len <= ENCODED_LEN_MAX { usize::try_from(len).ok() } else { None };
    allowed.ok_or_else(|| error("encode", type_name, &bincode::ErrorKind::SizeLimit))
}

/// The bytes of `value`.
///
/// # Errors
/// They would be longer than [`ENCODED_LEN_MAX`].
#[inline(never)]
pub fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
    let mut out = Vec::with_capacity(encoded_len(value)?);
    encode_into(value, &mut out)?;
    Ok(out)
}

/// Appends the bytes of `value` to `out`.
///
/// # Errors
/// They would be longer than [`ENCODED_LEN_MAX`].
#[inline(never)]
pub fn encode_into<T: Serialize>(value: &T, out: &mut Vec<u8>) -> Result<(), CodecError> {
    let start = out.len();
    let written = value.serialize(&mut bincode::Serializer::new(&mut *out, options()));
    keep_within_limit(written, out, start, type_name::<T>())
}

/// Leaves `out` as it was if the value that was written from `start` on has failed or is too long.
fn keep_within_limit(
    written: bincode::Result<()>,
    out: &mut Vec<u8>,
    start: usize,
    type_name: &'static str,
) -> Result<(), CodecError> {
    let len = written.map(|()| (out.len() - start) as u64);
    within_limit(len, type_name).map(drop).inspect_err(|_| out.truncate(start))
}

/// The number of bytes of `value`.
#[inline(never)]
pub(super) fn encoded_len<T: Serialize>(value: &T) -> Result<usize, CodecError> {
    within_limit(options().serialized_size(value), type_name::<T>())
}

/// The value in `bytes`, which must contain nothing else.
///
/// # Errors
/// The bytes are too short, too long, or not a value of `T`.
#[inline(never)]
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    options()
        .with_limit(ENCODED_LEN_MAX)
        .deserialize(bytes)
        .map_err(|e| error("decode", type_name::<T>(), &e))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_beyond_the_limit_is_refused_and_leaves_no_bytes() {
        // The length of such a text takes five bytes.
        let longest = "x".repeat(usize::try_from(ENCODED_LEN_MAX).unwrap() - 5);
        assert_eq!(encode(&longest).unwrap().len() as u64, ENCODED_LEN_MAX);
        let too_long = longest + "x";
        let mut out = vec![7];
        assert!(encode(&too_long).is_err());
        assert!(encode_into(&too_long, &mut out).is_err());
        assert_eq!(out, [7]);
    }
}
