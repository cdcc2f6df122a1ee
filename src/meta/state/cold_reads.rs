//! Lets a query wait for the disk without holding its thread, or the lock that apply needs.
//!
//! The query runs until a lookup misses all caches, and begins again once that page has come. Holds: a result
//! comes from one attempt without a miss, and so from one position. Scans wait in place: their pages are
//! adjacent, and the kernel reads ahead.

use std::ops::ControlFlow;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::core::Core;
use super::memory::ReadView;
use super::page::Page;
use super::table::{Pages, Pointer, Table};
use crate::StoreError;
use crate::namespace::{Key, View, ViewError};
use crate::runtime;
use crate::types::LogIndex;

/// Enough for the index page and the page of a directory, a name, and its inode.
const ATTEMPTS_MAX: usize = 6;

/// `None` if the caller must read in place: `f` needs many pages, or an unreadable one.
pub(super) async fn read<R>(core: &Core, f: &(impl Fn(LogIndex, &dyn View) -> R + Sync)) -> Option<R> {
    for _ in 0..ATTEMPTS_MAX {
        let (table, pointer) = {
            let memory = core.memory.read();
            let attempt = Attempt { view: ReadView { memory: &memory, core }, missed: OnceLock::new() };
            let result = f(memory.stamp.position.index, &attempt);
            let Some(missed) = attempt.missed.into_inner() else { return Some(result) };
            missed
        };
        // An SSD answers while a busy server serves its other requests, which saves the change of threads.
        runtime::yield_now().await;
        if core.tables.cache.try_page(&table, pointer).is_none() {
            let tables = core.tables.clone();
            Box::pin(runtime::blocking("read-page", move || tables.cache.page(&table, pointer)))
                .await
                .ok()?;
        }
    }
    None
}

struct Attempt<'a> {
    view: ReadView<'a>,
    missed: OnceLock<(Arc<Table>, Pointer)>,
}

impl Pages for Attempt<'_> {
    fn page(&self, table: &Arc<Table>, pointer: Pointer) -> Result<Page, StoreError> {
        self.view.core.tables.cache.try_page(table, pointer).ok_or_else(|| {
            self.missed.get_or_init(|| (table.clone(), pointer));
            StoreError::new("a page", "not yet")
        })
    }
}

impl View for Attempt<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        if key.len() == 1 {
            return self.view.get(key);
        }
        let (key, ReadView { memory, core }) = (&Key::from(key), &self.view);
        if let Some(value) = memory.memtable.get(key) {
            return Ok(value.clone());
        }
        memory.engine()?.get_through(key, Some(self)).inspect_err(|error| {
            if self.missed.get().is_none() {
                core.damaged(&error.reason);
            }
        })
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        self.view.scan(from, to, each)
    }
}
