//! Contents of small files that wait to be stored in a shared block.
//!
//! The block does not exist yet when a file is closed. So the holder's extent names a *placeholder* for
//! that block. The block id of a placeholder has the session id 0, which no real session has.
//! Holds: no placeholder leaves this client or reaches a reader.

use std::time::Duration;

use bytes::Bytes;

use crate::types::{
    BlockId, BlockRef, Checksum, Extent, ExtentSource, GroupId, INLINE_LEN_MAX, Publish, SessionId,
};

const PLACEHOLDER: SessionId = SessionId(0);
/// Longest wait for data servers to store the block of a batch. It is short because other clients may be
/// waiting for the batch.
pub(super) const UPLOAD_PATIENCE: Duration = Duration::from_secs(5);

/// Where the bytes of a logged publish go if they exceed a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PublishPacking {
    /// Into the block of their batch.
    SharedBlock,
    /// Into the batch itself, which saves a round. The publish must refer to no block.
    Inline,
}

/// Where the bytes of each placeholder are, in memory or in a stored block, by the `index` of its block id.
#[derive(Debug, Default)]
pub(super) struct PackedFiles(Vec<ExtentSource>);

/// The number of inline bytes in a publish.
pub(super) fn inline_len(publish: &Publish) -> usize {
    let len =
        |extent: &Extent| if let ExtentSource::Inline(bytes) = &extent.source { bytes.len() } else { 0 };
    publish.extents.iter().map(len).sum()
}

/// Undoes [`PackedFiles::add`]: `contents` has the bytes of each placeholder in `extents`.
pub(super) fn put_back(extents: &mut [Extent], contents: &[Bytes]) {
    let placeholders = extents.iter_mut().filter(
        |extent| matches!(extent.source, ExtentSource::Block { block, .. } if block.id.session == PLACEHOLDER),
    );
    for (extent, bytes) in placeholders.zip(contents) {
        extent.source = ExtentSource::Inline(bytes.clone());
    }
}

impl PackedFiles {
    /// The number of placeholders that were made so far.
    pub(super) const fn count(&self) -> usize {
        self.0.len()
    }

    pub(super) fn memory(&self) -> usize {
        size_of_val(self.0.as_slice())
    }

    /// Moves the inline bytes of `extents` into `self`, and leaves placeholders.
    pub(super) fn add(&mut self, extents: &mut [Extent]) {
        for extent in extents {
            let ExtentSource::Inline(bytes) = &extent.source else { continue };
            let id = BlockId { session: PLACEHOLDER, index: self.0.len() as u64 };
            let len = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
            let block = BlockRef { id, group: GroupId(0), len, checksum: Checksum(0) };
            self.0
                .push(std::mem::replace(&mut extent.source, ExtentSource::Block { block, block_offset: 0 }));
        }
    }

    /// Forgets all placeholders except the first `count`.
    pub(super) fn truncate(&mut self, count: usize) {
        self.0.truncate(count);
    }

    /// The bytes of the placeholders with these indexes. Skips those that are already in a stored block.
    pub(super) fn bytes(&self, indexes: &[usize]) -> Vec<Bytes> {
        let bytes = |index: &usize| match &self.0[*index] {
            ExtentSource::Inline(bytes) => Some(bytes.clone()),
            _ => None,
        };
        indexes.iter().filter_map(bytes).collect()
    }

    /// Notes that `block` holds the bytes of these placeholders, one after the other.
    pub(super) fn stored(&mut self, indexes: &[usize], block: BlockRef) {
        let mut block_offset = 0;
        for index in indexes {
            let stored = ExtentSource::Block { block, block_offset };
            if let ExtentSource::Inline(bytes) = std::mem::replace(&mut self.0[*index], stored) {
                block_offset += u32::try_from(bytes.len()).expect("a part of a block");
            }
        }
    }

    /// Replaces each placeholder in `extents` by the stored block that holds its bytes. If the bytes are
    /// still in memory, puts them inline instead.
    pub(super) fn resolve(&self, extents: &mut Vec<Extent>) {
        let index = |number: u64| usize::try_from(number).expect("counts what is in memory");
        for extent in std::mem::take(extents) {
            let (source, skip) = match extent.source {
                ExtentSource::Block { block, block_offset } if block.id.session == PLACEHOLDER => {
                    (&self.0[index(block.id.index)], block_offset)
                }
                _ => {
                    extents.push(extent);
                    continue;
                }
            };
            match source {
                ExtentSource::Inline(bytes) => {
                    let parts = bytes[skip as usize..][..index(extent.len)].chunks(INLINE_LEN_MAX);
                    extents.extend(parts.zip((extent.offset..).step_by(INLINE_LEN_MAX)).map(
                        |(part, offset)| Extent {
                            offset,
                            len: part.len() as u64,
                            source: ExtentSource::Inline(bytes.slice_ref(part)),
                        },
                    ));
                }
                ExtentSource::Block { block, block_offset } => {
                    let source = ExtentSource::Block { block: *block, block_offset: block_offset + skip };
                    extents.push(Extent { source, ..extent });
                }
                ExtentSource::Zero => unreachable!("only bytes get a placeholder"),
            }
        }
    }
}
