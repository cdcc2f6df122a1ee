//! Point-in-time copies of the state for dumps. A copy is made once and read block by block, so a slow reader
//! holds up no update. It is deleted when nobody reads it any more.
//!
//! `service` calls this module for `MetaRequest::Dump`. Holds: a copy is the state at one log index. It shows
//! every update that was acknowledged before the request, unless the caller asks for a stale read
//! (`BeginAsIs`). At most [`DUMPS_MAX`] copies are kept; each is a file without a name, which is gone when
//! the copy is dropped or the process ends.
//! Not here: the format of a dump's file (`cli/dump`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::namespace;
use crate::reads::linearizer::Linearizer;
use crate::runtime::{self, Instant, StopSignal};
use crate::state::{Frozen, State};
use crate::types::{DUMP_BLOCK_LEN_MAX, DumpStamp, Timestamp};
use crate::wire::RpcError;
use crate::wire::dump::{DUMP_IDLE_SECS, DumpReply, DumpRequest};

/// Maximum number of copies at the same time: each takes the disk space of a snapshot.
const DUMPS_MAX: usize = 2;
/// Time between two searches for copies that nobody reads.
const LOOK: Duration = Duration::from_secs(5);

/// The copies of the state that this server keeps for dumps.
pub(crate) struct Dumps {
    state: State,
    linearizer: Arc<Linearizer>,
    open: Mutex<BTreeMap<u64, Open>>,
    /// One copy is made at a time; other requests wait.
    making: tokio::sync::Mutex<()>,
}

struct Open {
    frozen: Arc<Frozen>,
    asked: Instant,
    /// The time of the newest command in the copy; `None` if the cluster does not retain its blocks.
    protected: Option<Timestamp>,
}

impl Dumps {
    /// Copies of `state`; `linearizer` says when the state is new enough.
    pub(crate) fn new(state: State, linearizer: Arc<Linearizer>) -> Self {
        Self { state, linearizer, open: Mutex::default(), making: tokio::sync::Mutex::default() }
    }

    fn forget_idle(&self, now: Instant) {
        let idle = Duration::from_secs(DUMP_IDLE_SECS);
        self.open.lock().retain(|dump, open| {
            let wanted = now.saturating_duration_since(open.asked) < idle;
            if !wanted {
                logs::info!(
                    dump,
                    "no client reads this dump any more: the server deletes its temporary copy"
                );
            }
            wanted
        });
    }

    fn asked(&self, dump: u64, now: Instant) -> Option<Arc<Frozen>> {
        let mut open = self.open.lock();
        let open = open.get_mut(&dump)?;
        open.asked = now;
        Some(open.frozen.clone())
    }

    /// The time of the newest command in the copy `dump`. Fails unless the cluster retains its blocks.
    pub(crate) fn protected(&self, dump: u64) -> Result<Timestamp, RpcError> {
        let refused = |reason: &str| RpcError::Refused { reason: reason.into() };
        let open = self.open.lock();
        let open = open.get(&dump).ok_or_else(|| refused("the server no longer knows the dump"))?;
        open.protected.ok_or_else(|| refused("no leader could record that the dump began"))
    }

    /// Answers one request about a dump. `is_protected`: the cluster retains the blocks of a copy made now.
    pub(crate) async fn answer(
        &self,
        request: DumpRequest,
        is_protected: bool,
        deadline: Instant,
    ) -> Result<DumpReply, RpcError> {
        match request {
            DumpRequest::Begin | DumpRequest::BeginAsIs => {
                let _one = self.making.lock().await;
                if self.open.lock().len() >= DUMPS_MAX {
                    return Ok(DumpReply::TooMany);
                }
                let taken = runtime::wall_clock();
                if request == DumpRequest::Begin {
                    self.linearizer.linearize(deadline).await?;
                }
                let state = self.state.clone();
                let failed = |e: &dyn std::fmt::Display| RpcError::StoreFailed { reason: e.to_string() };
                let frozen =
                    runtime::blocking("freeze", move || state.freeze()).await.map_err(|e| failed(&e))?;
                let superblock = namespace::superblock(&frozen).map_err(|e| failed(&e))?;
                let superblock = superblock.filter(|s| s.restoring.is_none());
                let Some(superblock) = superblock else {
                    return Err(RpcError::NotReady {
                        reason: "there is no complete state to dump yet".into(),
                    });
                };
                let stamp = DumpStamp {
                    cluster: superblock.cluster,
                    index: frozen.index(),
                    taken,
                    tally: frozen.tally(),
                };
                let block_count = u32::try_from(frozen.block_count()).map_err(|e| failed(&e))?;
                // The number has 53 random bits, so a restarted server does not reuse the number of an
                // earlier dump.
                let dump = runtime::random_u64() >> 11;
                let protected = is_protected.then_some(superblock.newest);
                let open = Open { frozen: Arc::new(frozen), asked: runtime::now(), protected };
                self.open.lock().insert(dump, open);
                logs::info!(dump, index = %stamp.index, records = stamp.tally.records, "a dump begins");
                Ok(DumpReply::Begun { dump, stamp, block_count })
            }
            DumpRequest::Block { dump, number } => {
                let Some(frozen) = self.asked(dump, runtime::now()) else {
                    return Ok(DumpReply::Unknown);
                };
                let number = usize::try_from(number).unwrap_or(usize::MAX);
                let packed = runtime::blocking("read dump", move || frozen.packed(number)).await?;
                match packed {
                    Some(packed) if packed.len() > DUMP_BLOCK_LEN_MAX => Err(RpcError::Internal {
                        reason: format!("block {number} of a dump has {} bytes", packed.len()),
                    }),
                    Some(packed) => Ok(DumpReply::Block(packed)),
                    None => Ok(DumpReply::Unknown),
                }
            }
            DumpRequest::End { dump } => {
                self.open.lock().remove(&dump);
                Ok(DumpReply::Ended)
            }
        }
    }
}

/// The task that deletes copies that nobody reads.
pub(crate) async fn forget_idle(dumps: Arc<Dumps>, stop: StopSignal) {
    while stop.until(runtime::sleep(LOOK)).await.is_some() {
        dumps.forget_idle(runtime::now());
    }
}
