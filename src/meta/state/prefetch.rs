//! Asks the disk for the pages that a run of commands will read, all at once.
//!
//! Commands are applied one after the other, so each miss of the cache would wait for the disk alone. Here
//! each command is tried until its first miss, which is only announced to the kernel. The next round reads
//! those pages, and gets one miss further. Holds: nothing changes but the caches.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::memory::is_single;
use super::page::RecordPage;
use super::read_path::ApplyView;
use super::table::{Pages, Pointer, SsTable};
use crate::StoreError;
use crate::namespace::{self, Command, Key, Op, Txn, View, ViewError};

/// Enough for a directory, a name in it, and that name's inode.
const ROUNDS: usize = 3;

/// Returns the number of pages that were asked for.
pub(super) fn run(view: &ApplyView<'_>, mut commands: Vec<&Command>) -> usize {
    // A client may send anything at any time, whereas a command of the leader may rely on earlier ones.
    commands.retain(|command| matches!(command.op, Op::Client { .. }));
    let mut trial = Trial { view, round: 0, asked: Mutex::default() };
    while trial.round < ROUNDS && commands.len() > 1 {
        commands.retain(|command| namespace::apply(&mut Txn::new(&trial), command).is_err());
        trial.round += 1;
    }
    trial.asked.into_inner().len()
}

/// A view whose lookups fail instead of waiting for a page that no earlier round has asked for.
struct Trial<'a> {
    view: &'a ApplyView<'a>,
    round: usize,
    /// The round in which each page was asked for.
    asked: Mutex<BTreeMap<(u64, u64), usize>>,
}

impl Pages for Trial<'_> {
    fn page(&self, table: &Arc<SsTable>, pointer: Pointer) -> Result<RecordPage, StoreError> {
        let cache = &self.view.core.tables.cache;
        if let Some(page) = cache.cached(table, pointer) {
            return Ok(page);
        }
        let round = *self.asked.lock().entry((table.name.id, pointer.at)).or_insert_with(|| {
            table.prefetch(pointer);
            self.round
        });
        if round < self.round {
            cache.page(table, pointer)
        } else {
            Err(StoreError::new("a page", "not yet"))
        }
    }
}

impl View for Trial<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        if is_single(key) {
            return self.view.get(key);
        }
        let key = &Key::from(key);
        self.view.get_or(key, |engine| engine.get_through(key, Some(self)))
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
