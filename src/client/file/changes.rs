//! Changes to an open file other than writes: its size, attributes and ranges. Also seeking.
//!
//! Holds: each change takes effect after all earlier writes and before all later ones. Only writes that lack
//! room may be passed, by a change that gives the same contents in either order.

use crate::types::{
    Attr, Cred, FallocateMode, FsError, RangeChange, RangeClaim, SetAttr, SetAttrs, SetTime, Update,
    UpdateReply,
};

use super::by_inode::SeekFor;
use super::unpublished::FileState;
use super::{File, attr_of};
use crate::ClientError;

/// The setuid and setgid bits.
const SET_IDS: u32 = 0o6000;

/// True if `update` need not wait for the unpublished writes. Their publish would undo a chosen mtime. And
/// setuid is meant for the new contents, so the old ones must not get it.
fn may_pass(update: &Update, state: &FileState) -> bool {
    match update {
        Update::SetAttrs(SetAttrs { set, .. }) => {
            set.size.is_some()
                || !(matches!(set.mtime, Some(SetTime::At(_)))
                    || set.mode.is_some_and(|mode| mode & SET_IDS != 0))
        }
        Update::Range(RangeChange { offset, len, mode: FallocateMode::Punch, .. }) => {
            state.layers(*offset, offset.saturating_add(*len)).1.is_empty()
        }
        _ => false,
    }
}

impl File {
    /// Flushes, then sets the size.
    ///
    /// # Errors
    /// Those of [`File::flush`] and `ftruncate(2)`.
    pub async fn truncate(&self, size: u64) -> Result<Attr, ClientError> {
        self.set_attr(SetAttr { size: Some(size), ..SetAttr::default() }).await
    }

    /// Flushes, then changes attributes. To change the size, this file must be open for writing.
    ///
    /// # Errors
    /// Those of [`File::flush`] and [`crate::Client::setattr_at`].
    #[macros::boxed]
    pub async fn set_attr(&self, set: SetAttr) -> Result<Attr, ClientError> {
        let cred = self.0.client.cred.clone();
        let by_handle = self.0.options.write;
        if set.size.is_some() && !by_handle {
            return Err(FsError::Invalid.into());
        }
        self.set_attr_as(&cred, set, by_handle).await
    }

    /// Like [`File::set_attr`], with the rights of `cred`. `by_handle` says that the caller's handle is open
    /// for writing, which permits a change of the size.
    ///
    /// # Errors
    /// Those of [`File::set_attr`].
    #[macros::boxed]
    pub async fn set_attr_as(&self, cred: &Cred, set: SetAttr, by_handle: bool) -> Result<Attr, ClientError> {
        let client = &self.0.client;
        let change = |set| Update::SetAttrs(SetAttrs { inode: self.inode(), set, by_handle });
        if let Some(size) = set.size {
            for size in client.steps_to(self.inode(), size).await? {
                if client.is_longer(self.inode(), size).await? {
                    let step = SetAttr { size: Some(size), ..SetAttr::default() };
                    self.change_as(cred, change(step)).await?;
                }
            }
        }
        self.change_as(cred, change(set)).await
    }

    /// Flushes, then sends an update of this file with the rights of `cred`, and returns the file's
    /// attributes from the reply. The update takes effect after all earlier writes and before all later ones.
    ///
    /// # Errors
    /// Those of [`File::flush`] and of the update.
    #[macros::boxed]
    #[macros::internal]
    pub async fn change_as(&self, cred: &Cred, update: Update) -> Result<Attr, ClientError> {
        // The update is charged when it is sent. Like a write, it first waits for earlier charges.
        self.core().connection.bill_write(0).await;
        let mut state = self.state_for(&RangeClaim::WHOLE).await?;
        let cut_to = match &update {
            Update::SetAttrs(SetAttrs { set: SetAttr { size, .. }, .. }) => *size,
            _ => None,
        };
        let passes = match self.flush_locked(&mut state).await {
            Err(error) if error.is_lack_of_room() && may_pass(&update, &state) => true,
            flushed => flushed.map(|()| false)?,
        };
        let writer = state.writer.replace(cred.clone());
        let changed = self.send_alive(&mut state, update).await.and_then(attr_of);
        state.writer = if passes { writer } else { None };
        if passes
            && changed.is_ok()
            && let Some(size) = cut_to
        {
            let cut = state.cut(size);
            self.count(&mut state);
            self.0.overlay.lock().cut(state.end(), state.written_len());
            drop(state);
            self.give_back(cut).await;
        }
        changed.map(|mut attr| {
            // The file may still hold bytes that could not be stored. Let the returned attributes show these
            // unpublished writes, as the attributes from every other call do.
            self.overlay().apply(&mut attr);
            attr
        })
    }

    /// Flushes, then sends an update of this file with the rights of `cred`, in order with all other updates
    /// of the file.
    pub(crate) async fn send_as(&self, cred: &Cred, update: Update) -> Result<UpdateReply, ClientError> {
        let mut state = self.state_for(&RangeClaim::WHOLE).await?;
        self.flush_locked(&mut state).await?;
        state.writer = Some(cred.clone());
        let reply = self.send_alive(&mut state, update).await;
        state.writer = None;
        reply
    }

    /// Flushes, then changes a range (`fallocate(2)`).
    ///
    /// # Errors
    /// Those of [`File::flush`] and [`crate::Client::change_range`].
    #[macros::boxed]
    pub async fn change_range(
        &self,
        offset: u64,
        len: u64,
        mode: FallocateMode,
    ) -> Result<Attr, ClientError> {
        if !self.0.options.write {
            return Err(FsError::Invalid.into());
        }
        let cred = self.0.client.cred.clone();
        self.change_as(&cred, Update::Range(RangeChange { inode: self.inode(), offset, len, mode })).await
    }

    /// Flushes, then finds the next data or hole (`lseek(2)`).
    ///
    /// # Errors
    /// Those of [`File::flush`] and [`crate::Client::seek_at`].
    #[macros::boxed]
    pub async fn seek(&self, offset: u64, what: SeekFor) -> Result<u64, ClientError> {
        self.seek_in(offset, what, 1).await
    }

    /// Like [`File::seek`], in units of `unit_len` bytes. A unit that contains any data counts as data.
    ///
    /// # Errors
    /// Those of [`File::seek`].
    #[macros::boxed]
    #[macros::internal]
    pub async fn seek_in(&self, offset: u64, what: SeekFor, unit_len: u64) -> Result<u64, ClientError> {
        match self.flush().await {
            Ok(()) => self.0.client.seek_in(self.inode(), offset, what, unit_len.max(1)).await,
            // The file must stay readable, and `lseek(2)` may report any hole as data.
            Err(error) if error.is_lack_of_room() => match (self.attr().await?.size, what) {
                (size, _) if offset >= size => Err(FsError::NoSuchRange.into()),
                (_, SeekFor::Data) => Ok(offset),
                (size, SeekFor::Hole) => Ok(size),
            },
            Err(error) => Err(error),
        }
    }
}
