//! Keeps a bucket from being sealed while a file in it is open for writing.
//!
//! A program may change such a file through a mapping, and the mount learns of that too late to refuse it.
//! Holds: an open for writing either fails, or is in the answer to the sealing.

use std::collections::BTreeSet;
use std::time::Duration;

use super::MountFs;
use crate::client::ClientError;
use crate::runtime;
use crate::types::Epoch;

/// Pause after each answer, which may have failed.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Longest wait for the opens in progress. New ones wait meanwhile.
const OPENS_PATIENCE: Duration = Duration::from_secs(1);

impl MountFs {
    /// Answers each sealing. Nothing is lost at a stop: the session ends, or the next program answers.
    pub(crate) async fn answer_sealings(self) {
        let mut answered = None;
        loop {
            if let Err(error) = self.answer_next_sealing(&mut answered).await {
                logs::debug!(%error, "cannot tell which files are open for writing");
            }
            runtime::sleep(RETRY_PAUSE).await;
        }
    }

    async fn answer_next_sealing(&self, answered: &mut Option<Epoch>) -> Result<(), ClientError> {
        let shared = &self.shared;
        let epoch = shared.client.next_sealing(*answered).await?;
        // A slow open must not hide the files that are open already: a sealing passes a silent mount by.
        let are_all = runtime::timeout(OPENS_PATIENCE, shared.opening_writers.write()).await.is_ok();
        let writers = shared.files.select(|open| open.writable);
        let open = BTreeSet::from_iter(writers.into_iter().map(|(_, open)| open.file.inode()));
        shared.client.answer_sealing(epoch, Vec::from_iter(open), are_all).await?;
        *answered = are_all.then_some(epoch);
        Ok(())
    }
}
