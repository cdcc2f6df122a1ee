//! Appends to an open file, and other writes that are not buffered.
//!
//! Holds: an append is one update, and the cluster chooses its offset.

use std::collections::VecDeque;

use bytes::Bytes;

use super::File;
use super::unpublished::{FileState, inline_extents};
use crate::ClientError;
use crate::blocks::upload::BlockIds;
use crate::core::inline_writes::{STREAM_BLOCK_MIN, WriteRoute};
use crate::runtime::Task;
use crate::types::{Attr, Cred, Extent, ExtentSource, FsError, INLINE_LEN_MAX, RangeClaim, Update};

impl File {
    /// Writes `data` at the end of the file, wherever the end is when the write takes effect: simultaneous
    /// appends never overwrite each other. The data is durable and visible on return. Returns its offset.
    ///
    /// # Errors
    /// Those of [`File::flush`].
    pub async fn append(&self, data: Bytes) -> Result<u64, ClientError> {
        let cred = self.0.client.cred.clone();
        self.append_as(&cred, data).await
    }

    /// Like [`File::append`], with the rights of `cred`.
    ///
    /// # Errors
    /// Those of [`File::append`].
    #[macros::boxed]
    pub async fn append_as(&self, cred: &Cred, data: Bytes) -> Result<u64, ClientError> {
        self.core().connection.bill_write(data.len()).await;
        let mut state = self.state_for(&RangeClaim::WHOLE).await?;
        self.writable(&mut state).await?;
        self.flush_locked(&mut state).await?;
        let len = data.len() as u64;
        if data.is_empty() {
            self.end_range_claim(&mut state).await;
            return Ok(self.0.client.getattr(self.inode()).await?.size);
        }
        state.appends.note_append();
        let attr = self.write_through(&mut state, cred, None, data).await?;
        state.yielded.note_own_change(attr.version);
        Ok(attr.size.saturating_sub(len))
    }

    /// Writes in one update, at the offset `at` or else at the end. Earlier writes must be published.
    pub(super) async fn write_through(
        &self,
        state: &mut FileState,
        cred: &Cred,
        at: Option<u64>,
        data: Bytes,
    ) -> Result<Attr, ClientError> {
        self.writable(state).await?;
        state.wrote_as(cred);
        let attr = match self.write_once(state, at, data.clone()).await {
            Err(e) if self.may_begin_anew(&e) => {
                self.alive(state).await?;
                self.write_once(state, at, data).await?
            }
            other => other?,
        };
        state.writer = None;
        Ok(attr)
    }

    /// Publishes bytes that bypass the write buffer.
    async fn publish(&self, state: &mut FileState, update: Update) -> Result<Attr, ClientError> {
        let published = self.update(state, update, 0).await;
        published.inspect_err(|error| self.note_if_freed(state, error))
    }

    /// Writes in the current session, which owns the new blocks.
    async fn write_once(
        &self,
        state: &mut FileState,
        at: Option<u64>,
        data: Bytes,
    ) -> Result<Attr, ClientError> {
        let mut route = WriteRoute::Usual;
        let mut offset = at.unwrap_or(0);
        let len = data.len() as u64;
        let is_like_sync = match at {
            None => state.appends.expects_sync() && data.len() < STREAM_BLOCK_MIN,
            // Such a page would be staged anyway, so the cluster must be able to refuse it.
            Some(_) => data.len() <= INLINE_LEN_MAX && offset.saturating_add(len) > INLINE_LEN_MAX as u64,
        };
        if is_like_sync {
            let streak = self.core().inline_writes.note_sync(self.inode());
            route = self.core().route(self.inode(), streak, data.len()).await?;
            if route == WriteRoute::Inline {
                let publish =
                    self.stamped(state, inline_extents(offset, data.clone()).collect(), at.is_none());
                match self.publish(state, Update::PublishInline(publish)).await {
                    Err(ClientError::Fs(FsError::Busy)) => {}
                    other => return other,
                }
                route = self.core().route(self.inode(), streak, data.len()).await?;
            }
        }
        if at.is_none()
            && let Some(attr) = self.pack_appended(state, &data).await
        {
            return Ok(attr);
        }
        let mut extents = Vec::new();
        if data.len() <= INLINE_LEN_MAX && route != WriteRoute::Blocks {
            extents.push(Extent { offset, len, source: ExtentSource::Inline(data) });
        } else {
            self.follow_policy(0, data.len()).await;
            let mut rest = data;
            let mut running: VecDeque<Task<_>> = VecDeque::new();
            while !rest.is_empty() || !running.is_empty() {
                if !rest.is_empty() && running.len() < self.core().transfers.upload_depth() {
                    state.backlog.until_short().await;
                    let part = rest.split_to(rest.len().min(self.full_len()));
                    let permit = self.core().transfers.budget.take(state.consumer, part.len()).await;
                    running.push_back(self.upload_task(state, part, BlockIds::default(), permit).task);
                } else if let Some(task) = running.pop_front() {
                    let block = task.await.unwrap_or(Err(ClientError::Closed))?;
                    let len = u64::from(block.len);
                    extents.push(Extent {
                        offset,
                        len,
                        source: ExtentSource::Block { block, block_offset: 0 },
                    });
                    offset += len;
                }
            }
        }
        let publish = self.stamped(state, extents.clone(), at.is_none());
        let published = self.publish(state, Update::Publish(publish)).await;
        published.inspect_err(|error| self.core().transfers.abandon_refused(error, &extents))
    }
}
