//! Uploads the written bytes of a file: cuts them into blocks, sends these, and tries again after a failure.
//!
//! `file` calls these methods with its state locked. Holds: a file has at most `upload_depth` blocks that
//! are not durable yet, including failed ones, and fewer if its backlog shows that they take long.
//! Not here: publishing durable blocks.

use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;

use crate::namespace::rewrite::Rewrite;
use crate::types::{BlockRef, DataNode, InodeId, Layout, Policy, PolicyOf, StoragePolicyOf};
use crate::wire::compose::{Composed, Destination};

use super::File;
use super::job::{End, FileJob};
use super::unpublished::{FileState, Pending, PendingState};
use crate::blocks::budget::CountedBytes;
use crate::blocks::fair_semaphore::FairPermit;
use crate::blocks::upload::BlockIds;
use crate::{Client, ClientError};

impl File {
    /// The length of a full block in bytes.
    pub(super) fn full_len(&self) -> usize {
        self.0.block_len.load(Relaxed)
    }

    /// Fetches the block length from the file's policy when the dirty bytes first exceed the shortest block
    /// length that any policy allows. Until then no block can be full, so the length does not matter. `held`
    /// is the number of dirty bytes of the file, and `more` is the number that a write adds.
    pub(super) async fn follow_policy(&self, held: usize, more: usize) {
        if (held..held + more).contains(&(Policy::BLOCK_LEN_MIN as usize)) {
            let source = self.core().delegations.policy_source(self.inode());
            self.0.block_len.store(Box::pin(self.core().transfers.block_len_of(source)).await, Relaxed);
        }
    }

    /// Brings the client's total of dirty bytes up to date with the dirty bytes of this file.
    pub(super) fn count(&self, state: &mut FileState) {
        self.core().transfers.count_dirty(state.counted, state.dirty.len());
        state.counted = state.dirty.len();
    }

    /// Starts the upload of up to one block of dirty bytes, which are pending from now on.
    pub(super) async fn start_upload(&self, state: &mut FileState) {
        // Wait for the permit first, and only then take the bytes out of `dirty`. If the caller is dropped
        // during the wait, the bytes must still be in `dirty`. A short block is charged like a full one,
        // which bounds the number of requests.
        let budget = &self.core().transfers.budget;
        let permit = budget.take_charging(state.consumer, state.dirty.len(), self.full_len()).await;
        if let Some(block) = state.dirty.take_block(self.full_len()) {
            let ids = BlockIds::default();
            let task = self.upload_task(state, block.bytes.clone(), ids.clone(), permit);
            let copy =
                self.0.shared.then(|| CountedBytes::new(block.bytes.clone(), &self.core().transfers.kept));
            let uploading = PendingState::Uploading(block.bytes, task);
            state.pending.push_back(Pending {
                parts: block.parts,
                state: uploading,
                ids,
                copy,
                first_write: state.first_dirty_write,
                is_of_flush: false,
            });
        }
        self.count(state);
    }

    pub(super) fn upload_task(
        &self,
        state: &FileState,
        bytes: Bytes,
        ids: BlockIds,
        permit: FairPermit,
    ) -> FileJob<Result<BlockRef, ClientError>> {
        let core = self.core().clone();
        let session = self.session();
        let inode = self.inode();
        // Keep a short block in the cache, because programs often read the files that they have just written.
        // Full blocks are not kept, because a large file would displace everything else.
        let keeps = core.delegations.is_on() && bytes.len() < self.full_len();
        let entry = core.transfers.enqueue(&state.backlog, bytes.len());
        // Run the upload in the client's runtime, not in the caller's. The upload may outlive the caller's
        // thread, and would also delay the other calls that this thread answers.
        let _home = self.core().connection.home.enter();
        let upload = async move {
            let _permit = permit;
            let block = core
                .transfers
                .upload_patiently(core.policy_of(inode).await?, &session, bytes.clone(), &ids, entry)
                .await?;
            if keeps {
                core.transfers.sectors.put_block(&block, &bytes);
            }
            Ok::<_, ClientError>(block)
        };
        FileJob::spawn("client-upload", state.consumer.over(upload))
    }

    /// How many blocks of this file may be on their way.
    fn upload_depth(&self, state: &FileState) -> usize {
        let depth = self.core().transfers.upload_depth();
        if state.pending.is_empty() { depth } else { depth.min(state.backlog.depth(self.full_len())) }
    }

    /// Waits for the uploads of the oldest blocks while too many blocks of this file are not durable. Failed
    /// blocks count too: a program that ignores errors would otherwise fill the memory.
    pub(crate) async fn wait_for_oldest_blocks(&self, state: &mut FileState) -> Result<(), ClientError> {
        // When the failed blocks of all files exceed `dirty_max`, each file may keep only one block that is
        // not durable. Otherwise the files together would fill the memory.
        let is_crowded = self.core().transfers.failed.len() > self.core().connection.options.dirty_max;
        let max = if is_crowded { 1 } else { self.upload_depth(state) };
        while state.pending.iter().filter(|p| p.is_to_be_stored()).count() >= max {
            let Some(oldest) = state.pending.iter().position(Pending::is_to_be_stored) else { break };
            self.finish_upload(state, oldest).await?;
        }
        Ok(())
    }

    /// Starts the upload of a failed block again.
    async fn begin_again(&self, state: &mut FileState, index: usize) {
        if let PendingState::Failed(failed) = &state.pending[index].state {
            let bytes = failed.bytes().clone();
            let permit = self.core().transfers.budget.take(state.consumer, bytes.len()).await;
            let task = self.upload_task(state, bytes.clone(), state.pending[index].ids.clone(), permit);
            state.pending[index].state = PendingState::Uploading(bytes, task);
        }
    }

    /// Waits for an upload. If it has failed before, it is tried again.
    pub(super) async fn finish_upload(&self, state: &mut FileState, index: usize) -> Result<(), ClientError> {
        self.begin_again(state, index).await;
        state.pending[index].finish(&self.core().transfers.failed).await
    }

    /// Returns a running upload of the writes up to the number `last`, or else the outcome of all of them.
    /// Those that have failed before are all restarted first, so that they run in parallel.
    pub(super) async fn advance_uploads(
        &self,
        state: &mut FileState,
        last: u64,
    ) -> Result<Option<End>, ClientError> {
        let count = state.pending.partition_point(|pending| pending.first_write <= last);
        for index in 0..count {
            self.begin_again(state, index).await;
        }
        if let Some(end) = state.pending.range(..count).rev().find_map(Pending::running_upload) {
            return Ok(Some(end));
        }
        let mut first_error = None;
        for pending in state.pending.range_mut(..count) {
            if let Err(e) = pending.finish(&self.core().transfers.failed).await {
                first_error = first_error.or(Some(e));
            }
        }
        first_error.map_or(Ok(None), Err)
    }
}

impl Client {
    /// From now on a fast stream may exceed `blocks_in_flight`, within the client's memory.
    #[macros::internal]
    pub fn let_blocks_in_flight_grow(&self) {
        self.core.transfers.let_depths_grow();
    }

    /// How this client stores new blocks of a file, or of new files in a directory.
    ///
    /// # Errors
    /// When no server answers.
    #[macros::boxed]
    pub async fn layout(&self, inode: InodeId) -> Result<Layout, ClientError> {
        Ok(self.core.policy_of(inode).await?.policy.layout(self.map().layout))
    }

    /// As [`Client::policy`], with the tier.
    #[macros::boxed]
    #[macros::internal]
    pub async fn tiered_policy(&self, inode: InodeId) -> Result<StoragePolicyOf, ClientError> {
        self.core.transfers.ask_tiered_policy(inode, self.core.deadline()).await
    }

    /// The policy of a file or directory.
    ///
    /// # Errors
    /// When no server answers.
    #[macros::boxed]
    pub async fn policy(&self, inode: InodeId) -> Result<PolicyOf, ClientError> {
        self.core.transfers.ask_policy(inode, self.core.deadline()).await
    }

    /// True if `server` can be reached, as [`Client::compose_block`] needs it.
    #[macros::boxed]
    #[macros::internal]
    pub async fn composes(&self, server: &DataNode) -> bool {
        self.core.transfers.reaches(server).await
    }

    /// Lets `server` write the block that `rewrite` describes. This needs a server's key.
    #[macros::boxed]
    #[macros::internal]
    pub async fn compose_block(
        &self,
        rewrite: &Rewrite,
        server: &DataNode,
        destination: Destination,
    ) -> Result<(BlockRef, Composed), ClientError> {
        self.core.transfers.compose_block(rewrite, server, destination).await
    }

    /// Sees to it that the sites allow the swap of a new block. Keep the result until the swap is committed.
    #[macros::boxed]
    #[macros::internal]
    pub async fn permit_swap(&self, block: BlockRef) -> Result<crate::Permit, ClientError> {
        let session = block.id.session;
        let applied = crate::wire::Applied::No;
        let live = self.core.connection.live_session().filter(|live| live.id() == session);
        let live = live.ok_or(ClientError::SessionExpired { session, applied })?;
        let permit = self.core.transfers.permit(&live, &[block], Some(self.core.deadline())).await;
        permit.inspect_err(|_| self.core.transfers.abandon([block]))
    }

    /// Call this if a swap has got no answer. It may still commit, so with sites the session is given up: its
    /// waiver then lasts until the cluster refuses its blocks.
    #[macros::internal]
    pub fn doubt_swap(&self) {
        if let Some(session) = self.core.connection.live_session()
            && self.sites().is_some()
        {
            session.set_gone();
        }
    }

    /// Copies `block` into a second failure domain, if it lacks one and one has returned.
    #[macros::boxed]
    #[macros::internal]
    pub async fn settle_swapped(&self, block: BlockRef) -> Result<(), ClientError> {
        self.core.transfers.settle_swapped(block).await
    }

    /// Writes the block that `rewrite` describes.
    #[macros::boxed]
    #[macros::internal]
    pub async fn copy_block(
        &self,
        rewrite: &Rewrite,
        write_rule: Option<u8>,
    ) -> Result<BlockRef, ClientError> {
        self.core.transfers.copy_block(rewrite, write_rule).await
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::OpenOptions;
    use crate::testing::{Fake, Fault};
    use crate::types::NodeId;

    /// Further attempts to store a block reuse its id, so that a data server keeps only one copy of the
    /// block.
    #[tokio::test]
    async fn a_block_that_is_tried_again_is_stored_once() {
        let fake = Fake::start(1, 3).await;
        let client = fake.client_within(Duration::from_secs(1)).await;
        let file = client.open("/f", OpenOptions::writing()).await.unwrap();
        file.write_at(0, Bytes::from(vec![7; 10_000])).await.unwrap();
        let others = [NodeId(101), NodeId(102)].map(|node| &fake.data[&node]);
        others.iter().for_each(|server| server.set(Fault::Refuses));
        for _ in 0..2 {
            std::assert_matches!(file.flush().await, Err(ClientError::NotDurable { .. }));
        }
        others.iter().for_each(|server| server.set(Fault::None));
        file.flush().await.unwrap();
        assert_eq!(fake.data[&NodeId(103)].blocks.lock().len(), 1);
    }

    /// A range that is overwritten before it could be stored is kept only once.
    #[tokio::test]
    async fn a_range_that_is_written_again_is_kept_once() {
        let fake = Fake::start(1, 3).await;
        let client = fake.client_within(Duration::from_secs(1)).await;
        let file = client.open("/f", OpenOptions::writing()).await.unwrap();
        fake.data.values().for_each(|server| server.set(Fault::Refuses));
        file.write_at(1 << 20, Bytes::from(vec![7; 60_000])).await.unwrap();
        for _ in 0..2 {
            file.flush().await.unwrap_err();
            file.write_at(0, Bytes::from(vec![8; 4096])).await.unwrap();
        }
        let state = file.0.state.lock().await;
        assert_eq!((state.pending.len(), state.dirty.len()), (1, 4096));
    }
}
