//! Anti-entropy: finds the ranges of ids in which the stored blocks differ from those that the metadata
//! expects on this server (decision 0067).
//!
//! Listing all blocks would be expensive even if nothing had changed. So the two sides compare *summaries*,
//! each a count and a hash of the blocks in a range. As in a Merkle tree, they descend only where these
//! differ (range-based set reconciliation):
//!
//! 1. This server asks a metadata server for the summary of a range, at first that of all ids.
//! 2. It computes the same summary from its index. If the two are equal, the range is done, unless the caller
//!    looks for damaged blocks and the range has one.
//! 3. Otherwise it repeats this for the parts of the range, until a part cannot be divided or one side has no
//!    blocks in it. The caller lists the blocks of those parts.
//!
//! Holds: a [`Wanted`] block that differs throughout the call lies in a returned range.
//! Not here: repairs and deletions. A summary alone is never a reason to delete a block.

use std::time::Duration;

use super::core::DataCore;
use super::meta_servers::unexpected;
use super::store::{BlockStore, StoredBlock};
use super::worker::Worker;
use crate::runtime;
use crate::types::BlockId;
use crate::types::summary::{IdRange, Summary};
use crate::wire::RpcError;
use crate::wire::background::{BackgroundReply, BackgroundRequest};
use crate::wire::message::{MetaReply, MetaRequest};

/// A range that differs is divided into about this many parts.
const PART_COUNT: u64 = 16;
/// One read of the index, and one request to a metadata server, covers at most this many blocks.
pub(super) const PAGE: usize = 1024;
/// Timeout for a page or for summaries: the metadata server may have to read its disk.
pub(super) const PAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// What the caller looks for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Wanted {
    /// Blocks that are missing or damaged here.
    Lacking,
    /// Stored blocks that do not belong here.
    Surplus,
}

/// A range that has to be listed.
#[derive(Clone, Copy, Debug)]
pub(super) struct DifferingRange {
    pub range: IdRange,
    /// At most about this many blocks of the cluster are in it.
    pub block_count: u64,
    /// At least this many stored blocks in it do not belong here.
    pub surplus_count: u64,
}

/// The ranges that may have `wanted` blocks, in order.
pub(super) async fn differences(
    core: &DataCore,
    worker: &Worker,
    wanted: Wanted,
) -> Result<Vec<DifferingRange>, RpcError> {
    let damaged = match wanted {
        Wanted::Lacking => core.with_store("damaged", damaged).await,
        Wanted::Surplus => Vec::new(),
    };
    let mut open = vec![(IdRange::ALL, u64::MAX)];
    let mut found = Vec::new();
    while let Some((asked, part_len)) = open.pop() {
        let absences = core.whole.lock().absences;
        let ask =
            MetaRequest::Background(BackgroundRequest::Summaries { node: core.node, range: asked, part_len });
        let parts = match core.meta.ask_within(&ask, PAGE_TIMEOUT).await?.0 {
            MetaReply::Background(BackgroundReply::Summaries(parts)) if !parts.is_empty() => parts,
            other => return Err(unexpected(&other)),
        };
        worker.listed(parts.len());
        let mut rest = Some(asked);
        for part in parts {
            let Some(left) = rest.filter(|left| left.after < Some(part.last) && part.last <= left.last)
            else {
                return Err(RpcError::Internal {
                    reason: "a summary is outside the range that was asked".into(),
                });
            };
            rest = left.behind(part.last);
            let range = IdRange { last: part.last, ..left };
            let (stored, disputed) = summarize(core, range).await;
            let first_damaged = damaged.get(damaged.partition_point(|id| Some(*id) <= range.after));
            let (candidates, others) = match wanted {
                Wanted::Lacking => (part.expected.count, stored.count),
                Wanted::Surplus => (stored.count, part.expected.count),
            };
            if stored == part.expected && first_damaged.is_none_or(|id| *id > range.last) {
                // The namespace has confirmed the bytes of these blocks.
                if wanted == Wanted::Lacking && core.whole.lock().absences == absences {
                    for id in disputed {
                        core.disputed.lock().remove(&id);
                    }
                }
            } else if candidates > 0 && others > 0 && part.is_divisible && part_len > 0 {
                open.push((range, part.block_count.min(part_len) / PART_COUNT));
            } else if candidates > 0 {
                let surplus_count = stored.count.saturating_sub(part.expected.count);
                found.push(DifferingRange { range, block_count: part.block_count, surplus_count });
            }
        }
        open.extend(rest.map(|rest| (rest, part_len)));
    }
    Ok(joined(found))
}

/// The ids of the blocks whose replica or shard is known to be damaged, in order.
fn damaged(store: &BlockStore) -> Vec<BlockId> {
    let mut ids = Vec::from_iter(store.corrupt(usize::MAX).into_iter().map(BlockId::whole));
    ids.sort_unstable();
    ids
}

/// The summary of the stored blocks in `range`, and those of them that are disputed.
async fn summarize(core: &DataCore, range: IdRange) -> (Summary, Vec<BlockId>) {
    let mut summary = Summary::default();
    let mut disputed = Vec::new();
    for page in stored_in(&core.store, range) {
        page.iter().for_each(|block| summary += Summary::of_stored(block.id, block.len, block.checksum));
        {
            let all = core.disputed.lock();
            disputed.extend(page.iter().map(|block| block.id).filter(|id| all.contains(id)));
        }
        runtime::yield_now().await;
    }
    (summary, disputed)
}

/// Sorts the ranges, and joins those that touch.
fn joined(mut found: Vec<DifferingRange>) -> Vec<DifferingRange> {
    found.sort_unstable_by_key(|difference| difference.range.last);
    found.dedup_by(|next, first| {
        let touches = next.range.after == Some(first.range.last);
        if touches {
            first.range.last = next.range.last;
            first.block_count = first.block_count.saturating_add(next.block_count);
            first.surplus_count += next.surplus_count;
        }
        touches
    });
    found
}

/// Lists the stored replicas and shards in the ranges. Pages are read lazily, and none is empty.
pub(super) fn pages(
    store: &BlockStore,
    of: Vec<DifferingRange>,
) -> impl Iterator<Item = Vec<StoredBlock>> + Send {
    of.into_iter().flat_map(move |difference| stored_in(store, difference.range))
}

fn stored_in(store: &BlockStore, range: IdRange) -> impl Iterator<Item = Vec<StoredBlock>> + Send {
    // The cursor becomes `None` at the end of the range.
    let mut after = Some(range.after);
    std::iter::from_fn(move || {
        loop {
            let mut page = store.list(after?, PAGE);
            let last = page.last()?.id;
            after = if range.contains(last) { Some(last) } else { range.skip(last) }.map(Some);
            page.retain(|block| range.contains(block.id));
            if !page.is_empty() {
                return Some(page);
            }
        }
    })
}
