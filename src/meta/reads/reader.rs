//! Reads the applied state for all parts of the server that answer requests.
//!
//! Holds: nothing is answered from a partly restored state; the cluster map is decoded once for each epoch.
//! Not here: whether the state is new enough for an answer (`linearizer`).

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use parking_lot::RwLock;

use crate::namespace::summaries::Span;
use crate::namespace::{self, View, ViewError};
use crate::shared_disks::SharedDisks;
use crate::state::State;
use crate::types::sites::Sites;
use crate::types::summary::IdRange;
use crate::types::{ClusterId, ClusterMap, Cred, Epoch, Level, LogIndex, Query, QueryReply};
use crate::wire::RpcError;
use crate::wire::delegations::DelegationReply;
use crate::wire::message::{MetaReply, UpdateRequest};

/// The reason that a server gives when it refuses a request during a restore.
/// The words before the colon are part of the protocol ([`RpcError::is_restoring`]).
pub(crate) const RESTORING: &str = "the cluster is being restored from a dump: wait until `pohmelfs restore` has ended; if it was interrupted, run it again with the same file";

/// One read of the state takes at most this many cached spans.
const SPANS_MAX: usize = 256;

/// The first spans of a range of block ids.
pub(crate) struct SpanPage {
    pub spans: Vec<Arc<Span>>,
    /// The map of the same state.
    pub map: Arc<ClusterMap>,
    /// What is left of the range.
    pub rest: Option<IdRange>,
    /// The blocks that had to be read.
    pub scanned: u64,
}

/// The applied state, as the parts of the server read it.
pub struct StateReader {
    state: State,
    /// The newest map that was decoded.
    map: RwLock<Arc<ClusterMap>>,
    /// The newest sites that were decoded, and their epoch.
    sites: RwLock<(Epoch, Option<Arc<Sites>>)>,
    /// The id of the cluster. It is set as soon as it is known, and never changes.
    cluster: OnceLock<ClusterId>,
    /// Corrects the space that the state has.
    pub(crate) disks: SharedDisks,
    /// Records of blocks that were read for listings and summaries.
    pub(crate) scanned: AtomicU64,
}

impl StateReader {
    /// A reader of `state`.
    pub(crate) fn new(state: State) -> Self {
        Self {
            state,
            map: RwLock::default(),
            sites: RwLock::default(),
            cluster: OnceLock::new(),
            disks: SharedDisks::default(),
            scanned: AtomicU64::new(0),
        }
    }

    /// The first spans of `range`, up to one whose blocks had to be read.
    pub(crate) fn spans(&self, range: IdRange) -> Result<SpanPage, RpcError> {
        self.read(|view, epoch| {
            let mut page =
                SpanPage { spans: Vec::new(), map: self.map_of(view, epoch)?, rest: Some(range), scanned: 0 };
            let mut summaries = self.state.summaries();
            while let Some(range) = page.rest
                && page.scanned == 0
                && page.spans.len() < SPANS_MAX
            {
                let (span, scanned) = summaries.first(view, range)?;
                page.rest = range.behind(span.range.last);
                page.scanned = scanned;
                page.spans.push(span);
            }
            self.scanned.fetch_add(page.scanned, Relaxed);
            Ok(page)
        })
    }

    /// The cluster map as of now. The map is decoded only once for each epoch, so its figures of capacity may
    /// be older than those in the namespace. A decision by space needs [`Self::map_with_space`].
    ///
    /// # Errors
    /// The state cannot be read.
    pub(crate) fn map(&self) -> Result<Arc<ClusterMap>, RpcError> {
        self.read(|view, epoch| self.map_of(view, epoch))
    }

    /// The cluster map of `view`, whose epoch is `epoch`.
    pub(crate) fn map_of(&self, view: &dyn View, epoch: Epoch) -> Result<Arc<ClusterMap>, ViewError> {
        let cached = self.map.read().clone();
        if cached.epoch == epoch {
            return Ok(cached);
        }
        let map = Arc::new(namespace::map(view)?);
        *self.map.write() = map.clone();
        Ok(map)
    }

    /// As [`Self::map_of`], with the newest figures of capacity. It reads the record of each data server.
    pub(crate) fn map_with_space(&self, view: &dyn View, epoch: Epoch) -> Result<Arc<ClusterMap>, ViewError> {
        let cached = self.map_of(view, epoch)?;
        if cached.data.values().eq(&namespace::data_nodes(view)?) {
            return Ok(cached);
        }
        let map = Arc::new(namespace::map(view)?);
        *self.map.write() = map.clone();
        Ok(map)
    }

    /// The sites, if the cluster has any. They are decoded once for each epoch, and known during a restore.
    pub(crate) fn sites(&self) -> Result<Option<Arc<Sites>>, RpcError> {
        let read =
            |view: &dyn View| self.sites_of(view, namespace::superblock(view)?.map_or(Epoch(0), |s| s.epoch));
        self.state.read(read).map_err(store_failed)
    }

    /// The sites of `view`, whose epoch is `epoch`.
    pub(crate) fn sites_of(&self, view: &dyn View, epoch: Epoch) -> Result<Option<Arc<Sites>>, ViewError> {
        let (cached_at, cached) = self.sites.read().clone();
        if cached_at == epoch {
            return Ok(cached);
        }
        let sites = namespace::sites::sites(view)?.map(Arc::new);
        *self.sites.write() = (epoch, sites.clone());
        Ok(sites)
    }

    /// The cluster this server belongs to, once known.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        let known = self.cluster.get().copied();
        known.or_else(|| {
            let found = self.state.read(|view| namespace::superblock(view).ok().flatten())?.cluster;
            Some(*self.cluster.get_or_init(|| found))
        })
    }

    /// The format level at which the cluster works, as far as this server has applied the log. It is known
    /// even while the state is being restored from a dump.
    pub(crate) fn level(&self) -> Result<Level, RpcError> {
        let level = self.state.read(|view| namespace::level(view).map(|(level, _)| level));
        level.map_err(|e| RpcError::StoreFailed { reason: e.to_string() })
    }

    /// Like [`StateReader::read_at`], for callers that do not need the position.
    pub(crate) fn read<R>(
        &self,
        f: impl FnOnce(&dyn View, Epoch) -> Result<R, ViewError>,
    ) -> Result<R, RpcError> {
        self.read_at(|_, view, epoch| f(view, epoch))
    }

    /// Calls `f` with the applied log index, the state at that index, and the epoch of the cluster map.
    /// Refuses while a restore is in progress.
    pub(crate) fn read_at<R>(
        &self,
        f: impl FnOnce(LogIndex, &dyn View, Epoch) -> Result<R, ViewError>,
    ) -> Result<R, RpcError> {
        self.state.read_at(|at, view| f(at, view, epoch_unless_restoring(view)?).map_err(store_failed))
    }

    /// As [`StateReader::read_at`], through [`State::read_async`].
    pub(crate) async fn read_async<R>(
        &self,
        f: impl Fn(LogIndex, &dyn View, Epoch) -> Result<R, ViewError> + Sync,
    ) -> Result<R, RpcError> {
        self.state
            .read_async(|at, view| f(at, view, epoch_unless_restoring(view)?).map_err(store_failed))
            .await
    }

    /// As [`StateReader::answer`], from a view whose map has the epoch `now`.
    pub(crate) fn answer_in(
        &self,
        (view, now): (&dyn View, Epoch),
        cred: &Cred,
        query: &Query,
        epoch: Epoch,

        as_of: Option<LogIndex>,
    ) -> Result<MetaReply, ViewError> {
        let finder = namespace::DelegationFinder::new(view);
        let mut result = match query {
            Query::AccessKeys => Ok(namespace::access_keys(view)?),
            _ => namespace::query(&finder, cred, query)?,
        };
        if let Ok(QueryReply::Totals(totals)) = &mut result {
            self.disks.count_once(view, self.map_of(view, now)?.layout, totals)?;
        }
        let mut claims = finder.finish();
        if !claims.is_empty() {
            if let Ok(reply) = &result {
                claims.extend(namespace::claims_in(view, reply)?);
            }
            return Ok(MetaReply::Delegation(DelegationReply::Met { result, claims, epoch: now, as_of }));
        }
        if let Ok(reply) = &result {
            let claims = namespace::claims_in(view, reply)?;
            if !claims.is_empty() {
                return Ok(MetaReply::Claimed { reply: reply.clone(), claims, epoch: now, as_of });
            }
        }
        let map = self.map_of(view, now)?;
        let addresses = if map.epoch == epoch { Vec::new() } else { map.addresses_in(&result) };
        Ok(MetaReply::Answered { result, epoch: map.epoch, addresses, as_of })
    }

    /// True if the update has no remembered reply, and its session is alive. In the other cases, `apply`
    /// answers the update without running it.
    pub(crate) fn would_run(&self, request: &UpdateRequest) -> Result<bool, RpcError> {
        self.read(|view, _| {
            let is_answered = namespace::remembered(view, request.session, request.request)?.is_some();
            Ok(!is_answered && namespace::session_alive(view, request.session)?)
        })
    }
}

/// This one check hides a partly restored state, because every answer that anybody acts on passes it.
///
/// The generic readers have over a hundred instances, so what they share is kept out of line.
#[inline(never)]
fn epoch_unless_restoring(view: &dyn View) -> Result<Epoch, RpcError> {
    let superblock = namespace::superblock(view).map_err(store_failed)?;
    if superblock.is_some_and(|s| s.restoring.is_some()) {
        return Err(RpcError::NotReady { reason: RESTORING.into() });
    }
    Ok(superblock.map_or(Epoch(0), |s| s.epoch))
}

#[cold]
#[inline(never)]
fn store_failed(error: ViewError) -> RpcError {
    RpcError::StoreFailed { reason: error.to_string() }
}
