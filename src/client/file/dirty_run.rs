//! [`Run`]: the memory of consecutive dirty bytes.
//!
//! A short run grows on the heap. A stream gets the buffer of a whole block at once: its bytes are then never
//! moved, and the buffer is reused. Holds: the empty part of such a buffer is covered by a permit.

use std::ops::{Deref, DerefMut};

use bytes::{Bytes, BytesMut};
use tokio::sync::OwnedSemaphorePermit;

use crate::runtime::Buffer;

#[derive(Debug)]
pub(super) enum Run {
    Growing(BytesMut),
    Block { buffer: Buffer, len: usize, _room: OwnedSemaphorePermit },
}

impl Default for Run {
    fn default() -> Self {
        Self::Growing(BytesMut::new())
    }
}

impl Run {
    /// Moves the bytes into a buffer of `block_len` bytes.
    pub(super) fn reserve_block(&mut self, block_len: usize, room: OwnedSemaphorePermit) {
        let block = Self::Block { buffer: Buffer::new(block_len, 0, 0), len: 0, _room: room };
        let before = std::mem::replace(self, block);
        self.extend_from_slice(&before);
    }

    pub(super) fn extend_from_slice(&mut self, more: &[u8]) {
        match self {
            Self::Growing(bytes) => bytes.extend_from_slice(more),
            Self::Block { buffer, len, .. } if *len + more.len() <= buffer.len() => {
                buffer[*len..][..more.len()].copy_from_slice(more);
                *len += more.len();
            }
            Self::Block { .. } => *self = Self::Growing(Bytes::from([&self[..], more].concat()).into()),
        }
    }

    pub(super) fn truncate(&mut self, kept: usize) {
        match self {
            Self::Growing(bytes) => bytes.truncate(kept),
            Self::Block { len, .. } => *len = kept.min(*len),
        }
    }

    /// Takes the bytes from `at` on.
    pub(super) fn split_off(&mut self, at: usize) -> Self {
        Self::Growing(match self {
            Self::Growing(bytes) => bytes.split_off(at),
            Self::Block { buffer, len, .. } => buffer[at..std::mem::replace(len, at)].into(),
        })
    }

    /// Blocks count by their length, so a short one must not keep a long buffer.
    pub(super) fn freeze(self) -> Bytes {
        match self {
            Self::Growing(bytes) => bytes.freeze(),
            Self::Block { buffer, len, .. } if 2 * len >= buffer.len() => buffer.freeze(len),
            Self::Block { buffer, len, .. } => Bytes::copy_from_slice(&buffer[..len]),
        }
    }
}

impl Deref for Run {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Growing(bytes) => bytes,
            Self::Block { buffer, len, .. } => &buffer[..*len],
        }
    }
}

impl DerefMut for Run {
    fn deref_mut(&mut self) -> &mut [u8] {
        match self {
            Self::Growing(bytes) => bytes,
            Self::Block { buffer, len, .. } => &mut buffer[..*len],
        }
    }
}
