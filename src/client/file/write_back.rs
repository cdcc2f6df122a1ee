//! Updates of a delegated file: they enter the holder's log, and wait only while that is full.
//!
//! Holds: if the log does not take an update at once, the file is unchanged, and the caller sends the update
//! as usual. Not here: the log (`delegations`).

use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::File;
use super::own_changes::OwnChanges;
use super::unpublished::FileState;
use crate::coherence::delegations::PublishPacking;
use crate::coherence::delegations::turns::LogTurn;
use crate::types::{Attr, Extent, ExtentSource, INLINE_LEN_MAX, Update, UpdateReply, UpdateResult};

impl File {
    /// Puts an update into the holder's log; `None` if the log does not take it. `publishes` is true if the
    /// update publishes earlier writes of this file.
    pub(super) fn log(
        &self,
        state: &mut FileState,
        update: &Update,
        publishes: bool,
        packing: PublishPacking,
    ) -> Option<UpdateResult> {
        if !self.core().delegations.is_on() {
            return None;
        }
        self.0.sent_count.fetch_add(1, Ordering::Relaxed);
        let cred = state.writer.as_ref().unwrap_or_else(|| self.cred());
        let result = state
            .locks_of(publishes)
            .during(|| self.core().log_now(&self.session(), cred, update, packing))?;
        if let Ok(UpdateReply::Attr(attr)) = &result {
            state.builds_on(attr);
            let note = if publishes { OwnChanges::published } else { OwnChanges::saw };
            note(&mut self.0.own_changes.lock(), attr.version);
        }
        Some(result)
    }

    /// Hands the dirty bytes to the holder's log, which packs them into one block with those of other files.
    /// Does nothing if the bytes fit inline, if the holder is not allowed to pack them, or if earlier writes
    /// are pending.
    pub(super) async fn pack_dirty(&self, state: &mut FileState) {
        if state.pending.is_empty()
            && let Some(_turn) = self.turn_to_pack(state, state.dirty.len()).await
        {
            let pieces = state.dirty.pieces(0, u64::MAX);
            if self.pack(state, pieces, false).is_some() {
                state.dirty.cut(0);
                self.count(state);
            }
        }
    }

    /// Hands appended bytes to the holder's log to be packed, if they would otherwise need a block of their
    /// own.
    pub(super) async fn pack_appended(&self, state: &mut FileState, data: &[u8]) -> Option<Attr> {
        let _turn = self.turn_to_pack(state, data.len()).await?;
        self.pack(state, vec![(0, Bytes::copy_from_slice(data))], true)
    }

    async fn turn_to_pack(&self, state: &FileState, len: usize) -> Option<LogTurn<'_>> {
        if len <= INLINE_LEN_MAX {
            return None;
        }
        let cred = state.writer.as_ref().unwrap_or_else(|| self.cred());
        let turn = self.core().turn_to_pack(cred, self.inode(), len).await?;
        self.has_reservation(len).await.then_some(turn)
    }

    fn pack(&self, state: &mut FileState, pieces: Vec<(u64, Bytes)>, append: bool) -> Option<Attr> {
        let extent = |(offset, bytes): (u64, Bytes)| Extent {
            offset,
            len: bytes.len() as u64,
            source: ExtentSource::Inline(bytes),
        };
        let extents = pieces.into_iter().map(extent).collect();
        let publish = self.stamped(state, extents, append);
        match self.log(state, &Update::Publish(publish), !append, PublishPacking::SharedBlock)? {
            Ok(UpdateReply::Attr(attr)) => Some(attr),
            // The log has refused the update. The caller now sends the update as usual, and gets the same
            // error from the cluster.
            _ => None,
        }
    }
}
