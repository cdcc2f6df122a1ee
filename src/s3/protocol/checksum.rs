//! The checksums of S3, and the MD5 that becomes the ETag.

use crc_fast::CrcAlgorithm;
use md5::{Digest, Md5};
use ring::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY, SHA256, SHA512};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;
use xxhash_rust::xxh64::Xxh64;

use super::error::{Error, Result};

/// New variants go to the end, because notes store the position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Algorithm {
    Crc32,
    Crc32c,
    Crc64Nvme,
    Sha1,
    Sha256,
    Sha512,
    Md5,
    Xxh64,
    Xxh3,
    Xxh128,
}

impl Algorithm {
    pub(crate) const ALL: [Self; 10] = [
        Self::Crc32,
        Self::Crc32c,
        Self::Crc64Nvme,
        Self::Sha1,
        Self::Sha256,
        Self::Sha512,
        Self::Md5,
        Self::Xxh64,
        Self::Xxh3,
        Self::Xxh128,
    ];

    /// False if a stored note names this variant in a header, and not in its field for the checksum.
    pub(crate) const fn is_stored_in_field(self) -> bool {
        matches!(self, Self::Crc32 | Self::Crc32c | Self::Crc64Nvme | Self::Sha1 | Self::Sha256)
    }

    /// The algorithm with this name or header.
    pub(crate) fn named(word: &str) -> Result<Self> {
        let is_it =
            |one: &Self| word.eq_ignore_ascii_case(one.name()) || word.eq_ignore_ascii_case(one.header());
        Self::ALL.into_iter().find(is_it).ok_or_else(|| Error::not_offered(format!("the checksum {word}")))
    }

    const fn words(self) -> [&'static str; 3] {
        match self {
            Self::Crc32 => ["CRC32", "ChecksumCRC32", "x-amz-checksum-crc32"],
            Self::Crc32c => ["CRC32C", "ChecksumCRC32C", "x-amz-checksum-crc32c"],
            Self::Crc64Nvme => ["CRC64NVME", "ChecksumCRC64NVME", "x-amz-checksum-crc64nvme"],
            Self::Sha1 => ["SHA1", "ChecksumSHA1", "x-amz-checksum-sha1"],
            Self::Sha256 => ["SHA256", "ChecksumSHA256", "x-amz-checksum-sha256"],
            Self::Sha512 => ["SHA512", "ChecksumSHA512", "x-amz-checksum-sha512"],
            Self::Md5 => ["MD5", "ChecksumMD5", "x-amz-checksum-md5"],
            Self::Xxh64 => ["XXHASH64", "ChecksumXXHASH64", "x-amz-checksum-xxhash64"],
            Self::Xxh3 => ["XXHASH3", "ChecksumXXHASH3", "x-amz-checksum-xxhash3"],
            Self::Xxh128 => ["XXHASH128", "ChecksumXXHASH128", "x-amz-checksum-xxhash128"],
        }
    }

    pub(crate) const fn name(self) -> &'static str {
        self.words()[0]
    }

    pub(crate) const fn element(self) -> &'static str {
        self.words()[1]
    }

    pub(crate) const fn header(self) -> &'static str {
        self.words()[2]
    }

    /// A CRC, and its length in bytes.
    pub(crate) const fn crc(self) -> Option<(CrcAlgorithm, usize)> {
        match self {
            Self::Crc32 => Some((CrcAlgorithm::Crc32IsoHdlc, 4)),
            Self::Crc32c => Some((CrcAlgorithm::Crc32Iscsi, 4)),
            Self::Crc64Nvme => Some((CrcAlgorithm::Crc64Nvme, 8)),
            _ => None,
        }
    }

    /// The CRC of a whole, from the length and the CRC of each part. `None` for a hash.
    pub(crate) fn combine(self, parts: &[(u64, Vec<u8>)]) -> Option<Vec<u8>> {
        let (crc, len) = self.crc()?;
        let whole = parts.iter().fold(0, |whole, (size, sum)| {
            let sum = sum.iter().fold(0, |number, byte| (number << 8) | u64::from(*byte));
            crc_fast::checksum_combine(crc, whole, sum, *size)
        });
        Some(whole.to_be_bytes()[8 - len..].to_vec())
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct BodySums {
    pub(crate) md5: [u8; 16],
    pub(crate) checksum: Option<(Algorithm, Vec<u8>)>,
}

enum State {
    Crc(Box<crc_fast::Digest>, usize),
    Hash(Box<Context>),
    /// The ETag needs that sum anyway.
    Md5,
    Xxh64(Box<Xxh64>),
    Xxh3(Box<Xxh3>),
    Xxh128(Box<Xxh3>),
}

/// Computes [`BodySums`].
#[derive(Default)]
pub(crate) struct Summing {
    md5: Md5,
    checksum: Option<(Algorithm, State)>,
}

impl Summing {
    pub(crate) fn new(algorithm: Option<Algorithm>) -> Self {
        let hash = |kind| State::Hash(Box::new(Context::new(kind)));
        let begin = |algorithm: Algorithm| match (algorithm.crc(), algorithm) {
            (Some((crc, len)), _) => State::Crc(Box::new(crc_fast::Digest::new(crc)), len),
            (None, Algorithm::Md5) => State::Md5,
            (None, Algorithm::Xxh64) => State::Xxh64(Box::new(Xxh64::new(0))),
            (None, Algorithm::Xxh3) => State::Xxh3(Box::new(Xxh3::new())),
            (None, Algorithm::Xxh128) => State::Xxh128(Box::new(Xxh3::new())),
            (None, Algorithm::Sha1) => hash(&SHA1_FOR_LEGACY_USE_ONLY),
            (None, Algorithm::Sha512) => hash(&SHA512),
            (None, _) => hash(&SHA256),
        };
        Self { md5: Md5::new(), checksum: algorithm.zip(algorithm.map(begin)) }
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        self.md5.update(bytes);
        match &mut self.checksum {
            Some((_, State::Crc(crc, _))) => crc_fast::Digest::update(crc, bytes),
            Some((_, State::Hash(hash))) => hash.update(bytes),
            Some((_, State::Xxh64(hash))) => Xxh64::update(hash, bytes),
            Some((_, State::Xxh3(hash) | State::Xxh128(hash))) => Xxh3::update(hash, bytes),
            Some((_, State::Md5)) | None => {}
        }
    }

    pub(crate) fn finish(self) -> BodySums {
        let md5: [u8; 16] = self.md5.finalize().into();
        let checksum = self.checksum.map(|(algorithm, state)| match state {
            State::Crc(crc, len) => {
                (algorithm, crc_fast::Digest::finalize(&crc).to_be_bytes()[8 - len..].to_vec())
            }
            State::Hash(hash) => (algorithm, hash.finish().as_ref().to_vec()),
            State::Md5 => (algorithm, md5.to_vec()),
            State::Xxh64(hash) => (algorithm, Xxh64::digest(&hash).to_be_bytes().to_vec()),
            State::Xxh3(hash) => (algorithm, Xxh3::digest(&hash).to_be_bytes().to_vec()),
            State::Xxh128(hash) => (algorithm, hash.digest128().to_be_bytes().to_vec()),
        });
        BodySums { md5, checksum }
    }
}
