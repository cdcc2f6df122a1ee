//! Stores the file contents of the next changes in blocks of the new session.
//!
//! Holds: no block of the ended session is published, because data servers may delete it at any moment. The
//! log has all bytes of its changes in memory, also those whose shared block was already stored.

use std::collections::BTreeMap;

use futures::{StreamExt, stream};

use super::Resender;
use super::change::LoggedChange;
use crate::ClientError;
use crate::blocks::transfers::Transfers;
use crate::blocks::upload::BlockIds;
use crate::coherence::delegations::packed_files::{PackedFiles, UPLOAD_PATIENCE};
use crate::connection::metadata::session::Session;
use crate::runtime;
use crate::types::{Extent, Resend};

/// Number of blocks in flight.
const AT_A_TIME: usize = 4;

/// What was stored in one session.
#[derive(Default)]
pub(super) struct StoredContents {
    /// The extents of packed publishes, by their position in the log.
    packed: BTreeMap<u64, Vec<Extent>>,
    /// True after a failed upload: the bytes of small files then go to the metadata servers.
    is_inline: bool,
}

impl StoredContents {
    /// The extents to publish for a change.
    pub(super) fn extents(&self, change: &LoggedChange) -> Vec<Extent> {
        if let Some(extents) = self.packed.get(&change.position) {
            return extents.clone();
        }
        let mut extents = change.extents().to_vec();
        let mut packed_files = PackedFiles::default();
        // This cuts long inline extents to the length that the namespace accepts.
        packed_files.add(&mut extents);
        packed_files.resolve(&mut extents);
        extents
    }
}

impl Resender<'_> {
    /// Stores the contents of all changes that the next request may carry.
    pub(super) async fn store_contents(&mut self) -> Result<(), ClientError> {
        let transfers = self.transfers;
        let session = &*self.session;
        let contents = &mut self.contents;
        let mut uploads = Vec::new();
        for change in self.changes.iter().take(Resend::CHANGES_MAX) {
            if change.is_packed && !contents.is_inline && !contents.packed.contains_key(&change.position) {
                uploads.push(pack(transfers, session, change.position, change.extents().to_vec()));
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
                    self.delegations.state.write().heuristics.stop_packing(runtime::now());
                    break;
                }
            }
        }
        Ok(())
    }

    /// Settles the lone blocks of the first `count` changes, which are committed.
    pub(super) async fn settle_contents(&self, count: usize) {
        let mut lone = Vec::new();
        for change in self.changes.range(..count) {
            if let Some(extents) = self.contents.packed.get(&change.position) {
                lone.extend(self.transfers.lone_blocks_in(extents));
            }
        }
        self.transfers.settle_lone_blocks(&self.session, &lone).await;
    }
}

/// Stores the inline bytes of `extents` as one block.
async fn pack(
    transfers: &Transfers,
    session: &Session,
    position: u64,
    mut extents: Vec<Extent>,
) -> Result<(u64, Vec<Extent>), ClientError> {
    let mut packed_files = PackedFiles::default();
    let ids = BlockIds::default();
    packed_files.add(&mut extents);
    let all = Vec::from_iter(0..packed_files.count());
    let upload = transfers.upload(
        session,
        packed_files.bytes(&all).concat().into(),
        &ids,
        runtime::now() + UPLOAD_PATIENCE,
    );
    let block = Box::pin(upload).await?;
    packed_files.stored(&all, transfers.spread_packed_block(session, block, UPLOAD_PATIENCE).await?);
    packed_files.resolve(&mut extents);
    Ok((position, extents))
}
