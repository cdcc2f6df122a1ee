//! Directories that have stayed after their last key. No listing shows them, so they give way to the removal
//! of their bucket, and to a key of their name, as far as their settings allow.

use crate::amendments;
use crate::client::{Client, ClientError};
use crate::protocol::error::Result;
use crate::types::object_versions::Amendment;
use crate::types::objects::{Clearing, Listing, UPLOADS};
use crate::types::{Cred, FileKind, FsError, InodeId, Name, Unlink};

/// Removes the directory `name` with all in it, if it is an empty prefix without settings. True if gone.
pub(crate) async fn make_way(client: &Client, parent: InodeId, name: &Name) -> Result<bool> {
    let prefix = name.as_bytes().to_vec().into();
    let key = [name.as_bytes(), b"/"].concat();
    let listing = Listing { prefix, from: key.clone().into(), deep: false, limit: 1 };
    let page = client.with_cred(Cred::root()).list_objects(parent, listing).await?;
    let Some(dir) = page.keys.first().filter(|first| first.as_empty_prefix() == Some(&key[..])) else {
        return Ok(false);
    };
    let removed = async {
        empty(client, dir.attr.inode, Clearing::ForKey).await?;
        remove(client, parent, name.clone(), Clearing::ForKey).await
    };
    match removed.await {
        // Another request was faster.
        Ok(()) | Err(ClientError::Fs(FsError::NotFound | FsError::Stale)) => Ok(true),
        Err(error) if error.fs().is_some() => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Removes the directories below `top`, but not that of the uploads. The caller has seen no key there.
pub(crate) async fn empty(
    client: &Client,
    top: InodeId,
    clearing: Clearing,
) -> std::result::Result<(), ClientError> {
    let root = client.with_cred(Cred::root());
    // Each directory comes behind its parent.
    let mut found = Vec::new();
    let mut unread = vec![top];
    while let Some(dir) = unread.pop() {
        for entry in root.readdir_at(dir, false).all().await? {
            if entry.kind != FileKind::Dir {
                return Err(FsError::NotEmpty.into());
            } else if entry.name.as_bytes() != UPLOADS.as_bytes() {
                unread.push(entry.inode);
                found.push((dir, entry.name));
            }
        }
    }
    for (parent, name) in found.into_iter().rev() {
        remove(client, parent, name, clearing).await?;
    }
    Ok(())
}

/// Fails with `Exists` if a setting keeps the directory.
async fn remove(
    client: &Client,
    parent: InodeId,
    name: Name,
    clearing: Clearing,
) -> std::result::Result<(), ClientError> {
    amendments::send(client, Amendment::Clear(Unlink { parent, name, dir: true }, clearing)).await
}
