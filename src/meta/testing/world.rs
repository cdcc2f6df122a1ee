//! What a test sees of the metadata servers, and what it does to them behind the clients' backs.
//!
//! Holds: the servers have a runtime of their own, so a test may block while they commit its command.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::fault::Dice;
use crate::namespace::{MemoryView, Op};
use crate::runtime;
use crate::service::Service;
use crate::types::{InodeId, LogIndex, NodeId, RequestId, SessionId, UpdateResult};
use crate::wire::Applied;

/// Longest wait for something that the servers do by themselves. Only a broken cluster needs that long.
const PATIENCE: Duration = Duration::from_mins(1);

/// Waits until `look` finds something.
pub(super) async fn until<T>(what: &str, look: impl Fn() -> Option<T>) -> T {
    let deadline = runtime::now() + PATIENCE;
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(runtime::now() < deadline, "waited in vain until {what}");
        runtime::sleep(Duration::from_millis(2)).await;
    }
}

/// The metadata servers together.
pub struct World {
    runtime: Handle,
    /// The servers that run.
    pub(super) services: Mutex<BTreeMap<NodeId, Arc<Service>>>,
    /// What clients have reported in their keep-alives: an inode, and whether the client has that inode open.
    pub told: Mutex<Vec<(InodeId, bool)>>,
    /// If set, draws the fault of each update.
    pub dice: Mutex<Option<Dice>>,
    pub(super) updates: Mutex<BTreeSet<(SessionId, RequestId)>>,
    /// Different updates that have reached a server, except introductions, which a timer sends.
    pub update_count: AtomicU64,
    /// Further copies of them. A client sends these whenever the machine is slow.
    pub repeat_count: AtomicU64,
    /// The questions of clients about snapshots, and their requests for the lease on these.
    pub past_count: AtomicU64,
}

impl World {
    pub(super) fn new(runtime: Handle) -> Arc<Self> {
        let (services, told, dice, updates, update_count, repeat_count, past_count) = Default::default();
        Arc::new(Self { runtime, services, told, dice, updates, update_count, repeat_count, past_count })
    }

    /// Runs `work` in the servers' runtime.
    pub(super) async fn run<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> T {
        self.runtime.spawn(work).await.unwrap()
    }

    /// Waits until a server has taken over the leader's duties.
    pub(super) async fn leader(&self) -> Arc<Service> {
        let leads = |service: &&Arc<Service>| {
            service.leads() && service.consensus.leader().is_some_and(|leader| leader.node == service.node)
        };
        until("a server leads", || self.services.lock().values().find(leads).cloned()).await
    }

    pub(super) async fn commit(&self, op: Op) -> UpdateResult {
        loop {
            match self.leader().await.proposer.submit(op.clone()).await {
                Ok(result) => return result,
                Err(error) => assert_eq!(error.applied(), Applied::No, "{error}"),
            }
        }
    }

    /// Commits a command as the leader's own decision, so it recalls nothing. Blocks meanwhile: no client in
    /// the caller's thread can notice the command before the test goes on.
    pub fn apply(self: &Arc<Self>, op: Op) -> UpdateResult {
        let world = self.clone();
        let (done, result) = mpsc::channel();
        self.runtime.spawn(async move { done.send(world.commit(op).await) });
        result.recv().unwrap()
    }

    /// A copy of the namespace, with every update that has been answered.
    pub fn view(&self) -> MemoryView {
        self.view_at().0
    }

    /// As [`World::view`], with the log index of the copy.
    pub(super) fn view_at(&self) -> (MemoryView, LogIndex) {
        let services = self.services.lock();
        let newest = services.values().max_by_key(|service| service.state.read_at(|index, _| index));
        newest.unwrap().state.read_at(|index, view| {
            let mut copy = MemoryView::default();
            let scanned = view.scan(b"", b"\xff", &mut |key, value| {
                copy.records.insert(key.to_vec(), value.clone());
                ControlFlow::Continue(())
            });
            scanned.map(|()| (copy, index)).unwrap()
        })
    }
}
