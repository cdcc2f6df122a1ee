//! A second cache of blocks, between the memory and the data servers. A mount keeps one on a local disk.

use bytes::Bytes;
use futures::future::BoxFuture;

use crate::types::BlockRef;

/// Keeps whole sectors of blocks. Each call ends soon, whatever the disk does.
pub trait LocalCache: Send + Sync {
    /// The verified bytes `from..end` of a block, if the cache has all of them.
    fn get(&self, block: BlockRef, from: u32, end: u32) -> BoxFuture<'_, Option<Bytes>>;
    /// Offers bytes of a block, starting at the offset `from`.
    fn put(&self, block: BlockRef, from: u32, bytes: Bytes) -> BoxFuture<'_, ()>;
}
