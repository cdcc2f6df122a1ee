//! Replica repair: the job that fetches the blocks which this server should hold but lacks, or holds damaged.
//!
//! Each server finds its own work by anti-entropy (`compare`), and pulls the blocks from other servers. So
//! the same job serves after an outage, a lost disk and the move of a group.
//!
//! ```text
//! compare summaries -> list the ranges that differ -> count and queue -> fetch, the most endangered first
//! ```
//!
//! A pass runs after registration, after the server was away, when one of its groups has changed, when the
//! leader asks, when damage was found, and every ten minutes. What is fetched no longer differs, so the next
//! pass goes on where an interrupted one has ended.
//! Holds: a comparison is reported only after each counted block was tried, or its group is named as
//! incomplete. A paused job still counts, so that the status names the missing replicas.
//! Not here: one fetch (`fetch`), the order (`fetch_queue`), and which servers form a group.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;

use super::compare::{self, DifferingRange, PAGE, PAGE_TIMEOUT, Wanted};
use super::core::DataCore;
use super::fetch::fetch;
use super::fetch_queue::FetchQueue;
use super::meta_servers::unexpected;
use super::reclaim;
use super::replica_check::lacking_of;
use super::runner::{self, DataJob};
use super::store::BlockStore;
use super::worker::{Woken, Worker};
use crate::config::resources;
use crate::placement::newcomers;
use crate::runtime::{self, Backoff, StopSignal};
use crate::types::{BlockRef, ClusterMap, GroupId, NodeId};
use crate::wire::RpcError;
use crate::wire::message::{BlockFate, MetaReply, MetaRequest};
use crate::wire::recovery::Comparison;

/// The queue has at most this many blocks, in 128 MiB: more than a full disk of 16 TB. Tests overflow it.
const QUEUED_MAX: usize = if cfg!(test) { 8 } else { 4 << 20 };
/// Pause after a pass that failed or left blocks missing. It grows after each pass in which every fetch has
/// failed: a block that no server has will fail again.
const RETRY: Backoff = Backoff::new(Duration::from_secs(5), runner::PERIOD);
/// Maximum number of blocks that one pass logs as failed; the rest is only counted.
const FAILURES_LOGGED_MAX: u64 = 10;
/// Delay before a pass, so that a burst of triggers starts only one pass. Bursts are common: when the scrub
/// or a reader finds one damaged block, it soon finds more.
const DEBOUNCE: Duration = Duration::from_millis(100);
/// A long pass that is woken counts again, so that new damage does not wait for hours. It first fetches for
/// this multiple of the time of its count, and at least for [`runner::PERIOD`].
const RECOUNT_FACTOR: u32 = 30;

/// How many blocks one pass has listed, has fetched, and has failed to fetch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct CatchUpPass {
    pub compared: u64,
    pub fetched: u64,
    pub failed: u64,
}

/// Runs this task until the server stops.
pub(super) async fn run(core: Arc<DataCore>, stop: StopSignal) {
    runner::run(core, stop, CatchUp { retry: RETRY.min }).await;
}

struct CatchUp {
    retry: Duration,
}

impl DataJob for CatchUp {
    const RETRY: Duration = RETRY.min;

    fn worker(core: &DataCore) -> &Worker {
        &core.catch_up
    }

    fn is_ready(core: &DataCore) -> bool {
        core.standing.lock().registered_with.is_some()
    }

    /// An interrupted fetch has stored the whole block or nothing; the next pass sees which.
    async fn pass(&mut self, core: &DataCore, woken: Woken) -> Result<Duration, RpcError> {
        if woken == Woken::Called {
            // Something has changed, so blocks that could not be fetched may be available now.
            self.retry = RETRY.min;
        }
        runtime::sleep(DEBOUNCE).await;
        let worker = &core.catch_up;
        let CatchUpPass { compared, fetched, failed } = pass(core).await?;
        if fetched + failed > 0 {
            logs::info!(compared, fetched, failed, "catch-up pass ended");
        }
        worker.say(format!("waits; last pass listed {compared} blocks, fetched {fetched}, {failed} failed"));
        self.retry = if failed == 0 || fetched > 0 { RETRY.min } else { RETRY.after(self.retry) };
        Ok(if failed > 0 { runner::retry(worker, self.retry) } else { runner::period(worker) })
    }
}

/// Compares the blocks that this server should hold with those it holds, and fetches the difference.
pub(super) async fn pass(core: &DataCore) -> Result<CatchUpPass, RpcError> {
    let mut fetched = 0;
    let mut hopeless = BTreeSet::new();
    core.catch_up.begin();
    loop {
        let began = runtime::now();
        let (round, mut queue) = Round::count(core, hopeless.clone()).await?;
        let recount_at = runtime::now() + (began.elapsed() * RECOUNT_FACTOR).max(runner::PERIOD);
        let next = || {
            // A pass with failures must reach its end, where it reports them.
            let recounts = core.catch_up.is_called()
                && runtime::now() > recount_at
                && round.tally.lock().pass.failed == 0;
            if recounts || core.whole.lock().absences != round.absences {
                return None;
            }
            queue.pop(core.map()).map(|block| round.fetch(block))
        };
        runner::each(&core.catch_up, || core.transfers_max(), next).await;
        let Tally { pass, lacking, mut incomplete } = round.tally.into_inner();
        fetched += pass.fetched;
        let may_fetch_more = pass.fetched > 0 || pass.failed == 0 || !incomplete.is_subset(&hopeless);
        let is_unfinished =
            !queue.is_empty() || queue.is_outdated || (!queue.overflowed.is_empty() && may_fetch_more);
        if is_unfinished && !core.catch_up.is_paused() && CatchUp::is_ready(core) {
            if pass.fetched == 0 {
                hopeless.extend(incomplete);
            }
            continue;
        }
        let mut whole = core.whole.lock();
        if whole.absences == round.absences {
            let is_futile = lacking > 0 && pass.failed > 0 && fetched == 0;
            whole.futile_count = if is_futile { whole.futile_count.saturating_add(1) } else { 0 };
            incomplete.append(&mut queue.overflowed);
            whole.comparison = (!is_unfinished)
                .then(|| Comparison { epoch: round.map.epoch, incomplete: incomplete.into_iter().collect() });
        }
        return Ok(CatchUpPass { fetched, ..pass });
    }
}

/// One count of the lacking blocks, and the fetches that follow from it.
struct Round<'c> {
    core: &'c DataCore,
    /// The map and [`super::core::Whole::absences`] before the count.
    map: Arc<ClusterMap>,
    absences: u64,
    tally: Mutex<Tally>,
}

#[derive(Default)]
struct Tally {
    pass: CatchUpPass,
    /// The blocks that count as missing replicas.
    lacking: u64,
    /// The groups of the fetches that have failed.
    incomplete: BTreeSet<GroupId>,
}

impl<'c> Round<'c> {
    async fn count(core: &'c DataCore, hopeless: BTreeSet<GroupId>) -> Result<(Self, FetchQueue), RpcError> {
        core.with_store("distrust", BlockStore::distrust_failed).await;
        let map = core.map();
        core.whole.lock().begun = map.epoch;
        let room = resources::fit(QUEUED_MAX);
        let mut queue = FetchQueue::new(core.node, map.clone(), room, hopeless);
        let round = Self { core, map, absences: core.whole.lock().absences, tally: Mutex::default() };
        core.catch_up.say("counts the blocks that this server lacks");
        core.catch_up.set_left(0);
        for difference in compare::differences(core, &core.catch_up, Wanted::Lacking).await? {
            round.list(difference, &mut queue).await?;
        }
        let lacking = round.tally.lock().lacking;
        core.whole.lock().found(round.absences, lacking, true);
        core.catch_up.say(format!("fetches {} blocks", core.catch_up.progress().left_count));
        Ok((round, queue))
    }

    /// Queues the lacking blocks of one range.
    async fn list(&self, difference: DifferingRange, queue: &mut FetchQueue) -> Result<(), RpcError> {
        let core = self.core;
        let mut rest = Some(difference.range);
        // The block after the last shows that the range has ended.
        let mut wanted = difference.block_count.saturating_add(1);
        while let Some(range) = rest {
            let limit = if (1..PAGE as u64).contains(&wanted) { wanted } else { PAGE as u64 };
            wanted = wanted.saturating_sub(limit);
            let limit = u32::try_from(limit).unwrap_or(u32::MAX);
            let ask = MetaRequest::Blocks { node: Some(core.node), after: range.after, limit };
            let (mut blocks, next) = match core.meta.ask_within(&ask, PAGE_TIMEOUT).await?.0 {
                MetaReply::Blocks { blocks, next } => (blocks, next),
                other => return Err(unexpected(&other)),
            };
            rest = next.and_then(|next| range.behind(next));
            core.catch_up.listed(blocks.len());
            blocks.retain(|block| block.id <= range.last);
            self.tally.lock().pass.compared += blocks.len() as u64;
            let mut lacking = lacking_of(core, core.map(), blocks).await;
            lacking.retain(|block| part(&self.map, core.node, block) != Part::Leaves);
            core.catch_up.found(lacking.len() as u64);
            let mut tally = self.tally.lock();
            for block in lacking {
                tally.lacking += self.counts(&block);
                queue.push(block);
            }
            core.whole.lock().found(self.absences, tally.lacking, false);
        }
        Ok(())
    }

    /// Returns 1 if the block counts as a missing replica. It does not count while this server joins the
    /// group, because the old members still hold the replicas.
    fn counts(&self, block: &BlockRef) -> u64 {
        (part(&self.map, self.core.node, block) == Part::Keeps).into()
    }

    async fn fetch(&self, block: BlockRef) {
        let core = self.core;
        let outcome = Box::pin(fetch(core, block)).await;
        // The file may have been removed since the count.
        let may_be_freed = outcome.is_err() && !core.went_back() && !core.whole.lock().lacks_room;
        let is_freed = may_be_freed
            && matches!(
                reclaim::fates(core, &[block.id]).await.as_deref(),
                Ok([BlockFate::Queued | BlockFate::Garbage])
            );
        let mut tally = self.tally.lock();
        match outcome {
            Ok(()) => {
                tally.pass.fetched += 1;
                core.fetched.fetch_add(1, Relaxed);
            }
            Err(_) if is_freed => {}
            Err(error) => {
                tally.incomplete.insert(block.group);
                tally.pass.failed += 1;
                // If it is not for lack of room, the old members of a moving group have no good replica.
                if may_be_freed && self.counts(&block) == 0 {
                    tally.lacking += 1;
                    core.whole.lock().found(self.absences, tally.lacking, true);
                }
                // Thousands of blocks may fail for the same reason.
                if tally.pass.failed <= FAILURES_LOGGED_MAX {
                    core.catch_up.failed(error);
                }
                return;
            }
        }
        tally.lacking -= self.counts(&block);
        core.catch_up.done(block.stored_len());
        core.whole.lock().found(self.absences, tally.lacking, true);
    }
}

/// Whether a server simply keeps the blocks of a group, or is joining or leaving that group.
#[derive(PartialEq, Eq)]
enum Part {
    Keeps,
    Arrives,
    Leaves,
}

fn part(map: &ClusterMap, node: NodeId, block: &BlockRef) -> Part {
    let Some(group) = map.groups.get(&block.group) else { return Part::Keeps };
    match group.members.split_at(map.stayers(group).len()) {
        (_, leavers) if leavers.contains(&node) => Part::Leaves,
        // The metadata server had a newer map.
        (stayers, _) if !stayers.contains(&node) => Part::Arrives,
        (_, [_, ..]) if newcomers(map, group).contains(&node) => Part::Arrives,
        _ => Part::Keeps,
    }
}
