//! The calls that turn the write-back mode on, wait for its log, and tell its state.
//!
//! Not here: the mode itself (`delegations`).

use crate::coherence::delegations::{Unstored, WriteBackUse};
use crate::connection::unexpected;
use crate::types::InodeId;
use crate::wire::delegations::{DelegationReply, DelegationRequest};
use crate::wire::message::{MetaReply, MetaRequest};
use crate::wire::needs::Need;
use crate::{Client, ClientError, SyncMark};

#[macros::internal]
impl Client {
    /// Turns the write-back mode on, for all clones. Changes in directories that only this client uses then
    /// return before they are durable; other clients still see them at once. They are durable after
    /// [`File::sync`](crate::File::sync) or [`Client::sync_changes`], and usually within 0.2 s.
    ///
    /// False if the mode stays off, because the client's key is read-only.
    pub fn start_write_back(&self) -> bool {
        let may = self.may_own();
        self.core.delegations.set_on(may);
        may
    }

    /// Leaves the write-back mode for good. A later change returns when it and all before it are durable.
    pub fn stop_write_back(&self) {
        self.core.delegations.stop();
    }

    fn may_own(&self) -> bool {
        self.core.connection.require(Need::Write).is_ok()
    }

    /// True if the configuration of the cluster asks mounts to write back, and the client's key allows it.
    /// That default is not for keys that are bound to users: their mounts must ask for write-back.
    ///
    /// # Errors
    /// If no server answers.
    #[macros::boxed]
    pub async fn cluster_writes_back(&self) -> Result<bool, ClientError> {
        if !self.may_own() || self.core.connection.tokens.maps_users() {
            return Ok(false);
        }
        let request = MetaRequest::Delegation(DelegationRequest::WritesBack);
        match self.core.connection.request(&request, self.core.deadline()).await {
            Ok(MetaReply::Delegation(DelegationReply::WritesBack(writes_back))) => Ok(writes_back),
            Ok(other) => Err(unexpected(&other)),
            Err(e) if self.core.connection.is_out_of_bounds(&e) => Ok(false),
            Err(e) => Err(e),
        }
    }

    /// The mark of a new descriptor: [`Client::sync_changes`] reports the losses that come after it.
    #[must_use]
    pub fn sync_mark(&self) -> SyncMark {
        SyncMark::at(self.core.losses.read().last())
    }

    /// Makes all completed changes durable, except for unflushed writes to open files. `inode` is the file or
    /// directory that the caller syncs.
    ///
    /// # Errors
    /// If no server answers. Also fails once with EIO in each of these cases, where the changes of a
    /// directory include those of its files, and the changes of the root include all:
    ///
    /// - Changes of `inode` were lost since `mark` was made.
    /// - Changes of `inode` were lost earlier, and no sync of `inode` has reported that yet.
    #[macros::boxed]
    pub async fn sync_changes(&self, inode: InodeId, mark: &SyncMark) -> Result<(), ClientError> {
        self.core.delegations.sync(&self.core.connection).await?;
        self.core.losses.write().report(inode, mark)
    }

    /// As [`Client::sync_changes`], after the flush of a sync that began when the log ended at `began`. It
    /// does not wait for what other programs have changed during that flush.
    #[macros::boxed]
    pub(crate) async fn sync_file(
        &self,
        file: InodeId,
        began: u64,
        mark: &SyncMark,
    ) -> Result<(), ClientError> {
        self.core.delegations.sync_file(&self.core.connection, file, began).await?;
        self.core.losses.write().report(file, mark)
    }

    /// As [`Client::sync_changes`] for a directory, which also reports a loss whose directories are unknown.
    #[macros::boxed]
    pub async fn sync_directory(&self, dir: InodeId, mark: &SyncMark) -> Result<(), ClientError> {
        self.core.delegations.sync(&self.core.connection).await?;
        self.core.losses.write().report_below(dir, mark)
    }

    /// True if the inode is delegated to this client, which so may change it without asking the cluster.
    #[must_use]
    pub fn is_delegated(&self, inode: InodeId) -> bool {
        self.core.delegations.has(inode)
    }

    /// True from a successful [`Client::start_write_back`] until [`Client::stop_write_back`].
    #[must_use]
    pub fn writes_back(&self) -> bool {
        self.core.delegations.is_on() && !self.core.delegations.has_stopped()
    }

    /// Statistics of this client's write-back mode.
    #[must_use]
    pub fn write_back_use(&self) -> WriteBackUse {
        self.core.delegations.usage()
    }

    /// How many changes of the log did not reach their place, plus how often written bytes of files were
    /// lost.
    #[must_use]
    pub fn lost_count(&self) -> u64 {
        self.core.losses.read().count()
    }

    /// `deadline`, or a later time if the log is overdue but advances, or the limit of the key delays calls.
    /// Any call may have to wait for these.
    #[must_use]
    pub fn prolong(&self, deadline: crate::runtime::Instant) -> crate::runtime::Instant {
        self.core.connection.prolong(self.core.delegations.prolong(deadline))
    }

    /// How much the log has to store.
    #[must_use]
    pub fn unstored(&self) -> Unstored {
        let usage = self.write_back_use();
        Unstored { changes: usage.unsent, len: usage.unsent_len, progress: usage.batches }
    }

    /// Up to `max` files and directories with changes in the log. If the client does not remember the name of
    /// a directory, a path begins with `<inode N>`.
    #[must_use]
    pub fn unstored_paths(&self, max: usize) -> Vec<String> {
        self.core.delegations.unstored_paths(&self.core.records, max)
    }

    /// Returns when all changes that are in the log now are durable, or counted as lost. Has no deadline.
    #[macros::boxed]
    pub async fn store_changes(&self) {
        while self.core.delegations.flush_log(Some(self.core.deadline())).await.is_err() {}
    }
}
