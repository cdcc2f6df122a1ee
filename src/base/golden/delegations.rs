//! Samples of what holders send and get.

use super::samples::claims;
use crate::types::*;
use crate::wire::claims::{Peek, Written};
use crate::wire::delegations::{DelegationReply, DelegationRequest};
use crate::wire::message::{MetaReply, MetaRequest};

pub(super) fn requests() -> Vec<MetaRequest> {
    let records =
        DelegationRequest::Records { session: SessionId(300), inodes: vec![InodeId(3)], with_cluster: true };
    [DelegationRequest::WritesBack, records].map(MetaRequest::Delegation).into()
}

pub(super) fn replies() -> Vec<MetaReply> {
    let met = DelegationReply::Met {
        result: Err(FsError::NotFound),
        claims: claims(),
        epoch: Epoch(4),
        as_of: None,
    };
    [DelegationReply::WritesBack(true), DelegationReply::Records(Records::default(), Epoch(4)), met]
        .map(MetaReply::Delegation)
        .into()
}

pub(super) const WRITTEN: Written = Written { end: 9, len: 8, at: Timestamp(3), unprivileged: true };

pub(super) fn peeks() -> Vec<MetaRequest> {
    let claim = Claim { session: SessionId(300), number: 7, inode: InodeId(3) };
    [Peek::Ask(claim), Peek::Tell(claim, Some(WRITTEN)), Peek::Yielded(claim.inode)]
        .map(MetaRequest::Peek)
        .into()
}

pub(super) fn range_claims(make: MakeNode) -> impl Iterator<Item = Update> {
    let steps = [
        RangeClaim::Begin { number: 7, range: 5..300, or_whole: true },
        RangeClaim::Change { number: 7, ranges: vec![1..2, 5..300], ahead_to: 600 },
        RangeClaim::Check { session: SessionId(300), number: 7 },
        RangeClaim::CheckRanges { session: SessionId(300), number: 7, ranges: vec![1..2, 5..300] },
        RangeClaim::Yield { number: 7 },
    ];
    let batch = Box::new(DelegationUpdate::Batch { grant: 7, block: None, steps: vec![Logged::End] });
    let claims = steps.map(|step| Update::ClaimRanges(InodeId(3), step));
    let clone = CloneRange { from: InodeId(3), from_offset: 1, to: InodeId(4), to_offset: 2, len: 300 };
    let riders = [
        Update::MakeDelegated { batch: batch.clone(), make, number: 300 },
        Update::CloneDelegated { batch, clone },
    ];
    claims.into_iter().chain(riders)
}
