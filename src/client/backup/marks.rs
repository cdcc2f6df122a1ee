//! What backups and rollbacks leave on a directory for their next run (decision 0082).
//!
//! Holds: a mark is no part of the tree. No step carries, sets or removes one, and no comparison sees it.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::room::is_refusal;
use super::stream::encode;
use super::view::SnapshotView;
use crate::types::snapshots::Snapshot;
use crate::types::{FsError, InodeId, SetAttr, XattrMode, codec};
use crate::{Client, ClientError};

/// On the target of a backup: its [`Receipt`].
const RECEIPT: &str = "user.pohmelfs.mark.receipt";
/// On a directory that has got the settings of a removed one.
pub(super) const HEIR: &str = "user.pohmelfs.mark.heir";

/// How the last night has arrived.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Receipt {
    /// The id of its snapshot.
    pub(super) night: u128,
    /// The user, other than root, whose inodes record their original attributes (`originals`).
    pub(super) keeper: Option<u32>,
    /// Every inode has or records all attributes of its original.
    pub(super) is_exact: bool,
}

impl Receipt {
    pub(super) async fn of(view: &SnapshotView, dir: InodeId) -> Result<Option<Self>, ClientError> {
        Ok(read(view, dir, RECEIPT).await?.and_then(|bytes| codec::decode(&bytes).ok()))
    }

    /// The receipt that was written for this very snapshot.
    pub(super) async fn of_night(client: &Client, night: &Snapshot) -> Result<Option<Self>, ClientError> {
        Ok(Self::of(&client.view_of(night.number), night.dir).await?.filter(|found| found.night == night.id))
    }

    pub(super) async fn write(self, client: &Client, dir: InodeId) -> Result<(), ClientError> {
        client.set_mark(dir, RECEIPT, encode(&self)?.into()).await
    }
}

/// An extended attribute in a snapshot, if the inode has it and the caller may read it.
pub(super) async fn read(
    view: &SnapshotView,
    inode: InodeId,
    name: &'static str,
) -> Result<Option<Bytes>, ClientError> {
    match view.xattr(inode, name.into()).await {
        Err(error) if is_refusal(&error) => Ok(None),
        value => value.map(Some),
    }
}

/// The keeper of the nights that this client receives.
pub(super) fn keeper(client: &Client) -> Option<u32> {
    Some(client.as_key_user().cred().uid).filter(|uid| *uid != 0)
}

#[macros::internal]
impl Client {
    /// True if a received night has all owners and attributes, in the form in which this client keeps them.
    #[macros::boxed]
    pub async fn has_all_attributes(&self, night: &Snapshot) -> Result<bool, ClientError> {
        let receipt = Receipt::of_night(self, night).await?;
        Ok(receipt.is_some_and(|receipt| receipt.is_exact && receipt.keeper == keeper(self)))
    }

    /// Sets a mark, also on a read-only directory of the caller. A refusal is only a warning, because each
    /// reader copes with a missing mark.
    #[macros::boxed]
    pub async fn set_mark(&self, dir: InodeId, name: &'static str, value: Bytes) -> Result<(), ClientError> {
        let set = || self.setxattr_at(dir, name, value.clone(), XattrMode::Any);
        let chmod = |mode| self.setattr_at(dir, SetAttr { mode: Some(mode), ..SetAttr::default() }, false);
        let work = async {
            match set().await {
                Err(error) if error.fs() == Some(FsError::Denied) => {}
                stored => return stored,
            }
            let mode = self.getattr(dir).await?.mode;
            chmod(mode | 0o200).await?;
            let stored = set().await;
            chmod(mode).await.and(stored)
        };
        match Box::pin(work).await {
            Err(error) if is_refusal(&error) => logs::warn!(%error, %dir, name, "cannot set an attribute"),
            stored => stored?,
        }
        Ok(())
    }
}
