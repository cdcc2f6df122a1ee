//! What a walk along a path needs of a directory whose names several clients keep changing (decision 0077).
//!
//! Holds: number, kind, mode and owners in these answers are exact. Times, size and link count may be old.
//! `None` always means that the caller must ask in the ordinary way, which also reports errors.

use crate::Client;
use crate::types::{Attr, InodeId, Level, Name, Query};

impl Client {
    /// True if this client and others change names in `dir`, so that its attributes would take a request.
    #[doc(hidden)]
    #[must_use]
    pub fn shares_dir(&self, dir: InodeId) -> bool {
        let here = Query::Here { start: dir, names: Vec::new() };
        self.core.records.is_shared(Some(dir))
            && self.core.answer_from_here(&self.cred, &here).is_none()
            && !self.core.connection.servers.any_lacks(Level::PERMISSION_LEASES)
    }

    /// The permissions of a directory, under a lease that outlives changes of its names.
    #[doc(hidden)]
    pub async fn permissions_of(&self, dir: InodeId) -> Option<Attr> {
        let query = Query::Permissions { start: dir, name: None };
        self.core.connection.may_ask(&query).ok()?;
        self.core.answer_by_records(&self.cred, &query).await?.ok()?.attrs().pop().cloned()
    }

    /// The shared directory with this name, if its name and its permissions are cached.
    #[doc(hidden)]
    #[must_use]
    pub fn cached_shared_dir(&self, parent: InodeId, name: &Name) -> Option<Attr> {
        let query = || Query::Permissions { start: parent, name: Some(name.clone()) };
        let query = self.core.records.is_shared(None).then(query)?;
        let reply = self.core.answer_from_here(&self.cred, &query)?.ok()?;
        reply.attrs().pop().filter(|attr| self.shares_dir(attr.inode)).cloned()
    }
}
