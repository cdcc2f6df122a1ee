//! Turns values into bytes and back: bincode with varints, a limit on the length, and no trailing bytes.
//!
//! Called for every stored record and every message. Holds: decoding never panics, and allocates at most a
//! small multiple of the input's length. New enum variants go to the end; a changed struct needs a new
//! version of its record. Checksums and frames are left to the callers, because they depend on the medium.
//!
//! The functions are `#[inline(never)]`, because the compiler then reuses an instance that a lower crate has
//! made instead of making its own. `lib.rs` makes the instances for requests and replies.

use std::any::type_name;

use bincode::BorrowDecode;
use bincode::config::{self, Configuration, Limit, LittleEndian, Varint};
use bincode::de::read::{Reader, SliceReader};
use bincode::de::{Decoder, DecoderImpl};
use bincode::enc::write::{SizeWriter, Writer};
use bincode::error::{DecodeError, EncodeError};
use bincode::serde::{BorrowCompat, encode_into_writer};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Longest encoded value, in bytes: the metadata of a frame, or a stored record. No page of a listing needs
/// as much as 16 MiB.
pub const ENCODED_LEN_MAX: u64 = 16 << 20;

/// The most memory that one byte of input stands for in bincode's count: a small `u128`.
const GROWTH_MAX: usize = size_of::<u128>();

/// Part of the protocol: by these words, a peer tells that its request is newer than the server.
const TRAILING_BYTES: &str = "there are bytes remaining after the value";

/// The bytes are not a value of the wanted type, or the value is too long to encode.
#[derive(Debug, thiserror::Error)]
#[error("cannot {what} {type_name}: {reason}")]
pub struct CodecError {
    what: &'static str,
    type_name: &'static str,
    reason: String,
}

impl CodecError {
    fn of_encoding(cause: EncodeError, type_name: &'static str) -> Self {
        let reason = match cause {
            EncodeError::Other(reason) => reason.to_owned(),
            EncodeError::OtherString(reason) => reason,
            other => other.to_string(),
        };
        Self { what: "encode", type_name, reason }
    }

    fn of_decoding(cause: DecodeError, type_name: &'static str) -> Self {
        let reason = match cause {
            DecodeError::UnexpectedEnd { .. } | DecodeError::LimitExceeded => {
                "unexpected end of file".to_owned()
            }
            DecodeError::Other(reason) => reason.to_owned(),
            DecodeError::OtherString(reason) => reason,
            other => other.to_string(),
        };
        Self { what: "decode", type_name, reason }
    }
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
    let written = encode_into_writer(value, Appender(out), config::standard());
    keep_within_limit(written, out, start, type_name::<T>())
}

/// Unlike bincode's adapter for `io::Write`, this has no errors to wrap at each field.
struct Appender<'a>(&'a mut Vec<u8>);

impl Writer for Appender<'_> {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> Result<(), EncodeError> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }
}

/// Leaves `out` as it was if the value that was written from `start` on has failed or is too long.
fn keep_within_limit(
    written: Result<(), EncodeError>,
    out: &mut Vec<u8>,
    start: usize,
    type_name: &'static str,
) -> Result<(), CodecError> {
    let len = written.map(|()| out.len() - start);
    within_limit(len, type_name).map(drop).inspect_err(|_| out.truncate(start))
}

/// The number of bytes of `value`.
#[inline(never)]
pub(super) fn encoded_len<T: Serialize>(value: &T) -> Result<usize, CodecError> {
    let mut counter = SizeWriter::default();
    let counted = encode_into_writer(value, &mut counter, config::standard());
    within_limit(counted.map(|()| counter.bytes_written), type_name::<T>())
}

fn within_limit(len: Result<usize, EncodeError>, type_name: &'static str) -> Result<usize, CodecError> {
    match len {
        Ok(len) if len as u64 <= ENCODED_LEN_MAX => Ok(len),
        Ok(_) => Err(CodecError::of_encoding(EncodeError::Other("it is too long"), type_name)),
        Err(cause) => Err(CodecError::of_encoding(cause, type_name)),
    }
}

/// The value in `bytes`, which must contain nothing else.
///
/// # Errors
/// The bytes are too short, too long, or not a value of `T`.
#[inline(never)]
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    decode_whole(bytes).map_err(|cause| CodecError::of_decoding(cause, type_name::<T>()))
}

fn decode_whole<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    let mut decoder = bounded_decoder(bytes)?;
    let BorrowCompat(value) = BorrowCompat::borrow_decode(&mut decoder)?;
    if decoder.reader().peek_read(1).is_some() {
        return Err(DecodeError::Other(TRAILING_BYTES));
    }
    Ok(value)
}

type BoundedDecoder<'a> =
    DecoderImpl<SliceReader<'a>, Configuration<LittleEndian, Varint, Limit<{ usize::MAX }>>, ()>;

/// bincode allocates a text by the length that it claims, before it looks for its bytes. Only a budget stops
/// that, and the budget is a constant. So this spends all of it in advance, except what `bytes` can need.
fn bounded_decoder(bytes: &[u8]) -> Result<BoundedDecoder<'_>, DecodeError> {
    let needed = bytes.len().saturating_mul(GROWTH_MAX);
    let mut decoder = DecoderImpl::new(SliceReader::new(bytes), config::standard().with_limit(), ());
    decoder.claim_bytes_read(usize::MAX - needed)?;
    Ok(decoder)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn a_value_beyond_the_limit_is_refused_and_leaves_no_bytes() {
        // The length of such a text takes five bytes.
        let longest = "x".repeat(usize::try_from(ENCODED_LEN_MAX).unwrap() - 5);
        let encoded = encode(&longest).unwrap();
        assert_eq!(encoded.len() as u64, ENCODED_LEN_MAX);
        assert!(decode::<String>(&encoded).unwrap() == longest);
        let too_long = longest + "x";
        let mut out = vec![7];
        assert!(encode(&too_long).is_err());
        assert!(encode_into(&too_long, &mut out).is_err());
        assert_eq!(out, [7]);
    }

    #[test]
    fn a_claimed_length_is_refused_before_it_is_allocated() {
        for len in [1 << 10, ENCODED_LEN_MAX / 2, u64::MAX] {
            let claim = encode(&len).unwrap();
            std::assert_matches!(decode_whole::<String>(&claim), Err(DecodeError::LimitExceeded));
            std::assert_matches!(decode_whole::<Bytes>(&claim), Err(DecodeError::LimitExceeded));
            assert!(decode::<Vec<u64>>(&claim).is_err());
        }
    }

    #[test]
    fn the_densest_values_fit_the_budget() {
        assert_eq!(decode::<[u128; 32]>(&[0; 32]).unwrap(), [0; 32]);
        decode::<()>(&[]).unwrap();
    }

    #[test]
    fn an_error_names_its_cause() {
        #[derive(Debug, serde::Deserialize)]
        enum Request {
            Known,
        }
        let reason = |bytes: &[u8]| decode::<Request>(bytes).unwrap_err().reason;
        assert_eq!(reason(&[]), "unexpected end of file");
        assert_eq!(reason(&[0, 1]), "there are bytes remaining after the value");
        assert_eq!(reason(&[2]), "invalid value: integer `2`, expected variant index 0 <= i < 1");
    }
}
