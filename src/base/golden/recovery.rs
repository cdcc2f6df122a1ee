//! Samples of the commands and messages of recovery: one of each variant.

use crate::types::{
    BlockId, BlockRef, Capacity, Checksum, ClusterId, Drain, Epoch, FilesOrder, Group, GroupId, Job,
    LogIndex, NodeId, Orders, RecoveryStep, SessionId, Unreferenced,
};
use crate::wire::history::{HistoryReply, HistoryRequest, Mark};
use crate::wire::message::{MetaReply, MetaRequest};
use crate::wire::recovery::{Comparison, DirectoryDrain, Duties, Home, Order, Ordered, Progress, Report};

const NODE: NodeId = NodeId(101);
const BLOCK: BlockId = BlockId { session: SessionId(7), index: 300 };
const DRAIN: Drain = Drain { successor: Some(NodeId(104)), gives_up: true };

pub(crate) fn orders() -> Orders {
    Orders {
        drains: [(NODE, DRAIN)].into(),
        paused: [Job::Repair, Job::Drain, Job::Rebalance, Job::Scrub].into(),
        rate_max: 1 << 20,
    }
}

pub(super) fn steps() -> [RecoveryStep; 5] {
    [
        RecoveryStep::Regroup {
            epoch: Epoch(4),
            groups: vec![Group { group: GroupId(2), members: vec![NODE] }],
        },
        RecoveryStep::Split { group: GroupId(2), part_count: 3 },
        RecoveryStep::Remove { epoch: Epoch(4), node: NODE },
        RecoveryStep::Order(orders()),
        RecoveryStep::SetPolicy { replica_count: 3, durable_min: 2 },
    ]
}

pub(super) fn requests() -> Vec<MetaRequest> {
    let progress = Progress {
        name: "scrub".into(),
        left_count: 1,
        done_count: 2,
        done_len: 3,
        elapsed_ms: 4,
        error_count: 5,
        last_error: "no".into(),
    };
    let report = Report {
        node: NODE,
        capacity: Capacity { total: 9, free: 8, block_count: 7 },
        stored: 6,
        compared: Some(Comparison { epoch: Epoch(4), incomplete: vec![GroupId(2)] }),
        empty_at: Some(Epoch(5)),
        workers: vec![progress],
    };
    let orders = [
        Order::Drain(NODE, DRAIN),
        Order::Keep(NODE),
        Order::Policy { replica_count: Some(2), durable_min: None },
        Order::Resume(Job::Drain),
        Order::Limit(1 << 20),
    ];
    let mut all = vec![MetaRequest::Report(report), MetaRequest::Homes { node: NODE, blocks: vec![BLOCK] }];
    all.extend(
        orders.into_iter().chain(self::orders().paused.into_iter().map(Order::Pause)).map(MetaRequest::Order),
    );
    all.extend(["2", "4+2"].map(|class| MetaRequest::Order(Order::Class(class.parse().unwrap()))));
    all.extend([Order::Pause(Job::Rewrite), Order::Files(FilesOrder::Dumping)].map(MetaRequest::Order));
    all.push(super::policies::request());
    let history = [
        HistoryRequest::Look(NODE),
        HistoryRequest::Sign { node: NODE, from: 1, to: 2 },
        HistoryRequest::Published { node: NODE, after: LogIndex(9) },
    ];
    all.extend(history.map(MetaRequest::History));
    all.push(MetaRequest::Level);
    all.push(MetaRequest::Abandon(vec![Unreferenced { block: BLOCK, group: GroupId(2) }]));
    all
}

pub(super) fn directory_drain() -> DirectoryDrain {
    DirectoryDrain {
        was_leaving: true,
        is_retired: false,
        left_count: 2,
        left_len: 3,
        progress: Progress::default(),
    }
}

pub(super) fn replies() -> Vec<MetaReply> {
    let block = BlockRef { id: BLOCK, group: GroupId(2), len: 1000, checksum: Checksum(5) };
    let homes =
        vec![Home::Here, Home::Elsewhere { block, stayers: vec![NODE] }, Home::Pending, Home::Nowhere];
    let mut all = vec![
        MetaReply::Duties(Duties { compare_at: Epoch(4), rate_max: 1 << 20, paused: Job::ALL.into() }),
        MetaReply::Homes(homes),
        super::policies::reply(),
        MetaReply::History(HistoryReply::Mark(Mark {
            cluster: ClusterId(5),
            index: LogIndex(9),
            signature: 2,
        })),
        MetaReply::History(HistoryReply::Published { blocks: Some(vec![block]), until: LogIndex(9) }),
        MetaReply::Level(crate::types::Level(5)),
    ];
    all.extend(
        [Ordered::Done, Ordered::Already, Ordered::Later, Ordered::Refused("no".into())]
            .map(MetaReply::Ordered),
    );
    all
}
