//! What the histories of S3 buckets add to `du`. A noncurrent version or a delete marker counts like a file
//! at the top of its bucket, as it does in the cluster's sums.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::super::text;
use super::tree::TreeEntry;
use super::{Failures, join};
use crate::client::{Client, ClientError};
use crate::types::InodeId;
use crate::types::object_versions::{HistoryTotals, VersionListing, VersionedBucket};

/// The buckets with a history in one argument of `du`, each with its path.
#[derive(Default)]
pub(super) struct Histories(Vec<(PathBuf, VersionedBucket)>);

impl Histories {
    pub(super) async fn below(client: &Client, top: &Path, dir: InodeId) -> Result<Self, ClientError> {
        let mut buckets = match client.versioned_buckets(dir).await {
            // The walk reports a directory that cannot be listed.
            Err(error) if error.fs().is_some() => Vec::new(),
            found => found?.buckets,
        };
        buckets.retain(|bucket| bucket.versioning.totals.noncurrent + bucket.versioning.totals.markers > 0);
        Ok(Self(buckets.into_iter().map(|bucket| (join(top, &bucket.path), bucket)).collect()))
    }

    /// Adds an entry for each noncurrent version and each marker.
    pub(super) async fn list(
        &self,
        client: &Client,
        entries: &mut Vec<TreeEntry>,
        failures: &mut Failures,
    ) -> Result<(), ClientError> {
        for (path, bucket) in &self.0 {
            let mut next = Some(VersionListing::all());
            while let Some(listing) = next.take() {
                match client.list_versions(bucket.dir, listing).await {
                    Ok(page) => {
                        for (_, version) in page.nameless() {
                            let path = path.join(version.id.to_string());
                            entries.push(TreeEntry { path, attr: version.attr.clone() });
                        }
                        next = VersionListing::behind(&page);
                    }
                    Err(error) if error.is_about_key() => text::complain(&format!(
                        "{}: the figures lack the noncurrent versions, which only a key for all files may list",
                        text::shown(path.as_os_str().as_bytes())
                    )),
                    Err(error) => failures.refused(error.at(path))?,
                }
            }
        }
        Ok(())
    }

    /// The totals of the histories at or below `dir`, if there are any.
    pub(super) fn totals(&self, dir: &Path) -> Option<HistoryTotals> {
        let mut totals = None::<HistoryTotals>;
        for (_, bucket) in self.0.iter().filter(|(path, _)| path.starts_with(dir)) {
            *totals.get_or_insert_default() += bucket.versioning.totals;
        }
        totals
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::object_versions::{BucketState, Versioning};

    #[test]
    fn a_history_counts_in_its_bucket_and_above() {
        let bucket = |path: &str, markers| {
            let totals = HistoryTotals { markers, ..HistoryTotals::default() };
            let versioning = Versioning { totals, ..Versioning::new(BucketState::Enabled) };
            (PathBuf::from(path), VersionedBucket { dir: InodeId(5), path: Vec::new(), versioning })
        };
        let histories = Histories(vec![bucket("/s3/a/", 1), bucket("/s3/ab", 2)]);
        let markers =
            ["/", "/s3/a", "/s3/a/x"].map(|dir| histories.totals(Path::new(dir)).map(|all| all.markers));
        assert_eq!(markers, [Some(3), Some(1), None]);
    }
}
