//! The lease under which a mount lets its kernel keep the pages of a file.
//!
//! Holds: the call makes one attempt, and may be dropped at any moment: a lease whose reply is lost only
//! costs one recall.
//! Not here: the request and its reply (`coherence/leases/firm`).

use crate::Client;
use crate::net::Lane;
use crate::types::InodeId;
use crate::types::limits::Cost;

impl Client {
    /// Tries to get a lease on `inode`, even if the file has just changed. True if this client then has one,
    /// and no other session claims the file: [`crate::Kernel::end_lease`] comes before each change by
    /// another client, as long as the leases hold. If that is so already, the call sends no request, and
    /// counts as a use that prolongs the leases.
    ///
    /// Claims and delegations of other clients are recalled. A delegated inode has no lease, so this
    /// client's own delegation ends too, and the call waits for its log; see [`Client::is_delegated`].
    ///
    /// False while an update of the file is in flight, if the cluster gives this client no leases, and in a
    /// snapshot. Below format level 9, it is also false for a moment after each recall.
    #[macros::internal]
    pub async fn lease_firmly(&self, inode: InodeId) -> bool {
        self.shown_snapshot().is_none() && (self.uses_lease(inode) || self.ask_for_lease(inode).await)
    }

    fn uses_lease(&self, inode: InodeId) -> bool {
        !self.core.delegations.is_unprotected() && self.core.records.use_lease(inode)
    }

    #[macros::boxed]
    async fn ask_for_lease(&self, inode: InodeId) -> bool {
        let core = &self.core;
        core.delegations.release(std::iter::once(inode));
        // The query flushes the log if it meets the released delegation. Mostly, it brings the lease too.
        if self.getattr(inode).await.is_err() {
            return false;
        }
        if self.uses_lease(inode) {
            return true;
        }
        core.connection.bill(Cost::REQUEST, Lane::Now).await;
        core.records.fetch_firmly(&core.connection, inode).await;
        self.uses_lease(inode)
    }
}
