//! Group commit with pipelining: the leader's queue of operations on their way into the log.
//!
//! `service` and `leading` submit operations. One task turns all queued operations into one entry when
//! `batch_timing` says so, and keeps several entries in flight. So many callers share one fsync. Holds:
//! operations enter the log in the order in which they were submitted, and none is above the cluster's format
//! level.
//! Not here: finding the leader (`service`), resending (clients do, with the same request id).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::{mpsc, oneshot};

use super::batch_timing::{BatchAction, ENTRY_OPS_MAX, Pace};
use super::prepare::Prepare;
use crate::namespace::{self, Command, Op, Reply, View};
use crate::raft::{Consensus, ConsensusError};
use crate::runtime::{self, Instant, Tasks};
use crate::state::State;
use crate::types::audit::{AuditOrigin, AuditStep};
use crate::types::{Level, NodeAddress, Timestamp, codec};
use crate::wire::RpcError;

/// Maximum number of operations that wait for a place in an entry: more than all clients of a busy cluster
/// have in flight. Beyond that the answer is Busy, and clients slow down.
const QUEUE_MAX: usize = 8192;
/// The approximate maximum number of bytes in one entry: followers must fsync the entry within a heartbeat or
/// two.
const ENTRY_BYTES_MAX: usize = 512 << 10;

struct Item {
    op: Op,
    waiter: Waiter,
}

/// A caller that waits for the answer to an operation.
struct Waiter {
    reply: oneshot::Sender<Result<Reply, RpcError>>,
    /// Keeps other clients from getting leases on what the operation touches. It is released when the outcome
    /// is known, even if the caller has gone away.
    turn: Option<Box<dyn Send>>,
    /// It enters the log as a command of its own, right before the operation.
    origin: Option<Arc<AuditOrigin>>,
}

impl Waiter {
    fn answer(self, reply: Result<Reply, RpcError>) {
        // Release `turn` before replying, because the caller may rely on its change as soon as it has the
        // reply.
        drop(self.turn);
        // If the caller has gone away (its connection broke), it asks another server under the same request
        // id.
        let _ = self.reply.send(reply);
    }
}

/// The queue. Cheap to clone.
#[derive(Clone)]
pub struct Proposer {
    queue: mpsc::Sender<Item>,
    own_address: NodeAddress,
    counts: Arc<Counts>,
    state: State,
}

/// What this server has proposed since its start.
#[derive(Default)]
pub struct Counts {
    /// Operations proposed.
    pub ops: AtomicU64,
    /// Log entries proposed. One entry holds one or more operations.
    pub entries: AtomicU64,
}

impl Proposer {
    /// Starts the task behind the queue.
    #[must_use]
    pub fn start(consensus: Consensus, state: State, own_address: NodeAddress, tasks: &Tasks) -> Self {
        let (queue, items) = mpsc::channel(QUEUE_MAX);
        let counts = Arc::new(Counts::default());
        // Entries that are in flight at the stop may still commit; their callers ask another server again.
        let running = run(consensus, state.clone(), items, counts.clone());
        runtime::for_consensus(|| tasks.spawn_until_stop("proposer", running));
        Self { queue, own_address, counts, state }
    }

    /// Proposes `op` and awaits the reply of the namespace. When the reply comes, a majority has the
    /// operation on disk.
    ///
    /// # Errors
    /// This server does not lead (any more), or too much is queued. The error says whether the operation may
    /// have been applied.
    pub async fn submit(&self, op: Op) -> Result<Reply, RpcError> {
        self.submit_in_turn(op, None::<()>).await
    }

    /// As [`Proposer::submit`], for a step of a background job that the namespace has no reason to refuse.
    pub(crate) async fn commit(&self, op: Op) -> Result<(), RpcError> {
        let refused =
            |error| RpcError::Internal { reason: format!("the namespace refuses the step: {error}") };
        self.submit(op).await?.map(drop).map_err(refused)
    }

    /// As [`Proposer::submit`], and keeps `turn` until the outcome of `op` is known.
    pub(crate) async fn submit_in_turn(
        &self,
        op: Op,
        turn: Option<impl Send + 'static>,
    ) -> Result<Reply, RpcError> {
        self.submit_from(None, op, turn).await
    }

    /// As [`Proposer::submit_in_turn`]. Give an `origin` only during an audit.
    pub(crate) async fn submit_from(
        &self,
        origin: Option<Arc<AuditOrigin>>,
        op: Op,
        turn: Option<impl Send + 'static>,
    ) -> Result<Reply, RpcError> {
        let turn = turn.map(|turn| Box::new(turn) as Box<dyn Send>);
        self.state.read(|view| check_level(view, &op))?;
        let (reply, answered) = oneshot::channel();
        self.queue.try_send(Item { op, waiter: Waiter { reply, turn, origin } }).map_err(|e| match e {
            mpsc::error::TrySendError::Full(_) => RpcError::Busy { peer: self.own_address.clone() },
            mpsc::error::TrySendError::Closed(_) => RpcError::Stopping,
        })?;
        answered.await.unwrap_or(Err(RpcError::LeaderLost))
    }

    /// What this server has proposed since its start.
    #[must_use]
    pub fn counts(&self) -> &Counts {
        &self.counts
    }
}

/// Refuses an operation above the cluster's format level: it would stop every member with an older program.
fn check_level(view: &dyn View, op: &Op) -> Result<(), RpcError> {
    let needed = op.level();
    if needed == Level::FIRST || matches!(op, Op::RaiseLevel(_)) {
        return Ok(());
    }
    let (active, _) = namespace::level(view).map_err(|e| RpcError::StoreFailed { reason: e.to_string() })?;
    if needed <= active {
        return Ok(());
    }
    Err(RpcError::LevelTooLow { active, needed, reason: "`pohmelfs cluster upgrade` raises it".into() })
}

type Waiters = Vec<Waiter>;

async fn run(consensus: Consensus, state: State, mut items: mpsc::Receiver<Item>, counts: Arc<Counts>) {
    let mut prepare = Prepare::default();
    let mut in_flight = FuturesUnordered::new();
    let mut pace = Pace::default();
    let mut next = BatchAction::Stays;
    let mut queued: Vec<Item> = Vec::with_capacity(ENTRY_OPS_MAX);
    loop {
        let room = ENTRY_OPS_MAX - queued.len();
        tokio::select! {
            biased;
            // Cancelling a branch loses nothing: a received item goes into `queued` at once, and an
            // unfinished proposal stays in `in_flight`.
            Some((outcome, waiters, left)) = in_flight.next(), if !in_flight.is_empty() => {
                let waiters: Waiters = waiters;
                pace.done(waiters.len(), runtime::now() - left);
                answer_waiters(outcome, waiters);
            }
            count = items.recv_many(&mut queued, room), if room > 0 => {
                if count == 0 {
                    return;
                }
            }
            () = moment(next) => {}
        }
        loop {
            next = pace.next(queued.len(), runtime::now());
            if next != BatchAction::Leaves {
                break;
            }
            let now = runtime::wall_clock();
            prepare.begin(now, newest(&state), runtime::now());
            let (ops, waiters) = fill(&mut queued);
            let clock = Op::Clock { now, command_count: ops.len() as u64 };
            let has_clock = prepare.is_ahead_of(now) && state.read(|view| check_level(view, &clock)).is_ok();
            let ops = has_clock.then_some(clock).into_iter().chain(ops);
            let commands: Vec<Command> = ops.map(|op| prepare.command(op)).collect();
            counts.ops.fetch_add(waiters.len() as u64, Ordering::Relaxed);
            counts.entries.fetch_add(1, Ordering::Relaxed);
            match codec::encode(&commands) {
                Ok(bytes) => {
                    pace.left(waiters.len());
                    in_flight.push(propose(consensus.clone(), Bytes::from(bytes), has_clock, waiters));
                }
                Err(e) => refuse(waiters, &e),
            }
        }
    }
}

/// Sleeps until the time limit in `next`. If `next` has no time limit, this never returns.
async fn moment(next: BatchAction) {
    match next {
        BatchAction::StaysUntil(until) => runtime::sleep_until(until).await,
        BatchAction::Leaves | BatchAction::Stays => std::future::pending().await,
    }
}

/// Takes operations from the front until an entry is full.
fn fill(queued: &mut Vec<Item>) -> (Vec<Op>, Waiters) {
    let mut bytes = 0;
    let fit = queued.iter().take_while(|item| {
        let fits = bytes < ENTRY_BYTES_MAX;
        bytes += item.op.weight() + item.waiter.origin.as_deref().map_or(0, AuditOrigin::weight);
        fits
    });
    let count = fit.count();
    let mut ops = Vec::with_capacity(count);
    let mut waiters = Vec::with_capacity(count);
    for Item { op, waiter } in queued.drain(..count) {
        let origin = waiter.origin.clone().map(|origin| Op::Audit(AuditStep::Origin(origin)));
        ops.extend(origin.into_iter().chain([op]));
        waiters.push(waiter);
    }
    (ops, waiters)
}

/// The newest time that the namespace has given out. A read error is ignored here: the same error stops this
/// server anyway when the next entry is applied.
fn newest(state: &State) -> Timestamp {
    state.read(namespace::superblock).ok().flatten().map_or(Timestamp(0), |superblock| superblock.newest)
}

async fn propose(
    consensus: Consensus,
    commands: Bytes,
    has_clock: bool,
    waiters: Waiters,
) -> (Result<Vec<Reply>, ConsensusError>, Waiters, Instant) {
    let left = runtime::now();
    let awaited = |replies: Vec<Reply>| Vec::from_iter(replies.into_iter().skip(usize::from(has_clock)));
    (consensus.propose(commands).await.map(awaited), waiters, left)
}

fn answer_waiters(outcome: Result<Vec<Reply>, ConsensusError>, waiters: Waiters) {
    let count = waiters.len() + waiters.iter().filter(|waiter| waiter.origin.is_some()).count();
    match outcome {
        // A reply is lost if the client's connection has broken. The client then asks another server under
        // the same request id.
        Ok(replies) if replies.len() == count => {
            let mut replies = replies.into_iter();
            for waiter in waiters {
                let reply = replies.nth(usize::from(waiter.origin.is_some()));
                waiter.answer(reply.ok_or(RpcError::LeaderLost));
            }
        }
        Ok(replies) => {
            let reason = format!("{} replies to {count} commands", replies.len());
            logs::error!(%reason, "a log entry did not get one reply for each command");
            answer_all(waiters, &RpcError::Internal { reason });
        }
        Err(e) => answer_all(waiters, &e.into()),
    }
}

fn refuse(waiters: Waiters, error: &codec::CodecError) {
    answer_all(waiters, &RpcError::Refused { reason: error.to_string() });
}

fn answer_all(waiters: Waiters, error: &RpcError) {
    for waiter in waiters {
        waiter.answer(Err(error.clone()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::MemoryView;

    #[test]
    fn only_a_raise_may_be_above_the_level_of_the_cluster() {
        let first = MemoryView::default();
        assert!(check_level(&first, &Op::FreeOrphans(Vec::new())).is_ok());
        assert!(check_level(&first, &Op::RaiseLevel(Level::NEWEST)).is_ok());
        let refused = check_level(&first, &Op::EndClaims(Vec::new()));
        std::assert_matches!(refused, Err(RpcError::LevelTooLow { active: Level(1), needed: Level(3), .. }));
    }
}
