//! A server whose state ends before its log begins fetches a checkpoint from any peer, before openraft
//! starts.
//!
//! A leader's snapshot would replace the log, and the server could not vote until it has caught up. But a
//! leader may need that vote, or this log may be the only one within reach that has a committed entry. Every
//! state holds only committed entries, so a follower's is as good as a leader's.
//!
//! Holds: log and vote stay; nothing is taken from a peer with another history; the state verifies what it
//! has received (`state/transfer`).

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::messages::{Fetch, Fetched, kind, pack, unpack};
use super::{Consensus, log_index};
use crate::machine::Difference;
use crate::runtime::{self, Failures, Instant};
use crate::types::{LogIndex, NodeAddress, NodeId};
use crate::wire::RpcError;
use crate::{Machine, StoreError};

/// Pause between two rounds of requests.
const ASK_AGAIN: Duration = Duration::from_millis(200);

/// The checkpoints that peers are fetching from this server.
#[derive(Default)]
pub(super) struct Fetches(Mutex<BTreeMap<NodeId, Offer>>);

struct Offer {
    id: String,
    difference: Box<dyn Difference>,
    asked: Instant,
}

impl Fetches {
    /// An abandoned fetch would keep the space of removed tables.
    pub(super) fn forget_idle(&self, idle_max: Duration) {
        self.0.lock().retain(|_, offer| offer.asked.elapsed() < idle_max);
    }

    fn answer(
        &self,
        machine: &dyn Machine,
        fetch: &Fetch,
        answer: &[u8],
    ) -> Result<(Fetched, Bytes), RpcError> {
        let earlier = self.0.lock().remove(&fetch.node);
        let mut offer = match (&fetch.id, earlier) {
            (None, _) => Offer::reaching(machine, fetch.reaches)?,
            (Some(id), Some(offer)) if offer.id == *id => offer,
            _ => return Err(not_ready("it has forgotten this transfer")),
        };
        let id = offer.id.clone();
        let message = offer.difference.next(answer)?;
        if message.is_some() {
            self.0.lock().insert(fetch.node, Offer { asked: runtime::now(), ..offer });
        }
        Ok((Fetched { id, is_complete: message.is_none() }, message.unwrap_or_default()))
    }
}

impl Offer {
    fn reaching(machine: &dyn Machine, index: LogIndex) -> Result<Self, RpcError> {
        if machine.position().index < index {
            return Err(not_ready("its state is too old"));
        }
        let offer = |file: crate::SnapshotFile| -> Result<Option<Self>, StoreError> {
            let difference = machine.difference(&file.id, &file.path)?;
            Ok(difference.map(|difference| Self { id: file.id, difference, asked: runtime::now() }))
        };
        if let Some(newest) = machine.current_snapshot()?.filter(|newest| newest.position.index >= index)
            && let Some(offer) = offer(newest)?
        {
            return Ok(offer);
        }
        if machine.room()?.is_short() {
            return Err(not_ready("its disk has no room for a checkpoint"));
        }
        offer(machine.build_snapshot()?)?.ok_or_else(|| not_ready("it has no checkpoint"))
    }
}

fn not_ready(reason: &str) -> RpcError {
    RpcError::NotReady { reason: reason.into() }
}

impl Consensus {
    /// The next message for a peer that fetches the state, given its `answer` to the last one.
    pub(super) async fn answer_fetch(
        &self,
        fetch: Fetch,
        answer: Bytes,
    ) -> Result<(Fetched, Bytes), RpcError> {
        let shared = self.shared.clone();
        runtime::blocking("read snapshot", move || shared.fetches.answer(&*shared.machine, &fetch, &answer))
            .await
    }

    /// Returns once the state reaches the log.
    pub(super) async fn fetch_state(&self, peers: &BTreeMap<NodeId, NodeAddress>) -> Result<(), StoreError> {
        let failures = Failures::new();
        let reaches = self.shared.log.hard().purged.map_or(LogIndex(0), |id| log_index(id.index));
        loop {
            let mut errors = Vec::new();
            for (&node, address) in peers {
                match self.fetch_from(node, address, reaches).await {
                    Ok(path) => return self.install_fetched(node, path).await,
                    Err(error) => errors.push(format!("node {node}: {error}")),
                }
            }
            let errors = errors.join("; ");
            if let Some(rounds) = failures.failed(&errors) {
                logs::warn!(%errors, rounds, "this server starts as soon as it has fetched the state from another one");
            }
            runtime::sleep(ASK_AGAIN).await;
        }
    }

    /// Returns the file to install.
    async fn fetch_from(
        &self,
        node: NodeId,
        address: &NodeAddress,
        reaches: LogIndex,
    ) -> Result<PathBuf, RpcError> {
        let channel = self.shared.network.bulk_channel(node, address);
        match self.compare_with(node, super::divergence::PATIENCE).await {
            Some(false) => {}
            Some(true) => return Err(not_ready("it has another history: save both with `pohmelfs dump`")),
            None => return Err(not_ready("it does not answer")),
        }
        let mut fetch = Fetch { node: self.node(), reaches, id: None };
        let mut answer = Bytes::new();
        loop {
            let reply = channel.call(kind::FETCH, pack(&fetch)?, answer, self.timers().snapshot).await?;
            let Fetched { id, is_complete } = unpack(&reply.meta)?;
            let machine = self.shared.machine.clone();
            if is_complete {
                let path = runtime::blocking("sync snapshot", move || machine.received(&id)).await?;
                return path.ok_or_else(|| not_ready("it has sent nothing"));
            }
            fetch.id = Some(id.clone());
            let message = reply.payload;
            answer =
                runtime::blocking("receive snapshot", move || machine.receive(&id, message)).await?.into();
        }
    }

    async fn install_fetched(&self, from: NodeId, path: PathBuf) -> Result<(), StoreError> {
        let machine = self.shared.machine.clone();
        let install = move || machine.quarantine().and_then(|()| machine.install_snapshot(&path));
        let snapshot = runtime::blocking("install snapshot", install).await?.id;
        logs::warn!(%from, %snapshot, "the lost state is fetched from a peer: check this disk");
        Ok(())
    }
}
