//! Chooses the user as whom echoes and feeds read a directory.
//!
//! A key with `--squash-root` gives the mount itself no rights, but its watchers may be any other user.
//! Holds: the mount reads only what its key may read. The kernel decides who may watch a directory.

use super::Inotify;
use crate::client::{Client, ClientError};
use crate::fs::convert::ACCESS_LIST;
use crate::types::{Access, Cred, InodeId, KeyUsers};

/// An access list is a version, and then entries of tag, permissions and id (`posix_acl_xattr_entry`).
const LIST_HEAD_LEN: usize = 4;
const NAMED_USER: u8 = 2;
const NAMED_GROUP: u8 = 8;

pub(super) fn squashes_root(client: &Client) -> bool {
    client.key().is_some_and(|key| key.info().users == KeyUsers::SquashRoot)
}

/// The client as a user who may list `dir`, if its key has one.
pub(super) async fn reader_of(client: &Client, dir: InodeId) -> Result<Client, ClientError> {
    if !squashes_root(client) {
        return Ok(client.clone());
    }
    let attr = client.getattr(dir).await?;
    if let Some(reader) = first_reader(client, dir, vec![(attr.uid, attr.gid), (0, 0)]).await? {
        return Ok(reader);
    }
    let list = match client.getxattr_at(dir, ACCESS_LIST).await {
        Err(error) if error.is_outage() => return Err(error),
        list => list.unwrap_or_default(),
    };
    let (entries, _) = list.get(LIST_HEAD_LEN..).unwrap_or_default().as_chunks::<8>();
    let users = Vec::from_iter(entries.iter().filter_map(|&[tag, _, _, _, id @ ..]| match tag {
        NAMED_USER => Some((u32::from_le_bytes(id), 0)),
        NAMED_GROUP => Some((0, u32::from_le_bytes(id))),
        _ => None,
    }));
    Ok(first_reader(client, dir, users).await?.unwrap_or_else(|| client.clone()))
}

async fn first_reader(
    client: &Client,
    dir: InodeId,
    users: Vec<(u32, u32)>,
) -> Result<Option<Client>, ClientError> {
    for (uid, gid) in users {
        let reader = client.with_cred(Cred { uid, gid, groups: Vec::new() });
        match reader.access(dir, Access::READ.and(Access::EXEC)).await {
            Ok(_) => return Ok(Some(reader)),
            Err(error) if error.is_outage() => return Err(error),
            Err(_) => {}
        }
    }
    Ok(None)
}

impl Inotify {
    pub(super) async fn reader_of(&self, dir: InodeId) -> Result<Client, ClientError> {
        Box::pin(reader_of(&self.client, dir)).await
    }
}
