//! Answers data servers with summaries of the blocks that they should hold, and directs background work.
//!
//! Holds: a request reads a bounded number of blocks. As in a listing, each part is from a state at least as
//! new as the request, and updates go on between the parts.

use super::Service;
use crate::namespace;
use crate::runtime::{self, Instant};
use crate::types::NodeId;
use crate::types::summary::IdRange;
use crate::wire::RpcError;
use crate::wire::background::{BackgroundReply, BackgroundRequest, RangeSummary};
use crate::wire::message::MetaReply;

/// An answer ends after this many parts, or this many blocks that were read: some tenths of a second.
const PARTS_MAX: usize = 256;
const SCANNED_MAX: u64 = 64 << 10;

impl Service {
    pub(super) async fn background(
        &self,
        request: BackgroundRequest,
        deadline: Instant,
    ) -> Result<MetaReply, RpcError> {
        self.linearize(deadline).await?;
        Ok(MetaReply::Background(match request {
            BackgroundRequest::Summaries { node, range, part_len } => {
                BackgroundReply::Summaries(self.summaries(node, range, part_len).await?)
            }
            BackgroundRequest::IsRateAuto => {
                BackgroundReply::IsRateAuto(self.read(|view, _| namespace::is_rate_auto(view))?)
            }
            BackgroundRequest::SetRateAuto => return self.set_rate_auto().await,
            BackgroundRequest::Packing => {
                BackgroundReply::Packing(self.read(|view, _| namespace::pending::packing_status(view))?)
            }
            BackgroundRequest::SetPacking(after_ms) => return self.set_packing(after_ms).await,
        }))
    }

    pub(super) async fn set_rate_auto(&self) -> Result<MetaReply, RpcError> {
        self.recovery()?.limit_rate(None).await.map(MetaReply::Ordered)
    }

    pub(super) async fn set_packing(&self, after_ms: Option<u64>) -> Result<MetaReply, RpcError> {
        Box::pin(self.recovery()?.set_packing(after_ms)).await.map(MetaReply::Ordered)
    }

    async fn summaries(
        &self,
        node: NodeId,
        range: IdRange,
        part_len: u64,
    ) -> Result<Vec<RangeSummary>, RpcError> {
        if range.after >= Some(range.last) {
            return Err(RpcError::Refused { reason: "the range of ids is empty".into() });
        }
        let mut parts = Vec::<RangeSummary>::new();
        let mut rest = Some(range);
        let mut scanned = 0;
        while let Some(range) = rest
            && parts.len() < PARTS_MAX
            && scanned < SCANNED_MAX
        {
            let page = self.reader.spans(range)?;
            for span in page.spans {
                let last = span.range.last;
                let block_count = span.block_count;
                let expected = span.expected_on(&page.map, node);
                match parts.last_mut().filter(|part| part.block_count + block_count <= part_len) {
                    Some(part) => {
                        part.expected += expected;
                        part.is_divisible |= part.block_count > 0 && block_count > 0;
                        part.last = last;
                        part.block_count += block_count;
                    }
                    None => parts.push(RangeSummary { last, expected, block_count, is_divisible: false }),
                }
            }
            rest = page.rest;
            scanned += page.scanned;
            runtime::yield_now().await;
        }
        Ok(parts)
    }
}
