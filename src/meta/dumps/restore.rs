//! The steps of a restore, on the leader.
//!
//! `service` calls this module for `MetaRequest::Restore`.
//! Holds: each step is one command, so all voters do the same, and a step that is resent after the death of a
//! leader takes effect only once; during a restore, the cluster answers no other request.
//! Not here: what a step does (`namespace/restore/steps.rs`).

use crate::namespace::{self, Op, Reply, View, ViewError};
use crate::state::State;
use crate::types::{FsError, RestoreStep};
use crate::updates::proposer::Proposer;
use crate::wire::RpcError;
use crate::wire::dump::{RestoreProgress, RestoreRefusal};

/// The parts of the server that a restore uses.
pub(crate) struct Restorer {
    state: State,
    proposer: Proposer,
}

impl Restorer {
    pub(crate) const fn new(state: State, proposer: Proposer) -> Self {
        Self { state, proposer }
    }

    /// Takes one step. `is_full`: the disks of the metadata servers have no room for more records.
    pub(crate) async fn take(
        &self,
        step: RestoreStep,
        is_full: bool,
    ) -> Result<Result<RestoreProgress, RestoreRefusal>, RpcError> {
        if matches!(step, RestoreStep::Part { .. }) && is_full {
            let reason = "the disks of the metadata servers are full: make room there; see `pohmelfs status`";
            return Err(RpcError::NotReady { reason: reason.into() });
        }
        let reply = self.proposer.submit(Op::Restore(step.clone())).await?;
        match (&step, &reply) {
            (RestoreStep::Begin { dump, .. }, Ok(_)) => {
                logs::warn!(cluster = %dump.cluster, index = %dump.index, records = dump.tally.records,
                    "this cluster is being restored from a dump");
            }
            (RestoreStep::End { .. }, Ok(_)) => logs::warn!("this cluster was restored from a dump"),
            _ => {}
        }
        let told = self.state.read(|view| outcome(view, &step, &reply));
        told.map_err(|e| RpcError::StoreFailed { reason: e.to_string() })
    }
}

/// The answer that the caller gets for a step, derived from the state after the step.
fn outcome(
    view: &dyn View,
    step: &RestoreStep,
    reply: &Reply,
) -> Result<Result<RestoreProgress, RestoreRefusal>, ViewError> {
    let restoring = namespace::superblock(view)?.and_then(|s| s.restoring);
    let error = match reply {
        Ok(_) => {
            return Ok(match restoring {
                Some(r) => Ok(RestoreProgress { floor: r.floor, next: r.next, is_done: false }),
                None => {
                    let last = namespace::lineage(view)?.pop();
                    let floor = last.map_or(0, |last| last.floor);
                    Ok(RestoreProgress { floor, next: u32::MAX, is_done: true })
                }
            });
        }
        Err(error) => *error,
    };
    if let (FsError::NotEmpty, RestoreStep::Begin { dump, .. }) = (error, step)
        && let Some(last) = namespace::lineage(view)?.pop().filter(|last| last.dump == dump.tally.hash)
    {
        // The caller has sent the step again, because it has not heard that the restore ended.
        return Ok(Ok(RestoreProgress { floor: last.floor, next: u32::MAX, is_done: true }));
    }
    Ok(Err(match (error, step, restoring) {
        (FsError::NotEmpty, ..) => RestoreRefusal::NotEmpty {
            what: namespace::why_not_empty(view)?.unwrap_or_else(|| "it was used a moment ago".into()),
        },
        (FsError::Busy, _, Some(r)) => RestoreRefusal::OtherDump { dump: r.dump },
        (FsError::NodeConflict, ..) => RestoreRefusal::NodeConflict,
        (_, RestoreStep::Part { number, .. }, Some(r)) => {
            RestoreRefusal::BadPart { number: *number, next: r.next }
        }
        (_, RestoreStep::End { .. }, Some(r)) => {
            RestoreRefusal::Incomplete { records: r.records, wanted: r.dump.tally.records }
        }
        _ => RestoreRefusal::NotRestoring,
    }))
}
