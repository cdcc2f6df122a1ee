//! A census: the sizes of all groups, and how much of each is retained only for dumps.
//!
//! Holds: updates go on while a census is taken, and it counts each block that exists throughout. It adds up
//! cached summaries, and so reads only the blocks next to those that have changed.

use std::collections::BTreeMap;
use std::time::Duration;

use indicatif::HumanBytes;

use crate::namespace::summaries::GroupSum;
use crate::placement::Size;
use crate::reads::reader::StateReader;
use crate::runtime::{self, Instant};
use crate::types::summary::IdRange;
use crate::types::{ClusterMap, Epoch, GroupId, LogIndex, NodeId, StorageClass};
use crate::wire::RpcError;
use crate::wire::health::{Finding, HealthCode};

/// A census stays valid for its own duration multiplied by this factor, but at least for [`TTL_MIN`].
const REST: u32 = 50;
const TTL_MIN: Duration = Duration::from_secs(1);

pub(super) struct Census {
    /// All blocks.
    pub(super) sizes: BTreeMap<GroupId, Size>,
    /// The blocks that files refer to.
    pub(super) of_files: BTreeMap<GroupId, Size>,
    /// The other blocks.
    retained: BTreeMap<GroupId, Size>,
    good_until: Instant,
    /// The log index and the epoch at which the count began.
    pub(super) index: LogIndex,
    pub(super) epoch: Epoch,
}

impl Census {
    pub(super) async fn take(reader: &StateReader) -> Result<Self, RpcError> {
        let began = runtime::now();
        let (index, epoch) = reader.read_at(|index, _, epoch| Ok((index, epoch)))?;
        let (mut sizes, mut of_files, mut retained) = Default::default();
        let mut range = IdRange::ALL;
        loop {
            let page = reader.spans(range)?;
            for sum in page.spans.iter().flat_map(|span| &span.sums) {
                add(&mut sizes, sum);
                add(if sum.is_retained { &mut retained } else { &mut of_files }, sum);
            }
            let Some(rest) = page.rest else {
                let good_until = runtime::now() + (began.elapsed() * REST).max(TTL_MIN);
                return Ok(Self { sizes, of_files, retained, good_until, index, epoch });
            };
            range = rest;
            runtime::yield_now().await;
        }
    }

    /// True if the census was taken lately, or nothing has changed since.
    pub(super) fn is_good(&self, reader: &StateReader) -> bool {
        runtime::now() < self.good_until
            || reader.read_at(|index, _, _| Ok(index == self.index)).unwrap_or(false)
    }

    /// True if a file has a block of `class`.
    pub(super) fn is_used(&self, class: StorageClass) -> bool {
        self.of_files.range(class.group_ids()).next().is_some()
    }

    /// The number of blocks in the groups of `node`.
    pub(super) fn block_count(&self, map: &ClusterMap, node: NodeId) -> u64 {
        let groups = map.groups.values().filter(|group| group.members.contains(&node));
        groups.filter_map(|group| self.sizes.get(&group.group)).map(|size| size.block_count).sum()
    }

    /// Says how much is retained only for dumps, and how to free it; `None` if nothing is.
    pub(super) fn retained_note(&self, map: &ClusterMap) -> Option<Finding> {
        let count: u64 = self.retained.values().map(|size| size.block_count).sum();
        let stored = self.retained.iter().map(|(group, size)| size.len * map.width(group.class()) as u64);
        (count > 0).then(|| {
            Finding::new(
                HealthCode::BlocksRetained,
                format!(
                    "old blocks of rewritten files are retained for dumps ({count} in all, {})",
                    HumanBytes(stored.sum())
                ),
                "they are freed after two more runs of `pohmelfs dump FILE`, or after eight days",
            )
        })
    }
}

fn add(sizes: &mut BTreeMap<GroupId, Size>, sum: &GroupSum) {
    let size = sizes.entry(sum.group).or_default();
    size.block_count += sum.summary.count;
    size.len += sum.len;
}
