//! The leader's work for sums and the trash: counts older files, lets items expire, and makes the trash give
//! way when space is short.
//!
//! Holds: all progress is in the namespace, so the next leader goes on from there.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::shortage::{Census, Disks, Shortage, Want};
use crate::dumps::grace;
use crate::namespace::space::{Outlook, outlook};
use crate::namespace::{self, Burden, Op, burdens, is_being_freed};
use crate::pulse::Pulses;
use crate::reads::reader::StateReader;
use crate::runtime::{self, Instant};
use crate::types::space::{Amount, SpaceStep, TrashTotals};
use crate::types::{InodeId, Level};
use crate::updates::proposer::Proposer;
use crate::wire::RpcError;

/// Time between two looks while there is nothing to do.
const PAUSE: Duration = Duration::from_millis(250);
/// One look counts for at most this much running time: the monotonic clock of a virtual machine may jump too.
const LOOK_MS_MAX: u64 = 5_000;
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
    pulses: Arc<Pulses>,
    grace_ms: u64,
    /// The time to keep, in milliseconds, for a cluster that never had a trash.
    pub(crate) first_trash: OnceLock<u64>,
}

impl SpaceKeeper {
    pub(crate) const fn new(
        reader: Arc<StateReader>,
        proposer: Proposer,
        pulses: Arc<Pulses>,
        grace_ms: u64,
    ) -> Self {
        Self { reader, proposer, pulses, grace_ms, first_trash: OnceLock::new() }
    }

    /// Never returns. It may be dropped at any await.
    pub(crate) async fn run(&self) {
        let (mut watch, mut shortage) = (Stopwatch::new(runtime::now()), Shortage::default());
        let mut settling = None;
        loop {
            match Box::pin(self.work(&mut watch, &mut shortage, &mut settling)).await {
                Ok(true) => continue,
                Ok(false) => {}
                Err(error) => logs::debug!(%error, "the work for quotas and the trash waits"),
            }
            runtime::sleep(PAUSE).await;
        }
    }

    /// False if there was nothing to do.
    async fn work(
        &self,
        watch: &mut Stopwatch,
        shortage: &mut Shortage,
        settling: &mut Option<Settling>,
    ) -> Result<bool, RpcError> {
        let (seen, is_full, now) = (self.look()?, self.pulses.is_full(), runtime::now());
        let want = if seen.trash.inodes > 0 {
            let (layout, level) = (self.reader.map()?.layout, self.reader.level()?);
            // The map's figures of free space are as old as its epoch.
            let nodes = self.reader.read(|view, _| namespace::data_nodes(view))?;
            let used = self.reader.read(|view, _| namespace::superblock(view))?.map_or(0, |all| all.used);
            shortage.want(now, &seen.trash, Disks::of(nodes, layout, used, is_full), level >= Level::ACCOUNTS)
        } else {
            *shortage = Shortage::default();
            None
        };
        let step = if seen.had_trash && seen.trash.is_bypassed != is_full {
            SpaceStep::Bypass(is_full)
        } else if let Some(ran_ms) = watch.lap(now, seen.due_in_ms)
            // A newer dump may need the blocks of items that were brought back after the restored one.
            && self.reader.read(|view, _| grace::current(view, self.grace_ms))?.is_none()
        {
            SpaceStep::Expire { ran_ms }
        } else if self.has_settled(settling, now)?
            && let Some(want) = want
        {
            let last = self.give_way(seen.trash, want).await?;
            // If nothing has gone ahead of time, a real shortage must not wait.
            let pause =
                if last.is_none() && want.bytes == 0 && want.inodes == 0 { REPORTING } else { SETTLING };
            // Full metadata disks show their new room only after the next snapshot.
            *settling =
                Some(Settling { until: runtime::now() + pause, last: last.filter(|_| want.inodes == 0) });
            return Ok(true);
        } else if seen.is_counting && !is_full {
            SpaceStep::Count
        } else if seen.is_recounting && !is_full {
            SpaceStep::Recount
        } else if let (Some(&keep_ms), false) = (self.first_trash.get(), seen.had_trash)
            && self.reader.level()? >= Level::SAFEGUARDS
            // Until a data server has joined, the cluster stays empty, so that a dump can be restored.
            && !self.reader.map()?.data.is_empty()
        {
            SpaceStep::FirstTrash { keep_ms }
        } else {
            return Ok(false);
        };
        self.commit(step).await.map(|()| true)
    }

    /// Returns the last inode that has gone, if the leader has chosen the items.
    async fn give_way(&self, mut trash: TrashTotals, want: Want) -> Result<Option<InodeId>, RpcError> {
        let (mut census, mut cursor) = (Census::default(), Some(None));
        while let Some(after) = cursor {
            let (page, next) = self.burdens(after).await?;
            page.iter().for_each(|burden| census.count(burden));
            cursor = next.map(Some);
        }
        if self.reader.level()? < Level::ACCOUNTS {
            // At this level, the items go in the order in which they expire.
            let bytes = trash.bytes.saturating_sub(want.bytes.min(census.bytes()));
            let rest = Amount { bytes, inodes: trash.inodes.saturating_sub(want.inodes) };
            while trash.inodes > 0 && (trash.bytes > rest.bytes || trash.inodes > rest.inodes) {
                logs::warn!(
                    bytes = trash.bytes,
                    inodes = trash.inodes,
                    ?rest,
                    "space is short: the trash gives way"
                );
                self.commit(SpaceStep::GiveWay(rest)).await?;
                trash = self.look()?.trash;
            }
            return Ok(None);
        }
        census.apportion(want);
        let (mut last, mut count, mut cursor) = (None, 0, Some(None));
        while let Some(after) = cursor.filter(|_| !census.is_done()) {
            let (mut page, next) = self.burdens(after).await?;
            page.retain(|burden| census.takes(burden));
            if let Some(burden) = page.last() {
                (last, count) = (Some(burden.inode), count + page.len());
                self.commit(SpaceStep::GiveUp(page.iter().map(|burden| burden.item).collect())).await?;
            }
            cursor = next.map(Some);
        }
        if count > 0 {
            logs::warn!(items = count, ?want, "space is short: the trash gives way");
        }
        Ok(last)
    }

    async fn burdens(&self, after: Option<Vec<u8>>) -> Result<(Vec<Burden>, Option<Vec<u8>>), RpcError> {
        runtime::yield_now().await;
        self.reader.read(|view, _| burdens(view, after.as_deref()))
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
        let result = self.proposer.submit(Op::Space(step)).await?;
        result.map(drop).map_err(|error| RpcError::NotReady { reason: error.to_string() })
    }
}

/// Measures the running time that is not committed yet. A failed step or a change of leader only loses some.
struct Stopwatch {
    looked: Instant,
    ran: Duration,
}

impl Stopwatch {
    const fn new(now: Instant) -> Self {
        Self { looked: now, ran: Duration::ZERO }
    }

    /// The milliseconds to commit now: about once a minute, and when an item is due.
    fn lap(&mut self, now: Instant, due_in_ms: Option<u64>) -> Option<u64> {
        let passed = now.saturating_duration_since(std::mem::replace(&mut self.looked, now));
        let ran = std::mem::take(&mut self.ran) + passed.min(Duration::from_millis(LOOK_MS_MAX));
        if ran < Duration::from_millis(due_in_ms?.min(SpaceStep::RAN_MS_MAX - LOOK_MS_MAX)) {
            self.ran = ran;
            return None;
        }
        u64::try_from(ran.as_millis()).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_a_jump_nor_the_time_of_an_empty_trash_is_running_time() {
        let began = runtime::now();
        let mut watch = Stopwatch::new(began);
        let mut lap = |secs, due_in_ms| watch.lap(began + Duration::from_secs(secs), due_in_ms);
        assert_eq!([lap(4, None), lap(5, Some(2_000)), lap(6, Some(2_000))], [None, None, Some(2_000)]);
        assert_eq!(lap(86_400, Some(1)), Some(LOOK_MS_MAX));
        assert_eq!(
            Vec::from_iter((86_401..86_520).filter_map(|secs| lap(secs, Some(u64::MAX)))),
            [55_000; 2]
        );
    }
}
