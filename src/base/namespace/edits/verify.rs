//! Checks the locks and tasks of long edits.

use std::collections::{BTreeMap, BTreeSet};

use super::records::{EditLock, Task, Work, lock_key, validate};
use crate::namespace::ViewError;
use crate::namespace::bounded_check::{Checker, hold};
use crate::namespace::store::keys::{self, Range};
use crate::namespace::store::records::Record;
use crate::types::InodeId;

/// Returns the files that have tasks, each with the bytes that its records cover beyond what its inode says.
pub(in crate::namespace) fn verify(check: &Checker<'_>) -> Result<BTreeMap<InodeId, i128>, ViewError> {
    let mut surpluses = BTreeMap::new();
    let [mut with_tasks, mut copied, mut sources] = [const { BTreeSet::new() }; 3];
    check.each(&Range::prefix(&[keys::EDITS]), |key, value| {
        validate(key, value)?;
        let file = InodeId(keys::first(&key[1..]).unwrap_or_default());
        if *key != lock_key(file) {
            with_tasks.insert(file);
            if let Work::Copy(from) = Task::decode(value)?.work {
                sources.insert(from);
            }
            return Ok(());
        }
        hold!(check, check.view.get(&keys::inode(file))?.is_some(), "inode {file} of a long edit is missing");
        match EditLock::decode(value)? {
            EditLock::Counting(_) => {}
            EditLock::Rewriting { surplus } => _ = surpluses.insert(file, surplus),
            EditLock::Copied => _ = copied.insert(file),
        }
        Ok(())
    })?;
    for file in with_tasks {
        hold!(check, surpluses.contains_key(&file), "inode {file} has tasks of a long edit, but no lock");
    }
    hold!(check, copied == sources, "long edits copy the inodes {sources:?}, but lock {copied:?}");
    Ok(surpluses)
}
