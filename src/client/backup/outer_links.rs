//! Separates the files of a mirror's sealed end from their hard links outside it.
//!
//! Such links date from a time when the directory was writable. The other side knows nothing of them, so its
//! changes must not reach them, and the seal refuses a change of such a file.
//! Holds: afterwards each path of the tree shows what it showed before. No byte of a block is copied.

use std::collections::BTreeMap;

use futures::FutureExt;

use super::forecast::Forecast;
use super::frozen::FrozenTree;
use super::plan::BackupPlan;
use super::progress::Progress;
use super::rebuild::{Rebuilder, partial, run};
use super::snapshot_path::SnapshotPart;
use super::step::{Names, relative};
use crate::ClientError;
use crate::types::InodeId;
use crate::types::past::PastQuery;

const ADVICE: &str = "files like this one have hard links outside the mirror, and need copies of their own: raise \
                      the quotas of their owners, or remove those links";

impl Rebuilder {
    /// The live directory of `present` is equal to it. `linked` has live files with their numbers of names.
    /// Those of them that have a name outside are replaced by clones, as if a copy had lacked them.
    pub(super) async fn separate(
        &self,
        present: &SnapshotPart,
        linked: BTreeMap<InodeId, u32>,
    ) -> Result<(), ClientError> {
        if linked.is_empty() {
            return Ok(());
        }
        let tree = FrozenTree::of(&self.client, present).await?;
        let paths = tree.paths(&Vec::from_iter(linked.keys().copied())).await?;
        let mut shared = Vec::new();
        let mut example = Names::new();
        for ((file, name_count), paths) in linked.into_iter().zip(paths) {
            // A file without a path was made here since. A full list may lack paths, whose links must stay.
            let has_all_paths = (1..PastQuery::PATHS_MAX).contains(&paths.len());
            if has_all_paths && paths.len() < name_count as usize {
                shared.push(file);
                example.clone_from(&paths[0]);
            }
        }
        if shared.is_empty() {
            return Ok(());
        }
        if let Some(mut forecast) = Forecast::begin(&self.client, &present.snapshot).await? {
            for file in &shared {
                forecast.follow_clone(*file).await?;
            }
            forecast.judge().await.map_err(|error| partial(error.at(relative(&example)), ADVICE.into()))?;
        }
        let lacking = tree.clone().without(&shared).await?;
        let unseen = Progress::default();
        for (old, new) in [(tree.clone(), lacking.clone()), (lacking, tree)] {
            run(&BackupPlan::new(Some(old), new), &self.target(present.top, &unseen), &unseen)
                .boxed()
                .await?;
        }
        Ok(())
    }
}
