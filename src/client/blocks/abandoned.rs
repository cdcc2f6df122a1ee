//! Tells the cluster which blocks of failed uploads will never be published.
//!
//! Data servers keep an unpublished block as long as its session lives, which for a mount may be months.
//! Holds: a block is given up only if no later update names it, and no upload can use its id again.
//! If the cluster does not get the message, the space comes back when the session ends.

use std::sync::Arc;
use std::time::Duration;

use super::transfers::Transfers;
use crate::connection::Connection;
use crate::error::ClientError;
use crate::runtime;
use crate::types::{BlockRef, Extent, ExtentSource, FsError, Unreferenced};
use crate::wire::message::{BLOCKS_MAX, MetaRequest};

/// Pause before each message, in which more blocks gather.
const PAUSE: Duration = Duration::from_secs(1);

impl Transfers {
    /// Gives up stored blocks that no update will name any more.
    pub(crate) fn abandon(&self, blocks: impl IntoIterator<Item = BlockRef>) {
        for block in blocks {
            self.lone.lock().remove(&block.id);
            self.data.abandoned.blocks.lock().push(Unreferenced { block: block.id, group: block.group });
        }
        self.data.abandoned.added.notify_one();
    }

    /// Gives up the blocks of `extents` if a quota has refused them. The cluster skips those in use.
    pub(crate) fn abandon_refused(&self, error: &ClientError, extents: &[Extent]) {
        if error.fs() == Some(FsError::Quota) {
            self.abandon(extents.iter().filter_map(|extent| match extent.source {
                ExtentSource::Block { block, .. } => Some(block),
                _ => None,
            }));
        }
    }
}

/// Sends the abandoned blocks until the client closes. The session ends with the client, which frees the
/// blocks that were not reported.
pub(crate) async fn report(transfers: Arc<Transfers>) {
    loop {
        transfers.data.abandoned.added.notified().await;
        runtime::sleep(PAUSE).await;
        let blocks = std::mem::take(&mut *transfers.data.abandoned.blocks.lock());
        // One session at a time, because a request that names an ended session may be refused as a whole.
        for of_session in blocks.chunk_by(have_one_session) {
            for page in of_session.chunks(BLOCKS_MAX) {
                if let Err(error) = send(&transfers.connection, page).await {
                    logs::debug!(%error, "the blocks of failed uploads stay until the session ends");
                }
            }
        }
    }
}

fn have_one_session(a: &Unreferenced, b: &Unreferenced) -> bool {
    a.block.session == b.block.session
}

async fn send(connection: &Connection, blocks: &[Unreferenced]) -> Result<(), ClientError> {
    connection.request(&MetaRequest::Abandon(blocks.to_vec()), connection.deadline()).await.map(drop)
}

#[cfg(test)]
mod tests {
    use crate::testing::Fake;
    use crate::types::{BlockId, BlockRef, Checksum, DomainLabel, GroupId, SessionId};

    #[tokio::test]
    async fn an_abandoned_block_no_longer_counts_as_lone() {
        let fake = Fake::start(1, 0).await;
        let client = fake.client().await;
        let transfers = &client.core.transfers;
        let id = BlockId { session: SessionId(1), index: 1 };
        transfers.lone.lock().insert(id, DomainLabel::default());
        transfers.abandon([BlockRef { id, group: GroupId(1), len: 1, checksum: Checksum(0) }]);
        assert!(transfers.lone.lock().is_empty());
    }
}
