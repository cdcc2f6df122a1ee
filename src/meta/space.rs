//! The leader's work for sums and the trash: counts older files, lets items expire, and makes the trash give
//! way when space is short.
//!
//! Holds: all progress is in the namespace, so the next leader goes on from there.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::proposer::Proposer;
use super::pulse::Pulses;
use super::reader::StateReader;
use crate::namespace::space::{Outlook, outlook};
use crate::namespace::{self, Op};
use crate::runtime::{self, Instant};
use crate::types::space::{Amount, SpaceStep, TrashTotals};
use crate::types::{Cred, FsTotals, Level, NodeState, Query, QueryReply, Timestamp};
use crate::wire::RpcError;

/// Time between two looks while there is nothing to do.
const PAUSE: Duration = Duration::from_millis(250);
/// Space is short when less than this part of the data servers is free. The trash then frees twice as much.
const SHORT_PARTS: u64 = 20;
/// The same while a data server is away. Its room may come back, and freed items would not.
const SHORT_PARTS_IN_OUTAGE: u64 = 100;
/// A clock that gains more than this at once has jumped.
const JUMP_MS: u64 = 60_000;
/// After giving way, the trash waits this long: blocks must be deleted, and their space must be reported.
const SETTLING: Duration = Duration::from_secs(30);

pub(super) struct SpaceKeeper {
    reader: Arc<StateReader>,
    proposer: Proposer,
    pulses: Arc<Pulses>,
    /// The time to keep, in milliseconds, for a cluster that never had a trash.
    pub(super) first_trash: OnceLock<u64>,
}

impl SpaceKeeper {
    pub(super) const fn new(reader: Arc<StateReader>, proposer: Proposer, pulses: Arc<Pulses>) -> Self {
        Self { reader, proposer, pulses, first_trash: OnceLock::new() }
    }

    /// Never returns. It may be dropped at any await.
    pub(super) async fn run(&self) {
        let (mut settled, mut looked, mut trusted) = (runtime::now(), runtime::now(), runtime::wall_clock());
        loop {
            // The trusted time follows the wall clock, but runs at most twice as fast as time passes.
            let passed = std::mem::replace(&mut looked, runtime::now()).elapsed().as_millis();
            let most = trusted.plus_millis(u64::try_from(2 * passed).unwrap_or(u64::MAX));
            trusted = runtime::wall_clock().min(most).max(trusted);
            match Box::pin(self.work(&mut settled, trusted)).await {
                Ok(true) => continue,
                Ok(false) => {}
                Err(error) => logs::debug!(%error, "the work for quotas and the trash waits"),
            }
            runtime::sleep(PAUSE).await;
        }
    }

    /// False if there was nothing to do.
    async fn work(&self, settled: &mut Instant, trusted: Timestamp) -> Result<bool, RpcError> {
        let (seen, is_full) = (self.look()?, self.pulses.is_full());
        let step = if seen.had_trash && seen.trash.is_bypassed != is_full {
            SpaceStep::Bypass(is_full)
        } else if seen.next_expiry.is_some_and(|at| at <= runtime::wall_clock())
            && !self.has_jumped(trusted)?
        {
            SpaceStep::Expire
        } else if seen.trash.inodes > 0
            && runtime::now() >= *settled
            && let Some(rest) = rest(&seen.trash, &self.totals()?, self.short_parts()?, is_full)
        {
            self.give_way(seen.trash, rest).await?;
            *settled = runtime::now() + SETTLING;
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

    /// True if the next command would get a time far ahead, at which the whole trash might expire.
    fn has_jumped(&self, trusted: Timestamp) -> Result<bool, RpcError> {
        let newest = self.reader.read(|view, _| namespace::superblock(view))?.map(|found| found.newest);
        Ok(newest.unwrap_or_default().max(runtime::wall_clock()) > trusted.plus_millis(JUMP_MS))
    }

    fn short_parts(&self) -> Result<u64, RpcError> {
        let map = self.reader.map()?;
        let is_away =
            map.data.values().any(|node| matches!(node.state, NodeState::Suspect | NodeState::Down));
        Ok(if is_away { SHORT_PARTS_IN_OUTAGE } else { SHORT_PARTS })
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

/// What the trash may keep, if that is less than it has. Nobody knows how many inodes must go from full
/// metadata disks, so half of them go each time.
fn rest(trash: &TrashTotals, totals: &FsTotals, parts: u64, is_metadata_full: bool) -> Option<Amount> {
    let short = totals.total / parts;
    let lacking = if totals.free < short { trash.bytes.min(2 * short - totals.free) } else { 0 };
    (lacking > 0 || is_metadata_full).then_some(Amount {
        bytes: if lacking > 0 { trash.bytes - lacking } else { u64::MAX },
        inodes: if is_metadata_full { trash.inodes / 2 } else { u64::MAX },
    })
}
