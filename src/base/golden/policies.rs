//! Samples of the commands and messages of policies and rewrites: one of each variant.

use crate::types::{
    BlockId, BlockRef, Checksum, Cookie, Copied, Erasure, FilesOrder, GroupId, InodeId, Policy, PolicyOf,
    RewriteStep, SessionId, StorageClass, SwapPiece, Timestamp,
};
use crate::wire::message::{MetaReply, MetaRequest};

const DIR: InodeId = InodeId(300);
pub(crate) const BLOCK: BlockRef = BlockRef {
    id: BlockId { session: SessionId(7), index: 9 },
    group: GroupId(2),
    len: 1000,
    checksum: Checksum(5),
};

pub(crate) fn policy() -> Policy {
    let erasure = StorageClass::coded(4, 2).map(|class| Erasure::On { class, cold_ms: 60_000 });
    Policy { replica_count: Some(2), durable_min: Some(1), block_len: Some(1 << 20), erasure }
}

pub(super) fn steps() -> [RewriteStep; 5] {
    let piece =
        |was| SwapPiece { inode: InodeId(8), clone_count: 1, offset: 2, len: 3, was, block_offset: 4 };
    let old = Policy { erasure: Some(Erasure::Off), ..Policy::default() };
    [
        RewriteStep::Order(FilesOrder::Policy { dir: DIR, old, new: policy() }),
        RewriteStep::Order(FilesOrder::Dumping),
        RewriteStep::Swap {
            block: BLOCK,
            pieces: [Copied::Block(BLOCK.id, 6), Copied::Inline(1 << 100)].map(piece).into(),
        },
        RewriteStep::Adopt(vec![(DIR, Cookie(77))]),
        RewriteStep::Release(Timestamp(1 << 60)),
    ]
}

pub(super) fn request() -> MetaRequest {
    MetaRequest::Policy(DIR)
}

pub(super) fn reply() -> MetaReply {
    MetaReply::Policy(PolicyOf { own: policy(), inherited: Policy::default(), is_uniform: true })
}
