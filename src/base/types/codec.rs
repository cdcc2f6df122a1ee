//! Turns values into bytes and back: bincode 1.3 with varints, a limit on the length, and no trailing bytes.
//!
//! Called for every stored record and every message. Holds: decoding never panics, and allocates at most a
//! small multiple of the input's length. New enum variants go to the end; a changed struct needs a new
//! version of its record. Checksums and frames are left to the callers, because they depend on the medium.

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
    bincode::DefaultOptions::new().with_limit(ENCODED_LEN_MAX).with_varint_encoding().reject_trailing_bytes()
}

fn error<T>(what: &'static str) -> impl FnOnce(bincode::Error) -> CodecError {
    move |e| CodecError { what, type_name: std::any::type_name::<T>(), reason: e.to_string() }
}

/// The bytes of `value`.
///
/// # Errors
/// They would be longer than [`ENCODED_LEN_MAX`].
pub fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
    options().serialize(value).map_err(error::<T>("encode"))
}

/// Appends the bytes of `value` to `out`.
///
/// # Errors
/// They would be longer than [`ENCODED_LEN_MAX`].
pub fn encode_into<T: Serialize>(value: &T, out: &mut Vec<u8>) -> Result<(), CodecError> {
    options().serialize_into(out, value).map_err(error::<T>("encode"))
}

/// The number of bytes of `value`.
pub(super) fn encoded_len<T: Serialize>(value: &T) -> Result<usize, CodecError> {
    let len = options().serialized_size(value).map_err(error::<T>("encode"))?;
    Ok(usize::try_from(len).unwrap_or(usize::MAX))
}

/// The value in `bytes`, which must contain nothing else.
///
/// # Errors
/// The bytes are too short, too long, or not a value of `T`.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    options().deserialize(bytes).map_err(error::<T>("decode"))
}
