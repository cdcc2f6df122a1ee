//! Policies of directories, and the steps that rewrite files (decision 0032).

use serde::{Deserialize, Serialize};

use super::{BLOCK_LEN_MAX, BlockId, BlockRef, Cookie, InodeId, Layout, StorageClass, Timestamp};

/// How the files below a directory are stored. A missing value is inherited from the directories above, or
/// from the cluster if none of them sets it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// Replicas of each block.
    pub replica_count: Option<u8>,
    /// The write rule. An inherited value is capped at the number of replicas.
    pub durable_min: Option<u8>,
    /// Length of a full block, in bytes.
    pub block_len: Option<u32>,
    /// Whether and how cold files are erasure-coded.
    pub erasure: Option<Erasure>,
}

/// Whether cold files are erasure-coded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Erasure {
    /// Cold files keep their replicas.
    Off,
    /// Cold files are coded.
    On {
        /// The storage class that names the erasure code.
        class: StorageClass,
        /// A file is cold this long after its last modification; or [`Erasure::ON_WRITE`].
        cold_ms: u64,
    },
}

impl Erasure {
    /// In place of a time: files are always cold, and writers code their blocks themselves.
    pub const ON_WRITE: u64 = 0xec << 56 | 1;
    /// Fewer bytes than this are not coded: each shard takes at least a page of a disk.
    pub const LEN_MIN: u64 = 64 << 10;

    #[must_use]
    pub const fn on(class: StorageClass, time: CodingTime) -> Self {
        Self::On { class, cold_ms: if let CodingTime::AfterMs(ms) = time { ms } else { Self::ON_WRITE } }
    }
}

/// When a file is erasure-coded: the meaning of `cold_ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CodingTime {
    OnWrite,
    /// This long after its last modification.
    AfterMs(u64),
}

impl Policy {
    /// The lowest allowed `block_len`. Smaller blocks would cost too much: each block needs records in the
    /// namespace, and a file on each of several data servers.
    pub const BLOCK_LEN_MIN: u32 = 64 << 10;

    /// This policy, with its missing values taken from `above`.
    #[must_use]
    pub fn or(self, above: Self) -> Self {
        Self {
            replica_count: self.replica_count.or(above.replica_count),
            durable_min: self.durable_min.or(above.durable_min),
            block_len: self.block_len.or(above.block_len),
            erasure: self.erasure.or(above.erasure),
        }
    }

    /// The class of new blocks that get replicas.
    #[must_use]
    pub fn class(self) -> StorageClass {
        self.replica_count.and_then(StorageClass::replicas).unwrap_or_default()
    }

    /// The erasure code, and when files get it.
    #[must_use]
    pub fn coding(self) -> Option<(StorageClass, CodingTime)> {
        let Erasure::On { class, cold_ms } = self.erasure? else { return None };
        Some((
            class,
            if cold_ms == Erasure::ON_WRITE { CodingTime::OnWrite } else { CodingTime::AfterMs(cold_ms) },
        ))
    }

    /// The erasure code that writers apply themselves, if any.
    #[must_use]
    pub fn code_on_write(self) -> Option<StorageClass> {
        self.coding().and_then(|(class, time)| (time == CodingTime::OnWrite).then_some(class))
    }

    /// The layout of new blocks in a cluster with the layout `cluster`.
    #[must_use]
    pub fn layout(self, cluster: Layout) -> Layout {
        let replica_count = self.replica_count.unwrap_or(cluster.replica_count);
        Layout {
            replica_count,
            durable_min: self.durable_min.unwrap_or(cluster.durable_min).min(replica_count),
            block_len: self.block_len.unwrap_or(cluster.block_len).clamp(1, BLOCK_LEN_MAX),
        }
    }

    /// Tests that each value is in its allowed range. Combinations of values are not tested.
    ///
    /// # Errors
    /// Says which value no cluster can have, and what to choose.
    pub fn check(self) -> Result<(), String> {
        let max = Layout::REPLICAS_MAX;
        let mut counts = self.replica_count.into_iter().chain(self.durable_min);
        if let Some(count) = counts.find(|count| !(1..=max).contains(count)) {
            return Err(format!("{count} replicas are not possible: choose 1 to {max}"));
        }
        if let Some(len) = self.block_len
            && !(len.is_power_of_two() && (Self::BLOCK_LEN_MIN..=BLOCK_LEN_MAX).contains(&len))
        {
            return Err(format!(
                "blocks of {len} bytes are not possible: choose a power of two from 64KiB to 4MiB"
            ));
        }
        match self.erasure {
            Some(Erasure::On { class, .. }) if class.code().is_none() => {
                Err(format!("`{class}` is no erasure code: write K+M, such as 4+2"))
            }
            _ => Ok(()),
        }
    }
}

/// The policy of a file or directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyOf {
    /// The values that are set on this directory itself.
    pub own: Policy,
    /// The values inherited from the directories above.
    pub inherited: Policy,
    /// True if no directory but the root has a policy. This fact holds until the epoch of the map changes.
    pub is_uniform: bool,
}

impl PolicyOf {
    /// The policy that applies.
    #[must_use]
    pub fn effective(self) -> Policy {
        self.own.or(self.inherited)
    }
}

/// An order about the way files are stored. New variants go to the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FilesOrder {
    /// Changes the directory's own policy to `new`, if that policy is still `old`.
    Policy {
        /// The directory.
        dir: InodeId,
        /// Its own policy, as the operator has seen it.
        old: Policy,
        /// Its own policy from now on.
        new: Policy,
    },
    /// A dump begins. The dump refers to the blocks that files have now, so these blocks must be retained
    /// when the files are rewritten.
    Dumping,
}

/// A change that the leader has decided. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RewriteStep {
    /// Carries out an order.
    Order(FilesOrder),
    /// Points ranges of files at a new block, unless their bytes have changed since the copy.
    Swap {
        /// The new block. It is durable, and the session that wrote it is still open.
        block: BlockRef,
        /// The copied ranges, sorted by file and offset; at most [`RewriteStep::ITEMS_MAX`].
        pieces: Vec<SwapPiece>,
    },
    /// Each pair names a directory and a file in it, by the cookie of the file's entry. If the directory's
    /// policy is safer than the file's present policy, the file follows the directory's policy from now on.
    Adopt(Vec<(InodeId, Cookie)>),
    /// Frees blocks that have been retained for dumps since before this time. One step may free only some of
    /// them.
    Release(Timestamp),
}

impl RewriteStep {
    /// Maximum number of pieces, dentries or blocks of one step, so that `apply` takes about a millisecond.
    pub const ITEMS_MAX: usize = 256;
}

/// A range of a file that was copied into a new block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SwapPiece {
    /// The file.
    pub inode: InodeId,
    /// The file's clone counter when the copy was planned. The counter grows with each clone from or to the
    /// file. If the counter has changed, the swap is void, because the file now shares blocks.
    pub clone_count: u64,
    /// First byte of the range.
    pub offset: u64,
    /// Length of the range in bytes. When it was copied, the range lay within one extent.
    pub len: u64,
    /// What the range held when it was copied. This tells whether the range has changed since.
    pub was: Copied,
    /// Where the copy begins in the new block.
    pub block_offset: u32,
}

/// Identifies the bytes of a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Copied {
    /// Bytes of this block, from this offset on.
    Block(BlockId, u32),
    /// Inline bytes with this XXH3 hash.
    Inline(u128),
}
