//! The rewriter: the leader's job that moves ranges of files into new blocks, to compact the files and to
//! carry out their policies (decision 0032).
//!
//! `leading` runs the rewriter while this server leads. `agenda` says when files are scanned, `finder` scans
//! them, and `copier` writes the new blocks and swaps them in. Holds: the rewriter may be dropped at any
//! moment; blocks that it has not swapped in are reclaimed after its session ends.

mod agenda;
mod copier;
mod finder;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use parking_lot::Mutex;

pub(super) use self::copier::Tools;
use self::copier::{Copier, Outcome};
use self::finder::{Amount, Finder};
use super::upkeep::Upkeep;
use crate::client::{Client, ClientOptions};
use crate::namespace;
use crate::namespace::rewrite::{Changed, Rewrite};
use crate::runtime::{self, Failures, Instant};
use crate::types::{Epoch, InodeId, Job, Level, MetaNode, Policy, ROOT_INODE, StorageClass};
use crate::wire::RpcError;
use crate::wire::status::WorkStatus;

/// Pause between two rounds without work.
const TICK: Duration = Duration::from_millis(250);
/// Blocks that are copied at a time: reading, writing and swapping overlap.
const IN_FLIGHT: usize = 4;
/// A transfer is given up if it makes no progress for this long.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The rewriter during one term of a leader.
pub(super) struct Rewriter {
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
struct Progress {
    upkeep: Arc<Upkeep>,
    line: WorkStatus,
    /// The work that has failed or waits. The next crawl finds it again.
    stuck: Amount,
    failures: Failures,
}

impl Progress {
    fn failed(&mut self, error: String) {
        if let Some(failures) = self.failures.failed(&error) {
            logs::warn!(%error, failures, "a rewrite failed and is tried again later");
        }
        self.line.error_count += 1;
        self.line.last_error = error;
    }

    fn show(&mut self, left: Amount, is_running: bool) {
        let line = &mut self.line;
        let resting = if line.waits_for.is_empty() { "idle" } else { "waiting" };
        line.state = if is_running { "running" } else { resting }.into();
        (line.blocks_left, line.bytes_left) =
            (left.block_count + self.stuck.block_count, left.len + self.stuck.len);
        line.seconds_left = line.bytes_left.checked_div(line.rate);
        self.upkeep.show_rewrite(line.clone());
    }
}

impl Rewriter {
    /// Makes a rewriter. `delay` is how long a file must be unchanged before it is rewritten.
    pub(super) fn new(tools: Tools, own: MetaNode, upkeep: Arc<Upkeep>, delay: Duration) -> Self {
        let line = WorkStatus { name: Job::Rewrite.name().into(), ..WorkStatus::default() };
        Self {
            finder: Finder::new(tools.reader.clone(), tools.proposer.clone(), delay),
            tools,
            own,
            client: None,
            next_at: Mutex::new(runtime::now()),
            refusing: Mutex::default(),
            seen: (0, Epoch(0)),
            progress: Progress { upkeep, line, stuck: Amount::default(), failures: Failures::new() },
        }
    }

    /// Runs rounds until the future is dropped.
    pub(super) async fn run(mut self) {
        self.progress.show(Amount::default(), false);
        loop {
            match self.round().await {
                Ok(true) => {
                    runtime::yield_now().await;
                    continue;
                }
                Ok(false) => {}
                Err(error) => {
                    // The failed round may have lost changes or work, so crawl everything.
                    self.finder.doubt_all();
                    // `NotReady`: the cluster is being restored.
                    if !matches!(error, RpcError::NotReady { .. }) {
                        self.progress.failed(error.to_string());
                    }
                }
            }
            self.progress.line.rate = 0;
            self.progress.show(self.finder.left(), false);
            if let Some(client) = self.client.take() {
                client.close().await;
            }
            runtime::sleep(TICK).await;
        }
    }

    /// Runs one round. Returns true if the next round may find more work at once.
    async fn round(&mut self) -> Result<bool, RpcError> {
        if self.tools.reader.level()? < Level::POLICIES {
            return Ok(false);
        }
        let (epoch, orders, root) = self.tools.reader.read(|view, epoch| {
            Ok((epoch, namespace::orders(view)?, namespace::policy_of(view, ROOT_INODE)?))
        })?;
        let has_policies = !root.is_uniform || root.own != Policy::default();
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
            (self.progress.stuck, self.progress.line.waits_for) = Default::default();
        } else if seen != self.seen && self.progress.stuck.block_count > 0 {
            // Allow the next crawl at once: the server that the work waits for may be back.
            self.finder.agenda.crawled(Duration::ZERO, runtime::now());
        }
        let batch =
            if orders.paused.contains(&Job::Rewrite) { Vec::new() } else { self.finder.batch().await? };
        if batch.is_empty() {
            self.progress.show(self.finder.left(), self.finder.is_crawling());
            return Ok(self.finder.is_crawling());
        }
        self.copy(batch).await.map(|()| true)
    }

    async fn connect(&self) -> Result<Client, RpcError> {
        let label = format!("rewriter of {}", self.own.node);
        let options = ClientOptions { label, call_timeout: CALL_TIMEOUT, ..ClientOptions::default() };
        let (servers, key) = (std::slice::from_ref(&self.own.address), self.tools.peers.key().cloned());
        let connected = Box::pin(Client::connect_with_key(servers, options, key)).await;
        connected
            .map_err(|error| RpcError::Internal { reason: format!("the rewriter cannot connect: {error}") })
    }

    async fn copy(&mut self, batch: Vec<Rewrite>) -> Result<(), RpcError> {
        let mut left = self.finder.left();
        batch.iter().for_each(|rewrite| left.add(rewrite.len));
        let client = match self.client.take() {
            Some(client) => client,
            None => self.connect().await?,
        };
        let Self { tools, finder, next_at, refusing, progress, .. } = self;
        let map = tools.reader.read(|view, _| namespace::map(view))?;
        let copier = &Copier { tools, client: self.client.insert(client), map, next_at, refusing };
        let carry_out = |rewrite: Rewrite| async move {
            let files: BTreeSet<InodeId> = rewrite.parts.iter().map(|part| part.inode).collect();
            (files, rewrite.len, copier.carry_out(rewrite).await)
        };
        let mut outcomes = stream::iter(batch).map(carry_out).buffer_unordered(IN_FLIGHT);
        let (began, mut done_len) = (runtime::now(), 0);
        progress.show(left, true);
        while let Some((files, len, outcome)) = outcomes.next().await {
            (left.block_count, left.len) = (left.block_count - 1, left.len - u64::from(len));
            let waits_for = match outcome? {
                Outcome::Done => {
                    done_len += u128::from(len);
                    None
                }
                Outcome::Outdated => None,
                Outcome::Waits(needed) => Some(needed),
                Outcome::Failed(error) => {
                    progress.failed(error);
                    Some("another attempt, because a rewrite has failed: see the last error".into())
                }
            };
            if let Some(waits_for) = waits_for {
                progress.stuck.add(len);
                progress.line.waits_for = waits_for;
                finder.agenda.want_crawl(runtime::now());
            } else {
                // Check these files again later, because the swap may have skipped some or all ranges.
                files.into_iter().for_each(|file| finder.agenda.note_change(file, runtime::now()));
            }
            let rate = done_len * 1000 / began.elapsed().as_millis().max(1);
            progress.line.rate = u64::try_from(rate).unwrap_or(u64::MAX);
            progress.show(left, true);
        }
        Ok(())
    }
}
