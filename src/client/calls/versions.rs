//! The calls for versions and locks of objects (decision 0092). A put goes through `Draft::put_version`.

use serde::de::DeserializeOwned;

use crate::file::objects::ruling_of;
use crate::types::object_versions::{
    FindKey, FoundKey, LockRules, Ruling, VersionListing, VersionPage, VersionedBuckets, VersionsQuery,
    VersionsUpdate,
};
use crate::types::objects::Credential;
use crate::types::{InodeId, Query, ROOT_INODE, Update};
use crate::{Client, ClientError};

#[macros::internal]
impl Client {
    /// Sends an update that needs no draft.
    #[macros::boxed]
    pub async fn change_versions(&self, update: VersionsUpdate) -> Result<Ruling, ClientError> {
        ruling_of(self.core.update(&self.cred, Update::Versions(Box::new(update))).await?)
    }

    /// Looks at a key in a bucket of any kind.
    #[macros::boxed]
    pub async fn find_key(&self, find: FindKey) -> Result<FoundKey, ClientError> {
        self.ask_versions(ROOT_INODE, VersionsQuery::Find(find)).await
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

    /// All access keys with their true rights. [`Client::access_keys`] shows those that keep locks as
    /// read-only.
    #[macros::boxed]
    pub async fn s3_credentials(&self) -> Result<Vec<Credential>, ClientError> {
        let keys = self.access_keys().await?;
        let keepers: Vec<String> = if keys.iter().any(|key| key.read_only) {
            self.ask_versions(ROOT_INODE, VersionsQuery::LockKeepers).await?
        } else {
            Vec::new()
        };
        let credentials = keys.into_iter().map(|mut key| {
            let keeps_locks = keepers.contains(&key.id);
            key.read_only &= !keeps_locks;
            Credential { key, keeps_locks }
        });
        Ok(credentials.collect())
    }

    /// All buckets with versions at or below `dir`, in the order of their paths.
    #[macros::boxed]
    pub async fn versioned_buckets(&self, dir: InodeId) -> Result<VersionedBuckets, ClientError> {
        let mut all = VersionedBuckets::default();
        let mut cursor = Some(None);
        while let Some(after) = cursor {
            let page: VersionedBuckets = self.ask_versions(dir, VersionsQuery::Buckets(after)).await?;
            all.is_inside |= page.is_inside;
            all.buckets.extend(page.buckets);
            cursor = page.next.map(Some);
        }
        all.buckets.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(all)
    }

    /// The buckets whose histories and locks a copy of `source` lacks, unless it has their shelves.
    #[macros::boxed]
    pub async fn uncopied_histories(&self, source: InodeId) -> Result<VersionedBuckets, ClientError> {
        match self.versioned_buckets(source).await {
            // What a snapshot has may be a single file, or be gone or out of the caller's reach by now.
            Err(error) if error.fs().is_some() || error.is_about_key() => Ok(VersionedBuckets::default()),
            found => found,
        }
    }

    pub(crate) async fn ask_versions<T: DeserializeOwned>(
        &self,
        dir: InodeId,
        query: VersionsQuery,
    ) -> Result<T, ClientError> {
        self.ask_recalling(Query::Versions(dir, Box::new(query))).await
    }
}
