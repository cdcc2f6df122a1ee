//! Finds the rewrites: scans the files that have changed, and now and then all files.
//!
//! Holds: the state is locked for one page at a time, and for at most a fifth of the time; the queues are
//! bounded. The namespace has a file in its queue, or a crawl in its schedule, until
//! the work is done. Not here: the rules (`namespace/rewrite`), packs (`packer`), and copying (`copier`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::coordinator::{Coordinator, refused};
use super::dirty_cursor::{DirtyCursor, after};
use super::scan_queue::ScanQueue;
use crate::config::resources;
use crate::namespace::rewrite::{
    self, Changed, FileScan, Looked, Neighbours, Reason, RecodingScan, Rewrite, SharedBlocks, Waste,
};
use crate::namespace::{View, ViewError, pending, tiers};
use crate::reads::reader::StateReader;
use crate::runtime::{self, Instant};
use crate::types::pending::{CrawlSchedule, PendingStep, Queue, Visit};
use crate::types::{BlockId, Cookie, InodeId, RewriteStep, Timestamp};
use crate::wire::RpcError;

/// After reading for this long, the finder pauses. The pause is [`PAUSE_FACTOR`] times as long as the
/// reading.
const SLICE: Duration = Duration::from_millis(2);
const PAUSE_FACTOR: u32 = 4;
/// Maximum length of each of the two queues of work: the queue of files, and the queue of ranges in blocks
/// that several files share. A full queue takes about 10 MiB.
const QUEUED_MAX: usize = 100_000;
/// Maximum number of references to shared blocks that a crawl keeps: about 100 MiB.
const SHARED_MAX: usize = 250_000;
/// Maximum number of blocks of a batch for each data server, so that a large file holds up no others.
const BATCH_BLOCKS: usize = 256;
/// Maximum number of file ranges in one batch of rewrites. If all these ranges are inline, they hold up to 64
/// MiB.
const BATCH_PARTS: usize = 16_384;
/// The scans that are kept between batches, so that each batch does not count a large file anew.
const CUT_OFF_MAX: usize = 8;
/// The number of pages that a crawl reads between two batches of rewrites.
const CRAWL_PAGES: usize = 64;
/// Unless a writer waits, a search for blocks to shrink is followed by a rest of this many times its reading.
const SHRINK_REST: u32 = 20;
/// The ranges of changed files that one round visits.
const VISITS_MAX: usize = 128;
/// The shared blocks of each queue whose files one round looks for.
const SURVEYS_MAX: usize = 64;
/// An inherited rest ends after this time at the latest, in case a clock was wrong.
const INHERITED_REST_MAX: Duration = Duration::from_hours(24);

/// A [`CrawlSchedule`] by this server's monotonic clock. `None` while a crawl is owed.
type Schedule = Option<((Option<Instant>, Instant), (u64, u8))>;

/// An amount of work.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Amount {
    pub(super) block_count: u64,
    pub(super) len: u64,
    /// The blocks whose bytes are less safe than their policy says.
    pub(super) exposed_count: u64,
    /// The blocks that are written to free dead bytes.
    pub(super) dead_count: u64,
}

impl Amount {
    pub(super) fn of(rewrite: &Rewrite) -> Self {
        Self {
            block_count: 1,
            len: rewrite.len.into(),
            exposed_count: rewrite.adds_safety.into(),
            dead_count: (rewrite.reason == Reason::Dead).into(),
        }
    }

    pub(super) fn plus(self, more: Self) -> Self {
        self.join(more, u64::saturating_add)
    }

    pub(super) fn minus(self, less: Self) -> Self {
        self.join(less, u64::saturating_sub)
    }

    fn join(self, other: Self, by: fn(u64, u64) -> u64) -> Self {
        Self {
            block_count: by(self.block_count, other.block_count),
            len: by(self.len, other.len),
            exposed_count: by(self.exposed_count, other.exposed_count),
            dead_count: by(self.dead_count, other.dead_count),
        }
    }
}

/// A pass over all files.
struct Crawl {
    /// How far the crawl has read the dentries. A crawl reads dentries only if some files may need a
    /// directory to adopt them. It then reads all dentries before it scans files.
    after_dentry: Option<(InodeId, Cookie)>,
    /// `None` after the last file.
    after_inode: Option<InodeId>,
    /// The pass over the extents of snapshots, which comes last.
    recoding: Option<RecodingScan>,
    shared: SharedBlocks,
    /// A policy has changed, so the crawl includes files that are still changing.
    is_urgent: bool,
    busy: Duration,
}

pub(super) struct Finder {
    reader: Arc<StateReader>,
    coordinator: Coordinator,
    pub(super) scan_queue: ScanQueue,
    crawl: Option<Crawl>,
    /// Crawls that have begun.
    pub(super) crawl_count: u64,
    /// If the last crawl had no room for all blocks that several files share, the next crawl goes on at this
    /// block.
    shared_from: Option<BlockId>,
    /// Some file waits for a directory to adopt it.
    has_unadopted: bool,
    /// Files with several names that may follow the policy of the wrong directory. `None` stands for all
    /// files with several names.
    doubtful: Option<BTreeSet<InodeId>>,
    /// Files with work: the offset at which the work goes on, and how much is left.
    files: BTreeMap<InodeId, (u64, Amount)>,
    cut_off: BTreeMap<InodeId, FileScan>,
    /// Files take turns: the next batch begins with this one.
    turn: InodeId,
    shared: VecDeque<Rewrite>,
    /// Shared blocks that may be wasteful, each with one of its files.
    suspects: BTreeMap<BlockId, InodeId>,
    /// The worst waste that each file may have. It is used when space gets short.
    wasteful: BTreeMap<InodeId, Waste>,
    /// `wasteful` had no room for some file.
    has_more_waste: bool,
    /// The file at which the next search for blocks to shrink begins, and the end of its rest.
    next_shrink: (InodeId, Instant),
    /// References to shared blocks that are less safe than their policy says, and that wait for a crawl.
    exposed_count: u64,
    /// How many replicas fit on the fast tier, and how many the cluster keeps.
    fast_tier: (u64, u8),
    /// The ranges with packs of the wrong class, for the packer. True if bytes are less safe there.
    pub(super) misplaced: BTreeMap<u64, bool>,
    dirty: DirtyCursor,
    /// The schedule in the namespace, and what this rewriter has last stored there.
    stored: Option<CrawlSchedule>,
    saved: Schedule,
    /// The files in which crawls have found work, until it is done. The namespace may not queue them.
    owed: BTreeSet<InodeId>,
    /// Time spent reading since the last pause. The next field, `busy`, is the total time spent reading.
    slice: Duration,
    busy: Duration,
}

impl Finder {
    pub(super) fn new(reader: Arc<StateReader>, coordinator: Coordinator, delay: Duration) -> Self {
        Self {
            reader,
            coordinator,
            scan_queue: ScanQueue::begin(delay, runtime::now()),
            crawl: None,
            crawl_count: 0,
            shared_from: None,
            has_unadopted: false,
            doubtful: None,
            files: BTreeMap::new(),
            cut_off: BTreeMap::new(),
            turn: InodeId(0),
            shared: VecDeque::new(),
            suspects: BTreeMap::new(),
            wasteful: BTreeMap::new(),
            has_more_waste: false,
            next_shrink: (InodeId(0), runtime::now()),
            exposed_count: 0,
            fast_tier: (0, 0),
            misplaced: BTreeMap::new(),
            dirty: DirtyCursor::new(Queue::Files),
            stored: None,
            saved: None,
            owed: BTreeSet::new(),
            slice: Duration::ZERO,
            busy: Duration::ZERO,
        }
    }

    /// True while a crawl can go on.
    pub(super) fn is_crawling(&self) -> bool {
        let parts = || self.shared.iter().map(|rewrite| rewrite.parts.len()).sum::<usize>();
        self.crawl.is_some()
            && self.files.len().max(parts()).max(self.misplaced.len()) < resources::fit(QUEUED_MAX)
    }

    /// True until a crawl has seen all files.
    pub(super) const fn is_searching(&self) -> bool {
        self.crawl.is_some()
    }

    /// The work in the queues.
    pub(super) fn left(&self) -> Amount {
        let queued = self.files.values().map(|(_, amount)| *amount).chain(self.shared.iter().map(Amount::of));
        let pack = |is_exposed: &bool| Amount {
            block_count: 1,
            exposed_count: (*is_exposed).into(),
            ..Amount::default()
        };
        queued
            .chain(self.misplaced.values().map(pack))
            .fold(Amount { exposed_count: self.exposed_count, ..Amount::default() }, Amount::plus)
    }

    /// Goes on as a new rewriter would, after changes or work may have been lost.
    pub(super) fn start_over(&mut self) {
        self.doubtful = None;
        if self.stored.take().is_none() && !self.scan_queue.is_backed {
            self.scan_queue.want_crawl(runtime::now());
        }
    }

    /// Asks for a crawl that checks anew which directory's policy each file follows.
    fn doubt_all(&mut self) {
        self.doubtful = None;
        self.scan_queue.want_crawl(runtime::now());
    }

    /// Notes the changes in `changed`, and scans the files that are due. While space is short, blocks with
    /// the waste `least` are wanted.
    pub(super) async fn search(&mut self, changed: Changed, least: Option<Waste>) -> Result<(), RpcError> {
        let now = runtime::now();
        let crawls = self.read(pending::crawls).await?;
        let is_incomplete = changed.is_incomplete && crawls.is_none_or(|crawls| crawls.has_new_policy);
        if changed.is_incomplete {
            self.doubtful = None;
        }
        crawls.into_iter().for_each(|crawls| self.inherit(crawls));
        changed.files.iter().for_each(|file| self.note_change(*file));
        let fast_tier = (self.read(tiers::fast_width).await? as u64, self.reader.map()?.layout.replica_count);
        if std::mem::replace(&mut self.fast_tier, fast_tier) != fast_tier
            && self.reader.map()?.has_fast_groups()
        {
            self.scan_queue.want_crawl(now);
        }
        let mut is_in_doubt = changed.has_new_policy || is_incomplete;
        for (from, to) in changed.moves {
            is_in_doubt = is_in_doubt || !self.read(|view| rewrite::have_same_policy(view, from, to)).await?;
        }
        if let Some(doubtful) = &mut self.doubtful {
            doubtful.extend(changed.relinked);
            is_in_doubt |= doubtful.len() > resources::fit(QUEUED_MAX);
        }
        if is_in_doubt {
            self.doubt_all();
        } else if crawls.map_or(changed.is_thinned, |crawls| crawls.is_thinned) {
            self.scan_queue.want_crawl(now);
        }
        if changed.has_new_policy {
            self.shared.clear();
            self.shared_from = None;
        }
        if least.is_some() {
            // Only a crawl finds the blocks with little waste, of which the last rewriter knew.
            if self.crawl_count == 0 && least == Some(Waste::Little) {
                self.scan_queue.want_crawl(now);
                self.scan_queue.end_rest(now);
            }
            // Surveys wait for the delay and for other work, but a crawl can be hurried.
            let thinned = self.read(|view| pending::thinned(view, 1)).await?;
            if std::mem::take(&mut self.has_more_waste) || thinned.len() + self.suspects.len() > 0 {
                self.scan_queue.want_crawl(now);
            }
            self.scan_queue.hurry(runtime::now());
        }
        let is_done = self.crawl.is_none() && self.shared.is_empty();
        if changed.has_new_policy || (is_done && self.scan_queue.begins_crawl(runtime::now())) {
            self.begin_crawl(changed.has_new_policy).await?;
        }
        for file in
            self.scan_queue.due_files(resources::fit(QUEUED_MAX).saturating_sub(self.files.len()), now)
        {
            self.examine(file, None).await?;
        }
        for _ in 0..CRAWL_PAGES {
            if self.is_crawling() {
                self.crawl_page().await?;
            }
        }
        Ok(())
    }

    /// Takes over what another rewriter has left in the namespace.
    fn inherit(&mut self, pending::Crawls { schedule, has_new_policy, .. }: pending::Crawls) {
        if self.stored.replace(schedule) == Some(schedule) {
            return;
        }
        let now = runtime::now();
        let clock = runtime::wall_clock();
        let until = |at: Timestamp| Duration::from_nanos(at.max(clock).0.abs_diff(clock.0));
        let CrawlSchedule { due, rests_until, .. } =
            if has_new_policy { CrawlSchedule::OWED } else { schedule };
        let rests_until = now + until(rests_until).min(INHERITED_REST_MAX);
        self.scan_queue.inherit(due.map(|at| now + until(at)), rests_until, now);
        self.fast_tier = schedule.fast_tier;
        self.saved = None;
    }

    /// Scans the files that wait in the namespace's queue, and records what the next rewriter need not do.
    /// Call this only while no planned rewrite waits or has failed. True if more files may wait.
    pub(super) async fn checkpoint(&mut self) -> Result<bool, RpcError> {
        if self.stored.is_none() || self.files.len().max(self.misplaced.len()) >= resources::fit(QUEUED_MAX) {
            return Ok(false);
        }
        let mut visits = Vec::new();
        for (range, dirty) in self.dirty.due(&self.reader, self.scan_queue.delay, 0, VISITS_MAX)? {
            let files = Queue::Files.inodes(range).enumerate().map(|(at, id)| (1_u128 << at, InodeId(id)));
            let mut kept = 0;
            for (bit, file) in files.filter(|(bit, _)| dirty.older & bit != 0) {
                if !self.has_queued(file) {
                    self.examine(file, None).await?;
                }
                kept |= if self.has_queued(file) { bit } else { 0 };
            }
            visits.push(Visit { range, after: dirty.visited, kept, due: runtime::wall_clock() });
        }
        let surveyed = self.survey_due().await?;
        // A scan may have asked for a crawl, which must be stored before its file leaves the queue.
        self.save_schedule().await?;
        let has_more = visits.len() == VISITS_MAX || surveyed.len() == SURVEYS_MAX;
        if !surveyed.is_empty() {
            self.coordinator.record(PendingStep::Surveyed(surveyed)).await?;
        }
        if !visits.is_empty() {
            self.coordinator.record(PendingStep::Visited(Queue::Files, visits)).await?;
        }
        Ok(has_more)
    }

    /// Surveys some suspects and thinned blocks. Returns the latter, with their numbers of extents.
    async fn survey_due(&mut self) -> Result<Vec<(BlockId, u64)>, RpcError> {
        let mut surveyed = Vec::new();
        // No block is planned twice.
        if self.crawl.is_some() || !self.shared.is_empty() {
            return Ok(surveyed);
        }
        let now = runtime::wall_clock();
        for (block, thinned) in self.read(|view| pending::thinned(view, SURVEYS_MAX)).await? {
            if after(thinned.at, self.scan_queue.delay) <= now
                || thinned.at > now.plus_millis(pending::SKEW_MS)
            {
                surveyed.push((block, self.survey(block, thinned.near).await?));
            }
        }
        for _ in 0..SURVEYS_MAX {
            let Some((&block, &near)) = self.suspects.first_key_value() else { break };
            self.survey(block, near).await?;
        }
        Ok(surveyed)
    }

    /// Plans the compaction of a shared block from the files around `near`, or else asks for a crawl. Returns
    /// the number of its extents.
    async fn survey(&mut self, block: BlockId, near: InodeId) -> Result<u64, RpcError> {
        let mut search = self.read(|view| Neighbours::begin(view, block, near)).await?;
        while self.read(|view| search.step(view)).await? {}
        let extent_count = search.extent_count;
        let files = self.read(|view| search.finish(view)).await?;
        if files.is_none() {
            self.scan_queue.want_crawl(runtime::now());
        }
        let mut shared = SharedBlocks::new(Some(block), resources::fit(SHARED_MAX));
        shared.rest = Some(BlockId { index: block.index.saturating_add(1), ..block });
        for file in files.into_iter().flatten() {
            let Some(mut scan) = self.begin_scan(file).await? else { continue };
            while let Some(window) = self.read(|view| scan.step(view)).await? {
                self.shared.extend(window.shared.into_iter().flat_map(|found| shared.add(found)));
                // The last file of a block has it for itself.
                if window.rewrite.is_some() {
                    self.owed.insert(file);
                    self.look_again(file);
                }
            }
        }
        self.suspects.remove(&block);
        Ok(extent_count)
    }

    fn has_queued(&self, file: InodeId) -> bool {
        self.files.contains_key(&file)
            || self.scan_queue.is_changing(file)
            || self.misplaced.contains_key(&Queue::Packs.range_of(file))
    }

    async fn save_schedule(&mut self) -> Result<(), RpcError> {
        let is_done = self.crawl.is_none()
            && self.shared.is_empty()
            && self.owed.is_empty()
            && self.suspects.is_empty();
        let current = is_done.then(|| (self.scan_queue.schedule(), self.fast_tier));
        if current == self.saved {
            return Ok(());
        }
        let now = runtime::now();
        let clock = runtime::wall_clock();
        let time = |at: Instant| {
            if at > now { after(clock, at.saturating_duration_since(now)) } else { Timestamp(0) }
        };
        let schedule = current.map_or(CrawlSchedule::OWED, |((due, rests_until), fast_tier)| CrawlSchedule {
            due: due.map(time),
            rests_until: time(rests_until),
            fast_tier,
        });
        if self.stored != Some(schedule) {
            self.coordinator.record(PendingStep::Schedule(schedule)).await?;
        }
        self.stored = Some(schedule);
        self.saved = current;
        Ok(())
    }

    /// Notes that a rewrite has ended. Its swap may have skipped some or all ranges of the file.
    pub(super) fn look_again(&mut self, file: InodeId) {
        self.note_change(file);
        if !self.scan_queue.is_changing(file) && self.owed.contains(&file) {
            self.scan_queue.want_crawl(runtime::now());
        }
    }

    /// Notes that a file needs another look.
    fn note_change(&mut self, file: InodeId) {
        self.scan_queue.note_change(file, runtime::now());
        self.note_waste(file, Some(Waste::Much));
    }

    pub(super) fn note_waste(&mut self, file: InodeId, waste: Option<Waste>) {
        self.wasteful.remove(&file);
        if self.wasteful.len() < resources::fit(QUEUED_MAX) {
            self.wasteful.extend(waste.map(|waste| (file, waste)));
        } else {
            self.has_more_waste |= waste.is_some();
        }
    }

    /// Rewrites that each free a block with at least the waste `least`, whether or not its file has rested.
    /// Blocks with little waste come only if there are no others.
    pub(super) async fn shrinks(&mut self, least: Waste, is_awaited: bool) -> Result<Vec<Rewrite>, RpcError> {
        if !is_awaited && runtime::now() < self.next_shrink.1 {
            return Ok(Vec::new());
        }
        let busy = self.busy;
        let mut found = self.shrinks_of(Waste::Much).await?;
        if found.is_empty() && least == Waste::Little {
            found = self.shrinks_of(least).await?;
        }
        self.next_shrink.1 = runtime::now() + (self.busy - busy).max(SLICE) * SHRINK_REST;
        Ok(found)
    }

    async fn shrinks_of(&mut self, least: Waste) -> Result<Vec<Rewrite>, RpcError> {
        let first = self.next_shrink.0;
        let clock = runtime::wall_clock();
        let in_turn = self.wasteful.range(first..).chain(self.wasteful.range(..first));
        let files = Vec::from_iter(in_turn.filter(|(_, waste)| **waste >= least).map(|(file, _)| *file));
        let mut found = Vec::new();
        let mut part_count = 0;
        for file in files {
            self.next_shrink.0 = file.next();
            let Some(mut scan) = self.read(|view| FileScan::begin_shrinking(view, file, clock)).await? else {
                self.note_waste(file, None);
                continue;
            };
            while let Some(plans) = self.read(|view| scan.shrink_step(view)).await? {
                for (_, plan) in plans.into_iter().filter(|(waste, _)| *waste >= least) {
                    if !self.read(|view| plan.freed(view, clock)).await?.is_empty() {
                        part_count += plan.parts.len();
                        found.push(plan);
                    }
                }
                if found.len() >= BATCH_BLOCKS || part_count >= resources::fit(QUEUED_MAX) {
                    return Ok(found);
                }
            }
            self.note_waste(file, scan.waste().min(Some(Waste::Little)).filter(|left| *left < least));
        }
        Ok(found)
    }

    async fn begin_crawl(&mut self, is_urgent: bool) -> Result<(), RpcError> {
        // Until a data server has joined, the cluster stays empty, so that a dump can be restored.
        if !self.reader.map()?.data.is_empty() {
            self.coordinator.record(PendingStep::CrawlBegins).await.inspect_err(|_| self.doubt_all())?;
            self.stored = Some(CrawlSchedule::OWED);
            self.saved = None;
            self.scan_queue.is_backed = true;
        }
        let map = self.reader.map()?;
        let recoding = self.read(|view| RecodingScan::begin(view, &map)).await?;
        // This crawl finds all that a scheduled one would.
        self.scan_queue.cancel_crawl();
        logs::info!("a crawl of all files begins");
        let adopts = std::mem::take(&mut self.has_unadopted) || self.doubtful.is_none();
        if adopts {
            self.doubtful = Some(BTreeSet::new());
        }
        self.crawl_count += 1;
        self.exposed_count = 0;
        self.suspects.clear();
        self.crawl = Some(Crawl {
            after_dentry: adopts.then_some((InodeId(0), Cookie(0))),
            after_inode: Some(InodeId(0)),
            recoding,
            shared: SharedBlocks::new(self.shared_from.take(), resources::fit(SHARED_MAX)),
            is_urgent,
            busy: Duration::ZERO,
        });
        Ok(())
    }

    async fn crawl_page(&mut self) -> Result<(), RpcError> {
        let Some(mut crawl) = self.crawl.take() else { return Ok(()) };
        let busy = self.busy;
        if let Some(after) = crawl.after_dentry {
            let (step, next) = self.read(|view| rewrite::adoptions(view, after)).await?;
            self.commit(step).await?;
            crawl.after_dentry = next;
        } else if let Some(after) = crawl.after_inode {
            let (files, next) = self.read(|view| rewrite::files_after(view, after)).await?;
            for file in files {
                self.examine(file, Some(&mut crawl)).await?;
            }
            crawl.after_inode = next;
        } else if let Some(scan) = &mut crawl.recoding
            && let Some(uses) = self.read(|view| scan.step(view)).await?
        {
            self.shared.extend(uses.into_iter().flat_map(|found| crawl.shared.add(found)));
        } else {
            self.scan_queue.crawled(crawl.busy + (self.busy - busy), runtime::now());
            self.shared_from = crawl.shared.rest;
            // If this crawl had to leave out some shared blocks, another crawl follows for them.
            if crawl.shared.rest.is_some() {
                self.scan_queue.want_crawl(runtime::now());
            }
            self.shared.extend(crawl.shared.finish());
            return Ok(());
        }
        crawl.busy += self.busy - busy;
        self.crawl = Some(crawl);
        Ok(())
    }

    async fn commit(&self, step: Option<RewriteStep>) -> Result<(), RpcError> {
        let Some(step) = step else { return Ok(()) };
        self.coordinator.commit(step).await?.map(drop).map_err(refused)
    }

    /// Scans a file, and queues it if it has work.
    async fn examine(&mut self, file: InodeId, mut crawl: Option<&mut Crawl>) -> Result<(), RpcError> {
        // Older counts would hide the work that this scan finds.
        self.cut_off.remove(&file);
        let Some(mut scan) = self.begin_scan(file).await? else { return Ok(()) };
        let mut amount = Amount::default();
        let busy = self.busy;
        while let Some(window) = self.read(|view| scan.step(view)).await? {
            amount = window.rewrite.iter().map(Amount::of).fold(amount, Amount::plus);
            for found in window.shared {
                match &mut crawl {
                    Some(crawl) => self.shared.extend(crawl.shared.add(found)),
                    None if found.is_suspect => {
                        self.exposed_count += u64::from(found.is_exposed());
                        let has_room =
                            self.stored.is_some() && self.suspects.len() < resources::fit(QUEUED_MAX);
                        let neighbours = if has_room { found.block_of_neighbours() } else { None };
                        match neighbours {
                            Some(block) => self.suspects.extend([(block, file)]),
                            None => self.scan_queue.want_crawl(runtime::now()),
                        }
                    }
                    None => {}
                }
            }
        }
        self.scan_queue.scanned(file, self.busy - busy, runtime::now());
        self.note_waste(file, scan.waste());
        if let Some(is_exposed) = scan.misplaced() {
            *self.misplaced.entry(Queue::Packs.range_of(file)).or_default() |= is_exposed;
        }
        if crawl.is_some() && amount.block_count > 0 {
            self.owed.insert(file);
        } else if crawl.is_some() && scan.misplaced().is_some() {
            // One file stands for its range.
            self.owed.insert(InodeId(*Queue::Packs.inodes(Queue::Packs.range_of(file)).start()));
        }
        let can_wait = crawl.is_some_and(|crawl| !crawl.is_urgent) && self.scan_queue.is_changing(file);
        if amount.block_count > 0 && !can_wait {
            self.files.entry(file).or_default().1 = amount;
        }
        Ok(())
    }

    /// Begins the scan of a file. None if the file needs nothing, or if its policy is not certain yet.
    async fn begin_scan(&mut self, file: InodeId) -> Result<Option<FileScan>, RpcError> {
        let clock = runtime::wall_clock();
        let looked = self.read(|view| FileScan::begin(view, file, clock)).await?;
        let is_adopting = self.crawl.as_ref().is_some_and(|crawl| crawl.after_dentry.is_some());
        let is_doubtful = is_adopting || self.doubtful.as_ref().is_none_or(|files| files.contains(&file));
        match looked {
            Looked::File(scan) if !(scan.is_linked && is_doubtful) => {
                if let Some(cold_at) = scan.cold_at() {
                    let wait = Duration::from_nanos(cold_at.0.abs_diff(clock.0));
                    self.scan_queue.want_crawl(runtime::now() + wait);
                }
                return Ok(Some(scan));
            }
            // Before this file can be scanned, a directory must adopt it, and only a crawl does that. So ask
            // for a crawl. That is not needed if a crawl is adopting files now, because that crawl scans this
            // file afterwards.
            Looked::File(_) | Looked::Unadopted if !is_adopting => {
                self.has_unadopted = true;
                self.scan_queue.want_crawl(runtime::now());
            }
            _ => {}
        }
        if self.wasteful.contains_key(&file)
            && self.read(|view| FileScan::begin_shrinking(view, file, clock)).await?.is_none()
        {
            self.note_waste(file, None);
        }
        Ok(None)
    }

    /// The next blocks to write. Blocks that belong to a single file are planned anew, from the current
    /// state.
    pub(super) async fn batch(&mut self, server_count: usize) -> Result<Vec<Rewrite>, RpcError> {
        let blocks_max = BATCH_BLOCKS * server_count.max(1);
        let mut batch: Vec<Rewrite> = self.shared.drain(..self.shared.len().min(blocks_max / 2)).collect();
        // The last batch has ended, so a file that is in no queue is done.
        self.owed = self.owed.iter().copied().filter(|file| self.has_queued(*file)).collect();
        self.owed.extend(batch.iter().flat_map(|rewrite| &rewrite.parts).map(|part| part.inode));
        let mut part_count = 0;
        while let Some((&file, &(offset, mut left))) =
            self.files.range(self.turn..).next().or(self.files.first_key_value())
        {
            self.files.remove(&file);
            self.turn = file.next();
            let earlier = self.cut_off.remove(&file);
            let mut plans = Vec::new();
            let Some(mut scan) = self.begin_scan(file).await? else { continue };
            earlier.into_iter().for_each(|earlier| scan.resume(earlier));
            scan.offset = offset;
            while let Some(window) = self.read(|view| scan.step(view)).await? {
                let Some(rewrite) = window.rewrite else { continue };
                left = left.minus(Amount::of(&rewrite));
                part_count += rewrite.parts.len();
                scan.gather(&mut plans, rewrite);
                if batch.len() + plans.len() >= blocks_max || part_count >= BATCH_PARTS {
                    self.files.insert(file, (scan.offset, left));
                    if self.cut_off.len() < CUT_OFF_MAX {
                        self.cut_off.insert(file, scan);
                    }
                    batch.append(&mut plans);
                    return Ok(batch);
                }
            }
            batch.append(&mut plans);
        }
        Ok(batch)
    }

    async fn read<R>(&mut self, page: impl FnOnce(&dyn View) -> Result<R, ViewError>) -> Result<R, RpcError> {
        if self.slice >= SLICE {
            runtime::sleep(std::mem::take(&mut self.slice) * PAUSE_FACTOR).await;
        }
        let began = runtime::now();
        let read = self.reader.read(|view, _| page(view));
        let took = began.elapsed();
        self.slice += took;
        self.busy += took;
        read
    }
}
