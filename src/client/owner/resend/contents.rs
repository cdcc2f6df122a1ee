//! Stores the file contents of the next changes in blocks of the new session.
//!
//! Holds: no block of the ended session is published, because data servers may delete it at any moment. The
//! bytes of small files are still in memory; other blocks are read back and stored again.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt, stream};

use super::super::super::ClientError;
use super::super::super::blocks::transfers::Transfers;
use super::super::super::blocks::upload::BlockIds;
use super::super::super::connection::Connection;
use super::super::super::metadata::session::Session;
use super::super::packs::{Packs, UPLOAD_PATIENCE};
use super::super::unstored::DEPTH_MAX;
use super::Resender;
use super::change::Change;
use crate::runtime::{self, Instant};
use crate::types::{BlockId, BlockRef, Extent, ExtentSource, InodeId, Resend};

/// Number of blocks in flight.
const AT_A_TIME: usize = 4;
/// A block is given up if data servers stay away or full for this long while the session lives. All other
/// changes of the client wait meanwhile.
const AWAY_MAX: Duration = Duration::from_secs(600);
/// A block is given up if all its servers say for this long that they do not have it.
const MISSING_MAX: Duration = Duration::from_secs(10);

/// What was stored in one session.
#[derive(Default)]
pub(super) struct Contents {
    /// The copy of each old block; `None` if the block is given up.
    copies: BTreeMap<BlockId, Option<BlockRef>>,
    /// The ids of earlier attempts to store a copy.
    attempts: BTreeMap<BlockId, BlockIds>,
    /// The extents of packed publishes, by their position in the log.
    packed: BTreeMap<u64, Vec<Extent>>,
    /// True after a failed upload: the bytes of small files then go to the metadata servers.
    is_inline: bool,
    failing_since: Option<Instant>,
}

impl Contents {
    /// The extents to publish for a change. `None` if one of its blocks is given up.
    pub(super) fn extents(&self, change: &Change) -> Option<Vec<Extent>> {
        if let Some(extents) = self.packed.get(&change.position) {
            return Some(extents.clone());
        }
        let (mut extents, mut packs) = (self.with_copies(change)?, Packs::default());
        // This cuts long inline extents to the length that the namespace accepts.
        packs.add(&mut extents);
        packs.resolve(&mut extents);
        Some(extents)
    }

    fn with_copies(&self, change: &Change) -> Option<Vec<Extent>> {
        let mut extents = change.extents().to_vec();
        for extent in &mut extents {
            if let ExtentSource::Block { block, .. } = &mut extent.source {
                *block = self.copies.get(&block.id).copied().flatten()?;
            }
        }
        Some(extents)
    }
}

impl Resender<'_> {
    /// Stores the contents of all changes that the next request may carry.
    pub(super) async fn store_contents(&mut self) -> Result<(), ClientError> {
        self.copy_blocks().await?;
        let (transfers, session, contents) = (self.transfers, &*self.session, &mut self.contents);
        let mut uploads = Vec::new();
        for change in self.changes.iter().take(Resend::CHANGES_MAX) {
            if change.is_packed && !contents.is_inline && !contents.packed.contains_key(&change.position) {
                uploads.extend(
                    contents.with_copies(change).map(|all| pack(transfers, session, change.position, all)),
                );
            }
        }
        let mut uploads = stream::iter(uploads).buffer_unordered(AT_A_TIME);
        while let Some(stored) = uploads.next().await {
            match stored {
                Ok((position, extents)) => drop(contents.packed.insert(position, extents)),
                Err(error) if session.is_gone() => return Err(error),
                Err(error) => {
                    logs::warn!(%error, "cannot store closed files in blocks: their bytes go to the metadata servers");
                    contents.is_inline = true;
                    self.owner.state.write().habits.stop_packing(runtime::now());
                    break;
                }
            }
        }
        Ok(())
    }

    async fn copy_blocks(&mut self) -> Result<(), ClientError> {
        let (transfers, session, mut copies) = (self.transfers, self.session.clone(), BTreeMap::new());
        for change in self.changes.iter().take(Resend::CHANGES_MAX) {
            for extent in change.extents() {
                if let (ExtentSource::Block { block, .. }, Some(file)) =
                    (&extent.source, change.update.subject())
                    && !self.contents.copies.contains_key(&block.id)
                {
                    let ids = self.contents.attempts.entry(block.id).or_default().clone();
                    copies.insert(
                        block.id,
                        copy(self.connection, transfers, &session, *block, self.policy_source(file), ids),
                    );
                }
            }
        }
        let mut copies = stream::iter(Vec::from_iter(copies.into_values())).buffer_unordered(AT_A_TIME);
        while let Some((block, copied)) = copies.next().await {
            let copy = match copied {
                Ok(copy) => Some(copy),
                Err((error, patience)) => {
                    let since = *self.contents.failing_since.get_or_insert_with(runtime::now);
                    if since.elapsed() < patience || session.is_gone() || !session.surely_lives() {
                        return Err(error);
                    }
                    logs::error!(%block, %error, "a block of a closed file is lost");
                    self.spare_old_files();
                    None
                }
            };
            self.contents.failing_since.take_if(|_| copy.is_some());
            self.contents.copies.insert(block, copy);
            self.owner.state.write().counts.batches += 1;
        }
        Ok(())
    }

    /// The nearest inode on the path of `inode` that is older than the log.
    fn policy_source(&self, inode: InodeId) -> InodeId {
        let path = std::iter::successors(Some(inode), |inode| self.names.get(inode).map(|(dir, _)| *dir));
        path.take(DEPTH_MAX).find(|inode| !self.made.contains(inode)).unwrap_or(inode)
    }
}

/// Stores the inline bytes of `extents` as one block.
async fn pack(
    transfers: &Transfers,
    session: &Session,
    position: u64,
    mut extents: Vec<Extent>,
) -> Result<(u64, Vec<Extent>), ClientError> {
    let (mut packs, ids) = (Packs::default(), BlockIds::default());
    packs.add(&mut extents);
    let all = Vec::from_iter(0..packs.count());
    let upload =
        transfers.upload(session, packs.bytes(&all).concat().into(), &ids, runtime::now() + UPLOAD_PATIENCE);
    packs.stored(&all, Box::pin(upload).await?);
    packs.resolve(&mut extents);
    Ok((position, extents))
}

/// Copies a block under the policy of `inode`. An error comes with the time for which to keep trying.
async fn copy(
    connection: &Connection,
    transfers: &Transfers,
    session: &Session,
    block: BlockRef,
    inode: InodeId,
    ids: BlockIds,
) -> (BlockId, Result<BlockRef, (ClientError, Duration)>) {
    let copied = Box::pin(async {
        let bytes =
            transfers.read_block(&block, 0, block.len, connection.deadline()).await.map_err(|unread| {
                let patience = if unread.transient { AWAY_MAX } else { MISSING_MAX };
                (ClientError::BlockLost { block: block.id, tried: unread.tried }, patience)
            })?;
        let policy = transfers.policy_of(inode).await.map_err(|error| (error, AWAY_MAX))?;
        transfers.upload_under(policy, session, bytes, &ids).await.map_err(|error| (error, AWAY_MAX))
    });
    (block.id, copied.await)
}
