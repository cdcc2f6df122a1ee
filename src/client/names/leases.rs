//! Queries whose answer has room for a lease. None is given, so the caller must not cache the answer; the
//! client's own cache (`client/coherence/leases`) answers a repeated query instead (decision 0026).

#![allow(deprecated, reason = "these released calls name `Lease`")]

use std::time::Duration;

use crate::runtime::Instant;
use crate::types::{Cookie, InodeId, Listed, Name, NamedInode, Query, QueryReply};

use crate::connection::unexpected;
use crate::{Client, ClientError};

/// The time for which an answer stays true.
#[deprecated(note = "no call gives a lease: the client caches answers itself")]
#[derive(Clone, Copy, Debug)]
pub struct Lease {
    /// When the question was sent.
    pub asked: Instant,
    /// Until this moment, the cluster acknowledges no update by another client that changes the answer.
    pub until: Instant,
}

impl Lease {
    /// True if less than half of the time is left.
    #[must_use]
    pub fn is_old(&self, now: Instant) -> bool {
        self.until.saturating_duration_since(now) < self.until.saturating_duration_since(self.asked) / 2
    }
}

/// An answer and its lease. Without a lease the answer may be outdated already.
pub type Leased<T> = (T, Option<Lease>);

impl Client {
    /// True if the client's leases on records hold now, and cover `inode` if one is given.
    #[doc(hidden)]
    #[must_use]
    pub fn has_lease(&self, inode: Option<InodeId>) -> bool {
        let records = &self.core.records;
        records.are_leased_for(Duration::ZERO)
            && inode.is_none_or(|inode| records.read_unleased(|part| part.placed(None, inode).is_some()))
    }

    /// A page of a directory, like [`Client::readdir_page`], with a [`NamedInode`] for each entry, and a flag that
    /// is true for the last page. The lease is always `None`.
    ///
    /// # Errors
    /// Those of [`Client::readdir_page`].
    #[macros::boxed]
    pub async fn list_page(
        &self,
        inode: InodeId,
        after: Cookie,
        limit: u32,
        _span: Duration,
    ) -> Result<Leased<(Vec<Listed>, bool)>, ClientError> {
        match self.core.query(&self.cred, Query::List { inode, after, limit }).await? {
            QueryReply::Listed { entries, end } => Ok(((entries, end), None)),
            other => Err(unexpected(&other)),
        }
    }

    /// Like [`Client::steps_at`], without `since`. The lease is always `None`.
    ///
    /// # Errors
    /// Those of [`Client::steps_at`].
    #[macros::boxed]
    pub async fn leased_steps_at(
        &self,
        start: InodeId,
        names: Vec<Name>,
        _span: Duration,
    ) -> Result<Leased<Vec<NamedInode>>, ClientError> {
        match self.core.query(&self.cred, Query::Steps { start, names }).await? {
            QueryReply::Steps(steps) => Ok((steps, None)),
            other => Err(unexpected(&other)),
        }
    }

    /// The current attributes of an inode. The lease is always `None`.
    ///
    /// # Errors
    /// Those of [`Client::getattr`].
    #[macros::boxed]
    pub async fn leased_here_at(
        &self,
        start: InodeId,
        _span: Duration,
    ) -> Result<Leased<NamedInode>, ClientError> {
        let (steps, _) = self.here_at(start, Vec::new()).await?;
        Ok((steps[0].clone(), None))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_lease_is_old_after_half_of_its_time() {
        let asked = crate::runtime::now();
        let after = |secs| asked + Duration::from_secs(secs);
        let lease = Lease { asked, until: after(10) };
        assert_eq!([0, 5, 6, 11].map(|secs| lease.is_old(after(secs))), [false, false, true, true]);
    }
}
