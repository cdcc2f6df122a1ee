//! Applies `fs.protected_hardlinks` to the user that the key makes of a caller.
//!
//! The kernel has applied it to the caller itself, so it lets a squashed root link any file. The cluster has
//! no such rule.

use crate::client::Client;
use crate::fs::convert::errno;
use crate::fuse::Errno;
use crate::types::{Access, FileKind, FsError, InodeId};

const SETUID: u32 = 0o4000;
const SETGID_PROGRAM: u32 = 0o2010;

/// Fails with EPERM unless the mapped user owns `inode`, or may read and write it as a plain file.
pub(in crate::fs) async fn check_link_source(
    mount: &Client,
    acting: Option<&Client>,
    inode: InodeId,
) -> Result<(), Errno> {
    let Some((client, key)) = acting.and_then(|client| Some((client, client.key()?))) else {
        return Ok(());
    };
    let uid = key.info().users.map(client.cred()).uid;
    if uid == client.cred().uid {
        return Ok(());
    }
    let attr = mount.getattr(inode).await.map_err(|e| errno(&e))?;
    if attr.uid == uid || !are_links_protected() {
        return Ok(());
    }
    let grants_rights = attr.mode & SETUID != 0 || attr.mode & SETGID_PROGRAM == SETGID_PROGRAM;
    if attr.kind != FileKind::File || grants_rights {
        return Err(Errno::PERM);
    }
    match client.access(inode, Access::READ.and(Access::WRITE)).await {
        Err(error) if error.fs() == Some(FsError::Denied) => Err(Errno::PERM),
        checked => checked.map(drop).map_err(|e| errno(&e)),
    }
}

fn are_links_protected() -> bool {
    !std::fs::read_to_string("/proc/sys/fs/protected_hardlinks").is_ok_and(|value| value.trim() == "0")
}
