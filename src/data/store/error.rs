//! Errors of the block store.
//!
//! The methods of `BlockStore` return these errors. Holds: an error about one block or directory names that
//! block or directory. Each error says whether asking again may help ([`StoreError::retry`]). A `put` that
//! failed may still have stored a whole copy. Sending the block again is harmless: ids are never reused, and
//! the store recognizes a block that it already has.

use std::io;
use std::path::PathBuf;

use crate::types::{BLOCK_LEN_MAX, BlockId, Checksum, RetryClass};

/// What is wrong with one copy of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyFault {
    /// The file is gone, though its name was listed when the store was opened.
    Missing,
    /// The header of the file is damaged, or belongs to another block.
    Head,
    /// Bytes of a sector differ from their checksum.
    Checksum,
    /// The file ends too early.
    Short,
    /// The disk failed to read the file.
    Io,
    /// The copy is intact, but its directory has failed, and the block could not be copied to another
    /// directory of this server. The copy may soon be lost, so the block counts as damaged on this server.
    Stranded,
    /// The directory does not answer, so nothing is known of the copy.
    Silent,
}

impl CopyFault {
    /// One word for logs and status: the value of `reason=`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Missing => "missing",
            Self::Head => "head",
            Self::Checksum => "checksum",
            Self::Short => "short",
            Self::Io => "io",
            Self::Stranded => "stranded",
            Self::Silent => "silent",
        }
    }
}

impl std::fmt::Display for CopyFault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Why the block store did not do what it was asked. The error codes have the form 4xxx.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// No such block here.
    #[error("block {0} is not stored here")]
    NotFound(BlockId),
    /// No copy here is good. Damaged bytes are never returned.
    #[error("block {block} has no good copy on this data server ({fault}): read another replica")]
    BlockCorrupt {
        /// Which block.
        block: BlockId,
        /// What is wrong with the copy that was tried last.
        fault: CopyFault,
    },
    /// A block with this id is already stored, but with different bytes. Ids are never reused, so either the
    /// earlier writer or this one is wrong.
    #[error(
        "block {block} is stored with len={have_len} checksum={have}; refused other bytes with checksum={sent}"
    )]
    Conflict {
        /// Which block.
        block: BlockId,
        /// Length of what is stored, in bytes.
        have_len: u32,
        /// Checksum of what is stored.
        have: Checksum,
        /// Checksum of what was sent.
        sent: Checksum,
    },
    /// The bytes do not match the checksum that came with them: they were damaged on the way.
    #[error("block {block} arrived damaged: checksum={computed}, announced {sent}; send it again")]
    BadChecksum {
        /// Which block.
        block: BlockId,
        /// The checksum that came with the bytes.
        sent: Checksum,
        /// Checksum of the bytes that arrived.
        computed: Checksum,
    },
    /// No block can have this length.
    #[error("block {block} has {len} bytes, but a block must have 1 to {BLOCK_LEN_MAX} bytes")]
    BadLen {
        /// Which block.
        block: BlockId,
        /// The length, in bytes.
        len: usize,
    },
    /// The range is not within the block.
    #[error("bytes {start}..{end} are not within block {block} of {len} bytes")]
    BadRange {
        /// Which block.
        block: BlockId,
        /// First byte asked for.
        start: u32,
        /// The byte after the last one asked for.
        end: u32,
        /// Length of the block, in bytes.
        len: u32,
    },
    /// No directory has room for the block without using its reserve.
    #[error("no directory of this data server has room for {len} bytes besides its reserve")]
    NoSpace {
        /// Length of the block, in bytes.
        len: u32,
    },
    /// The store has reached its maximum number of blocks.
    #[error("this data server holds {0} blocks, the most that its memory allows")]
    TooManyBlocks(usize),
    /// No directory takes writes: each one is failed, read-only, missing or silent.
    #[error("no directory of this data server takes writes; its status page says why")]
    NoDirectory,
    /// The directory that holds the block does not answer now.
    #[error("data directory {} does not answer: read another replica", dir.display())]
    Silent {
        /// Which directory.
        dir: PathBuf,
    },
    /// The disk failed.
    #[error("{what} {}: {source}", path.display())]
    Io {
        /// What was being done.
        what: &'static str,
        /// The file or directory concerned.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// A directory cannot be used as it is: the store does not start.
    #[error("data directory {}: {problem}", dir.display())]
    Directory {
        /// Which directory.
        dir: PathBuf,
        /// What is wrong with the directory, and what to do.
        problem: String,
    },
    /// The configured directories or the number of copies are not valid.
    #[error("data directories: {0}")]
    Config(String),
}

impl StoreError {
    /// The error code on the wire and in JSON; it has the form 4xxx.
    #[must_use]
    pub const fn code(&self) -> u16 {
        match self {
            Self::NotFound(_) => 4001,
            Self::BlockCorrupt { .. } => 4002,
            Self::Conflict { .. } => 4003,
            Self::BadChecksum { .. } => 4004,
            Self::BadLen { .. } => 4005,
            Self::BadRange { .. } => 4006,
            Self::NoSpace { .. } => 4007,
            Self::TooManyBlocks(_) => 4008,
            Self::NoDirectory => 4009,
            Self::Io { .. } => 4010,
            Self::Directory { .. } => 4011,
            Self::Config(_) => 4012,
            Self::Silent { .. } => 4013,
        }
    }

    /// Whether the caller may try again, and where.
    #[must_use]
    pub const fn retry(&self) -> RetryClass {
        match self {
            Self::NotFound(_)
            | Self::BlockCorrupt { .. }
            | Self::NoSpace { .. }
            | Self::TooManyBlocks(_)
            | Self::NoDirectory
            | Self::Silent { .. }
            | Self::Io { .. } => RetryClass::OtherNode,
            Self::BadChecksum { .. } => RetryClass::SameNode,
            Self::Conflict { .. }
            | Self::BadLen { .. }
            | Self::BadRange { .. }
            | Self::Directory { .. }
            | Self::Config(_) => RetryClass::Never,
        }
    }
}
