//! Applies the changes of one run of entries to the state in memory.
//!
//! Holds: readers see all changes of a run or none. Not here: deciding the changes (`namespace`).

use std::sync::atomic::Ordering;

use super::core::StateCore;
use super::read_path::ApplyView;
use super::record::{self, KEY_LEN_MAX, VALUE_LEN_MAX, show};
use super::writer;
use crate::namespace::{ChangeSet, Memo};
use crate::{Position, StoreError};

impl StateCore {
    /// Runs `decide` on the state, and applies the changes that it returns. One caller at a time.
    pub(super) fn apply<R>(
        &self,
        position: Position,
        decide: impl FnOnce(&ApplyView<'_>, Memo) -> Result<(R, ChangeSet, Memo), StoreError>,
    ) -> Result<R, StoreError> {
        let mut memo = self.applier.lock();
        self.usable()?;
        if writer::wait_for_room(self).map_err(|e| self.ended(e))? {
            self.waits.fetch_add(1, Ordering::Relaxed);
        }
        let mut stamp = self.memory.read().stamp.clone();
        if position.index <= stamp.position.index {
            let reason = format!("index {} does not follow {}", position.index.0, stamp.position.index.0);
            return Err(StoreError::new("applying to the state", reason));
        }
        let (result, changes, learnt) = decide(&ApplyView { core: self }, std::mem::take(&mut memo))?;
        // If a read within `decide` failed, discard the result of `decide`, which may have overlooked the
        // failure.
        self.usable()?;
        for change in &changes {
            if change.key.is_empty()
                || change.key.len() > KEY_LEN_MAX
                || change.new.as_ref().is_some_and(|value| value.len() > VALUE_LEN_MAX)
            {
                let reason = format!(
                    "the key or the value under {} has a length that no record may have",
                    show(&change.key)
                );
                return Err(StoreError::new("applying to the state", reason));
            }
            record::follow(&mut stamp.tally, change);
        }
        self.growth.fetch_add(changes.iter().map(record::growth).sum(), Ordering::Relaxed);
        self.published.write().note(stamp.position.index, position.index, &changes);
        stamp.position = position;
        let mut memory = self.memory.write();
        memory.add(&changes, stamp);
        self.summaries.write().note(&changes);
        self.queue.push(&memory.memtable);
        drop(memory);
        self.locks.changed(&changes);
        if let Some(changed) = &mut *self.changed.lock() {
            changed.note(&changes);
        }
        *memo = learnt;
        Ok(result)
    }
}
