//! Samples of the messages about summaries and rates. They also freeze the hash of a summary.

use crate::types::summary::{IdRange, Summary};
use crate::types::{BlockId, Checksum, NodeId, SessionId};
use crate::wire::background::{BackgroundReply, BackgroundRequest, RangeSummary};
use crate::wire::message::{MetaReply, MetaRequest};

const BLOCK: BlockId = BlockId { session: SessionId(7), index: 300 };

pub(super) fn requests() -> Vec<MetaRequest> {
    let range = IdRange { after: Some(BLOCK), ..IdRange::ALL };
    let summaries = BackgroundRequest::Summaries { node: NodeId(101), range, part_len: 9 };
    [summaries, BackgroundRequest::IsRateAuto, BackgroundRequest::SetRateAuto]
        .map(MetaRequest::Background)
        .into()
}

pub(super) fn replies() -> Vec<MetaReply> {
    let parts = [BLOCK, BLOCK.shard(2)].map(|id| RangeSummary {
        last: BLOCK,
        expected: Summary::of_stored(id, 1000, Checksum(5)),
        block_count: 3,
        is_divisible: true,
    });
    [BackgroundReply::Summaries(parts.into()), BackgroundReply::IsRateAuto(true)]
        .map(MetaReply::Background)
        .into()
}
