//! The second layer of a client: the state that all its transfers of blocks share.
//!
//! `upload`, `download`, `policies` and `copy` have the calls.
//! Holds: a transfer needs only the connection, so it never waits for a recall or for the owner's log.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, Semaphore};

use super::backlog::{Backlog, BacklogEntry};
use super::budget::{self, Budget, Tally};
use super::chunked_upload::CHUNKED_LEN_MIN;
use super::data_servers::DataServers;
use super::depth::Depth;
use super::fetches::Fetches;
use super::flow_control::Flows;
use super::link_share::LinkShare;
use super::local_cache::LocalCache;
use super::nearby::Nearby;
use super::policy_cache::PolicyCache;
use super::sector_cache::SectorCache;
use super::sharers::Sharers;
use super::store_share::StoreShare;
use crate::connection::Connection;
use crate::runtime::Instant;
use crate::types::{BlockId, DomainLabel};

/// A queue of the client holds what moves in about this time. A block needs a third of it at 100 Mbit/s, so a
/// shorter time would let servers rest.
const HORIZON: Duration = Duration::from_secs(1);
/// A far link adds this many round trips. A block needs four, and TCP needs several to reach its rate.
const HORIZON_ROUND_TRIPS: u32 = 10;

/// The data servers of a client, and the memory that it spends on blocks.
pub(crate) struct Transfers {
    pub(crate) data: Arc<DataServers>,
    pub(super) policies: PolicyCache,
    pub(super) flows: Flows,
    /// The unpublished blocks that lie in one of several failure domains, each with that domain.
    pub(super) lone: Mutex<BTreeMap<BlockId, DomainLabel>>,
    pub(super) uploads: Depth,
    pub(super) downloads: Depth,
    /// The unused part of the budget for whole blocks that sequential writers have begun to fill.
    pub(crate) filling: Arc<Semaphore>,
    /// The memory for blocks in flight.
    pub(crate) budget: Budget,
    /// The memory for blocks that are read ahead, and the readers that want much of it.
    pub(crate) ahead: Budget,
    pub(crate) sharers: Sharers,
    /// The long reads, and the long blocks that are sent whole.
    pub(super) inbound: LinkShare,
    pub(super) outbound: LinkShare,
    pub(super) storing: StoreShare,
    pub(super) fetches: RwLock<Fetches>,
    pub(super) nearby: Nearby,
    /// When a read first had to wait for the search for the client's site.
    pub(super) site_awaited_since: OnceLock<Instant>,
    /// Cached sectors of blocks.
    pub(crate) sectors: SectorCache,
    pub(crate) local: OnceLock<Arc<dyn LocalCache>>,
    /// The dirty bytes of all files: programs wrote them, and their upload has not begun.
    dirty: AtomicUsize,
    /// The total size of the blocks that could not be stored, over all files.
    pub(crate) failed: Tally,
    /// The blocks that files keep in memory until they are published, to store them again after an outage.
    pub(crate) kept: Tally,
    /// Notified while a writer waits for `kept` to shrink.
    pub(crate) memory_wanted: Notify,
    pub(super) connection: Arc<Connection>,
}

impl Transfers {
    pub(crate) fn new(connection: Arc<Connection>, data: Arc<DataServers>) -> Self {
        let options = &connection.options;
        Self {
            data,
            policies: PolicyCache::default(),
            flows: Flows::default(),
            lone: Mutex::default(),
            uploads: Depth::default(),
            downloads: Depth::default(),
            filling: budget::spare_room(options.dirty_max / 2),
            budget: Budget::with_reserve(options.memory_max),
            ahead: Budget::new(options.read_ahead_max),
            sharers: Sharers::default(),
            inbound: LinkShare::default(),
            outbound: LinkShare::default(),
            storing: StoreShare::default(),
            fetches: RwLock::default(),
            nearby: Nearby::default(),
            site_awaited_since: OnceLock::new(),
            sectors: SectorCache::new(options.cache_max),
            local: OnceLock::new(),
            dirty: AtomicUsize::new(0),
            failed: Tally::default(),
            kept: Tally::default(),
            memory_wanted: Notify::new(),
            connection,
        }
    }

    /// How many blocks one reader needs in flight to keep all data servers busy.
    pub(crate) fn depth_max(&self) -> usize {
        let options = &self.connection.options;
        let triples = self.triples();
        let usual = options.blocks_in_flight.max(1).saturating_mul(triples);
        self.downloads.get(usual, options.read_ahead_max, || triples)
    }

    /// How many blocks one writer may have in flight.
    pub(crate) fn upload_depth(&self) -> usize {
        let options = &self.connection.options;
        self.uploads.get(options.blocks_in_flight.max(1), options.memory_max, || self.triples())
    }

    pub(crate) fn let_depths_grow(&self) {
        let thread_count = self.connection.home.metrics().num_workers();
        self.uploads.allow_growth(thread_count);
        self.downloads.allow_growth(thread_count);
    }

    /// The time by which the queues of this client are bounded.
    pub(crate) fn horizon(&self) -> Duration {
        HORIZON + HORIZON_ROUND_TRIPS * self.connection.servers.distance()
    }

    /// Counts a block in the `backlog` of its file. Short blocks are bounded by their number alone.
    pub(crate) fn enqueue(&self, backlog: &Backlog, len: usize) -> Option<BacklogEntry> {
        (len >= CHUNKED_LEN_MIN as usize).then(|| backlog.add(len as u64, self.horizon()))
    }

    /// The number of data servers, in threes.
    pub(super) fn triples(&self) -> usize {
        self.connection.map().data.len().div_ceil(3).max(1)
    }

    /// Updates the total when the dirty bytes of one file change from `before` to `now`.
    pub(crate) fn count_dirty(&self, before: usize, now: usize) {
        if now >= before {
            self.dirty.fetch_add(now - before, Ordering::Relaxed);
        } else {
            self.dirty.fetch_sub(before - now, Ordering::Relaxed);
        }
    }

    /// Dirty bytes of all files.
    pub(crate) fn dirty_len(&self) -> usize {
        self.dirty.load(Ordering::Relaxed)
    }

    /// True if files keep more unpublished blocks than may be in flight, plus `dirty_max` bytes of them, plus
    /// `extra_len` bytes.
    pub(crate) fn keeps_too_much(&self, extra_len: usize) -> bool {
        let options = &self.connection.options;
        self.kept.len().saturating_sub(extra_len) > options.memory_max.saturating_add(options.dirty_max)
    }

    /// True if all files together hold more dirty bytes than allowed.
    pub(crate) fn is_dirty_full(&self) -> bool {
        self.dirty_len() > self.connection.options.dirty_max
    }
}
