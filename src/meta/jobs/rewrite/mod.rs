//! The rewriter: the job that moves ranges of files into new blocks, to compact the files and to
//! carry out their policies (decision 0032).
//!
//! Every server offers to run it, and the leader picks one (`assignment`, `coordinator`). `scan_queue` says
//! when files are scanned, `finder` scans them, and `copier` writes the new blocks. Holds: the rewriter may
//! be dropped at any moment; blocks that it has not swapped in are reclaimed after its session ends.

mod assignment;
mod coordinator;
mod copier;
mod exposed;
mod finder;
mod scan_queue;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use parking_lot::Mutex;

pub(crate) use self::assignment::Assignment;
use self::assignment::SILENCE_MAX;
pub(crate) use self::coordinator::Coordinator;
pub(crate) use self::copier::Tools;
use self::copier::{Copier, Outcome};
pub(crate) use self::exposed::Exposed;
use self::finder::{Amount, Finder};
use super::runner::{self, Next, Worker};
use super::status_board::{Board, Line};
use crate::client::{Client, ClientOptions};
use crate::namespace;
use crate::namespace::rewrite::{Changed, Rewrite};
use crate::runtime::{self, Instant, StopSignal, Task};
use crate::types::{Epoch, InodeId, Job, Level, LogIndex, MetaNode, ROOT_INODE, StorageClass, StoragePolicy};
use crate::wire::RpcError;
use crate::wire::status::WorkStatus;
use crate::work_division::RewriteRequest;

/// Pause between two rounds without work.
const TICK: Duration = Duration::from_millis(250);
/// Blocks that are copied at a time: reading, writing and swapping overlap.
const IN_FLIGHT: usize = 4;

/// The line of a rewriter that has found no work yet.
pub(crate) fn idle_line() -> WorkStatus {
    WorkStatus { name: Job::Rewrite.name().into(), state: "idle".into(), ..WorkStatus::default() }
}

/// Keeps offering this server to the leader, and runs a rewriter while the server has the job. `delay` is how
/// long a file must be unchanged before it is rewritten.
pub(crate) async fn offer(tools: Tools, board: Arc<Board>, own: MetaNode, delay: Duration, stop: StopSignal) {
    let mut line = board.watch(Rewriter::NAME);
    let (mut running, mut needed, mut until) = (None::<Task<()>>, LogIndex(0), None);
    while !stop.is_stopping() {
        let is_running = running.is_some();
        let offered = runtime::timeout(SILENCE_MAX, async {
            // A new state of the job is reported at once, its figures with the next tick.
            let _ = runtime::timeout(TICK, line.changed()).await;
            // A server that lags makes no offer, and so loses the job.
            tools.coordinator.consensus.wait_applied(needed, runtime::now() + SILENCE_MAX).await?;
            let json = is_running.then(|| serde_json::to_string(&line.borrow().work())).transpose();
            tools
                .coordinator
                .ask(RewriteRequest::Offer(json.map_err(|e| RpcError::Internal { reason: e.to_string() })?))
                .await
        });
        // A dropped offer is harmless: the leader gives the job away when no other follows.
        tokio::select! {
            () = stop.stopped() => until = None,
            answer = offered => match answer {
                Ok(Ok(told)) => {
                    needed = told.index;
                    until = told.has_job.then(|| runtime::now() + SILENCE_MAX);
                }
                failed => logs::debug!(?failed, "the offer to rewrite has no answer"),
            },
        }
        let has_job = !stop.is_stopping() && until.is_some_and(|until| runtime::now() < until);
        if has_job && !is_running {
            logs::info!("this server now rewrites files");
            *tools.state.changed() = Some(Changed::default());
            let (rewriter, board) = (Rewriter::new(tools.clone(), own.clone(), delay), board.clone());
            running = Some(runtime::spawn("rewriter", async move { runner::run(rewriter, &board).await }));
        } else if let Some(mut rewriter) = running.take_if(|_| !has_job) {
            rewriter.cancel().await;
            *tools.state.changed() = None;
            tools.exposed.note(0, true);
            logs::info!("this server no longer rewrites files");
        }
    }
}

/// The rewriter, while this server has the job.
struct Rewriter {
    tools: Tools,
    own: MetaNode,
    finder: Finder,
    /// Connected only while there is work.
    client: Option<Client>,
    /// The moment from which the rate limit allows the next block. Each [`Copier`] borrows this field and
    /// `refusing`.
    next_at: Mutex<Instant>,
    refusing: Mutex<BTreeMap<StorageClass, String>>,
    /// The count of crawls and the epoch of the map, both as of the last round. When either changes,
    /// `refusing` is cleared.
    seen: (u64, Epoch),
    progress: Progress,
}

/// The job's line in the table of background work.
#[derive(Default)]
struct Progress {
    rate: u64,
    waits_for: String,
    /// The work that has failed or waits. The next crawl finds it again.
    stuck: Amount,
}

impl Progress {
    fn show(&self, left: Amount, line: &Line) {
        let left = left.plus(self.stuck);
        line.show(WorkStatus {
            blocks_left: left.block_count,
            bytes_left: left.len,
            rate: self.rate,
            seconds_left: left.len.checked_div(self.rate),
            waits_for: self.waits_for.clone(),
            ..WorkStatus::default()
        });
    }
}

impl Worker for Rewriter {
    const NAME: &'static str = Job::Rewrite.name();
    const PAUSE: Duration = TICK;

    async fn step(&mut self, line: &Line) -> Result<Next, RpcError> {
        let has_more = self.round(line).await;
        if has_more.is_err() {
            // The failed round may have lost changes or work, so crawl everything.
            self.finder.doubt_all();
        }
        if has_more != Ok(true) {
            self.progress.rate = 0;
            self.progress.show(self.finder.left(), line);
            if let Some(client) = self.client.take() {
                client.close().await;
            }
        }
        has_more.map(Next::new)
    }

    fn warn(error: &dyn Display, failures: u64) {
        logs::warn!(%error, failures, "a rewrite failed and is tried again later");
    }
}

impl Rewriter {
    fn new(tools: Tools, own: MetaNode, delay: Duration) -> Self {
        Self {
            finder: Finder::new(tools.reader.clone(), tools.coordinator.clone(), delay),
            tools,
            own,
            client: None,
            next_at: Mutex::new(runtime::now()),
            refusing: Mutex::default(),
            seen: (0, Epoch(0)),
            progress: Progress::default(),
        }
    }

    /// Runs one round. Returns true if the next round may find more work at once.
    async fn round(&mut self, line: &Line) -> Result<bool, RpcError> {
        if self.tools.reader.level()? < Level::POLICIES {
            return Ok(false);
        }
        let (epoch, orders, root) = self.tools.reader.read(|view, epoch| {
            Ok((epoch, namespace::orders(view)?, namespace::tiered_policy_of(view, ROOT_INODE)?))
        })?;
        let has_policies = !root.is_uniform || root.own != StoragePolicy::default();
        let changed = self.tools.state.changed().as_mut().map(|changed| {
            let has_policies = has_policies || changed.has_new_policy;
            std::mem::replace(changed, Changed { has_policies, ..Changed::default() })
        });
        self.finder.search(changed.unwrap_or_default()).await?;
        let seen = std::mem::replace(&mut self.seen, (self.finder.crawl_count, epoch));
        if seen != self.seen {
            self.refusing.lock().clear();
        }
        if seen.0 != self.seen.0 {
            (self.progress.stuck, self.progress.waits_for) = Default::default();
        } else if seen != self.seen && self.progress.stuck.block_count > 0 {
            // Allow the next crawl at once: the server that the work waits for may be back.
            self.finder.scan_queue.crawled(Duration::ZERO, runtime::now());
        }
        let batch =
            if orders.paused.contains(&Job::Rewrite) { Vec::new() } else { self.finder.batch().await? };
        if batch.is_empty() {
            let left = self.finder.left().plus(self.progress.stuck);
            self.tools.exposed.note(left.exposed_count, !self.finder.is_searching());
            self.progress.show(self.finder.left(), line);
            return Ok(self.finder.is_crawling());
        }
        self.copy(batch, line).await.map(|()| true)
    }

    async fn connect(&self) -> Result<Client, RpcError> {
        let label = format!("rewriter of {}", self.own.node);
        let options = ClientOptions { label, ..ClientOptions::default() };
        let (servers, key) =
            (std::slice::from_ref(&self.own.address), self.tools.coordinator.peers.key().cloned());
        let connected = Box::pin(Client::connect_with_key(servers, options, key)).await;
        connected
            .map_err(|error| RpcError::Internal { reason: format!("the rewriter cannot connect: {error}") })
    }

    async fn copy(&mut self, batch: Vec<Rewrite>, line: &Line) -> Result<(), RpcError> {
        let mut left = batch.iter().map(Amount::of).fold(self.finder.left(), Amount::plus);
        let client = match self.client.take() {
            Some(client) => client,
            None => self.connect().await?,
        };
        let Self { tools, finder, next_at, refusing, progress, .. } = self;
        let map = tools.reader.read(|view, _| namespace::map(view))?;
        let copier = &Copier { tools, client: self.client.insert(client), map, next_at, refusing };
        let carry_out = |rewrite: Rewrite| async move {
            let files: BTreeSet<InodeId> = rewrite.parts.iter().map(|part| part.inode).collect();
            (files, Amount::of(&rewrite), copier.carry_out(rewrite).await)
        };
        let mut outcomes = stream::iter(batch).map(carry_out).buffer_unordered(IN_FLIGHT);
        let (began, mut done_len) = (runtime::now(), 0);
        progress.show(left, line);
        line.running();
        tools.exposed.note(left.plus(progress.stuck).exposed_count, false);
        while let Some((files, amount, outcome)) = outcomes.next().await {
            left = left.minus(amount);
            let waits_for = match outcome? {
                Outcome::Done => {
                    done_len += u128::from(amount.len);
                    None
                }
                Outcome::Outdated => None,
                Outcome::Waits(needed) => Some(needed),
                Outcome::Failed(error) => {
                    Self::item_failed(line, &error);
                    Some("another attempt, because a rewrite has failed: see the last error".into())
                }
            };
            if let Some(waits_for) = waits_for {
                progress.stuck = progress.stuck.plus(amount);
                progress.waits_for = waits_for;
                finder.scan_queue.want_crawl(runtime::now());
            } else {
                // Check these files again later, because the swap may have skipped some or all ranges.
                files.into_iter().for_each(|file| finder.scan_queue.note_change(file, runtime::now()));
            }
            let rate = done_len * 1000 / began.elapsed().as_millis().max(1);
            progress.rate = u64::try_from(rate).unwrap_or(u64::MAX);
            progress.show(left, line);
        }
        Ok(())
    }
}
