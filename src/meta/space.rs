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
use crate::types::{Cred, FsTotals, Level, Query, QueryReply};
use crate::wire::RpcError;

/// Time between two looks while there is nothing to do.
const PAUSE: Duration = Duration::from_millis(250);
/// Space is short when less than this part of the data servers is free. The trash then frees twice as much.
const SHORT_PARTS: u64 = 20;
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
        let mut settled = runtime::now();
        loop {
            match Box::pin(self.work(&mut settled)).await {
                Ok(true) => continue,
                Ok(false) => {}
                Err(error) => logs::debug!(%error, "the work for quotas and the trash waits"),
            }
            runtime::sleep(PAUSE).await;
        }
    }

    /// False if there was nothing to do.
    async fn work(&self, settled: &mut Instant) -> Result<bool, RpcError> {
        let (seen, is_full) = (self.look()?, self.pulses.is_full());
        let step = if seen.had_trash && seen.trash.is_bypassed != is_full {
            SpaceStep::Bypass(is_full)
        } else if seen.next_expiry.is_some_and(|at| at <= runtime::wall_clock()) {
            SpaceStep::Expire
        } else if seen.trash.inodes > 0
            && runtime::now() >= *settled
            && let Some(rest) = rest(&seen.trash, &self.totals()?, is_full)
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
fn rest(trash: &TrashTotals, totals: &FsTotals, is_metadata_full: bool) -> Option<Amount> {
    let short = totals.total / SHORT_PARTS;
    let lacking = if totals.free < short { trash.bytes.min(2 * short - totals.free) } else { 0 };
    (lacking > 0 || is_metadata_full).then_some(Amount {
        bytes: if lacking > 0 { trash.bytes - lacking } else { u64::MAX },
        inodes: if is_metadata_full { trash.inodes / 2 } else { u64::MAX },
    })
}
