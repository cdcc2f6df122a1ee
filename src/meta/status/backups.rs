//! How old the backups are, and the notes that files have no backup, a late one, or no way back.
//!
//! Holds: the notes name no path, because everybody may read the status. An empty cluster has none.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;

use super::lookup::unreadable;
use super::observed::Observed;
use crate::namespace::{self, snapshots};
use crate::runtime::{self, Instant};
use crate::types::backup_targets::{self, BackupMarks, BackupRoute, DiskTurns, TURNS_MARK};
use crate::types::past::{PastAnswer, PastQuery};
use crate::types::snapshots::{Snapshot, Which};
use crate::types::{Cred, InodeId, Query, QueryReply, Timestamp};
use crate::wire::health::{Finding, HealthCode};
use crate::wire::status::StatusError;

/// A nightly backup may miss no night. The alert `PohmelfsBackupLate` has the same bound.
const AGE_HOURS_MAX: i64 = 36;
/// The snapshots are read again after this multiple of the time that it took to read them.
const REUSE_FACTOR: u32 = 100;

pub(super) type BackupTimes = BTreeMap<BackupRoute, Timestamp>;

/// The times of the backups, and until when they are used again.
#[derive(Default)]
pub(super) struct BackupWatch(Mutex<Option<(Instant, BackupTimes)>>);

impl BackupWatch {
    /// The notes about a cluster with files. A mirror counts as a backup.
    pub(super) async fn notes(
        &self,
        parts: &Observed,
        has_mirror: bool,
    ) -> Result<Vec<Finding>, StatusError> {
        let began = runtime::now();
        let cached = self.0.lock().clone().filter(|(until, _)| began < *until);
        let times = match cached {
            Some((_, times)) => times,
            None => {
                let times = times(parts, &all_snapshots(parts).await?).await?;
                *self.0.lock() = Some((began + began.elapsed() * REUSE_FACTOR, times.clone()));
                times
            }
        };
        let mut notes = late(&times, runtime::wall_clock());
        if times.is_empty() && !has_mirror {
            let hint = "run `pohmelfs backup` each night, to a place outside the cluster";
            notes.push(Finding::new(HealthCode::NoBackup, "no directory has a backup or a mirror", hint));
        }
        let had_trash = parts.state.read(namespace::space::outlook).map_err(unreadable)?.had_trash;
        if !had_trash && parts.state.read(snapshots::schedules).map_err(unreadable)?.is_empty() {
            notes.push(Finding::new(
                HealthCode::NoUndo,
                "no trash and no schedule of snapshots can bring a removed file back",
                "run `pohmelfs trash set` or `pohmelfs snapshot schedule`",
            ));
        }
        Ok(notes)
    }
}

/// `all` are the snapshots of the cluster, the newest first.
pub(super) async fn times(parts: &Observed, all: &[Snapshot]) -> Result<BackupTimes, StatusError> {
    let mut marks = BTreeMap::new();
    for dir in BTreeSet::from_iter(all.iter().filter(|one| one.is_backup).map(|one| one.dir)) {
        runtime::yield_now().await;
        let restored = mark(parts, dir, Snapshot::RESTORED_MARK)?;
        let turns = DiskTurns::of_mark(&mark(parts, dir, TURNS_MARK)?);
        marks.insert(dir, BackupMarks { restored, turns });
    }
    Ok(backup_targets::last_backups(all, &marks))
}

/// Empty if the directory has no such mark, or is gone.
fn mark(parts: &Observed, inode: InodeId, name: &'static str) -> Result<Vec<u8>, StatusError> {
    let query = Query::GetXattr { inode, name: name.into() };
    let answer =
        parts.state.read(|view| namespace::query(view, &Cred::root(), &query)).map_err(unreadable)?;
    Ok(if let Ok(QueryReply::Xattr(mark)) = answer { mark.into() } else { Vec::new() })
}

/// Reads this server's own state, because the status must not wait for a majority.
async fn all_snapshots(parts: &Observed) -> Result<Vec<Snapshot>, StatusError> {
    let mut all = Vec::new();
    let mut cursor = Some(u32::MAX);
    while let Some(upto) = cursor.take() {
        let query = PastQuery::List { which: Which::All, name: None, upto };
        let answer = parts.state.read(|view| snapshots::answer(view, None, &Cred::root(), &query));
        if let PastAnswer::List(page, next) = answer.map_err(unreadable)?? {
            all.extend(page);
            cursor = next;
        }
        runtime::yield_now().await;
    }
    Ok(all)
}

fn late(times: &BackupTimes, now: Timestamp) -> Vec<Finding> {
    let note = |(&(dir, tag), &at): (&BackupRoute, &Timestamp)| {
        let to = tag.map_or_else(String::new, |tag| format!(" to the target {tag:08x}"));
        let what = match now.secs().saturating_sub(at.secs()) / 3600 {
            _ if at == Timestamp::default() => format!("no backup of directory {dir}{to} is complete"),
            ..AGE_HOURS_MAX => return None,
            hours => format!("the last complete backup of directory {dir}{to} is {hours} hours old"),
        };
        let hint = "look at the job that makes it; if it has ended for good, remove its snapshots";
        Some(Finding::new(HealthCode::BackupLate, what, hint).about(dir.to_string()))
    };
    times.iter().filter_map(note).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_target_is_late_by_itself() {
        let hour = |count: i64| Timestamp::from_parts(count * 3600, 0);
        let times = [(1, 0), (2, 60), (3, 70)].map(|(dir, at)| ((InodeId(dir), Some(7)), hour(at)));
        let late = late(&times.into(), hour(100));
        assert_eq!(Vec::from_iter(late.iter().map(|note| &note.subject[..])), ["1", "2"]);
    }
}
