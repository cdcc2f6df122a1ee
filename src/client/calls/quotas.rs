//! The calls for quotas and sums.

use std::time::Duration;

use crate::connection::unexpected;
use crate::reservations::Charge;
use crate::runtime;
use crate::types::space::{Account, Limit, Quota, Room, SpaceAnswer, SpaceQuery, SpaceUpdate};
use crate::types::{FsError, FsTotals, InodeId, ROOT_INODE, Update, UpdateReply};
use crate::{Client, ClientError};

/// Time between two questions whether the cluster has counted its files.
const COUNTING_PAUSE: Duration = Duration::from_millis(200);

impl Client {
    /// Asks after all changes in this client's log have arrived.
    pub(crate) async fn ask_space(&self, query: SpaceQuery) -> Result<SpaceAnswer, ClientError> {
        let deadline = self.core.deadline();
        self.core.delegations.flush_log(Some(deadline)).await?;
        self.core.ask_space(&self.cred, query, self.core.delegations.prolong(deadline)).await
    }

    pub(crate) async fn update_space(&self, update: SpaceUpdate) -> Result<UpdateReply, ClientError> {
        self.core.update(&self.cred, Update::Space(update)).await
    }

    /// Sets the quota of a directory, a user or a group; `Limit::default()` removes it. The first call in a
    /// cluster waits until all files are counted. Needs an admin's key.
    ///
    /// When the call returns, all mounts keep the limit. The result names those that have not confirmed that.
    ///
    /// # Errors
    /// [`FsError::Quota`] if the account uses more already, unless `force` is true.
    #[macros::boxed]
    pub async fn set_quota(
        &self,
        account: Account,
        limit: Limit,
        force: bool,
    ) -> Result<Vec<String>, ClientError> {
        let old = self.counted_limit(account).await?;
        let dir = if let Account::Dir(dir) = account { Some(dir) } else { None };
        let is_lower = |new: Option<u64>, old: Option<u64>| new.unwrap_or(u64::MAX) < old.unwrap_or(u64::MAX);
        if is_lower(limit.bytes, old.bytes) || is_lower(limit.inodes, old.inodes) {
            // Writes that have returned must count as used, and must not be refused.
            self.flush_mounts(dir).await?;
        }
        self.update_space(SpaceUpdate::SetLimit { account, limit, force }).await?;
        if limit == Limit::default() { Ok(Vec::new()) } else { self.flush_mounts(dir).await }
    }

    /// As [`Client::set_quota`], but waits for no mount: for an unused directory, or for a higher limit.
    #[macros::boxed]
    #[macros::internal]
    pub async fn set_quota_at_once(
        &self,
        account: Account,
        limit: Limit,
        force: bool,
    ) -> Result<(), ClientError> {
        self.counted_limit(account).await?;
        self.update_space(SpaceUpdate::SetLimit { account, limit, force }).await.map(drop)
    }

    /// The present limit, after all files are counted.
    async fn counted_limit(&self, account: Account) -> Result<Limit, ClientError> {
        let root = self.with_cred(crate::types::Cred::root());
        let old = root.quota(account).await?;
        if old.usage.is_none() {
            self.update_space(SpaceUpdate::SetLimit { account, limit: old.limit, force: false }).await?;
            while root.quota(account).await?.usage.is_none() {
                runtime::sleep(COUNTING_PAUSE).await;
            }
        }
        Ok(old.limit)
    }

    /// The limit and the usage of any account, in constant time. Changes that mounts have not sent yet do not
    /// count.
    ///
    /// # Errors
    /// If the caller may not list the directory, or is neither root, the user nor in the group.
    #[macros::boxed]
    pub async fn quota(&self, account: Account) -> Result<Quota, ClientError> {
        match self.ask_space(SpaceQuery::Quota(account)).await? {
            SpaceAnswer::Quota(quota) => Ok(quota),
            other => Err(unexpected(&other)),
        }
    }

    /// The quotas that limit the caller's new files in `dir`, beside its own: those of the directories above,
    /// the nearest first, and then of user and group. None if the caller may not write there.
    ///
    /// # Errors
    /// If the caller may not list the directory.
    #[macros::boxed]
    #[macros::internal]
    pub async fn other_quotas_at(&self, dir: InodeId) -> Result<Vec<Quota>, ClientError> {
        if self.key().is_some_and(|key| key.info().read_only) {
            return Ok(Vec::new());
        }
        match self.ask_space(SpaceQuery::QuotasAt(dir)).await? {
            SpaceAnswer::Quotas { quotas, .. } => {
                Ok(quotas.into_iter().filter(|quota| quota.account != Account::Dir(dir)).collect())
            }
            other => Err(unexpected(&other)),
        }
    }

    /// All accounts with a limit that [`Client::quota`] would show.
    ///
    /// # Errors
    /// If the key is bound to a directory or to users.
    #[macros::boxed]
    pub async fn quotas(&self) -> Result<Vec<Quota>, ClientError> {
        let mut all = Vec::new();
        let mut after = None;
        loop {
            match self.ask_space(SpaceQuery::Quotas { after }).await? {
                SpaceAnswer::Quotas { quotas, next } => {
                    all.extend(quotas);
                    after = next;
                }
                other => return Err(unexpected(&other)),
            }
            if after.is_none() {
                return Ok(all);
            }
        }
    }

    /// True if this client knows that the cluster has no quota.
    #[must_use]
    #[macros::internal]
    pub fn has_no_quotas(&self) -> bool {
        self.core.has_no_quotas()
    }

    /// Call this before a rename or a link. If that brings files under another quota, the bytes that this
    /// client has accepted are stored first, so that the quota counts them when it decides.
    #[macros::internal]
    pub async fn store_before(&self, update: impl FnOnce() -> Update) {
        if !self.core.has_no_quotas()
            && self.core.claims.is_any_held()
            && let Some(session) = self.core.connection.live_session()
            && let Ok(Err(_)) = self.core.charge(&session, Charge::Logged(&self.cred, &update()), false).await
        {
            // Bytes that cannot be stored now are covered by the overdraft of the quota.
            self.core.claims.store_all().await;
        }
    }

    /// Narrows the figures of the cluster to the quotas of the directories above `inode`.
    ///
    /// # Errors
    /// If no server answers.
    #[macros::boxed]
    #[macros::internal]
    pub async fn narrow_to_quotas(
        &self,
        inode: InodeId,
        totals: &mut FsTotals,
        files_free: &mut Option<u64>,
    ) -> Result<(), ClientError> {
        let room = self.room(inode).await?;
        if let Some((used, free)) = room.bytes {
            totals.used = used;
            totals.free = free.min(totals.free);
            totals.total = used.saturating_add(totals.free);
        }
        if let Some((used, free)) = room.inodes {
            totals.inode_count = used;
            *files_free = Some(free.min(files_free.unwrap_or(free)));
        }
        Ok(())
    }

    async fn room(&self, inode: InodeId) -> Result<Room, ClientError> {
        if !self.core.has_no_quotas() {
            self.core.learn_payer(ROOT_INODE, self.core.deadline()).await?;
        }
        if self.core.has_no_quotas() {
            return Ok(Room::default());
        }
        match self.ask_space(SpaceQuery::Room(inode)).await {
            Ok(SpaceAnswer::Room(room)) => Ok(room),
            Ok(other) => Err(unexpected(&other)),
            // `statfs(2)` works even on what is gone, or has left the directory of the key.
            Err(error) if error.fs() == Some(FsError::Stale) || error.is_about_key() => Ok(Room::default()),
            Err(error) => Err(error),
        }
    }
}
