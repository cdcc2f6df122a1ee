//! Copies ranges of files into one new block, for the rewriter: through a data server, or this client.
//!
//! Holds: the block is returned only when it is on as many servers as the caller demands, and is given up
//! otherwise.
//! Not here: swapping the new block into the files.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};

use super::transfers::Transfers;
use super::upload::BlockIds;
use super::waivers::note_stored;
use crate::ClientError;
use crate::namespace::rewrite::Rewrite;
use crate::placement::Demand;
use crate::runtime;
use crate::types::{BlockRef, DataNode, ExtentSource, FsError};
use crate::wire::RpcError;
use crate::wire::compose::{Composed, Composition, Destination, Piece, Span, copy_pieces};
use crate::wire::message::{DataReply, DataRequest};

/// Two ranges of a block are read in one request if the gap between them is at most this many bytes.
const GAP_MAX: u32 = 32 << 10;
/// The maximum number of simultaneous reads. Most reads are short.
const READS_IN_FLIGHT: usize = 8;
/// The longest wait for a data server that composes a block.
const COMPOSE_MAX: Duration = Duration::from_mins(1);
/// How long a block that may borrow waits for the deletion of the blocks that earlier ones have replaced, and
/// the pause between its attempts.
const REPAYMENT_MAX: Duration = Duration::from_secs(5);
const REPAYMENT_PAUSE: Duration = Duration::from_millis(500);

impl Transfers {
    /// True if `server` has answered a hello.
    pub(crate) async fn reaches(&self, server: &DataNode) -> bool {
        let server = self.data.get(&self.connection.map(), server);
        server.channel().settle().await;
        server.channel().peer_program().is_some()
    }

    /// Lets `server` write the block that `rewrite` describes.
    pub(crate) async fn compose_block(
        &self,
        rewrite: &Rewrite,
        server: &DataNode,
        destination: Destination,
    ) -> Result<(BlockRef, Composed), ClientError> {
        let session = self.connection.session(self.connection.deadline()).await?;
        let Destination { group, may_borrow, keepers } = destination.clone();
        let ids = BlockIds::default();
        let id = ids.id(group, &session, &self.data.abandoned);
        let len = rewrite.len;
        let (inline, payload) = inline(rewrite);
        let order = Composition { id, len, spans: spans(rewrite), inline, destination };
        let request = DataRequest::Compose(order.into());
        let server = self.data.get(&self.connection.map(), server);
        let began = runtime::now();
        loop {
            match server.call(&request, payload.clone(), COMPOSE_MAX).await.map(|answer| answer.reply) {
                Ok(DataReply::Composed(composed)) => {
                    ids.keep(group);
                    let block = BlockRef { id, group, len, checksum: composed.checksum };
                    note_stored(&session, self.connection.sites().as_deref(), block, &keepers);
                    self.note_if_lone(block, &keepers);
                    return Ok((block, composed));
                }
                Ok(other) => return Err(ClientError::Protocol(format!("{other:?} to Compose"))),
                Err(RpcError::NoSpace) if may_borrow && began.elapsed() < REPAYMENT_MAX => {
                    runtime::sleep(REPAYMENT_PAUSE).await;
                }
                Err(RpcError::NoSpace) => return Err(FsError::NoSpace.into()),
                Err(error) => {
                    return Err(ClientError::NotDurable { after: began.elapsed(), last: error.to_string() });
                }
            }
        }
    }

    /// Call this after the swap of a block: a failure domain may have returned meanwhile.
    pub(crate) async fn settle_swapped(&self, block: BlockRef) -> Result<(), ClientError> {
        if !self.lone.lock().contains_key(&block.id) {
            return Ok(());
        }
        // The swap did not pass through this client, so no reply has shown it the epoch.
        self.connection.refresh_map(self.connection.deadline()).await?;
        let session = self.connection.session(self.connection.deadline()).await?;
        self.settle_lone_blocks(&session, &[block]).await;
        Ok(())
    }

    /// Reads and writes the block that `rewrite` describes. Without a `write_rule`, it needs all replicas.
    pub(crate) async fn copy_block(
        &self,
        rewrite: &Rewrite,
        write_rule: Option<u8>,
    ) -> Result<BlockRef, ClientError> {
        let mut bytes = vec![0; rewrite.len as usize];
        let (pieces, payload) = inline(rewrite);
        copy_pieces(&pieces, &payload, &mut bytes);
        let read = |span: Span| async move {
            let Range { start, end } = span.range;
            (self.read_block(&span.block, start, end - start, self.connection.deadline()).await, span)
        };
        let mut reads = stream::iter(spans(rewrite)).map(read).buffer_unordered(READS_IN_FLIGHT);
        while let Some((read, span)) = reads.next().await {
            let read =
                read.map_err(|unread| ClientError::BlockLost { block: span.block.id, tried: unread.tried })?;
            copy_pieces(&span.pieces, &read, &mut bytes);
        }
        let session = self.connection.session(self.connection.deadline()).await?;
        let rule = match write_rule {
            Some(rule) => rule,
            None => {
                let map = self.connection.refresh_map(self.connection.deadline()).await?;
                rewrite.class.width().unwrap_or(map.layout.replica_count)
            }
        };
        let demand = Demand { class: rewrite.class, write_rule: Some(rule) };
        self.upload_in(&session, bytes.into(), &BlockIds::default(), demand, None, self.connection.deadline())
            .await
    }
}

fn short(len: u64) -> u32 {
    u32::try_from(len).expect("the parts of a rewrite fit into a block")
}

/// The bytes of `rewrite` that lie in the metadata, and their places.
fn inline(rewrite: &Rewrite) -> (Vec<Piece>, Bytes) {
    let mut pieces = Vec::new();
    let mut all = Vec::new();
    for part in &rewrite.parts {
        if let ExtentSource::Inline(bytes) = &part.extent.source {
            pieces.push(Piece {
                from: short(all.len() as u64),
                len: short(part.extent.len),
                to: part.block_offset,
            });
            all.extend_from_slice(bytes);
        }
    }
    (pieces, all.into())
}

/// The reads that give the other bytes of `rewrite`.
fn spans(rewrite: &Rewrite) -> Vec<Span> {
    let mut wanted = Vec::new();
    for part in &rewrite.parts {
        if let ExtentSource::Block { block, block_offset: from } = part.extent.source {
            wanted.push((block, Piece { from, len: short(part.extent.len), to: part.block_offset }));
        }
    }
    wanted.sort_by_key(|(block, piece)| (block.id, piece.from));
    // Cloned files share blocks, so the same range may be listed several times.
    wanted.dedup();
    let mut spans: Vec<Span> = Vec::new();
    for (block, piece) in wanted {
        let range = piece.from..piece.from + piece.len;
        match spans.last_mut() {
            Some(span) if span.block == block && range.start <= span.range.end + GAP_MAX => {
                span.range.end = span.range.end.max(range.end);
                span.pieces.push(Piece { from: range.start - span.range.start, ..piece });
            }
            _ => spans.push(Span { block, range, pieces: vec![Piece { from: 0, ..piece }] }),
        }
    }
    spans
}
