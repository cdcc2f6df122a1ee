//! What a walk along a path needs of a directory whose names several clients keep changing (decision 0077).
//!
//! Holds: number, kind, mode and owners in these answers are exact. Times, size and link count may be old.
//! `None` always means that the caller must ask in the ordinary way, which also reports errors.

use crate::Client;
use crate::types::{Attr, InodeId, Name, Query, QueryReply};

#[macros::internal]
impl Client {
    /// True if this client and others change names in `dir`, so that its attributes would take a request.
    #[must_use]
    pub fn shares_dir(&self, dir: InodeId) -> bool {
        let here = Query::Here { start: dir, names: Vec::new() };
        self.core.records.is_shared(Some(dir)) && self.core.answer_from_here(&self.cred, &here).is_none()
    }

    /// The permissions of a directory, under a lease that outlives changes of its names.
    pub async fn permissions_of(&self, dir: InodeId) -> Option<Attr> {
        let query = Query::Permissions { start: dir, name: None };
        self.core.connection.may_ask(&query).ok()?;
        self.core.answer_by_records(&self.cred, &query).await?.ok()?.attrs().pop().cloned()
    }

    /// The file with this name in a shared directory, if it is cached or worth fetching with the next ones.
    /// All its attributes are exact.
    pub(super) async fn shared_child(&self, dir: InodeId, name: &Name) -> Option<Attr> {
        if self.core.connection.tokens.is_confined() {
            return None;
        }
        match self.cached_shared_child(dir, name) {
            None if self.core.prefetch_for_removals(dir, name).await => self.cached_shared_child(dir, name),
            cached => cached,
        }
    }

    fn cached_shared_child(&self, dir: InodeId, name: &Name) -> Option<Attr> {
        let seen = |query: Query| match self.core.answer_from_here(&self.cred, &query)? {
            Ok(QueryReply::Steps(mut steps)) => steps.pop(),
            _ => None,
        };
        let (file, version) = self.core.records.shared_file(dir, name)?;
        let parent = seen(Query::Permissions { start: dir, name: None })?;
        let cred = self.core.connection.tokens.mapped(&self.cred);
        let may_search =
            cred.is_root() || cred.is_vouched() || (parent.bare && parent.attr.mode & 0o111 == 0o111);
        let attr = seen(Query::Here { start: file, names: Vec::new() })?.attr;
        (may_search && attr.version == version).then_some(attr)
    }

    /// The shared directory with this name, if its name and its permissions are cached.
    #[must_use]
    pub fn cached_shared_dir(&self, parent: InodeId, name: &Name) -> Option<Attr> {
        let query = || Query::Permissions { start: parent, name: Some(name.clone()) };
        let query = self.core.records.is_shared(None).then(query)?;
        let reply = self.core.answer_from_here(&self.cred, &query)?.ok()?;
        reply.attrs().pop().filter(|attr| self.shares_dir(attr.inode)).cloned()
    }
}
