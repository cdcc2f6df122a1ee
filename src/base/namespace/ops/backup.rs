//! Applies the steps that keep dumps restorable, and those that tidy up after a restore.
//!
//! A dump has records of blocks that none of its files needs: those of orphans, and retained ones. The dumped
//! cluster may have deleted these blocks since, so the restored cluster must not miss them. But a newer dump
//! may need them, so it must not delete them either. It *forgets* them: they lose their records without
//! entering the reclaim queue, and the grace keeps them like all blocks that the namespace does not know.
//! Not here: which step is right (`meta/jobs/dump_retention`).

use super::{level, nodes, orphans};
use crate::namespace::contents::dump_history::Backups;
use crate::namespace::contents::dump_retention::{self, Dumps};
use crate::namespace::store::{keys, object_locks};
use crate::namespace::txn::Step;
use crate::namespace::{BackupStep, Txn, ViewError};
use crate::types::{Level, Timestamp, UpdateReply};

pub(crate) fn backup(txn: &mut Txn<'_>, at: Timestamp, step: &BackupStep) -> Step<UpdateReply> {
    match step {
        BackupStep::Ran { ms } => {
            change(txn, |backups| backups.run(*ms, at))?;
            if let Some((clock, ended)) = object_locks::advanced(&txn.records, at, *ms)? {
                txn.records.put(object_locks::CLOCK, &clock)?;
                txn.records.delete_range(&ended, usize::MAX)?;
            }
        }
        BackupStep::DumpEnded { dump, is_complete } => dump_ends(txn, at, *dump, *is_complete)?,
        BackupStep::ForgetRetained { until, below } => dump_retention::release(&txn.records, *until, *below)?,
        BackupStep::ForgetOrphans(inodes) => return orphans::forget(txn, inodes),
        BackupStep::Rejoin(spec) => return nodes::rejoin(txn, at, spec),
    }
    Ok(UpdateReply::Done)
}

pub(super) fn dump_begins(txn: &mut Txn<'_>, at: Timestamp) -> Result<(), ViewError> {
    dump_retention::note_dump(txn, at)?;
    if level::is_reached(txn, Level::SAFEGUARDS)? {
        dump_retention::begin_to_count(&txn.records, at)?;
        change(txn, |backups| backups.is_dumping = true)?;
    }
    Ok(())
}

fn dump_ends(txn: &mut Txn<'_>, at: Timestamp, dump: Timestamp, is_complete: bool) -> Result<(), ViewError> {
    let is_last = Dumps::read(&txn.records)?.last <= dump;
    // The dump may refer to blocks that were published after it began, so note the blocks again.
    dump_retention::note_dump(txn, at)?;
    dump_retention::begin_to_count(&txn.records, at)?;
    change(txn, |backups| {
        backups.is_dumping &= !is_last;
        if is_complete {
            backups.completed.add(dump.min(at));
        }
    })
}

fn change(txn: &Txn<'_>, change: impl FnOnce(&mut Backups)) -> Result<(), ViewError> {
    let Some(mut backups) = Backups::read(&txn.records)? else { return Ok(()) };
    change(&mut backups);
    txn.records.put(keys::BACKUPS, &backups)
}
