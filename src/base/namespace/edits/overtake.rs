//! Makes a small change to a file whose tasks only delete, so that writers need not wait after a hole.
//!
//! The change is computed on the extents that readers see. Each key that it stores leaves its task.

use super::change::ExtentChange;
use super::records::{EditLock, Task, deletion_of, lock_key, task_key};
use super::view::Edited;
use crate::namespace::contents::extents::{self, Edit, Used};
use crate::namespace::txn::Overlay;
use crate::namespace::{Txn, ViewError};
use crate::types::InodeId;

pub(super) fn overtake(
    records: &Overlay<'_>,
    file: InodeId,
    surplus: i128,
    change: ExtentChange,
) -> Result<Used, ViewError> {
    let shown = Edited(records);
    let mut edit = Edit::new(records, file);
    if let ExtentChange::Write(pieces) = &change {
        pieces.iter().for_each(|piece| edit.mention(piece));
    }
    let mut scratch = Txn::new(&shown);
    scratch.records.is_authoritative = false;
    let used = change.at_once(&scratch.records, file)?;
    for record in scratch.finish() {
        if let Some(new) = &record.new {
            let extent = extents::from_record(&record.key, new)?;
            edit.put_over(&extent)?;
            spare(records, file, extent.end())?;
        } else if let Some(old) = &record.old {
            edit.delete(&extents::from_record(&record.key, old)?)?;
        }
    }
    let surplus = surplus.saturating_add(edit.write_counts()?.0 - used.0);
    records.put(&lock_key(file), &EditLock::Rewriting { surplus })?;
    Ok(used)
}

/// Splits the task that would delete the extent that ends at `end`.
fn spare(records: &Overlay<'_>, file: InodeId, end: u64) -> Result<(), ViewError> {
    let Some(task) = deletion_of(records, file, end)? else { return Ok(()) };
    records.delete(&task_key(file, &task))?;
    let parts = [Task { last: end - 1, ..task }, Task { after: end, ..task }];
    parts
        .iter()
        .filter(|part| part.after < part.last)
        .try_for_each(|part| records.put(&task_key(file, part), part))
}
