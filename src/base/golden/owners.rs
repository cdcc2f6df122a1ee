//! Samples of what owners send and get.

use super::samples::claims;
use crate::types::*;
use crate::wire::claims::{Peek, Written};
use crate::wire::message::{MetaReply, MetaRequest};
use crate::wire::owners::{OwnerReply, OwnerRequest};

pub(super) fn requests() -> Vec<MetaRequest> {
    let records =
        OwnerRequest::Records { session: SessionId(300), inodes: vec![InodeId(3)], with_cluster: true };
    [OwnerRequest::WritesBack, records].map(MetaRequest::Owner).into()
}

pub(super) fn replies() -> Vec<MetaReply> {
    let met =
        OwnerReply::Met { result: Err(FsError::NotFound), claims: claims(), epoch: Epoch(4), as_of: None };
    [OwnerReply::WritesBack(true), OwnerReply::Records(Records::default(), Epoch(4)), met]
        .map(MetaReply::Owner)
        .into()
}

pub(super) const WRITTEN: Written = Written { end: 9, len: 8, at: Timestamp(3), unprivileged: true };

pub(super) fn peeks() -> Vec<MetaRequest> {
    let claim = Claim { session: SessionId(300), number: 7, inode: InodeId(3) };
    [Peek::Ask(claim), Peek::Tell(claim, Some(WRITTEN))].map(MetaRequest::Peek).into()
}
