//! [`Packer`]: cuts the holder's log into batches, and stores the file contents of each as a block, its pack.
//!
//! Batches are committed one by one. While the log is congested, the packs of later batches are stored
//! meanwhile, so that a short log keeps links and disks busy:
//!
//! ```text
//! oldest  | the batch that is sent | packs that are stored ahead | steps that gather |  newest
//! ```
//!
//! Holds: a batch has all steps whose bytes are in its pack, and no bytes of another pack. The log keeps the
//! bytes of a pack that is stored ahead, so that pack may be dropped at any time. Only the sender task calls
//! this file.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::Delegations;
use super::log::{BatchBounds, LogEntry};
use super::packed_files::UPLOAD_PATIENCE;
use crate::ClientError;
use crate::blocks::sent_once;
use crate::blocks::transfers::Transfers;
use crate::blocks::upload::BlockIds;
use crate::connection::Connection;
use crate::connection::link_speed::Uplink;
use crate::connection::metadata::session::Session;
use crate::consumer::Consumer;
use crate::runtime::{self, Task};
use crate::types::BlockRef;

/// The oldest steps of the log, ready to be sent.
pub(super) struct Batch {
    pub(super) entries: Vec<LogEntry>,
    /// The block with their file contents, and how long its upload took.
    pub(super) pack: Option<(BlockRef, Duration)>,
}

/// The steps of a future batch.
struct Plan {
    /// The position of the first step, and the position after the last one.
    first: u64,
    end: u64,
    /// The indexes of their placeholders.
    packed: Vec<usize>,
    /// True if more steps would not make the pack longer.
    is_full: bool,
}

/// A pack whose upload has begun.
struct Pack {
    plan: Plan,
    bytes: Bytes,
    upload: Task<Result<Uploaded, ClientError>>,
}

/// A stored block. It is abandoned when it is dropped, unless a batch has taken it.
struct Uploaded {
    block: BlockRef,
    took: Duration,
    is_taken: bool,
    transfers: Arc<Transfers>,
}

impl Uploaded {
    fn take(mut self) -> (BlockRef, Duration) {
        self.is_taken = true;
        (self.block, self.took)
    }
}

impl Drop for Uploaded {
    fn drop(&mut self) {
        if !self.is_taken {
            self.transfers.abandon([self.block]);
        }
    }
}

#[derive(Default)]
struct Ahead {
    packs: VecDeque<Pack>,
    /// The steps before this position belong to a batch or a pack.
    end: u64,
}

pub(crate) struct Packer {
    delegations: Arc<Delegations>,
    transfers: Arc<Transfers>,
    connection: Arc<Connection>,
    ahead: Mutex<Ahead>,
}

impl Packer {
    pub(crate) fn new(
        delegations: Arc<Delegations>,
        transfers: Arc<Transfers>,
        connection: Arc<Connection>,
    ) -> Self {
        Self { delegations, transfers, connection, ahead: Mutex::default() }
    }

    /// Picks the steps of the next batch, and stores their file contents in a block. If no block can be
    /// stored, the contents travel inside the batch and stay in the metadata. The contents must not be
    /// dropped, because `close` has already reported them as written.
    pub(super) async fn next_batch(&self, session: &Session) -> Batch {
        let mut pack = self.ahead.lock().packs.pop_front();
        if pack.is_none() {
            let plan = self.plan();
            if plan.packed.is_empty() {
                return self.batch_up_to(plan.end, None);
            }
            pack = self.begin(plan);
        }
        if let Some(pack) = pack {
            match self.finish(session, pack).await {
                Ok(batch) => return batch,
                // The session is gone, so sending the batch will fail, and `resend` takes over.
                Err(_) if session.is_gone() => {}
                Err(error) => {
                    logs::warn!(%error, "cannot store closed files in a block: their bytes go to the metadata servers");
                    self.delegations.state.write().heuristics.stop_packing(runtime::now());
                }
            }
        }
        self.drop_packs();
        // No block was stored, so end the delegation, which would keep these file contents in memory.
        self.delegations.state.write().end();
        let bounds = BatchBounds { block_len: None, ..self.bounds() };
        let end = {
            let state = self.delegations.state.read();
            state.log.batch_end(state.log.position(), bounds)
        };
        self.batch_up_to(end, None)
    }

    /// Begins the packs of later batches while the sender is busy. Never returns, and loses nothing when it
    /// is dropped.
    pub(super) async fn pack_ahead(&self) {
        let is_congested = self.delegations.state.read().window.is_congested(runtime::now());
        if !is_congested {
            return std::future::pending().await;
        }
        loop {
            while let Some(pack) = self.due_ahead().and_then(|plan| self.begin(plan)) {
                self.ahead.lock().packs.push_back(pack);
            }
            self.delegations.work.notified().await;
        }
    }

    /// Gives up the packs that are stored ahead.
    pub(super) fn drop_packs(&self) {
        *self.ahead.lock() = Ahead::default();
    }

    /// The next pack, if it is full, or if waiting for more steps would be in vain or delay a sync.
    fn due_ahead(&self) -> Option<Plan> {
        let pack_count = self.ahead.lock().packs.len() + 1;
        let first = self.first_unplanned();
        let is_urgent = {
            let state = self.delegations.state.read();
            if pack_count >= state.window.depth(runtime::now()) {
                return None;
            }
            state.room.is_stalled() || state.awaited_end > first
        };
        let plan = self.plan();
        (!plan.packed.is_empty() && (plan.is_full || is_urgent)).then_some(plan)
    }

    fn first_unplanned(&self) -> u64 {
        let position = self.delegations.state.read().log.position();
        position.max(self.ahead.lock().end)
    }

    fn bounds(&self) -> BatchBounds {
        BatchBounds {
            allowance: self.connection.uplink.allowance(runtime::now()),
            block_len: Some(self.connection.map().layout.block_len as usize),
            pack_len: usize::MAX,
        }
    }

    fn plan(&self) -> Plan {
        let first = self.first_unplanned();
        let mut bounds = self.bounds();
        let state = self.delegations.state.read();
        if let Some(part_len) = state.part_len() {
            bounds.pack_len = part_len / Uplink::COPIES;
        }
        let end = state.log.batch_end(first, bounds);
        let packed = state.log.range(first..end).flat_map(|entry| entry.packed.clone()).collect();
        let packed_len: usize = state.log.range(first..end).map(|entry| entry.packed_len).sum();
        Plan { first, end, packed, is_full: end < state.log.end() || packed_len >= bounds.pack_len }
    }

    /// Starts the upload of a pack. `None` while the contents must travel inside their batches.
    fn begin(&self, plan: Plan) -> Option<Pack> {
        let now = runtime::now();
        let state = self.delegations.state.read();
        let delegation = state.delegation.as_ref().filter(|delegation| !delegation.session.is_gone())?;
        if !state.heuristics.may_pack(now) {
            return None;
        }
        let session = delegation.session.clone();
        let parts = delegation.packed_files.bytes(&plan.packed);
        let len: usize = parts.iter().map(Bytes::len).sum();
        let is_sent_once = state.window.sends_once(len * Uplink::COPIES, now);
        let user = state.log.main_user(plan.first..plan.end);
        drop(state);
        let consumer = Consumer { user: user.map_or(0, u64::from), ..Consumer::default() };
        let bytes = Bytes::from(parts.concat());
        let uploading = consumer.over(upload(self.transfers.clone(), session, bytes.clone()));
        let upload = runtime::spawn("client-pack", sent_once::scope(is_sent_once, Box::pin(uploading)));
        self.ahead.lock().end = plan.end;
        Some(Pack { plan, bytes, upload })
    }

    /// Waits for the pack of the next batch, and puts its block in place of the placeholders.
    async fn finish(&self, session: &Session, pack: Pack) -> Result<Batch, ClientError> {
        // `None`: the runtime of the task is shutting down.
        let uploaded = pack.upload.await.unwrap_or(Err(ClientError::Closed))?;
        self.transfers.spread_packed_block(session, uploaded.block, UPLOAD_PATIENCE).await?;
        let (block, took) = uploaded.take();
        // Cache the block, because programs often read the small files that they have just written.
        self.transfers.sectors.put_block(&block, &pack.bytes);
        let bounds = self.bounds();
        let end = {
            let state = &mut *self.delegations.state.write();
            let delegation = state.delegation.as_mut().expect("only the sender drops a delegation");
            delegation.packed_files.stored(&pack.plan.packed, block);
            state.log.extended_end(pack.plan.end, bounds)
        };
        Ok(self.batch_up_to(end, Some((block, took))))
    }

    fn batch_up_to(&self, end: u64, pack: Option<(BlockRef, Duration)>) -> Batch {
        let mut ahead = self.ahead.lock();
        ahead.end = ahead.end.max(end);
        drop(ahead);
        let state = self.delegations.state.read();
        Batch { entries: state.log.range(state.log.position()..end).cloned().collect(), pack }
    }
}

async fn upload(
    transfers: Arc<Transfers>,
    session: Arc<Session>,
    bytes: Bytes,
) -> Result<Uploaded, ClientError> {
    let began = runtime::now();
    let block = transfers.upload(&session, bytes, &BlockIds::default(), began + UPLOAD_PATIENCE).await?;
    Ok(Uploaded { block, took: began.elapsed(), is_taken: false, transfers })
}
