//! The leader's work for sums and the trash: counts older files, lets items expire, and makes the trash give
//! way when space is short.
//!
//! Holds: all progress is in the namespace, so the next leader goes on from there.

use std::fmt::Display;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::runner::{NextStep, Worker};
use super::status_board::JobLine;
use super::stopwatch::{LOOK_MS_MAX, Stopwatch};
use super::trash_eviction::{Census, DiskFullness, DiskShortage, Want};
use crate::dumps::grace;
use crate::namespace::space::{Outlook, outlook};
use crate::namespace::{self, Op, ShortGroups, TrashUsage, is_being_freed, trash_usage};
use crate::peer_health::PeerHealth;
use crate::reads::reader::StateReader;
use crate::runtime::{self, Instant};
use crate::types::InodeId;
use crate::types::pending::PendingStep;
use crate::types::space::SpaceStep;
use crate::updates::proposer::Proposer;
use crate::wire::RpcError;

/// Time between two looks while there is nothing to do.
const PAUSE: Duration = Duration::from_millis(250);
/// The running time is committed about once a minute, and when an item is due.
const PIECE_MS: u64 = SpaceStep::RAN_MS_MAX - LOOK_MS_MAX;
/// After giving way, the trash waits until the blocks are deleted, but at most this long.
const SETTLING: Duration = Duration::from_secs(30);
/// Then it waits this long, until their space is reported.
const REPORTING: Duration = Duration::from_secs(2);

/// The wait after the trash has given way.
#[derive(Clone, Copy)]
struct Settling {
    until: Instant,
    /// The last inode that has gone, until its blocks are deleted.
    last: Option<InodeId>,
}

pub(crate) struct SpaceKeeper {
    reader: Arc<StateReader>,
    proposer: Proposer,
    peer_health: Arc<PeerHealth>,
    grace_ms: u64,
    /// The time to keep, in milliseconds, for a cluster that never had a trash.
    pub(crate) first_trash: OnceLock<u64>,
    /// The age, in milliseconds, at which a new cluster packs small files.
    pub(crate) first_packing: OnceLock<u64>,
}

impl SpaceKeeper {
    pub(crate) const fn new(
        reader: Arc<StateReader>,
        proposer: Proposer,
        peer_health: Arc<PeerHealth>,
        grace_ms: u64,
    ) -> Self {
        Self {
            reader,
            proposer,
            peer_health,
            grace_ms,
            first_trash: OnceLock::new(),
            first_packing: OnceLock::new(),
        }
    }

    /// The job of the trash, for one term.
    pub(crate) fn trash(&self) -> Trash<'_> {
        Trash {
            keeper: self,
            watch: Stopwatch::new(runtime::now()),
            shortage: DiskShortage::default(),
            settling: None,
        }
    }

    /// False if there was nothing to do.
    async fn work(
        &self,
        watch: &mut Stopwatch,
        shortage: &mut DiskShortage,
        settling: &mut Option<Settling>,
    ) -> Result<bool, RpcError> {
        let seen = self.look()?;
        let is_full = self.peer_health.is_full();
        let now = runtime::now();
        let want = if seen.trash.inodes > 0 {
            let layout = self.reader.map()?.layout;
            // The map's figures of free space are as old as its epoch.
            let nodes = self.reader.read(|view, _| namespace::tiers::standard_nodes(view))?;
            let used = self.reader.read(|view, _| namespace::superblock(view))?.map_or(0, |all| all.used);
            let disks = DiskFullness::of(nodes, layout, self.reader.sites()?.as_deref(), used, is_full);
            shortage.want(now, &seen.trash, disks)
        } else {
            *shortage = DiskShortage::default();
            None
        };
        let step = if seen.had_trash && seen.trash.is_bypassed != is_full {
            SpaceStep::Bypass(is_full)
        } else if let Some(ran_ms) = watch.lap(now, seen.due_in_ms.map(|ms| ms.min(PIECE_MS)))
            // A newer dump may need the blocks of items that were brought back after the restored one.
            && self.reader.read(|view, _| grace::current(view, self.grace_ms))?.is_none()
        {
            SpaceStep::Expire { ran_ms }
        } else if self.has_settled(settling, now)?
            && let Some(want) = want
        {
            let nodes = self.reader.read(|view, _| namespace::tiers::standard_nodes(view))?;
            let map = self.reader.map()?;
            let short = ShortGroups::of(&map, &nodes, shortage.goal(want));
            let last = self.give_way(want, &short).await?;
            // If nothing has gone ahead of time, a real shortage must not wait.
            let pause =
                if last.is_none() && want.bytes == 0 && want.inodes == 0 { REPORTING } else { SETTLING };
            // Full metadata disks show their new room only after the next snapshot.
            let last = if want.inodes == 0 { last } else { None };
            *settling = Some(Settling { until: runtime::now() + pause, last });
            return Ok(true);
        } else if let (Some(&keep_ms), false) = (self.first_trash.get(), seen.had_trash)
            && !seen.is_counting
            // Until a data server has joined, the cluster stays empty, so that a dump can be restored.
            && !self.reader.map()?.data.is_empty()
        {
            SpaceStep::FirstTrash { keep_ms }
        } else {
            return self.begin_packing().await.map(|()| false);
        };
        self.commit(step).await.map(|()| true)
    }

    /// Gives a new cluster its policy of packing, once it is too late for a restore.
    async fn begin_packing(&self) -> Result<(), RpcError> {
        if let Some(&after_ms) = self.first_packing.get()
            && self.reader.read(|view, _| namespace::pending::takes_first_packing(view))?
            && !self.reader.map()?.data.is_empty()
        {
            self.proposer.commit(Op::Pending(PendingStep::FirstPacking(after_ms))).await?;
        }
        Ok(())
    }

    /// Returns the last inode that has gone, if the leader has chosen the items.
    async fn give_way(&self, want: Want, short: &ShortGroups) -> Result<Option<InodeId>, RpcError> {
        let mut census = Census::default();
        let mut cursor = Some(None);
        while let Some(after) = cursor {
            let (page, next) = self.trash_usage(short, after).await?;
            page.iter().for_each(|usage| census.count(usage));
            cursor = next.map(Some);
        }
        census.apportion(want);
        let mut last = None;
        let mut count = 0;
        let mut cursor = Some(None);
        while let Some(after) = cursor
            && !census.is_done()
        {
            let (mut page, next) = self.trash_usage(short, after).await?;
            page.retain(|usage| census.takes(usage));
            if let Some(usage) = page.last() {
                last = Some(usage.inode);
                count += page.len();
                self.commit(SpaceStep::GiveUp(page.iter().map(|usage| usage.item).collect())).await?;
            }
            cursor = next.map(Some);
        }
        if count > 0 {
            logs::warn!(items = count, ?want, "space is short: the trash gives way");
        }
        Ok(last)
    }

    async fn trash_usage(
        &self,
        short: &ShortGroups,
        after: Option<Vec<u8>>,
    ) -> Result<(Vec<TrashUsage>, Option<Vec<u8>>), RpcError> {
        runtime::yield_now().await;
        self.reader.read(|view, _| trash_usage(view, short, after.as_deref()))
    }

    /// False while the room that the trash has given may be missing from the reports of the data servers.
    fn has_settled(&self, settling: &mut Option<Settling>, now: Instant) -> Result<bool, RpcError> {
        if let Some(Settling { until, last: Some(inode) }) = *settling
            && !self.reader.read(|view, _| is_being_freed(view, inode))?
        {
            *settling = Some(Settling { until: until.min(now + REPORTING), last: None });
        }
        Ok(settling.is_none_or(|settling| settling.until <= now))
    }

    fn look(&self) -> Result<Outlook, RpcError> {
        self.reader.read(|view, _| outlook(view))
    }

    async fn commit(&self, step: SpaceStep) -> Result<(), RpcError> {
        self.proposer.commit(Op::Space(step)).await
    }
}

/// Lets items expire, and makes the trash give way.
pub(crate) struct Trash<'a> {
    keeper: &'a SpaceKeeper,
    watch: Stopwatch,
    shortage: DiskShortage,
    settling: Option<Settling>,
}

impl Worker for Trash<'_> {
    const NAME: &'static str = "trash";
    const PAUSE: Duration = PAUSE;

    async fn step(&mut self, _: &JobLine) -> Result<NextStep, RpcError> {
        self.keeper.work(&mut self.watch, &mut self.shortage, &mut self.settling).await.map(NextStep::new)
    }

    fn warn(error: &dyn Display, failures: u64) {
        logs::warn!(%error, failures, "a step for the trash failed: the leader tries again");
    }
}

/// Counts the files that the sums do not have yet.
pub(crate) struct UsageCounter<'a>(pub(crate) &'a SpaceKeeper);

impl Worker for UsageCounter<'_> {
    const NAME: &'static str = "sums";
    const PAUSE: Duration = PAUSE;

    async fn step(&mut self, _: &JobLine) -> Result<NextStep, RpcError> {
        let seen = self.0.look()?;
        if !(seen.is_counting || seen.is_recounting) || self.0.peer_health.is_full() {
            return Ok(NextStep::IDLE);
        }
        self.0.commit(if seen.is_counting { SpaceStep::Count } else { SpaceStep::Recount }).await?;
        Ok(NextStep::MORE)
    }

    fn warn(error: &dyn Display, failures: u64) {
        logs::warn!(%error, failures, "a step for quotas failed: the leader tries again");
    }
}
