//! The rewriter: the job that moves ranges of files into new blocks, to compact the files and to
//! carry out their policies (decision 0032).
//!
//! Every server offers to run it, and the leader picks one (`assignment`, `coordinator`). `scan_queue` says
//! when files are scanned, `finder` scans them, `packer` finds the small files to pack, and `copier` has data
//! servers write the new blocks, each at the pace of its `pacer`. During a `space_shortage`, blocks are
//! shrunk first (decision 0068). Holds: the rewriter may be dropped at any moment; blocks that it has not
//! swapped in are reclaimed after its session ends. The `destager` runs on the same server.

mod arrears;
mod assignment;
mod coordinator;
mod copier;
mod destager;
mod destinations;
mod dirty_cursor;
mod finder;
mod held_ranges;
mod pacer;
mod packer;
mod scan_queue;
mod space_shortage;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use futures::{StreamExt, stream};
use parking_lot::Mutex;

pub(crate) use self::arrears::Arrears;
pub(crate) use self::assignment::Assignment;
use self::assignment::SILENCE_MAX;
pub(crate) use self::coordinator::Coordinator;
pub(crate) use self::copier::Tools;
use self::copier::{ABSENT_SITE, Copier, RewriteOutcome};
use self::destager::Destager;
use self::destinations::Destinations;
use self::finder::{Amount, Finder};
use self::pacer::Pacer;
use self::packer::Packer;
pub(crate) use self::space_shortage::SpaceShortage;
use super::runner::{self, NextStep, Worker};
use super::status_board::{Board, JobLine};
use crate::client::Client;
use crate::namespace;
use crate::namespace::rewrite::{Changed, Rewrite, Waste};
use crate::runtime::{self, Instant, StopSignal, Task};
use crate::types::{
    DataNode, Epoch, InodeId, Job, LogIndex, MetaNode, NodeId, Orders, ROOT_INODE, StorageClass,
    StoragePolicy,
};
use crate::wire::RpcError;
use crate::wire::status::WorkStatus;
use crate::wire::status::states::WorkState;
use crate::work_division::RewriteRequest;

/// Pause between two rounds without work.
const TICK: Duration = Duration::from_millis(250);
/// Blocks that pass through this server at a time.
const RELAYED_MAX: u32 = 4;
/// Blocks for each data server that are copied, swapped in, or next in line.
const IN_FLIGHT: usize = 16;
/// A round begins no further block after this time, so that the next one sees whether space is short.
const ROUND_MAX: Duration = Duration::from_secs(5);
/// Unless other blocks wait, packing may take this many times as long as the rest of a round. An import makes
/// the scans of changed files long, and packing must keep up with it.
const PACKING_FACTOR: u32 = 8;
/// A round does without the data servers that take longer to connect.
const CONNECT_MAX: Duration = Duration::from_secs(2);
/// The client stays for this long after a pack: during an import, the next one is due in a moment.
const LINGER: Duration = Duration::from_secs(1);

/// The line of a rewriter that has found no work yet.
pub(crate) fn idle_line() -> WorkStatus {
    WorkStatus { name: Job::Rewrite.name().into(), state: WorkState::Idle, ..WorkStatus::default() }
}

/// Keeps offering this server to the leader, and runs a rewriter while the server has the job. `delay` is how
/// long a file must be unchanged before it is rewritten.
pub(crate) async fn offer(tools: Tools, board: Arc<Board>, own: MetaNode, delay: Duration, stop: StopSignal) {
    let mut line = board.watch(Rewriter::NAME);
    let mut running = None::<Task<()>>;
    let mut needed = LogIndex(0);
    let mut until = None;
    while !stop.is_stopping() {
        let is_running = running.is_some();
        let offered = runtime::timeout(SILENCE_MAX, async {
            // A new state of the job is reported at once, its figures with the next tick.
            let _ = runtime::timeout(TICK, line.changed()).await;
            // A server that lags makes no offer, and so loses the job.
            tools.coordinator.consensus.wait_applied(needed, runtime::now() + SILENCE_MAX).await?;
            let json = is_running.then(|| serde_json::to_string(&line.borrow().work())).transpose();
            let json = json.map_err(|e| RpcError::Internal { reason: e.to_string() })?;
            let told = tools.coordinator.ask(RewriteRequest::Offer(json)).await?;
            // A rewriter that began on an older state would do its predecessor's work again.
            let is_behind = told.has_job && !is_running && needed == LogIndex(0);
            Ok::<_, RpcError>((told.index, told.has_job && !is_behind))
        });
        // A dropped offer is harmless: the leader gives the job away when no other follows.
        tokio::select! {
            () = stop.stopped() => until = None,
            answer = offered => match answer {
                Ok(Ok((index, has_job))) => {
                    needed = index;
                    until = has_job.then(|| runtime::now() + SILENCE_MAX);
                }
                failed => logs::debug!(?failed, "the offer to rewrite has no answer"),
            },
        }
        let has_job = !stop.is_stopping() && until.is_some_and(|until| runtime::now() < until);
        if has_job && !is_running {
            logs::info!("this server now rewrites files");
            *tools.state.changed() = Some(Changed::default());
            let rewriter = Rewriter::new(tools.clone(), own.clone(), delay);
            let board = board.clone();
            let destager = Destager::new(tools.clone(), own.clone());
            running = Some(runtime::spawn("rewriter", async move {
                join(runner::run(rewriter, &board), runner::run(destager, &board)).await;
            }));
        } else if let Some(mut rewriter) = running.take_if(|_| !has_job) {
            rewriter.cancel().await;
            *tools.state.changed() = None;
            tools.arrears.note(0, 0, true);
            tools.arrears.note_staged(0);
            logs::info!("this server no longer rewrites files");
        }
    }
}

/// The rewriter, while this server has the job.
struct Rewriter {
    tools: Tools,
    own: MetaNode,
    finder: Finder,
    packer: Packer,
    packed_at: Option<Instant>,
    /// Connected only while there is work.
    client: Option<Client>,
    /// Planned rewrites that no round has begun.
    backlog: VecDeque<Rewrite>,
    /// Each [`Copier`] borrows the pacers and `refusing`.
    pacers: BTreeMap<NodeId, Pacer>,
    own_pacer: Pacer,
    refusing: Mutex<BTreeMap<StorageClass, bool>>,
    /// The count of crawls and the epoch of the map, both as of the last round. When either changes,
    /// `refusing` is cleared.
    seen: (u64, Epoch),
    is_space_short: bool,
    progress: Progress,
}

/// What [`Rewriter::copy`] carries out.
enum Work {
    /// All of these, and then a part of the backlog.
    Shrinks(Vec<Rewrite>),
    Packs(Vec<Rewrite>),
}

/// The job's line in the table of background work.
#[derive(Default)]
struct Progress {
    rate: u64,
    waits_for: String,
    /// True if `waits_for` is the absent site.
    waits_for_site: bool,
    packs_wait_for: Option<String>,
    /// The work that has failed or waits. The next crawl finds it again.
    stuck: Amount,
}

impl Progress {
    fn show(&self, left: Amount, line: &JobLine) {
        let left = left.plus(self.stuck);
        line.show(WorkStatus {
            blocks_left: left.block_count,
            bytes_left: left.len,
            rate: self.rate,
            seconds_left: left.len.checked_div(self.rate),
            waits_for: self.packs_wait_for.as_ref().unwrap_or(&self.waits_for).clone(),
            ..WorkStatus::default()
        });
    }
}

impl Worker for Rewriter {
    const NAME: &'static str = Job::Rewrite.name();
    const PAUSE: Duration = TICK;

    async fn step(&mut self, line: &JobLine) -> Result<NextStep, RpcError> {
        let began = runtime::now();
        let has_more = match self.round(line).await {
            Ok(has_more) => {
                Box::pin(self.follow_queues(line, began)).await.map(|has_queued| has_more || has_queued)
            }
            Err(error) => {
                // The failed round may have lost changes or work.
                self.finder.start_over();
                Err(error)
            }
        };
        if has_more != Ok(true) {
            self.progress.rate = 0;
            self.progress.show(self.left(), line);
            let is_done = self.packed_at.is_none_or(|at| at.elapsed() >= LINGER);
            if let Some(client) = self.client.take_if(|_| is_done) {
                client.close().await;
            }
        }
        has_more.map(NextStep::new)
    }

    fn warn(error: &dyn Display, failures: u64) {
        logs::warn!(%error, failures, "a rewrite failed and is tried again later");
    }
}

impl Rewriter {
    fn new(tools: Tools, own: MetaNode, delay: Duration) -> Self {
        Self {
            finder: Finder::new(tools.reader.clone(), tools.coordinator.clone(), delay),
            packer: Packer::new(tools.coordinator.clone(), delay),
            packed_at: None,
            tools,
            own,
            client: None,
            backlog: VecDeque::new(),
            pacers: BTreeMap::new(),
            own_pacer: Pacer::new(RELAYED_MAX, Orders::default().rate_max),
            refusing: Mutex::default(),
            seen: (0, Epoch(0)),
            is_space_short: false,
            progress: Progress::default(),
        }
    }

    /// Runs one round. Returns true if the next round may find more work at once.
    async fn round(&mut self, line: &JobLine) -> Result<bool, RpcError> {
        let shortage = self.tools.coordinator.shortage.clone();
        let is_awaited = std::mem::take(&mut shortage.lock().is_asked);
        let (epoch, orders, root) = self.tools.reader.read(|view, epoch| {
            Ok((epoch, namespace::orders(view)?, namespace::policy_of(view, ROOT_INODE)?))
        })?;
        let has_policies = !root.is_uniform || root.own != StoragePolicy::default();
        let changed = self.tools.state.changed().as_mut().map(|changed| {
            let has_policies = has_policies || changed.has_new_policy;
            std::mem::replace(changed, Changed { has_policies, ..Changed::default() })
        });
        let changed = changed.unwrap_or_default();
        if changed.has_new_policy {
            self.backlog.clear();
        }
        let servers = self.tools.reader.read(|view, _| namespace::tiers::standard_nodes(view))?;
        let server_count = servers.len();
        let layout = self.tools.reader.map()?.layout;
        let worthwhile = space_shortage::worthwhile(servers, layout, self.tools.reader.sites()?.as_deref());
        let least = if is_awaited { Some(Waste::Little) } else { worthwhile };
        self.is_space_short = least.is_some();
        if self.progress.waits_for_site
            && self.tools.reader.sites()?.is_none_or(|sites| sites.only().is_none())
        {
            // The site is back, and only a crawl finds the work that has waited for it.
            self.progress.waits_for.clear();
            self.progress.waits_for_site = false;
            self.finder.scan_queue.crawl_now(runtime::now());
        }
        if self.is_space_short && self.seen.1 != epoch && self.progress.stuck.block_count > 0 {
            // The map may now show the loss over which a rewrite has failed, and writers must not give up.
            self.finder.scan_queue.crawl_now(runtime::now());
        }
        self.finder.search(changed, least).await?;
        let seen = std::mem::replace(&mut self.seen, (self.finder.crawl_count, epoch));
        if seen != self.seen {
            self.refusing.lock().clear();
        }
        if seen.0 != self.seen.0 {
            (self.progress.stuck, self.progress.waits_for) = Default::default();
            self.progress.waits_for_site = false;
        } else if seen != self.seen && self.progress.stuck.block_count > 0 {
            // Allow the next crawl at once: the server that the work waits for may be back.
            self.finder.scan_queue.crawled(Duration::ZERO, runtime::now());
        }
        let is_paused = orders.paused.contains(&Job::Rewrite);
        let shrinks = match least {
            Some(least) if !is_paused => self.finder.shrinks(least, is_awaited).await?,
            _ => Vec::new(),
        };
        if self.backlog.is_empty() && !is_paused {
            self.backlog = self.finder.batch(server_count).await?.into();
        }
        let is_exhausted = is_awaited && shrinks.is_empty() && (is_paused || !self.finder.is_crawling());
        let has_work = !is_paused && shrinks.len() + self.backlog.len() > 0;
        if !shrinks.is_empty() {
            shortage.lock().exhausted_at = None;
        }
        if has_work {
            self.copy(Work::Shrinks(shrinks), orders.rate_max, line).await?;
        } else {
            let left = self.left().plus(self.progress.stuck);
            let waiting = if is_paused { left } else { self.progress.stuck };
            self.tools.arrears.note(left.exposed_count, waiting.dead_count, !self.finder.is_searching());
            self.progress.show(self.left(), line);
        }
        if is_exhausted {
            shortage.lock().exhausted_at = Some(runtime::now());
        }
        Ok(has_work || self.finder.is_crawling())
    }

    /// Works on the queues in the namespace, so a failure loses nothing. True if more may be due.
    async fn follow_queues(&mut self, line: &JobLine, round_began: Instant) -> Result<bool, RpcError> {
        let is_settled = self.backlog.is_empty() && self.progress.stuck.block_count == 0;
        let has_files = is_settled && self.finder.checkpoint().await?;
        if self.packer.ends_rest() {
            self.refusing.lock().clear();
        }
        let turn = if is_settled { ROUND_MAX.max(round_began.elapsed() * PACKING_FACTOR) } else { ROUND_MAX };
        let began = runtime::now();
        loop {
            self.progress.packs_wait_for = self.packer.waits_for().cloned();
            let orders = self.tools.reader.read(|view, _| namespace::orders(view))?;
            if orders.paused.contains(&Job::Rewrite) {
                return Ok(has_files);
            }
            let batch = self.packer.batch(&mut self.finder.misplaced, self.is_space_short).await?;
            let Some(packs) = batch else { return Ok(has_files) };
            if !packs.is_empty() {
                self.copy(Work::Packs(packs), orders.rate_max, line).await?;
                self.packed_at = Some(runtime::now());
            }
            let is_needed = self.tools.state.changed().as_ref().is_some_and(|changed| changed.has_new_policy);
            if is_needed || began.elapsed() >= turn || self.tools.coordinator.shortage.lock().is_asked {
                return Ok(true);
            }
        }
    }

    /// The work that is found and not begun.
    fn left(&self) -> Amount {
        self.backlog.iter().map(Amount::of).fold(self.finder.left(), Amount::plus)
    }

    /// What a rewrite waits for, if anything.
    fn obstacle(outcome: RewriteOutcome, line: &JobLine) -> Option<String> {
        match outcome {
            RewriteOutcome::Done | RewriteOutcome::Outdated => None,
            RewriteOutcome::Waits(needed) => Some(needed),
            RewriteOutcome::WaitsForSite => Some(ABSENT_SITE.into()),
            RewriteOutcome::Failed(error) => {
                Self::item_failed(line, &error);
                Some("another attempt, because a rewrite has failed: see the last error".into())
            }
        }
    }

    async fn copy(&mut self, work: Work, rate_max: u64, line: &JobLine) -> Result<(), RpcError> {
        let writes_packs = matches!(work, Work::Packs(_));
        let is_space_short = self.is_space_short;
        let (Work::Shrinks(first) | Work::Packs(first)) = work;
        let mut left = first.iter().map(Amount::of).fold(self.left(), Amount::plus);
        let client = match self.client.take() {
            Some(client) => client,
            None => self.tools.connect(&self.own).await?,
        };
        let Self { tools, finder, packer, backlog, pacers, own_pacer, refusing, progress, .. } = self;
        let tools = &*tools;
        let client = &*self.client.insert(client);
        let destinations =
            &Destinations::new(tools.reader.read(|view, _| namespace::map(view))?, tools.reader.sites()?);
        let composers = composers(client, destinations, pacers, rate_max).await;
        let began = runtime::now();
        let in_flight = IN_FLIGHT * composers.len().max(1);
        let copier = &Copier {
            tools,
            client,
            destinations,
            composers,
            own_pacer,
            is_space_short,
            writes_packs,
            held: packer.held.clone(),
            refusing,
            is_loan_refused: false.into(),
        };
        let goes_on = || began.elapsed() < ROUND_MAX && !tools.coordinator.shortage.lock().is_asked;
        let first_count = first.len();
        // Each round begins some of the backlog, however often writers ask for room.
        let least = if first.is_empty() { in_flight } else { 1 };
        let begins = |count| !writes_packs && (count < least || goes_on());
        let others = (0..).map_while(|count| begins(count).then(|| backlog.pop_front())?);
        let carry_out = |(number, rewrite): (usize, Rewrite)| async move {
            let files: BTreeSet<InodeId> = rewrite.parts.iter().map(|part| part.inode).collect();
            (number < first_count, files, Amount::of(&rewrite), copier.carry_out(rewrite).await)
        };
        let mut outcomes = stream::iter(first.into_iter().chain(others).enumerate())
            .map(carry_out)
            .buffer_unordered(in_flight);
        let mut done_len = 0;
        progress.show(left, line);
        line.running();
        tools.arrears.note(left.plus(progress.stuck).exposed_count, progress.stuck.dead_count, false);
        while let Some((is_shrink, files, amount, outcome)) = outcomes.next().await {
            left = left.minus(amount);
            done_len += if matches!(outcome, Ok(RewriteOutcome::Done)) { u128::from(amount.len) } else { 0 };
            let waits_for_site = matches!(outcome, Ok(RewriteOutcome::WaitsForSite));
            let waits_for = Self::obstacle(outcome?, line);
            if writes_packs {
                waits_for.into_iter().for_each(|needed| packer.wait_for(needed));
            } else if let Some(waits_for) = waits_for {
                progress.stuck = progress.stuck.plus(amount);
                progress.waits_for = waits_for;
                progress.waits_for_site = waits_for_site;
                finder.scan_queue.want_crawl(runtime::now());
                // Until that crawl, no writer should wait for these files.
                if is_shrink {
                    for file in files {
                        finder.note_waste(file, None);
                    }
                }
            } else {
                files.into_iter().for_each(|file| finder.look_again(file));
            }
            let rate = done_len * 1000 / began.elapsed().as_millis().max(1);
            progress.rate = u64::try_from(rate).unwrap_or(u64::MAX);
            progress.show(left, line);
        }
        Ok(())
    }
}

/// The data servers that compose blocks now, with their pacers. Each takes one block at a time, at
/// `rate_max`, until it names its own limits.
async fn composers<'a>(
    client: &Client,
    destinations: &'a Destinations,
    pacers: &'a mut BTreeMap<NodeId, Pacer>,
    rate_max: u64,
) -> Vec<(&'a DataNode, &'a Pacer)> {
    let mut asked = Vec::new();
    for server in destinations.map.data.values().filter(|server| destinations.works(server)) {
        pacers.entry(server.node).or_insert_with(|| Pacer::new(1, rate_max));
        asked.push(async move {
            matches!(runtime::timeout(CONNECT_MAX, client.composes(server)).await, Ok(true)).then_some(server)
        });
    }
    join_all(asked).await.into_iter().flatten().map(|server| (server, &pacers[&server.node])).collect()
}
