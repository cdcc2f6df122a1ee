//! Frees the space of blocks that were stored for a file but will not be published.
//!
//! A data server keeps a block of a live session until the cluster says that nothing refers to the block any
//! more. The cluster says so only about blocks that were once published. An unpublished block would stay
//! until its session ends, which for a mount may take months. So this module publishes such blocks in a file
//! without a name, and deletes that file at once.
//! Holds: a failure here does not fail the caller. The blocks then take space until the session ends.

use crate::types::{
    BlockRef, Cred, Extent, ExtentSource, MakeUnnamed, Publish, ROOT_INODE, SetAttr, SetAttrs, Update,
};

use super::File;
use super::unpublished::PUBLISH_EXTENTS_MAX;
use crate::ClientError;

impl File {
    /// Frees the space of `blocks`. They were stored, but will never be published.
    pub(super) async fn give_back(&self, blocks: Vec<BlockRef>) {
        if blocks.is_empty() {
            return;
        }
        let count = blocks.len();
        match self.publish_unnamed(blocks.clone()).await {
            Ok(()) => logs::debug!(inode = self.inode().0, count, "discarded unpublished blocks"),
            Err(ClientError::Fs(crate::types::FsError::Quota)) => self.core().transfers.abandon(blocks),
            Err(error) => {
                logs::warn!(
                    inode = self.inode().0,
                    count,
                    %error,
                    "cannot discard unpublished blocks: they use space until this session ends"
                );
            }
        }
    }

    async fn publish_unnamed(&self, blocks: Vec<BlockRef>) -> Result<(), ClientError> {
        let client = self.0.client.with_cred(Cred::root());
        let parent = match self.core().connection.tokens.path() {
            Some(path) => client.stat(path).await?.inode,
            None => ROOT_INODE,
        };
        let make = MakeUnnamed { parent, mode: 0, umask: 0, linkable: false };
        let (_, unnamed) = client.make_unnamed_shared(make).await?;
        if unnamed.session().id() != self.session().id() {
            // The session that stored the blocks has ended, so they are reclaimed anyway.
            return Ok(());
        }
        let mut state = unnamed.0.state.lock().await;
        for blocks in blocks.chunks(PUBLISH_EXTENTS_MAX) {
            let mut offset = 0;
            let extent = |block: &BlockRef| {
                let len = u64::from(block.len);
                offset += len;
                let source = ExtentSource::Block { block: *block, block_offset: 0 };
                Extent { offset: offset - len, len, source }
            };
            let extents = blocks.iter().map(extent).collect();
            let publish =
                Publish { inode: unnamed.inode(), extents, grow_to: None, append: false, mtime: None };
            unnamed.update(&mut state, Update::Publish(publish), 0).await?;
        }
        // Each publish above started at offset 0, so it overwrote blocks of earlier publishes and thereby
        // freed them. This truncate frees the remaining blocks. The file itself is deleted when the cluster
        // learns that no client has it open.
        let set = SetAttr { size: Some(0), ..SetAttr::default() };
        let cut = Update::SetAttrs(SetAttrs { inode: unnamed.inode(), set, by_handle: true });
        unnamed.update(&mut state, cut, 0).await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;

    use crate::PutOptions;
    use crate::namespace;
    use crate::testing::{Fake, Fault};

    /// Blocks that were stored but never published are deleted when the file is truncated or given up, not
    /// only when the mount ends.
    #[tokio::test]
    async fn stored_blocks_that_are_never_published_are_deleted() {
        let fake = Fake::start(1, 3).await;
        let client = fake.client_within(Duration::from_secs(1)).await;
        let inode = client.put(&b""[..], "/f", PutOptions::default()).await.unwrap().inode;
        let queued = || namespace::reclaim_queue(&fake.world.view(), None, 100).unwrap();
        for truncates in [false, true] {
            let file = client.share(inode).await.unwrap();
            let block_len = usize::try_from(file.block_len()).unwrap();
            file.write_at(0, Bytes::from(vec![7; block_len])).await.unwrap();
            while !file.0.state.lock().await.pending.iter().all(|p| p.has_ended()) {
                crate::runtime::sleep(Duration::from_millis(5)).await;
            }
            let newest = fake.data.values().filter_map(|server| server.blocks.lock().keys().max().copied());
            let stored = newest.max().unwrap();
            fake.data.values().for_each(|server| server.set(Fault::Refuses));
            file.write_at(1 << 30, Bytes::from(vec![8; block_len])).await.unwrap();
            file.flush().await.unwrap_err();
            fake.data.values().for_each(|server| server.set(Fault::None));
            if truncates {
                let mut state = file.0.state.lock().await;
                let cut = state.cut(0);
                drop(state);
                file.give_back(cut).await;
            } else {
                file.give_up(|| true, true).await;
            }
            assert!(queued().iter().any(|one| one.block == stored), "the block is to be deleted");
            assert_eq!(client.stat("/f").await.unwrap().size, 0);
        }
    }
}
