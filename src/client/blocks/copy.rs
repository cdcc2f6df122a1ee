//! Copies ranges of files into one new block, for the rewriter of the metadata leader.
//!
//! Holds: the block is returned only when all its replicas or shards are stored. Not here: swapping the new
//! block into the files.

use std::ops::Range;

use futures::{StreamExt, stream};

use super::super::ClientError;
use super::transfers::Transfers;
use super::upload::BlockIds;
use crate::namespace::rewrite::Rewrite;
use crate::types::{BlockRef, ExtentSource};

/// Two ranges of a block are read in one request if the gap between them is at most this many bytes.
const GAP_MAX: u32 = 32 << 10;
/// The maximum number of simultaneous reads. Most reads are short.
const READS_IN_FLIGHT: usize = 8;

/// One read of an old block.
struct Span {
    block: BlockRef,
    range: Range<u32>,
    /// The wanted ranges of the old block, each with its offset in the new one.
    wanted: Vec<(Range<u32>, u32)>,
}

impl Transfers {
    /// Writes the block that `rewrite` describes.
    pub(crate) async fn copy_block(&self, rewrite: &Rewrite) -> Result<BlockRef, ClientError> {
        let mut bytes = vec![0; rewrite.len as usize];
        let mut ranges = Vec::new();
        for part in &rewrite.parts {
            match &part.extent.source {
                ExtentSource::Block { block, block_offset: from } => {
                    let len = u32::try_from(part.extent.len).expect("an extent is no longer than its block");
                    ranges.push((*block, *from..from + len, part.block_offset));
                }
                ExtentSource::Inline(inline) => {
                    bytes[part.block_offset as usize..][..inline.len()].copy_from_slice(inline)
                }
                ExtentSource::Zero => {}
            }
        }
        let read = |span: Span| async move {
            let Range { start, end } = span.range;
            (self.read_block(&span.block, start, end - start, self.connection.deadline()).await, span)
        };
        let mut reads = stream::iter(spans(ranges)).map(read).buffer_unordered(READS_IN_FLIGHT);
        while let Some((read, span)) = reads.next().await {
            let read =
                read.map_err(|unread| ClientError::BlockLost { block: span.block.id, tried: unread.tried })?;
            for (range, to) in span.wanted {
                let from = (range.start - span.range.start) as usize;
                bytes[to as usize..][..range.len()].copy_from_slice(&read[from..][..range.len()]);
            }
        }
        let session = self.connection.session(self.connection.deadline()).await?;
        let all = rewrite
            .class
            .width()
            .unwrap_or(self.connection.refresh_map(self.connection.deadline()).await?.layout.replica_count);
        self.upload_in(
            &session,
            bytes.into(),
            &BlockIds::default(),
            rewrite.class,
            Some(all),
            self.connection.deadline(),
        )
        .await
    }
}

fn spans(mut ranges: Vec<(BlockRef, Range<u32>, u32)>) -> Vec<Span> {
    ranges.sort_by_key(|(block, range, _)| (block.id, range.start));
    // Cloned files share blocks, so the same range may be listed several times.
    ranges.dedup();
    let mut spans: Vec<Span> = Vec::new();
    for (block, range, to) in ranges {
        match spans.last_mut() {
            Some(span) if span.block == block && range.start <= span.range.end + GAP_MAX => {
                span.range.end = span.range.end.max(range.end);
                span.wanted.push((range, to));
            }
            _ => spans.push(Span { block, range: range.clone(), wanted: vec![(range, to)] }),
        }
    }
    spans
}
