//! The contents of a whole file on their way to the cluster: durable blocks that no file refers to yet.
//!
//! Holds: several blocks are in flight, bounded by memory and by time; holes take no space, because the bytes
//! around them are packed into the same blocks.
//! Not here: the file that gets the contents (`put`, `replace`).

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};

use crate::runtime::{self, Buffer};
use crate::types::{
    Attr, Cred, Extent, ExtentSource, FsError, INLINE_LEN_MAX, InodeId, MakeUnnamed, Publish, Timestamp,
    Update,
};

use super::unpublished::PUBLISH_EXTENTS_MAX;
use crate::blocks::backlog::Backlog;
use crate::blocks::stream::{AnyReader, DynReader};
use crate::blocks::upload::BlockIds;
use crate::connection::metadata::session::{Handle, Session};
use crate::consumer::Consumer;
use crate::{Client, ClientError};

/// The extents and the size of a file.
#[derive(Default)]
pub(super) struct FileContents {
    pub(crate) extents: Vec<Extent>,
    pub(crate) size: u64,
    /// The session that owns the blocks; none if all bytes are inline.
    pub(crate) session: Option<Arc<Session>>,
}

impl FileContents {
    /// Reads just enough to tell whether the bytes of `reader` fit inline.
    pub(super) async fn head_of(reader: &mut dyn DynReader) -> io::Result<Bytes> {
        let (head, len) = reader.fill(Buffer::new(INLINE_LEN_MAX + 1, 0, 0), 0).await?;
        Ok(head.freeze(len))
    }

    /// Spreads the extents, which follow each other without a gap, around `holes`. Returns `None`, and
    /// changes nothing, if the holes are out of order or lie behind the end.
    fn make_room_for(&mut self, holes: &[Range<u64>]) -> Option<()> {
        let mut spread = Vec::new();
        let mut at = 0u64;
        let mut holes = holes.iter().filter(|hole| !hole.is_empty()).peekable();
        for extent in &self.extents {
            let mut done = 0;
            while done < extent.len {
                while let Some(hole) = holes.next_if(|hole| hole.start == at) {
                    at = hole.end;
                }
                let room = holes.peek().map_or(Some(u64::MAX), |hole| hole.start.checked_sub(at))?;
                let len = room.min(extent.len - done);
                let from = u32::try_from(done).ok()?;
                let to = u32::try_from(done + len).ok()?;
                let source = match &extent.source {
                    ExtentSource::Block { block, .. } => {
                        ExtentSource::Block { block: *block, block_offset: from }
                    }
                    ExtentSource::Inline(bytes) => {
                        ExtentSource::Inline(bytes.slice(from as usize..to as usize))
                    }
                    ExtentSource::Zero => ExtentSource::Zero,
                };
                spread.push(Extent { offset: at, len, source });
                at = at.checked_add(len)?;
                done += len;
            }
        }
        self.size = holes.try_fold(at, |at, hole| (hole.start == at).then_some(hole.end))?;
        self.extents = spread;
        Some(())
    }
}

/// The publishes that write `extents` into a file and make it at least `size` long. There is at least one.
fn publishes(inode: InodeId, extents: &[Extent], size: u64, mtime: Option<Timestamp>) -> Vec<Update> {
    let parts = extents.chunks(PUBLISH_EXTENTS_MAX).chain(extents.is_empty().then_some(extents));
    let publish = |part: &[Extent]| Publish {
        inode,
        extents: part.to_vec(),
        grow_to: Some(size),
        append: false,
        mtime,
    };
    parts.map(publish).map(Update::Publish).collect()
}

impl Client {
    /// Fills `contents` with `head` and the rest of `reader`. The blocks follow the policy of the inode
    /// `place`, which is the file or its directory. After an error, `contents` has the blocks that were
    /// stored.
    #[macros::boxed]
    pub(super) async fn upload(
        &self,
        head: Bytes,
        mut reader: AnyReader<'_>,
        place: InodeId,
        contents: &mut FileContents,
    ) -> Result<(), ClientError> {
        if head.len() > INLINE_LEN_MAX {
            self.upload_blocks(&head, &mut *reader, place, contents).await?;
        } else {
            self.core.connection.outbound.pass(head.len()).await;
            contents.extents.push(Extent {
                offset: 0,
                len: head.len() as u64,
                source: ExtentSource::Inline(head),
            });
        }
        let misfit =
            || io::Error::new(io::ErrorKind::InvalidInput, "the holes do not fit the bytes of the source");
        Ok(contents.make_room_for(reader.skipped_holes()).ok_or_else(misfit)?)
    }

    #[macros::boxed]
    pub(super) async fn upload_blocks(
        &self,
        mut head: &[u8],
        reader: &mut dyn DynReader,
        place: InodeId,
        contents: &mut FileContents,
    ) -> Result<(), ClientError> {
        let core = &self.core;
        let session = contents.session.insert(core.connection.session(core.deadline()).await?).clone();
        let policy = core.policy_of(place).await?;
        let block_len = core.transfers.block_len(policy.policy).max(head.len());
        // The uploads are awaited in any order: if the oldest upload is slow, waiting for it would leave the
        // servers idle.
        let mut running = FuturesUnordered::new();
        let consumer = Consumer::current();
        let backlog = Backlog::default();
        let mut is_over = false;
        let mut result = Ok(());
        loop {
            let depth = core.transfers.upload_depth().min(backlog.depth(block_len));
            if is_over || result.is_err() || running.len() >= depth {
                let Some(stored): Option<Result<Extent, ClientError>> = running.next().await else { break };
                result = result.and(stored.map(|extent| contents.extents.push(extent)));
                continue;
            }
            backlog.until_short().await;
            // Take the permit before reading the bytes: a task that waits for memory must not already hold a
            // block.
            let permit = core.transfers.budget.take(consumer, block_len).await;
            let mut block = Buffer::new(block_len, 0, 0);
            block[..head.len()].copy_from_slice(head);
            match reader.fill(block, std::mem::take(&mut head).len()).await {
                Err(error) => result = Err(error.into()),
                Ok((_, 0)) => is_over = true,
                Ok((block, filled)) => {
                    let bill = core.connection.bill_write(filled);
                    is_over = filled < block_len;
                    let offset = contents.size;
                    let len = filled as u64;
                    contents.size += len;
                    let core = core.clone();
                    let session = session.clone();
                    let bytes = block.freeze(filled);
                    let entry = core.transfers.enqueue(&backlog, filled);
                    let upload = async move {
                        let _permit = permit;
                        let block = core
                            .transfers
                            .upload_patiently(policy, &session, bytes, &BlockIds::default(), entry)
                            .await?;
                        let source = ExtentSource::Block { block, block_offset: 0 };
                        Ok::<_, ClientError>(Extent { offset, len, source })
                    };
                    let task = runtime::spawn("client-upload", consumer.over(upload));
                    running.push(task.map(|stored| stored.unwrap_or(Err(ClientError::Closed))));
                    // The block goes first, or it would hold its memory while it waits for the limit.
                    bill.await;
                }
            }
        }
        contents.extents.sort_unstable_by_key(|extent| extent.offset);
        result
    }

    /// Sends an update of a file in the session that owns the blocks of `contents`.
    pub(super) async fn send_with(
        &self,
        contents: &FileContents,
        update: Update,
    ) -> Result<Attr, ClientError> {
        super::attr_of(self.update_with(contents, update).await?)
    }

    /// As [`Client::send_with`], for any reply.
    pub(super) async fn update_with(
        &self,
        contents: &FileContents,
        update: Update,
    ) -> Result<crate::types::UpdateReply, ClientError> {
        match &contents.session {
            Some(session) => {
                let sent = self.core.update_in(session, &self.cred, update, self.core.deadline()).await;
                sent.inspect_err(|error| self.core.transfers.abandon_refused(error, &contents.extents))
            }
            None => self.core.update(&self.cred, update).await,
        }
    }

    /// Makes an empty file without a name. Unless it gets one, the cluster frees it after the handle is
    /// dropped.
    pub(super) async fn unnamed(&self, parent: InodeId, mode: u32) -> Result<Handle, ClientError> {
        let make = MakeUnnamed { parent, mode, umask: self.umask, linkable: true };
        Ok(self.make_held(Update::MakeUnnamed(make)).await?.2)
    }

    /// Writes `contents` into an empty file.
    pub(super) async fn publish_all(
        &self,
        inode: InodeId,
        contents: &FileContents,
        mtime: Option<Timestamp>,
    ) -> Result<(), ClientError> {
        for publish in publishes(inode, &contents.extents, contents.size, mtime) {
            self.send_with(contents, publish).await?;
        }
        Ok(())
    }

    /// Keeps `contents` in a file that never gets a name. `None` if the client's key is bound to users who
    /// may not write `dir`.
    pub(super) async fn stage(
        &self,
        dir: InodeId,
        contents: &FileContents,
    ) -> Result<Option<Handle>, ClientError> {
        // A caller who may write a file need not be allowed to write its directory.
        let handle = match self.with_cred(Cred::root()).unnamed(dir, 0).await {
            Err(error) if error.fs() == Some(FsError::Denied) => return Ok(None),
            made => made?,
        };
        self.publish_all(handle.inode(), contents, None).await?;
        Ok(Some(handle))
    }

    /// Frees the blocks of a put that has failed with `error`. The cluster frees only blocks that were once
    /// published, and only if no file refers to them. So this is harmless if the put did take effect.
    pub(super) async fn discard(&self, dir: InodeId, contents: &FileContents, error: &ClientError) {
        let has_blocks =
            !contents.extents.is_empty() && contents.session.as_ref().is_some_and(|s| !s.is_gone());
        // Servers that have not answered would make the caller wait a second time.
        if has_blocks
            && !matches!(error, ClientError::Rpc { .. })
            && let Err(error) = self.stage(dir, contents).await
        {
            logs::debug!(%error, "the blocks of a failed put use space until this session ends");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_spread_around_the_holes_or_the_holes_are_refused() {
        let inline = |offset, text: &'static str| Extent {
            offset,
            len: text.len() as u64,
            source: ExtentSource::Inline(text.into()),
        };
        let mut contents =
            FileContents { extents: vec![inline(0, "abc"), inline(3, "de")], ..FileContents::default() };
        for bad in [[4..5, 1..2], [0..1, 7..9], [0..1, 1..u64::MAX]] {
            assert_eq!(contents.make_room_for(&bad), None, "{bad:?}");
        }
        contents.make_room_for(&[0..2, 3..5, 7..8, 10..20]).unwrap();
        assert_eq!(contents.extents, [inline(2, "a"), inline(5, "bc"), inline(8, "de")]);
        assert_eq!(contents.size, 20);
    }
}
