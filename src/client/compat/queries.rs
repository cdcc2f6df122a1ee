//! Older queries that tell a part of what a later query tells.

use crate::connection::unexpected;
use crate::types::object_versions::{FindKey, FoundKey};
use crate::types::space::{ItemId, Removals, SpaceAnswer, SpaceQuery};
use crate::types::{InodeId, LogIndex, NamedInode, Query, QueryReply, ROOT_INODE};
use crate::{Client, ClientError};

impl Client {
    /// The first inode of the answer to [`Query::Here`].
    pub(crate) async fn here_by_getattr(
        &self,
        inode: InodeId,
    ) -> Result<(Vec<NamedInode>, Option<LogIndex>), ClientError> {
        match self.core.query_since(&self.cred, Query::GetAttr { inode }, None, self.core.deadline()).await? {
            // This answer does not say whether the inode has extended attributes, so `bare` is false. When
            // the kernel asks for an extended attribute, the client must then ask the cluster.
            (QueryReply::Found(found), as_of) => {
                Ok((vec![NamedInode { attr: found.attr, bare: false, open: false }], as_of))
            }
            (other, _) => Err(unexpected(&other)),
        }
    }

    /// A cluster with a server of release 0.5 or older has only ordinary buckets.
    pub(crate) async fn find_unversioned_key(&self, find: FindKey) -> Result<FoundKey, ClientError> {
        let path = [find.bucket, find.names].concat();
        let trail = self.find_object(ROOT_INODE, &path, &find.notes, find.extents).await?;
        Ok(FoundKey { trail, ..FoundKey::default() })
    }

    /// A server of release 0.3 tells only the items of the trash.
    pub(crate) async fn removals_without_removers(
        &self,
        below: InodeId,
        path: Vec<u8>,
        after: ItemId,
    ) -> Result<Removals, ClientError> {
        match self.ask_space(SpaceQuery::Trash { below, path, after }).await? {
            SpaceAnswer::Trash { items, next } => {
                let items = items.into_iter().map(|item| (item, None)).collect();
                Ok(Removals { items, next, ..Removals::default() })
            }
            other => Err(unexpected(&other)),
        }
    }
}
