//! What these commands share: the line of progress and the summary.

use std::process::ExitCode;
use std::time::Duration;

use serde_json::Value;

use super::super::{Failure, progress, text};
use crate::client::backup::{Origin, Progress};
use crate::runtime;
use crate::types::snapshots::Snapshot;

/// The exit code of a command that has saved or restored all but some files.
pub(super) const INCOMPLETE: u8 = 3;

/// Shows `progress` while `work` runs.
pub(super) async fn showing<T>(progress: &Progress, work: impl Future<Output = T>) -> T {
    let (bytes, inodes) = (progress::bytes(None), progress::things(None, "inodes"));
    let mut work = Box::pin(work);
    loop {
        if let Ok(done) = runtime::timeout(Duration::from_millis(200), &mut work).await {
            return done;
        }
        bytes.set_position(progress.totals().bytes);
        inodes.set_position(progress.totals().inodes);
    }
}

pub(in super::super) fn doubt(snapshot: &Snapshot) -> Option<String> {
    let mounts = text::shown(snapshot.silent.join(", ").as_bytes());
    (!mounts.is_empty()).then(|| {
        format!("may lack the last writes of mounts that are silent, cannot store them, or are of an older release: {mounts}")
    })
}

/// The exit code for a copy. Warns if the copy lacks files.
pub(super) fn outcome(copy: &Origin) -> ExitCode {
    let (true, Ok(list)) = (copy.is_incomplete(), copy.list_name()) else { return ExitCode::SUCCESS };
    text::complain(&format!("{} lacks files that could not be read: its file {list} names them", copy.name));
    INCOMPLETE.into()
}

pub(super) fn warn_of_left_out(progress: &Progress) {
    let totals = progress.totals();
    if totals.left_out > 0 {
        text::complain(&format!(
            "{} owners, modes, extended attributes or headers of S3 were left out: they need root, a key \
             for all files, and a filesystem that stores them",
            totals.left_out
        ));
    }
}

/// The last line of a command: `json` with the totals, or `words` with them. Warns of what was left out.
pub(super) fn summary(json: Option<Value>, words: &str, progress: &Progress) -> String {
    warn_of_left_out(progress);
    let totals = progress.totals();
    let Some(mut json) = json else {
        let (words, size) = (text::shown(words.as_bytes()), text::size(totals.bytes, false));
        return format!("{words}: {} inodes, {size}\n", totals.inodes);
    };
    for (key, count) in [("inodes", totals.inodes), ("bytes", totals.bytes), ("left_out", totals.left_out)] {
        json[key] = count.into();
    }
    format!("{json}\n")
}

/// Ends a command that has succeeded with its [`summary`].
pub(super) fn done(json: Option<Value>, words: &str, progress: &Progress) -> Result<ExitCode, Failure> {
    text::end(text::print(&summary(json, words, progress)), ExitCode::SUCCESS)
}
