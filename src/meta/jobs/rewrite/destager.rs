//! Moves the bytes of inline writes out of the metadata, into blocks (decision 0087).
//!
//! It runs beside the rewriter, so that no scan or compaction delays it. It finishes the work of writers, so
//! no rate limit applies, and it may use all the room that they may. Holds: the namespace lists an extent
//! until it is replaced, so the job may be dropped at any moment. A block is swapped in only when it meets
//! the write quorum, like a writer's.
//! Not here: the plans (`namespace/rewrite/destage`), and the bound for writers (`namespace/inline_writes`).

use std::fmt::Display;
use std::time::Duration;

use futures::{StreamExt, stream};

use super::coordinator::refused;
use super::copier::{ABSENT_SITE, RewriteOutcome, Tools};
use crate::client::Client;
use crate::jobs::runner::{NextStep, Worker};
use crate::jobs::status_board::{ANOTHER_ATTEMPT, JobLine};
use crate::namespace::rewrite::{Backfill, Destaging, Rewrite, StagedScan};
use crate::namespace::{self, staged};
use crate::placement::{Demand, choose};
use crate::runtime::{self, Instant};
use crate::types::sites::Sites;
use crate::types::{Claim, ClusterMap, Job, MetaNode, StorageClass};
use crate::wire::RpcError;
use crate::wire::status::WorkStatus;
use crate::work_division::RewriteRequest;

/// A file with this many staged bytes gets a block soon, mostly before they have left the memtable.
const PROMPT_LEN: u64 = 2 << 20;
/// After each of these times, the files with at least so many staged bytes get one. A single page waits
/// longest, because the next write of a log probably replaces it.
const SWEEPS: [(Duration, u64); 2] = [(Duration::from_secs(5), 5 << 10), (Duration::from_mins(1), 0)];
/// Each pass makes the readers of its files fetch all their extents again. So the next one that is no sweep
/// waits for this time, or until [`GATHERED_LEN`] bytes are staged.
const GATHERING: Duration = Duration::from_secs(2);
const GATHERED_LEN: u64 = PRESSED_LEN / 2;
/// From a quarter of the bound for writers on, no file waits.
const PRESSED_LEN: u64 = 16 << 20;
/// Blocks that are written at a time.
const IN_FLIGHT: usize = 8;
/// The bytes were acknowledged long ago, so they never move to a single server of a wider group.
const WRITE_RULE_MIN: u8 = 2;
/// The client stays for this long after its last block.
const LINGER: Duration = Duration::from_secs(2);
/// It stays until the next sweep if bytes wait for one, because a new client shakes hands with each server.
const BUSY_LINGER: Duration = Duration::from_secs(8);
/// The rest after a pass in which no block could be stored.
const SETBACK_REST: Duration = Duration::from_secs(2);
/// The pages of extents that the backfill reads in one step: about 15,000 extents a second.
const BACKFILL_PAGES: usize = 16;

/// Decides when a pass is due.
#[derive(Default)]
struct Sweeps {
    /// Since when each of the [`SWEEPS`] has had bytes waiting.
    since: [Option<Instant>; SWEEPS.len()],
    last_pass: Option<Instant>,
}

impl Sweeps {
    /// The least bytes for which a file gets a block now, or `None` if no pass is due.
    fn due(&mut self, total: u64, now: Instant) -> Option<u64> {
        let mut least = if total >= PRESSED_LEN { 0 } else { PROMPT_LEN };
        for (since, (period, len)) in self.since.iter_mut().zip(SWEEPS) {
            *since = if total > len { since.or(Some(now)) } else { None };
            if since.take_if(|at| now >= *at + period).is_some() {
                least = least.min(len);
            }
        }
        let gathers = total < GATHERED_LEN && self.last_pass.is_some_and(|at| now < at + GATHERING);
        if total <= least || (gathers && least == PROMPT_LEN) {
            return None;
        }
        self.last_pass = Some(now);
        Some(least)
    }
}

/// True if a pass with this threshold recalls delegations. The frequent sweep does not: a holder on a slow
/// link may need longer than its period to take the file again, and would lose write-back for good.
const fn recalls(least: u64) -> bool {
    least == 0 || least >= PROMPT_LEN
}

pub(super) struct Destager {
    tools: Tools,
    own: MetaNode,
    sweeps: Sweeps,
    backfill: Option<Backfill>,
    /// The threshold of a pass that has recalled delegations. The next pass takes these files.
    recalled: Option<u64>,
    /// The client, and when it was last used.
    client: Option<(Client, Instant)>,
    waits_for: String,
}

impl Worker for Destager {
    const NAME: &'static str = "destage";
    const PAUSE: Duration = Duration::from_millis(250);

    async fn step(&mut self, line: &JobLine) -> Result<NextStep, RpcError> {
        self.backfill().await?;
        let total = self.tools.reader.read(|view, _| staged::total(view))?;
        let linger = if total > SWEEPS[0].1 && self.waits_for.is_empty() { BUSY_LINGER } else { LINGER };
        if let Some((client, _)) = self.client.take_if(|(_, used)| used.elapsed() >= linger) {
            client.close().await;
        }
        let is_repeat = self.recalled.is_some();
        let least = self.sweeps.due(total, runtime::now()).into_iter().chain(self.recalled.take()).min();
        if total == 0 || least.is_some() {
            self.waits_for.clear();
        }
        let moved_len = match least {
            Some(least) => self.pass(least, line).await?,
            None => 0,
        };
        // A silent holder must not make every pass a sweep.
        if is_repeat {
            self.recalled = None;
        }
        line.show(WorkStatus { waits_for: self.waits_for.clone(), ..WorkStatus::default() });
        let is_stuck = moved_len == 0 && !self.waits_for.is_empty();
        let is_paused =
            self.tools.reader.read(|view, _| namespace::orders(view))?.paused.contains(&Job::Rewrite);
        self.tools.arrears.note_staged(if is_stuck || is_paused { total } else { 0 });
        Ok(if is_stuck { NextStep::IDLE.after(SETBACK_REST) } else { NextStep::new(moved_len >= PROMPT_LEN) })
    }

    fn warn(error: &dyn Display, failures: u64) {
        logs::warn!(%error, failures, "inline writes were not moved into a block, and are tried again later");
    }
}

impl Destager {
    pub(super) fn new(tools: Tools, own: MetaNode) -> Self {
        Self {
            tools,
            own,
            sweeps: Sweeps::default(),
            backfill: None,
            recalled: None,
            client: None,
            waits_for: String::new(),
        }
    }

    /// Completes a part of the index. After an error, it goes on from the progress that is stored.
    async fn backfill(&mut self) -> Result<(), RpcError> {
        let Tools { reader, coordinator, .. } = &self.tools;
        // Until a data server has joined, a restore may still bring extents.
        if reader.map()?.data.is_empty() {
            return Ok(());
        }
        let mut backfill = match self.backfill.take() {
            Some(backfill) => backfill,
            None => reader.read(|view, _| Backfill::resume(view))?,
        };
        for _ in 0..BACKFILL_PAGES {
            let Some(steps) = reader.read(|view, _| backfill.step(view))? else { break };
            if let Some(step) = steps.of_snapshots {
                coordinator.applied(RewriteRequest::OldExtents(step)).await?.map_err(refused)?;
            }
            for step in steps.others {
                coordinator.record(step).await?;
            }
            runtime::yield_now().await;
        }
        self.backfill = Some(backfill);
        Ok(())
    }

    /// Destages the files with at least `least` staged bytes. Returns the length of the new blocks.
    async fn pass(&mut self, least: u64, line: &JobLine) -> Result<u64, RpcError> {
        let reader = self.tools.reader.clone();
        let mut scan = StagedScan::new(least);
        let mut moved_len = 0;
        while !reader.read(|view, _| namespace::orders(view))?.paused.contains(&Job::Rewrite) {
            let work = reader.read(|view, _| scan.step(view, runtime::wall_clock()))?;
            let Some(Destaging { plans, delegations }) = work else { break };
            for delegations in delegations.chunks(Claim::BATCH_MAX) {
                if !recalls(least) {
                    break;
                }
                self.tools.coordinator.ask(RewriteRequest::Recall(delegations.to_vec())).await?;
                self.recalled = Some(least);
            }
            let plans = if plans.is_empty() { plans } else { self.placeable(plans)? };
            if !plans.is_empty() {
                let written = self.write(plans, line).await;
                // Blocks that were not swapped in are reclaimed only after their session has ended.
                if let Some((client, _)) = self.client.take_if(|_| written.is_err()) {
                    client.close().await;
                }
                moved_len += written?;
            }
            runtime::yield_now().await;
        }
        Ok(moved_len)
    }

    /// The plans for which a group is ready.
    fn placeable(&mut self, plans: Vec<(Rewrite, u8)>) -> Result<Vec<(Rewrite, u8)>, RpcError> {
        let map = self.tools.reader.read(|view, _| namespace::map(view))?;
        let count = plans.len();
        let sites = self.tools.reader.sites()?;
        let ready = Vec::from_iter(
            plans.into_iter().filter_map(|(plan, rule)| place(&map, sites.as_deref(), plan, rule)),
        );
        if ready.len() < count {
            self.waits_for = "a write quorum of data servers that have room".into();
        }
        Ok(ready)
    }

    async fn write(&mut self, plans: Vec<(Rewrite, u8)>, line: &JobLine) -> Result<u64, RpcError> {
        let connected = match self.client.take() {
            Some((client, _)) => client,
            None => self.tools.connect(&self.own).await?,
        };
        let (client, used) = self.client.insert((connected, runtime::now()));
        let tools = &self.tools;
        let client = &*client;
        let carry_out = |(plan, write_rule): (Rewrite, u8)| async move {
            let outcome = destage(tools, client, &plan, write_rule).await;
            (plan.len, outcome)
        };
        let mut outcomes = stream::iter(plans).map(carry_out).buffer_unordered(IN_FLIGHT);
        let mut moved_len = 0;
        line.running();
        while let Some((len, outcome)) = outcomes.next().await {
            *used = runtime::now();
            match outcome? {
                RewriteOutcome::Done => moved_len += u64::from(len),
                RewriteOutcome::Outdated => {}
                RewriteOutcome::WaitsForSite => self.waits_for = ABSENT_SITE.into(),
                RewriteOutcome::Failed(error) | RewriteOutcome::Waits(error) => {
                    Self::item_failed(line, &error);
                    self.waits_for = ANOTHER_ATTEMPT.into();
                }
            }
        }
        Ok(moved_len)
    }
}

/// Chooses the class and the write rule. If no group of the policy's class is ready, the block gets the class
/// of the cluster until the rewriter converts it, so that one directory does not use up the bound of all.
fn place(
    map: &ClusterMap,
    sites: Option<&Sites>,
    mut plan: Rewrite,
    write_rule: u8,
) -> Option<(Rewrite, u8)> {
    // The rewriter does not give the blocks of snapshots more replicas later.
    let substitute = (!plan.has_old_extents()).then_some(StorageClass::DEFAULT);
    let (class, rule) = std::iter::once(plan.class).chain(substitute).find_map(|class| {
        // The fast tier takes only blocks that get all their replicas.
        let all = if class.tier() == StorageClass::DEFAULT.tier() { None } else { class.width() };
        let rule = all.unwrap_or(write_rule).max(WRITE_RULE_MIN);
        choose(map, sites, Demand { class, write_rule: Some(rule) }, plan.len.into(), 0, &[])
            .map(|_| (class, rule))
    })?;
    plan.class = class;
    Some((plan, rule))
}

async fn destage(
    tools: &Tools,
    client: &Client,
    plan: &Rewrite,
    rule: u8,
) -> Result<RewriteOutcome, RpcError> {
    match client.copy_block(plan, Some(rule)).await {
        Ok(block) => tools.swap(client, plan, block).await,
        Err(error) => Ok(RewriteOutcome::Failed(error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_more_bytes_are_staged_the_sooner_they_move() {
        let first_pass = |total| {
            let mut sweeps = Sweeps::default();
            let start = runtime::now();
            (0..99).find_map(|second| Some((second, sweeps.due(total, start + Duration::from_secs(second))?)))
        };
        let passes = [0, 4224, 8448, 3 << 20, PRESSED_LEN].map(first_pass);
        assert_eq!(passes, [None, Some((60, 0)), Some((5, 5 << 10)), Some((0, PROMPT_LEN)), Some((0, 0))]);
    }

    #[test]
    fn a_busy_file_gathers_bytes_between_two_passes() {
        let mut sweeps = Sweeps::default();
        let start = runtime::now();
        let looks = [(0, 3 << 20), (1, 3 << 20), (2, 3 << 20), (3, 3 << 20), (3, GATHERED_LEN)];
        let passes = looks.map(|(second, total)| sweeps.due(total, start + Duration::from_secs(second)));
        assert_eq!(passes, [Some(PROMPT_LEN), None, Some(PROMPT_LEN), None, Some(PROMPT_LEN)]);
    }
}
