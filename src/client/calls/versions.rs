//! The calls for versions and locks of objects (decision 0092). A put goes through `Draft::put_version`.

use std::time::Duration;

use serde::de::DeserializeOwned;

use crate::file::objects::ruling_of;
use crate::types::object_versions::{
    FindKey, FoundKey, LockRules, Ruling, VersionListing, VersionPage, VersionedBuckets, VersionsQuery,
    VersionsUpdate,
};
use crate::types::{InodeId, Level, Query, ROOT_INODE, Update};
use crate::{Client, ClientError, runtime};

/// After an older server has refused the query, it is not sent for so long, unless the servers are upgraded.
/// A cluster with such a server has only ordinary buckets.
const UNKNOWN_PAUSE: Duration = Duration::from_secs(1);

#[doc(hidden)]
impl Client {
    /// Sends an update that needs no draft.
    #[macros::boxed]
    pub async fn change_versions(&self, update: VersionsUpdate) -> Result<Ruling, ClientError> {
        ruling_of(self.core.update(&self.cred, Update::Versions(Box::new(update))).await?)
    }

    /// Looks at a key in a bucket of any kind, at any format level.
    #[macros::boxed]
    pub async fn find_key(&self, find: FindKey) -> Result<FoundKey, ClientError> {
        let connection = &self.core.connection;
        let paused_until = *connection.versions_unknown.lock();
        if paused_until
            .is_none_or(|until| until <= runtime::now() || !connection.servers.any_lacks(Level::VERSIONS))
        {
            match self.ask_versions(ROOT_INODE, VersionsQuery::Find(find.clone())).await {
                Err(error) if error.is_unknown_to_servers() => {
                    *connection.versions_unknown.lock() = Some(runtime::now() + UNKNOWN_PAUSE);
                }
                found => return found,
            }
        }
        let path = [find.bucket, find.names].concat();
        let trail = self.find_object(ROOT_INODE, &path, &find.notes, find.extents).await?;
        Ok(FoundKey { trail, ..FoundKey::default() })
    }

    /// A page of a bucket's history that has an entry, or is the last.
    #[macros::boxed]
    pub async fn list_versions(
        &self,
        bucket: InodeId,
        listing: VersionListing,
    ) -> Result<VersionPage, ClientError> {
        self.ask_versions(bucket, VersionsQuery::List(listing)).await
    }

    /// What operators have decided about locks.
    #[macros::boxed]
    pub async fn lock_rules(&self) -> Result<LockRules, ClientError> {
        self.ask_versions(ROOT_INODE, VersionsQuery::LockRules).await
    }

    /// All buckets with versions at or below `dir`, in the order of their paths. Older clusters have none.
    #[macros::boxed]
    pub async fn versioned_buckets(&self, dir: InodeId) -> Result<VersionedBuckets, ClientError> {
        let (mut all, mut cursor) = (VersionedBuckets::default(), Some(None));
        while let Some(after) = cursor {
            let page = match self.ask_versions::<VersionedBuckets>(dir, VersionsQuery::Buckets(after)).await {
                Err(error) if error.is_unknown_to_servers() => break,
                page => page?,
            };
            all.is_inside |= page.is_inside;
            all.buckets.extend(page.buckets);
            cursor = page.next.map(Some);
        }
        all.buckets.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(all)
    }

    pub(crate) async fn ask_versions<T: DeserializeOwned>(
        &self,
        dir: InodeId,
        query: VersionsQuery,
    ) -> Result<T, ClientError> {
        self.ask_recalling(Query::Versions(dir, Box::new(query))).await
    }
}
