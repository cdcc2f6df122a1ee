//! A bounded cache of the unpacked pages of tables.
//!
//! Requests share one. Each pass over many records has a small one of its own, so that it neither evicts
//! their pages nor takes memory in proportion to the state.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quick_cache::sync::Cache;

use super::page::{PAGE_LEN, RecordPage};
use super::sorted_run::ByLength;
use super::table::{Pages, Pointer, SsTable};
use crate::StoreError;
use crate::runtime;

/// Bytes of the cache of one pass.
const PASS_LEN: u64 = 4 << 20;
/// A read that takes longer has waited for the disk; the kernel's page cache answers in a few microseconds.
const SLOW_READ: Duration = Duration::from_micros(60);
/// Prefetching doubles the work of a command. That pays if one in so many commands waits for the disk.
const COMMANDS_FOR_A_WAIT: u64 = 4;
/// Prefetching hides the waits that justify it, so it goes on for this many runs.
const RUNS: u64 = 32;

pub(super) struct PageCache {
    pages: Cache<(u64, u64), RecordPage, ByLength>,
    /// Counts the reads that have waited for the disk.
    pub slow_reads: AtomicU64,
}

impl PageCache {
    pub(super) fn new(len: u64) -> Self {
        let count = usize::try_from(len).unwrap_or(usize::MAX) / PAGE_LEN;
        Self { pages: Cache::with_weighter(count.max(1), len, ByLength), slow_reads: AtomicU64::new(0) }
    }

    pub(super) fn for_one_pass() -> Self {
        Self::new(PASS_LEN)
    }

    pub(super) fn len(&self) -> u64 {
        self.pages.weight()
    }

    pub(super) fn cached(&self, table: &SsTable, pointer: Pointer) -> Option<RecordPage> {
        self.pages.get(&(table.name.id, pointer.at))
    }

    /// The page, if that needs no wait for the disk.
    pub(super) fn try_page(&self, table: &SsTable, pointer: Pointer) -> Option<RecordPage> {
        self.cached(table, pointer).or_else(|| {
            table
                .try_read_page(pointer)
                .inspect(|page| self.pages.insert((table.name.id, pointer.at), page.clone()))
        })
    }

    /// Drops the pages of all other tables.
    pub(super) fn keep_only(&self, ids: &BTreeSet<u64>) {
        self.pages.retain(|(id, _), _| ids.contains(id));
    }
}

impl Pages for PageCache {
    fn page(&self, table: &Arc<SsTable>, pointer: Pointer) -> Result<RecordPage, StoreError> {
        if let Some(page) = self.cached(table, pointer) {
            return Ok(page);
        }
        let began = runtime::now();
        let page = table.read_page(pointer)?;
        if began.elapsed() > SLOW_READ {
            self.slow_reads.fetch_add(1, Ordering::Relaxed);
        }
        self.pages.insert((table.name.id, pointer.at), page.clone());
        Ok(page)
    }
}

/// Decides by the slow reads for which runs of commands `prefetch` is used.
#[derive(Default)]
pub(super) struct Prefetcher {
    runs_left: AtomicU64,
}

impl Prefetcher {
    pub(super) fn is_on(&self) -> bool {
        self.runs_left.load(Ordering::Relaxed) > 0
    }

    /// Notes how many reads have waited for the disk during a run of commands.
    pub(super) fn note(&self, command_count: u64, wait_count: u64) {
        let pays = wait_count > 1 && wait_count * COMMANDS_FOR_A_WAIT >= command_count;
        let left = if pays { RUNS } else { self.runs_left.load(Ordering::Relaxed).saturating_sub(1) };
        self.runs_left.store(left, Ordering::Relaxed);
    }
}
