//! Tiers: fast data servers, and the directories whose files they keep (decision 0070).

use serde::{Deserialize, Serialize};

use super::{InodeId, Layout, NodeId, Policy, PolicyOf, StorageClass, Tier};

/// The tier of the files below a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TierRule {
    Standard,
    /// A file leaves the fast tier `cold_ms` after its last modification, or never.
    Fast {
        cold_ms: Option<u64>,
    },
}

/// A [`Policy`] with its tier. A missing value is inherited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoragePolicy {
    pub policy: Policy,
    pub tier: Option<TierRule>,
}

impl StoragePolicy {
    /// This policy, with its missing values taken from `above`.
    #[must_use]
    pub fn or(self, above: Self) -> Self {
        Self { policy: self.policy.or(above.policy), tier: self.tier.or(above.tier) }
    }

    /// The class of new blocks, if they belong on the fast tier.
    #[must_use]
    pub fn fast_class(self, cluster: Layout) -> Option<StorageClass> {
        let is_fast = matches!(self.tier, Some(TierRule::Fast { .. }));
        if is_fast { StorageClass::fast(self.policy.layout(cluster).replica_count) } else { None }
    }

    /// The age at which files leave the fast tier.
    #[must_use]
    pub const fn demotion_ms(self) -> Option<u64> {
        if let Some(TierRule::Fast { cold_ms }) = self.tier { cold_ms } else { None }
    }
}

/// A [`PolicyOf`] with tiers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoragePolicyOf {
    pub own: StoragePolicy,
    pub inherited: StoragePolicy,
    pub is_uniform: bool,
}

impl StoragePolicyOf {
    #[must_use]
    pub fn effective(self) -> StoragePolicy {
        self.own.or(self.inherited)
    }

    #[must_use]
    pub const fn without_tiers(self) -> PolicyOf {
        PolicyOf { own: self.own.policy, inherited: self.inherited.policy, is_uniform: self.is_uniform }
    }
}

impl From<PolicyOf> for StoragePolicyOf {
    fn from(of: PolicyOf) -> Self {
        let [own, inherited] = [of.own, of.inherited].map(|policy| StoragePolicy { policy, tier: None });
        Self { own, inherited, is_uniform: of.is_uniform }
    }
}

/// An operator's change of a directory's own tier.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TierOrder {
    pub dir: InodeId,
    pub rule: Option<TierRule>,
    /// The class that the directory's files will need, if they are to be fast.
    pub class: Option<StorageClass>,
}

/// A change that the leader has decided. New variants go to the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TierStep {
    /// The server need not be registered yet, so that it is never up in the wrong tier.
    Server(NodeId, Tier),
    Directory(InodeId, Option<TierRule>),
}
