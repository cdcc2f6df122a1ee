//! Finds out whether the metadata servers have the same history (decision 0038).
//!
//! Raft assumes that a disk never goes back. After a start from an older image, a majority can commit other
//! entries at indexes that some server has applied already, even under the same log ids. So each server
//! compares itself with all others twice a second, and with a leader before it begins to follow.
//!
//! Holds: a server gives no vote to a server that it conflicts with, and takes neither entries nor a
//! snapshot from it. A server that conflicts with a majority stops, and does not start again with that
//! directory. Not here: what a contradiction is (`log/outline`, `state_hashes`).

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::messages::{Compared, History, kind, pack, unpack};
use super::network::RECONNECT_MAX;
use super::types::{Vote, log_index};
use super::{Consensus, RaftConfig};
use crate::StoreError;
use crate::runtime::{self, Instant};
use crate::types::{LogIndex, NodeId};
use crate::wire::RpcError;
use crate::wire::health::{Finding, HealthCode};

/// Pause between two rounds of comparisons.
const PERIOD: Duration = Duration::from_millis(500);
/// Longest wait for an answer in a round: longer than any round trip that timers can be set for.
pub(super) const PATIENCE: Duration = Duration::from_secs(2);
/// A server stops after this many rounds in a row in which it conflicts with a majority. Meanwhile the others
/// find the conflict too, so that their status can say why the server is gone.
const ROUNDS_TO_STOP: u32 = 3;
/// The empty file next to the log that keeps a server from starting. The evidence of a conflict is purged
/// from the logs in time, and a snapshot would then overwrite the only copy of the other history.
const DIVERGED: &str = "diverged";

/// What the comparisons have shown.
#[derive(Default)]
pub(super) struct Comparisons {
    /// The servers that this one has asked since its start.
    others: Mutex<BTreeMap<NodeId, Other>>,
    /// True once a server has answered, or all were asked in vain.
    have_begun: AtomicBool,
    /// Lets the messages of a new leader share one comparison.
    admitting: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Other {
    /// An index at which the histories differ, as of the last answer.
    conflict: Option<LogIndex>,
    /// True if the server has answered the last question.
    answers: bool,
    /// The term in which the server is admitted as a leader, and when its last message came.
    admitted: Option<(u64, Instant)>,
}

impl Comparisons {
    /// True if this server may take part in majority reads, which compare only the lengths of logs.
    pub(super) fn are_good(&self) -> bool {
        self.have_begun.load(Ordering::SeqCst)
            && !self.others.lock().values().any(|other| other.answers && other.conflict.is_some())
    }

    /// An error if this server conflicts with the owner of `vote`.
    pub(super) fn check(&self, vote: Vote) -> Result<(), RpcError> {
        match self.others.lock().get(&NodeId(vote.leader_id.voted_for)).and_then(|other| other.conflict) {
            Some(index) => {
                Err(RpcError::NotReady { reason: format!("it has another history at log index {index}") })
            }
            None => Ok(()),
        }
    }

    /// Notes a message of a leader. False if that leader is new, or was silent for `silence`: it may have
    /// come back from an older image, and have won the same term again.
    fn goes_on(&self, node: NodeId, term: u64, silence: Duration) -> bool {
        let mut others = self.others.lock();
        let now = runtime::now();
        match others.get_mut(&node).and_then(|other| other.admitted.as_mut()) {
            Some((admitted, heard)) if *admitted == term && now < *heard + silence => {
                *heard = now;
                true
            }
            _ => false,
        }
    }

    pub(super) fn troubles(&self, own: NodeId) -> Vec<Finding> {
        let trouble = |(node, other): (&NodeId, &Other)| {
            other.conflict.map(|_| {
                Finding::new(
                    HealthCode::HistoriesDiffer,
                    format!(
                        "metadata servers {} and {} have different histories, probably because one was \
                         started from an older image of its disk",
                        own.min(*node),
                        own.max(*node)
                    ),
                    "save the state of the one that stops with `pohmelfs dump --directory DIR FILE`, and \
                     start it with an empty directory",
                )
                .on([own, *node])
                .causing("the one that conflicts with a majority stops")
            })
        };
        self.others.lock().iter().filter_map(trouble).collect()
    }
}

/// An error if the server has stopped because of its history.
pub(super) fn refuse_if_diverged(config: &RaftConfig) -> Result<(), StoreError> {
    let path = config.dir.join(DIVERGED);
    match config.disk.open(&path) {
        Ok(_) => Err(diverged(config)),
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(()),
        Err(e) => Err(StoreError::of_disk(format!("reading {}", config.dir.display()), &e)),
    }
}

fn diverged(config: &RaftConfig) -> StoreError {
    let reason = format!(
        "this server has another history than most metadata servers, probably because some were started from \
         older images of their disks. It may hold changes that the others lack: save them with `pohmelfs dump \
         --directory`. Then put its directory aside, and start it with an empty one. If you give the others \
         their right disks back instead, remove {}",
        config.dir.join(DIVERGED).display()
    );
    StoreError::new(format!("raft log {}", config.dir.display()), reason)
}

impl Consensus {
    /// True if this server has asked `node`, and knows of no conflict with it.
    pub(crate) fn agrees_with(&self, node: NodeId) -> bool {
        self.shared.comparisons.others.lock().get(&node).is_some_and(|other| other.conflict.is_none())
    }

    /// Returns when a message of the leader with this `vote` may be passed to openraft. Only the first
    /// messages of a leader wait. A leader that cannot be asked is admitted, and compared in a later round.
    pub(super) async fn admit(&self, vote: Vote) -> Result<(), RpcError> {
        let node = NodeId(vote.leader_id.voted_for);
        let term = vote.leader_id.term;
        let wait = self.shared.config.timers.election_max;
        if !self.shared.comparisons.goes_on(node, term, wait) {
            let this = self.clone();
            let (done, admitted) = oneshot::channel();
            // A task of its own, because the leader may give up its heartbeat before the comparison ends.
            runtime::spawn("admit leader", async move {
                let comparisons = &this.shared.comparisons;
                let _one = comparisons.admitting.lock().await;
                if !comparisons.goes_on(node, term, wait) {
                    // The channel to a leader that was away fails at once, until it has connected again.
                    let connected = runtime::now() + RECONNECT_MAX * 3;
                    while this.compare_with(node, wait).await.is_none() && runtime::now() < connected {
                        runtime::sleep(RECONNECT_MAX / 5).await;
                    }
                    comparisons.others.lock().entry(node).or_default().admitted =
                        Some((term, runtime::now()));
                }
                let _given_up = done.send(());
            })
            .detach();
            admitted.await.map_err(|_| RpcError::Stopping)?;
        }
        self.shared.comparisons.check(vote)
    }

    /// Compares this server with all members, again and again. Ends if this server has to stop.
    pub(super) async fn keep_comparing(self) {
        let comparisons = &self.shared.comparisons;
        let mut outvoted = 0;
        while !self.is_removed() {
            let members = self.members();
            comparisons.others.lock().retain(|node, _| !members.removed.contains(node));
            let others: Vec<NodeId> =
                members.addresses.keys().copied().filter(|n| *n != self.node()).collect();
            let conflicts = join_all(others.iter().map(|node| self.compare_with(*node, PATIENCE))).await;
            comparisons.have_begun.store(true, Ordering::SeqCst);
            let against = others
                .iter()
                .zip(conflicts)
                .filter(|(node, is)| *is == Some(true) && members.voters.contains(node))
                .count();
            outvoted = if against > members.voters.len() / 2 { outvoted + 1 } else { 0 };
            if outvoted == ROUNDS_TO_STOP {
                return self.stop_diverged().await;
            }
            runtime::sleep(PERIOD).await;
        }
    }

    async fn stop_diverged(&self) {
        let disk = self.shared.config.disk.clone();
        let path = self.shared.config.dir.join(DIVERGED);
        let mark = move || disk.replace(&path, &path.with_extension("new"), &[]);
        if let Err(error) = runtime::blocking("mark diverged", mark).await {
            logs::error!(%error, "cannot mark the directory: do not start this server with it again");
        }
        self.shared.failure.send_replace(Some(diverged(&self.shared.config)));
    }

    /// Asks `node`, and notes the result. Returns whether the answer shows a conflict, if there is an answer.
    pub(super) async fn compare_with(&self, node: NodeId, patience: Duration) -> Option<bool> {
        let began = runtime::now();
        let answer = match self.ask_history(node, patience).await {
            Ok(answer) => Some(answer.conflict.or_else(|| self.contradiction(&answer.history))),
            Err(error) => {
                logs::debug!(%node, %error, "a metadata server does not tell its history");
                None
            }
        };
        self.shared.round_trips.note(node, answer.map(|_| began.elapsed()));
        let mut others = self.shared.comparisons.others.lock();
        let other = others.entry(node).or_default();
        other.answers = answer.is_some();
        let conflict = answer?;
        if let (None, Some(index)) = (std::mem::replace(&mut other.conflict, conflict), conflict) {
            logs::error!(%node, %index, "a metadata server has another history: this one takes nothing from it");
        }
        self.shared.comparisons.have_begun.store(true, Ordering::SeqCst);
        Some(conflict.is_some())
    }

    async fn ask_history(&self, node: NodeId, patience: Duration) -> Result<Compared, RpcError> {
        let applied = || self.members().addresses.get(&node).cloned();
        let configured = || self.shared.network.configured().remove(&node);
        let unknown = || RpcError::NotReady { reason: "its address is not known yet".into() };
        let address = self.address(node).or_else(configured).or_else(applied).ok_or_else(unknown)?;
        let channel = self.shared.network.control_channel(node, &address);
        unpack(&channel.call(kind::COMPARE, pack(&self.history())?, Bytes::new(), patience).await?.meta)
    }

    /// The answer to another server that tells its history.
    pub(super) fn compared(&self, theirs: &History) -> Compared {
        Compared { conflict: self.contradiction(theirs), history: self.history() }
    }

    fn history(&self) -> History {
        let state_hashes = &self.shared.state_hashes;
        History { log: self.shared.log.outline(state_hashes.applied()), hashes: state_hashes.hashes() }
    }

    fn contradiction(&self, theirs: &History) -> Option<LogIndex> {
        let leads = self.shared.raft.get().and_then(|raft| {
            let metrics = raft.metrics();
            let now = metrics.borrow_watched();
            (now.state == ServerState::Leader).then_some(now.current_term)
        });
        let state_hashes = &self.shared.state_hashes;
        let in_log = self.shared.log.contradiction(&theirs.log, state_hashes.applied(), leads);
        in_log.map(log_index).or_else(|| state_hashes.contradiction(&theirs.hashes))
    }
}
