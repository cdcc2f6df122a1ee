//! Samples of the messages about background work. They also freeze the hash of a summary.

use crate::types::pending::{CrawlSchedule, PackingStatus, PendingStep, Queue, Visit};
use crate::types::summary::{IdRange, Summary};
use crate::types::{BlockId, Checksum, NodeId, SessionId, Timestamp};
use crate::wire::background::{BackgroundReply, BackgroundRequest, RangeSummary};
use crate::wire::message::{MetaReply, MetaRequest};

const BLOCK: BlockId = BlockId { session: SessionId(7), index: 300 };

pub(super) fn requests() -> Vec<MetaRequest> {
    let range = IdRange { after: Some(BLOCK), ..IdRange::ALL };
    let summaries = BackgroundRequest::Summaries { node: NodeId(101), range, part_len: 9 };
    [
        summaries,
        BackgroundRequest::IsRateAuto,
        BackgroundRequest::SetRateAuto,
        BackgroundRequest::Packing,
        BackgroundRequest::SetPacking(Some(300)),
    ]
    .map(MetaRequest::Background)
    .into()
}

pub(super) fn steps() -> [PendingStep; 11] {
    let visit = Visit { range: 300, after: Timestamp(1), kept: 1 << 100, due: Timestamp(2) };
    [
        PendingStep::SetPacking(Some(300)),
        PendingStep::FirstPacking(300),
        PendingStep::Enqueue,
        PendingStep::Rewind,
        PendingStep::Visited(Queue::Files, vec![visit]),
        PendingStep::Visited(Queue::Packs, Vec::new()),
        PendingStep::CrawlBegins,
        PendingStep::Schedule(CrawlSchedule {
            due: Some(Timestamp(1)),
            rests_until: Timestamp(2),
            fast_tier: (3, 4),
        }),
        PendingStep::Surveyed(vec![(
            crate::types::BlockId { session: crate::types::SessionId(6), index: 7 },
            300,
        )]),
        PendingStep::ListStaged(vec![(crate::types::InodeId(20), 8192)]),
        PendingStep::Backfilled(Some(vec![5, 7])),
    ]
}

pub(super) fn replies() -> Vec<MetaReply> {
    let parts = [BLOCK, BLOCK.shard(2)].map(|id| RangeSummary {
        last: BLOCK,
        expected: Summary::of_stored(id, 1000, Checksum(5)),
        block_count: 3,
        is_divisible: true,
    });
    let packing = BackgroundReply::Packing(PackingStatus { after_ms: Some(300), is_pending: true });
    [BackgroundReply::Summaries(parts.into()), BackgroundReply::IsRateAuto(true), packing]
        .map(MetaReply::Background)
        .into()
}
