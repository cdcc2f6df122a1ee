//! What these commands share: the line of progress and the summary.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use serde_json::Value;

use super::super::{Failure, progress, text};
use crate::client::backup::{Origin, Progress};
use crate::client::{Client, ClientError};
use crate::runtime;
use crate::types::InodeId;
use crate::types::object_versions::VersionedBuckets;
use crate::types::snapshots::Snapshot;

/// The exit code of a command that has saved or restored all but some files.
pub(super) const INCOMPLETE: u8 = 3;

/// Shows `progress` while `work` runs.
pub(super) async fn showing<T>(progress: &Progress, work: impl Future<Output = T>) -> T {
    let bytes = progress::bytes(None);
    let inodes = progress::things(None, "inodes");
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
    (!mounts.is_empty())
        .then(|| format!("may lack the last writes of mounts that are silent or cannot store them: {mounts}"))
}

/// Warns if the directory at `path` has histories of S3 objects, which a clone or a mirror does not carry.
pub(super) async fn warn_of_versions(client: &Client, dir: InodeId, path: &Path) -> Result<(), ClientError> {
    let found = client.uncopied_histories(dir).await?;
    if let Some(subject) = keepers_of_versions(&found, path) {
        text::complain(&format!(
            "{subject} versions of S3 objects, but the copy has only the current versions, and no locks"
        ));
    }
    Ok(())
}

fn keepers_of_versions(found: &VersionedBuckets, top: &Path) -> Option<String> {
    let shown = |below: &[u8]| {
        let path = top.join(std::ffi::OsStr::from_bytes(below));
        text::shown(path.components().as_path().as_os_str().as_bytes())
    };
    match &found.buckets[..] {
        [] => found.is_inside.then(|| format!("the bucket above {} keeps", shown(b""))),
        [only] => Some(format!("{} keeps", shown(&only.path))),
        all @ [first, ..] => Some(format!("{} buckets, such as {}, keep", all.len(), shown(&first.path))),
    }
}

/// Warns if a stream has left out the history of a bucket. Returns whether it has.
pub(super) fn warn_of_lost_versions(progress: &Progress) -> bool {
    if progress.lacks_versions() {
        text::complain(
            "the copy has only the current versions of S3 objects, and no locks. For all of them, copy the whole \
             bucket as root or its owner, from a snapshot that was taken after `pohmelfs cluster upgrade`",
        );
    }
    progress.lacks_versions()
}

/// The exit code for a copy. Warns if the copy lacks files.
pub(super) fn outcome(copy: &Origin) -> ExitCode {
    if !copy.is_incomplete() {
        return ExitCode::SUCCESS;
    }
    let Ok(list) = copy.list_name() else { return ExitCode::SUCCESS };
    text::complain(&format!("{} lacks files that could not be read: its file {list} names them", copy.name));
    INCOMPLETE.into()
}

pub(super) fn warn_of_left_out(progress: &Progress) {
    let totals = progress.totals();
    if totals.left_out > 0 {
        text::complain(&format!(
            "{} owners, modes, extended attributes or headers of S3 were left out. Headers of S3 are kept \
             only in a cluster, with a key for all files. The others need a filesystem that stores them, and \
             the right to set them",
            totals.left_out,
        ));
    }
}

/// The last line of a command: `json` with the totals, or `words` with them. Warns of what was left out.
pub(super) fn summary(json: Option<Value>, words: &str, progress: &Progress) -> String {
    warn_of_left_out(progress);
    let totals = progress.totals();
    let Some(mut json) = json else {
        let words = text::shown(words.as_bytes());
        let size = text::size(totals.bytes, false);
        return format!("{words}: {} inodes, {size}\n", totals.inodes);
    };
    for (key, count) in [("inodes", totals.inodes), ("bytes", totals.bytes), ("left_out", totals.left_out)] {
        json[key] = count.into();
    }
    format!("{json}\n")
}

/// Prints the [`summary`] of work that has succeeded.
pub(super) fn print_summary(json: Option<Value>, words: &str, progress: &Progress) -> Result<(), Failure> {
    text::unless_closed(text::print(&summary(json, words, progress)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::object_versions::{BucketState, VersionedBucket, Versioning};

    #[test]
    fn a_copy_names_the_buckets_in_it_and_above_it() {
        let subject = |is_inside, paths: &[&str]| {
            let versioning = Versioning::new(BucketState::Suspended);
            let bucket = |path: &&str| VersionedBucket { dir: InodeId(5), path: (*path).into(), versioning };
            let found =
                VersionedBuckets { is_inside, buckets: paths.iter().map(bucket).collect(), next: None };
            keepers_of_versions(&found, Path::new("/s3"))
        };
        assert_eq!(subject(false, &[]), None);
        assert_eq!(subject(true, &[]).unwrap(), "the bucket above /s3 keeps");
        assert_eq!(subject(false, &[""]).unwrap(), "/s3 keeps");
        assert_eq!(subject(false, &["a", "b"]).unwrap(), "2 buckets, such as /s3/a, keep");
    }
}
