//! Lets a query wait for the disk without holding its thread, or the lock that apply needs.
//!
//! The query runs until a lookup or a scan misses all caches, and begins again once that part of a table has
//! come. Holds: a result comes from one attempt without a miss, and so from one position.
//! Not here: the runs in sled, which cannot tell whether a read would wait.

use std::ops::ControlFlow;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;

use super::core::StateCore;
use super::memory::is_single;
use super::page::RecordPage;
use super::read_path::ReadView;
use super::table::{Pages, Pointer, SsTable};
use crate::StoreError;
use crate::namespace::{Key, View, ViewError};
use crate::runtime;
use crate::types::LogIndex;

/// Enough for the top, the index page and the page of a directory, a name, and its inode. More attempts are
/// made only while they take less time than the disk, because each repeats the work of the last one.
const ATTEMPTS_MIN: usize = 10;
/// Ends a query whose pages leave the caches as fast as they come.
const ATTEMPTS_MAX: usize = 4096;

/// `None` if the caller must read in place: `f` needs many pages of a fast disk, or an unreadable one.
pub(super) async fn read<R>(core: &StateCore, f: &(impl Fn(LogIndex, &dyn View) -> R + Sync)) -> Option<R> {
    let mut first_miss = None;
    let mut waited = Duration::ZERO;
    for count in 1..=ATTEMPTS_MAX {
        let miss = {
            let memory = core.memory.read();
            let attempt = Attempt { view: ReadView { memory: &memory, core }, missed: OnceLock::new() };
            let result = f(memory.stamp.position.index, &attempt);
            let Some(miss) = attempt.missed.into_inner() else { return Some(result) };
            miss
        };
        let now = runtime::now();
        Box::pin(miss.fetch(core)).await.ok()?;
        waited += now.elapsed();
        let total = first_miss.get_or_insert(now).elapsed();
        if count >= ATTEMPTS_MIN && total >= waited * 2 {
            break;
        }
    }
    None
}

/// What an attempt needs from the disk.
enum Miss {
    Top(Arc<SsTable>),
    Page(Arc<SsTable>, Pointer),
}

impl Miss {
    async fn fetch(self, core: &StateCore) -> Result<(), StoreError> {
        match self {
            Self::Top(table) => runtime::blocking("read-top", move || table.top().map(|_| ())).await,
            Self::Page(table, pointer) => {
                // An SSD answers while a busy server serves other requests, which saves a change of threads.
                runtime::yield_now().await;
                if core.tables.cache.try_page(&table, pointer).is_some() {
                    return Ok(());
                }
                let tables = core.tables.clone();
                runtime::blocking("read-page", move || tables.cache.page(&table, pointer).map(drop)).await
            }
        }
    }
}

struct Attempt<'a> {
    view: ReadView<'a>,
    missed: OnceLock<Miss>,
}

impl Attempt<'_> {
    fn give_up(&self, miss: Miss) -> StoreError {
        self.missed.get_or_init(|| miss);
        StoreError::new("a page", "not yet")
    }

    /// An error means damage, unless a miss has caused it.
    fn failed(&self, error: &ViewError) {
        if self.missed.get().is_none() {
            self.view.core.damaged(&error.reason);
        }
    }
}

impl Pages for Attempt<'_> {
    fn page(&self, table: &Arc<SsTable>, pointer: Pointer) -> Result<RecordPage, StoreError> {
        let page = self.view.core.tables.cache.try_page(table, pointer);
        page.ok_or_else(|| self.give_up(Miss::Page(table.clone(), pointer)))
    }

    fn top<'t>(&self, table: &'t Arc<SsTable>) -> Result<&'t [(Bytes, Pointer)], StoreError> {
        table.try_top().ok_or_else(|| self.give_up(Miss::Top(table.clone())))
    }
}

impl View for Attempt<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        if is_single(key) {
            return self.view.get(key);
        }
        let key = &Key::from(key);
        let memory = self.view.memory;
        if let Some(value) = memory.memtable.get(key) {
            return Ok(value.clone());
        }
        memory.engine()?.get_through(key, Some(self)).inspect_err(|e| self.failed(e))
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        self.view.memory.scan(from, to, Some(self), each).inspect_err(|e| self.failed(e))
    }
}
