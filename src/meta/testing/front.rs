//! The listener of a metadata server in a test: it adds the faults, and passes requests on to the server.
//!
//! Holds: only clients meet a fault. The servers keep reaching each other, so no fault causes an election.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::fault::{Fault, reply};
use super::world::World;
use crate::namespace::{self, MemoryView};
use crate::net::{Handler, PeerInfo, Reply, Request};
use crate::runtime;
use crate::service::Entrance;
use crate::types::{FsError, LogIndex, NodeAddress, NodeId, RetryClass, Update, codec};
use crate::wire::message::{ChangeRequest, MetaReply, MetaRequest, Reading};
use crate::wire::needs::Need;
use crate::wire::renewal::Renewal;
use crate::wire::rights::Denial;
use crate::wire::{Applied, Role, RpcError};

#[derive(Clone)]
pub(super) struct Front {
    pub world: Arc<World>,
    pub node: NodeId,
    pub fault: Arc<Mutex<Fault>>,
    /// For a server that lags: its old state, and the log index of that state.
    pub lagging: Arc<Mutex<Option<(MemoryView, LogIndex)>>>,
}

fn update_of(request: &MetaRequest) -> Option<&Update> {
    match request {
        MetaRequest::Update(update) | MetaRequest::Change(ChangeRequest { update, .. }) => {
            Some(&update.update)
        }
        _ => None,
    }
}

impl Front {
    async fn pass(&self, from: &PeerInfo, request: Request) -> Result<Reply, RpcError> {
        let service = self.world.services.lock().get(&self.node).cloned();
        let service =
            service.ok_or_else(|| RpcError::NotReady { reason: "the server is starting".into() })?;
        Box::pin(Entrance(service).handle(from, request)).await
    }

    /// Passes on the request of a client, and notes it for the test.
    async fn execute(
        &self,
        from: &PeerInfo,
        request: Request,
        asked: &MetaRequest,
    ) -> Result<Reply, RpcError> {
        if let MetaRequest::Update(update) | MetaRequest::Change(ChangeRequest { update, .. }) = asked
            && !matches!(update.update, Update::Session(_))
        {
            let is_new = self.world.updates.lock().insert((update.session, update.request));
            let count = if is_new { &self.world.update_count } else { &self.world.repeat_count };
            count.fetch_add(1, Ordering::Relaxed);
        }
        if matches!(asked, MetaRequest::Past { .. } | MetaRequest::LeaseSnapshots(_)) {
            self.world.past_count.fetch_add(1, Ordering::Relaxed);
        }
        if let MetaRequest::KeepAlive(keep) | MetaRequest::Renew(Renewal { keep_alive: keep, .. }) = asked {
            self.world.told.lock().extend(&keep.handles);
        }
        self.pass(from, request).await
    }

    /// Draws the fault of an update.
    async fn draw(&self) -> Fault {
        if self.world.dice.try_lock().is_some_and(|dice| dice.is_none()) {
            return Fault::None;
        }
        // The dice may block in `World::apply`.
        let world = self.world.clone();
        runtime::blocking("dice", move || world.dice.lock().as_mut().map_or(Fault::None, |dice| dice())).await
    }

    /// Delivers a second copy of a request after `delay`, as a network may.
    fn duplicate(&self, from: &PeerInfo, request: &Request, asked: &MetaRequest, delay: Duration) {
        let front = self.clone();
        let from = from.clone();
        let request = request.clone();
        let asked = asked.clone();
        runtime::spawn("duplicate", async move {
            runtime::sleep(delay).await;
            // Nobody waits for the answer to a duplicate.
            drop(front.execute(&from, request, &asked).await);
        })
        .detach();
    }
}

impl Handler for Front {
    async fn handle(&self, from: &PeerInfo, request: Request) -> Result<Reply, RpcError> {
        if from.role == Role::Meta {
            return self.pass(from, request).await;
        }
        let asked: MetaRequest = codec::decode(&request.meta).unwrap();
        let update = update_of(&asked);
        let mut fault = *self.fault.lock();
        let epoch = || namespace::superblock(&self.world.view()).unwrap().unwrap().epoch;
        if fault == Fault::None && update.is_some() {
            fault = self.draw().await;
        }
        match (fault, &asked) {
            (Fault::Silent, _) => std::future::pending().await,
            (Fault::Refuses, _) => Err(RpcError::NoLeader),
            (Fault::Stranger, _) => Err(RpcError::wrong_service(&NodeAddress::default(), "an HTTP server")),
            (Fault::Forgetful, _) => self.execute(from, request, &asked).await.and(Err(RpcError::LeaderLost)),
            (Fault::Full, _) if update.is_some_and(Update::grows) => {
                let result = Err(FsError::NoSpace);
                let epoch = epoch();
                let answer = match asked {
                    MetaRequest::Change(_) => MetaReply::Changed { result, epoch, then: None },
                    _ => MetaReply::Updated { result, epoch },
                };
                Ok(reply(&answer, Bytes::new()))
            }
            (Fault::Defers, _) if update.is_some() => {
                let answer = MetaReply::Updated { result: Err(FsError::TooManyInFlight), epoch: epoch() };
                Ok(reply(&answer, Bytes::new()))
            }
            (Fault::Rejects(reason), _) => Err(RpcError::Refused { reason: reason.into() }),
            (Fault::Denies, _) if matches!(Need::of_meta(&asked), Need::Write | Need::WholeWrite) => {
                let code = Denial::ReadOnly as u16;
                let text = "the key is read-only".into();
                Err(RpcError::Other { code, text, retry: RetryClass::Never, applied: Applied::No })
            }
            (Fault::Late(ms), _) => {
                if update.is_some() {
                    self.duplicate(from, &request, &asked, Duration::from_millis(ms));
                }
                let answer = self.execute(from, request, &asked).await;
                runtime::sleep(Duration::from_millis(ms)).await;
                answer
            }
            (Fault::Waits(ms), _) if update.is_some() => {
                runtime::sleep(Duration::from_millis(ms)).await;
                self.execute(from, request, &asked).await
            }
            (
                Fault::Lags,
                MetaRequest::Query { cred, query, reading: Reading::Beside(_) | Reading::Stale, .. },
            ) => {
                let mut lagging = self.lagging.lock();
                let (view, index) = lagging.get_or_insert_with(|| self.world.view_at());
                let result = namespace::query(view, cred, query).unwrap();
                let as_of = Some(*index);
                let epoch = namespace::superblock(view).unwrap().unwrap().epoch;
                Ok(reply(&MetaReply::Answered { result, epoch, addresses: Vec::new(), as_of }, Bytes::new()))
            }
            _ => self.execute(from, request, &asked).await,
        }
    }
}
