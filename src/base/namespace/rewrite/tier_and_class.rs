//! Decides which tier and storage class should keep the blocks of a file, from its policy and its age.
//!
//! A file leaves the fast tier, or is erasure-coded, once it has been unchanged for the time that its policy
//! sets. `rules` compares the stored blocks with this [`StorageTarget`].
//! Not here: the class of a new block, which its writer chooses, and the servers of a tier
//! (`placement/tiers`).

use crate::namespace::inodes::policies::losses_max;
use crate::namespace::store::records::Inode;
use crate::types::{CodingTime, Erasure, Layout, Policy, StorageClass, StoragePolicy, Timestamp};

/// How one file should be stored at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StorageTarget {
    /// The class of rewritten blocks.
    pub(super) class: StorageClass,
    /// A second class whose blocks need no rewrite. A write makes a cold file warm again, and that must not
    /// convert the file's coded blocks back to replicas.
    pub(super) also: StorageClass,
    /// The fast class, while the file belongs there. Its blocks stay even if that tier takes no more.
    pub(super) fast: Option<StorageClass>,
    pub(super) block_len: u32,
    /// An operator has chosen the length of blocks.
    pub(super) is_len_chosen: bool,
    /// When the file will be coded or leave the fast tier, if that is still to come.
    pub(super) cold_at: Option<Timestamp>,
    pub(super) cluster: Layout,
    /// The file is a locked version of an object, whose bytes never move to a less safe class.
    pub(super) is_locked: bool,
}

impl StorageTarget {
    /// The fast tier has room for `fast_width` replicas. A file that belongs there is not coded.
    pub(super) fn of(
        file: &Inode,
        of: StoragePolicy,
        cluster: Layout,
        fast_width: usize,
        now: Timestamp,
    ) -> Self {
        let standard = Self::standard(file, of.policy, cluster, now);
        let cold_at = of.demotion_ms().map(|ms| idle_since(file).plus_millis(ms));
        let fast = if cold_at.is_none_or(|at| now < at) { of.fast_class(cluster) } else { None };
        let Some(fast) = fast else {
            return standard;
        };
        let fits = fast.width().is_some_and(|width| usize::from(width) <= fast_width);
        let (class, also) = if fits { (fast, fast) } else { (of.policy.class(), standard.also) };
        Self { class, also, fast: Some(fast), cold_at, ..standard }
    }

    /// The target of bytes that have come from the metadata. They get at least the replicas of the cluster,
    /// and no erasure code, under which a reader of one file could read its neighbours.
    pub(super) fn of_packed(
        file: &Inode,
        mut of: StoragePolicy,
        cluster: Layout,
        fast_width: usize,
        now: Timestamp,
    ) -> Self {
        of.policy.erasure = None;
        if of.policy.replica_count.take_if(|count| *count < cluster.replica_count).is_some() {
            // The fast tier may have no groups of the cluster's width.
            of.tier = None;
        }
        Self::of(file, of, cluster, fast_width, now)
    }

    /// The target of bytes that belong in `class`, whatever their age.
    pub(super) const fn only(class: StorageClass, cluster: Layout) -> Self {
        Self {
            class,
            also: class,
            fast: None,
            block_len: cluster.block_len,
            is_len_chosen: false,
            cold_at: None,
            cluster,
            is_locked: false,
        }
    }

    fn standard(file: &Inode, policy: Policy, cluster: Layout, now: Timestamp) -> Self {
        let coding = if file.used >= Erasure::LEN_MIN { policy.coding() } else { None };
        let (class, also, cold_at) = match coding {
            Some((coded, CodingTime::OnWrite)) => (coded, coded, None),
            Some((coded, CodingTime::AfterMs(cold_ms))) => {
                let cold_at = idle_since(file).plus_millis(cold_ms);
                if now < cold_at { (policy.class(), coded, Some(cold_at)) } else { (coded, coded, None) }
            }
            None => (policy.class(), policy.class(), None),
        };
        let block_len = policy.layout(cluster).block_len;
        Self {
            class,
            also,
            fast: None,
            block_len,
            is_len_chosen: policy.block_len.is_some(),
            cold_at,
            cluster,
            is_locked: false,
        }
    }

    /// Ranks this target against others. The class that survives more lost servers ranks higher; in a tie,
    /// replicas rank above an erasure code. A block that several files share follows the target with the
    /// highest rank.
    pub(super) fn rank(&self) -> impl Ord + use<> {
        let losses = |class| losses_max(class, self.cluster);
        (
            losses(self.class),
            losses(self.also),
            self.also.code().is_none(),
            self.class.code().is_none(),
            self.fast,
            self.class,
        )
    }
}

/// The earlier of two times, because a program may have set the mtime to the far future.
pub(super) fn idle_since(file: &Inode) -> Timestamp {
    file.mtime.min(file.ctime)
}
