//! The leader's work for sums and the trash: counts older files, lets items expire, and makes the trash give
//! way when space is short.
//!
//! Holds: all progress is in the namespace, so the next leader goes on from there.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::dumps::grace;
use crate::namespace::space::{Outlook, outlook};
use crate::namespace::{self, Op};
use crate::pulse::Pulses;
use crate::reads::reader::StateReader;
use crate::runtime::{self, Instant};
use crate::types::space::{Amount, SpaceStep, TrashTotals};
use crate::types::{Cred, FsTotals, Level, NodeState, Query, QueryReply};
use crate::updates::proposer::Proposer;
use crate::wire::RpcError;

/// Time between two looks while there is nothing to do.
const PAUSE: Duration = Duration::from_millis(250);
/// Space is short when less than this part of the data servers is free. The trash then frees twice as much.
const SHORT_PARTS: u64 = 20;
/// The same while a data server is away. Its room may come back, and freed items would not.
const SHORT_PARTS_IN_OUTAGE: u64 = 100;
/// One look counts for at most this much running time: the monotonic clock of a virtual machine may jump too.
const LOOK_MS_MAX: u64 = 5_000;
/// A shortage that the restart of a server may explain must last this long before the trash gives way.
const PATIENCE: Duration = Duration::from_secs(300);
/// After giving way, the trash waits this long: blocks must be deleted, and their space must be reported.
const SETTLING: Duration = Duration::from_secs(30);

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
        loop {
            match Box::pin(self.work(&mut watch, &mut shortage)).await {
                Ok(true) => continue,
                Ok(false) => {}
                Err(error) => logs::debug!(%error, "the work for quotas and the trash waits"),
            }
            runtime::sleep(PAUSE).await;
        }
    }

    /// False if there was nothing to do.
    async fn work(&self, watch: &mut Stopwatch, shortage: &mut Shortage) -> Result<bool, RpcError> {
        let (seen, is_full, now) = (self.look()?, self.pulses.is_full(), runtime::now());
        if seen.trash.inodes == 0 {
            *shortage = Shortage::default();
        }
        let step = if seen.had_trash && seen.trash.is_bypassed != is_full {
            SpaceStep::Bypass(is_full)
        } else if let Some(ran_ms) = watch.lap(now, seen.due_in_ms)
            // A newer dump may need the blocks of items that were brought back after the restored one.
            && self.reader.read(|view, _| grace::current(view, self.grace_ms))?.is_none()
        {
            SpaceStep::Expire { ran_ms }
        } else if seen.trash.inodes > 0
            && let Some(rest) = shortage.rest(now, &seen.trash, &self.disks(is_full)?)
        {
            self.give_way(seen.trash, rest).await?;
            shortage.settled = Some(runtime::now() + SETTLING);
            return Ok(true);
        } else if seen.is_counting && !is_full {
            SpaceStep::Count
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

    async fn give_way(&self, mut trash: TrashTotals, rest: Amount) -> Result<(), RpcError> {
        logs::warn!(bytes = trash.bytes, inodes = trash.inodes, ?rest, "space is short: the trash gives way");
        while trash.inodes > 0 && (trash.bytes > rest.bytes || trash.inodes > rest.inodes) {
            self.commit(SpaceStep::GiveWay(rest)).await?;
            trash = self.look()?.trash;
        }
        Ok(())
    }

    fn disks(&self, is_metadata_full: bool) -> Result<Disks, RpcError> {
        let FsTotals { total, free, .. } = self.totals()?;
        let map = self.reader.map()?;
        let is_away =
            map.data.values().any(|node| matches!(node.state, NodeState::Suspect | NodeState::Down));
        Ok(Disks { total, free, is_away, is_metadata_full })
    }

    fn look(&self) -> Result<Outlook, RpcError> {
        self.reader.read(|view, _| outlook(view))
    }

    fn totals(&self) -> Result<FsTotals, RpcError> {
        match self.reader.read(|view, _| namespace::query(view, &Cred::root(), &Query::StatFs))? {
            Ok(QueryReply::Totals(totals)) => Ok(totals),
            other => Err(RpcError::Internal { reason: format!("{other:?} to StatFs") }),
        }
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

struct Disks {
    /// The room on the data servers that are up.
    total: u64,
    free: u64,
    /// True if a data server is away.
    is_away: bool,
    is_metadata_full: bool,
}

/// Decides when the trash gives way.
#[derive(Default)]
struct Shortage {
    data_since: Option<Instant>,
    metadata_since: Option<Instant>,
    settled: Option<Instant>,
}

impl Shortage {
    /// What the trash may keep, if that is less than it has. Nobody knows how many inodes must go from full
    /// metadata disks, so half of them go each time.
    fn rest(&mut self, now: Instant, trash: &TrashTotals, disks: &Disks) -> Option<Amount> {
        let has_lasted = |since: &mut Option<Instant>, is_short: bool| {
            *since = is_short.then_some(since.unwrap_or(now));
            since.is_some_and(|since| now >= since + PATIENCE)
        };
        let short = disks.total / if disks.is_away { SHORT_PARTS_IN_OUTAGE } else { SHORT_PARTS };
        let is_short = disks.free < short && trash.bytes > 0;
        let lacks_bytes = has_lasted(&mut self.data_since, is_short) || (is_short && !disks.is_away);
        let lacks_inodes = has_lasted(&mut self.metadata_since, disks.is_metadata_full);
        ((lacks_bytes || lacks_inodes) && self.settled <= Some(now)).then_some(Amount {
            bytes: if lacks_bytes { trash.bytes.saturating_sub(2 * short - disks.free) } else { u64::MAX },
            inodes: if lacks_inodes { trash.inodes / 2 } else { u64::MAX },
        })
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

    /// With one disk full and another server away, nothing can be written until that server is back.
    #[test]
    fn the_trash_outlasts_the_restart_of_a_server() {
        let (began, mut shortage, mut trash) = (runtime::now(), Shortage::default(), TrashTotals::default());
        (trash.bytes, trash.inodes) = (500, 8);
        for (secs, free, is_away, is_metadata_full, expected) in [
            (0, 0, true, true, None),
            (299, 0, true, true, None),
            (300, 50, false, false, None),
            (301, 0, true, true, None),
            (601, 0, true, true, Some((480, 4))),
            (602, 40, true, false, None),
            (603, 40, false, false, Some((440, u64::MAX))),
        ] {
            let disks = Disks { total: 1_000, free, is_away, is_metadata_full };
            let rest = shortage.rest(began + Duration::from_secs(secs), &trash, &disks);
            assert_eq!(rest.map(|rest| (rest.bytes, rest.inodes)), expected, "after {secs} s");
        }
    }
}
