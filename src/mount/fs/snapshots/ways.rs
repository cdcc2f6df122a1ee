//! Decides which snapshots a caller finds in a `.snapshot`.
//!
//! The kernel checks only today's way to the directory. A parent that was closed at the time of a snapshot
//! must still protect the old files, also after the directory has moved or the parent was opened.

use std::collections::BTreeSet;

use crate::client::{Client, ClientError};
use crate::types::snapshots::{Snapshot, Which};
use crate::types::{Access, FsError, InodeId};

/// The numbers of the snapshots in which `user` could not reach `dir`. `mount` has listed `all` for `name`.
pub(super) async fn barred(
    mount: &Client,
    user: &Client,
    dir: InodeId,
    name: Option<&str>,
    all: &[Snapshot],
) -> Result<BTreeSet<u32>, ClientError> {
    let mut barred = BTreeSet::from_iter(all.iter().filter(|one| one.dir != dir).map(|one| one.number));
    if !barred.is_empty() {
        for open in user.list_snapshots(Which::Showing(dir), name).await? {
            barred.remove(&open.number);
        }
    }
    if !barred.is_empty()
        && let Some(passed) = passed_by(mount, user, dir).await?
    {
        for number in barred.clone() {
            let parent = mount.view_of(number).parent(dir).await?;
            if was_open_up_to(user, number, parent, passed).await? {
                barred.remove(&number);
            }
        }
    }
    Ok(barred)
}

/// The nearest directory above `dir` that `user` may not search today. A mount point or a capability has led
/// the caller past it, so it does not count in snapshots either. The user's own directories prove nothing:
/// an owner can close them from inside.
async fn passed_by(mount: &Client, user: &Client, mut dir: InodeId) -> Result<Option<InodeId>, ClientError> {
    loop {
        let parent = match mount.parent_of(dir).await {
            Ok(parent) if parent.attr.inode != dir => parent.attr,
            Err(error) if !error.is_about_key() => return Err(error),
            _ => return Ok(None),
        };
        dir = parent.inode;
        if parent.uid == user.cred().uid {
            continue;
        }
        match user.access(dir, Access::EXEC).await {
            Err(error) if error.is_about_key() => return Ok(None),
            Err(error) if error.fs() == Some(FsError::Denied) => return Ok(Some(dir)),
            searched => searched?,
        };
    }
}

/// True if `user` can walk up from `dir` to `top` in the snapshot `number`.
async fn was_open_up_to(
    user: &Client,
    number: u32,
    mut dir: InodeId,
    top: InodeId,
) -> Result<bool, ClientError> {
    let view = user.view_of(number);
    while dir != top {
        match view.parent(dir).await {
            Ok(parent) if parent != dir => dir = parent,
            Err(error) if error.fs().is_none() => return Err(error),
            _ => return Ok(false),
        }
    }
    Ok(true)
}
