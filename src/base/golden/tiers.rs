//! Samples of tiers.

use crate::types::*;
use crate::wire::message::{MetaReply, MetaRequest};

pub const RULE: TierRule = TierRule::Fast { cold_ms: Some(300) };

pub fn requests(spec: NodeSpec) -> Vec<MetaRequest> {
    vec![
        MetaRequest::TieredPolicy(ROOT_INODE),
        MetaRequest::SetTier(TierOrder { dir: InodeId(20), rule: Some(RULE), class: StorageClass::fast(3) }),
        MetaRequest::RegisterFast { spec, cluster: Some(ClusterId(5)) },
    ]
}

pub fn reply() -> MetaReply {
    let [own, inherited] = [RULE, TierRule::Standard]
        .map(|rule| StoragePolicy { policy: super::policies::policy(), tier: Some(rule) });
    MetaReply::TieredPolicy(StoragePolicyOf { own, inherited, is_uniform: false })
}

pub fn steps() -> [TierStep; 3] {
    let [standard, fast] = Tier::ALL.map(|tier| TierStep::Server(NodeId(101), tier));
    [standard, fast, TierStep::Directory(InodeId(20), Some(RULE))]
}
