//! Changes of notes, modes, attributes and empty directories, in a bucket of any kind.
//!
//! The ordinary update goes first, so callers need not know the bucket, and ordinary buckets pay nothing.

use crate::client::{Client, ClientError};
use crate::types::object_versions::{Amendment, VersionsUpdate};
use crate::types::objects::ObjectUpdate;
use crate::types::{FsError, SetAttr};

/// True for the error that an ordinary update gets in a bucket with versions. It has other causes too.
pub(crate) fn may_be_sealed(error: &ClientError) -> bool {
    matches!(error.fs(), Some(FsError::NotOwner)) && !error.is_sealed_by_mirror()
}

pub(crate) async fn send(client: &Client, amendment: Amendment) -> Result<(), ClientError> {
    let refusal = match Box::pin(send_ordinary(client, amendment.clone())).await {
        Err(error) if may_be_sealed(&error) => error,
        sent => return sent,
    };
    let ruling = client.change_versions(VersionsUpdate::Amend(amendment)).await?;
    ruling.map(drop).map_err(|_| refusal)
}

async fn send_ordinary(client: &Client, amendment: Amendment) -> Result<(), ClientError> {
    match amendment {
        Amendment::Note(inode, note, bytes) => {
            client.change_object(ObjectUpdate::Note(inode, note, bytes)).await
        }
        Amendment::Clear(name, clearing) => client.change_object(ObjectUpdate::Clear(name, clearing)).await,
        Amendment::Mode(inode, mode) => client
            .setattr_at(inode, SetAttr { mode: Some(mode), ..SetAttr::default() }, false)
            .await
            .map(drop),
        Amendment::Owner { inode, uid, gid } => client
            .setattr_at(inode, SetAttr { uid: Some(uid), gid, ..SetAttr::default() }, false)
            .await
            .map(drop),
        Amendment::SetXattr(set) => {
            Box::pin(client.setxattr_at(set.inode, set.name, set.value, set.mode)).await
        }
        Amendment::RemoveXattr(remove) => Box::pin(client.removexattr_at(remove.inode, remove.name)).await,
    }
}
