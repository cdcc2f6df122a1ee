//! The messages by which the leader divides work among the servers: subleases, and the job of the rewriter.
//!
//! They travel in frames of the kind `DIVISION`. Holds: new variants go to the end.
//! Not here: what they cause (`coherence/leases`, `jobs/rewrite`).

use serde::{Deserialize, Serialize};

use crate::types::pending::PendingStep;
use crate::types::snapshots::SnapshotStep;
use crate::types::{Claim, InodeId, LogIndex, NodeId, RewriteStep, UpdateResult};

/// Maximum number of ranges in one message.
pub(crate) const RANGES_MAX: usize = 64;

/// A request of one metadata server to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Division {
    /// To the leader, which refuses unless `lease_epoch` is the current one. Answered by [`Subleased`].
    Sublease { sublessee: Sublessee, lease_epoch: LeaseEpoch, ranges: Vec<Range> },
    /// To a sublessee: ends its subleases. Answered by a list of [`Leases`].
    Collect { table_id: u64, ranges: Vec<Range> },
    /// From a server to the leader. Answered by [`Assigned`].
    Rewrite(NodeId, RewriteRequest),
    /// From the leader to the rewriter: a writer lacks room. Answered by true if room may come.
    MakeRoom,
}

/// Inodes with consecutive ids: one for each bit of a [`Mask`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Range(u64);

/// Some inodes of a range.
pub(crate) type Mask = u128;

impl Range {
    const LEN: u64 = Mask::BITS as u64;

    /// The range of an inode, and its bit.
    pub(crate) const fn of(inode: InodeId) -> (Self, Mask) {
        (Self(inode.0 / Self::LEN), 1 << (inode.0 % Self::LEN))
    }

    pub(crate) fn inodes(self, mask: Mask) -> impl Iterator<Item = InodeId> {
        let first = self.0.wrapping_mul(Self::LEN);
        (0..Self::LEN).filter(move |bit| mask & (1 << bit) != 0).map(move |bit| InodeId(first + bit))
    }
}

/// Names a time in which one leader can find all leases. It is the upper half of each client's `life`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeaseEpoch(u64);

impl LeaseEpoch {
    pub(crate) const fn of(life: u64) -> Self {
        Self(life >> 32)
    }

    /// A life in this lease epoch; never 0.
    pub(crate) const fn life(self, random: u64) -> u64 {
        (self.0 << 32) | (random >> 32) | 1
    }
}

/// A follower, and the random id of the table in which it notes leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Sublessee {
    pub(crate) node: NodeId,
    pub(crate) table_id: u64,
}

/// New subleases.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Subleased {
    pub(crate) inodes: Vec<(Range, Mask)>,
    /// A state with this index has every change of these inodes.
    pub(crate) index: LogIndex,
    /// False if the leader has no room for more leases: the follower then gives none.
    pub(crate) has_room: bool,
}

/// The leases that a follower has given to one client in one range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Leases {
    pub(crate) client: u64,
    pub(crate) range: Range,
    pub(crate) inodes: Mask,
}

/// What a rewriter needs from the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RewriteRequest {
    /// Asks to get or keep the job. A running rewriter adds its `WorkStatus` as JSON.
    Offer(Option<String>),
    /// Recalls the leases that the step touches, and commits it.
    Commit(RewriteStep),
    /// Asks holders to release files.
    Recall(Vec<Claim>),
    /// Commits the rewriter's progress.
    Record(PendingStep),
    /// Commits a step about the extents that only snapshots have. Nobody has a lease on these.
    OldExtents(SnapshotStep),
}

/// The answer to a [`RewriteRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Assigned {
    /// If false, the leader has done nothing.
    pub(crate) has_job: bool,
    /// The result of a commit.
    pub(crate) result: Option<UpdateResult>,
    /// How far the leader has applied the log.
    pub(crate) index: LogIndex,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden::{check, of};

    #[test]
    fn golden_division() {
        let node = NodeId(2);
        let index = LogIndex(9);
        let (range, inodes) = Range::of(InodeId(1000));
        let rewrites = [
            RewriteRequest::Offer(Some("{}".into())),
            RewriteRequest::Commit(RewriteStep::Adopt(Vec::new())),
            RewriteRequest::Recall(Vec::new()),
        ];
        let subleases = [
            Division::Sublease {
                sublessee: Sublessee { node, table_id: 3 },
                lease_epoch: LeaseEpoch(4),
                ranges: vec![range],
            },
            Division::Collect { table_id: 3, ranges: vec![range] },
        ];
        let mut all =
            of("Division", subleases.into_iter().chain(rewrites.map(|e| Division::Rewrite(node, e))));
        all.extend(of("Lent", [Subleased { inodes: vec![(range, inodes)], index, has_room: true }]));
        all.extend(of("Leases", [Leases { client: 5, range, inodes }]));
        all.extend(of("Assigned", [Assigned { has_job: true, result: None, index }]));
        all.extend(of("Division", [Division::MakeRoom]));
        all.extend(of("RewriteRequest", [RewriteRequest::Record(PendingStep::CrawlBegins)]));
        all.extend(of("RewriteRequest", [RewriteRequest::OldExtents(SnapshotStep::ListStaged(Vec::new()))]));
        // The names of the frozen samples.
        for (name, _) in &mut all {
            *name = name.replace("Lent::Subleased", "Lent").replace("::Sublease", "::Borrow");
        }
        check("division", all);
    }
}
