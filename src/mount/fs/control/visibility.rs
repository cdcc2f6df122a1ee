//! Decides whether a control request stays within what its caller reaches through the kernel.
//!
//! The kernel has let the caller reach the mount point. Below it, the cluster checks the caller's rights,
//! so a caller is refused whom the cluster would take for somebody else.
//! Holds: a request concerns only its mount point's tree, without what other mounts cover for the caller.

use std::path::{Path, PathBuf};

use crate::client::Client;
use crate::control::{ControlOp, ControlRequest};
use crate::fs::caller;
use crate::fs::kernel::KernelCache;
use crate::fuse::Caller;
use crate::fuse::mountinfo::{self, MountEntry};
use crate::types::space::Account;
use crate::types::{Cred, InodeId, KeyUsers};

/// A request that may run.
pub(super) struct Admitted {
    pub(super) request: ControlRequest,
    pub(super) cred: Cred,
    /// The directory at the mount point.
    pub(super) top: InodeId,
    /// The paths below it that lead into other mounts.
    pub(super) covered: Vec<PathBuf>,
}

pub(super) async fn admit(
    client: &Client,
    kernel: &KernelCache,
    caller: &Caller,
    top: InodeId,
    text: &[u8],
    may_write: bool,
) -> Result<Admitted, String> {
    let request: ControlRequest = serde_json::from_slice(text).map_err(|error| {
        format!("the mount cannot read the request, and may be of another release: {error}")
    })?;
    let cred = caller::exact_cred(caller).await.map_err(|why| format!("{why}: give --key FILE"))?;
    if let Some(KeyUsers::Only { uid, gid }) = client.key().map(|key| key.info().users)
        && !(cred.is_root() || (cred.uid == uid && cred.in_group(gid)))
    {
        return Err(format!("the key of the mount is for user {uid} in group {gid}"));
    }
    let covered = covered(client, kernel, caller.pid, Path::new(&request.mount_point), top).await?;
    let mut paths = vec![Path::new(&request.path)];
    match &request.op {
        ControlOp::Restore(_) if !may_write => return Err("the mount is read-only".into()),
        ControlOp::Restore(choice) => paths.extend(choice.to.as_ref().map(Path::new)),
        ControlOp::Quota(Some(Account::User(uid))) if *uid == cred.uid => {}
        ControlOp::Quota(Some(Account::Group(gid))) if cred.in_group(*gid) => {}
        ControlOp::Quota(Some(Account::User(_) | Account::Group(_))) if caller::lister(caller).is_root() => {}
        ControlOp::Quota(Some(_)) => {
            return Err("users see only their own quota, and those of their groups".into());
        }
        ControlOp::Quota(None) | ControlOp::Snapshots | ControlOp::Trash => {}
    }
    for path in paths {
        if !path.starts_with(&request.mount_point) || path.iter().any(|name| name == "..") {
            return Err(format!("{} is not on the mount {}", path.display(), request.mount_point.display()));
        }
        let changes = matches!(request.op, ControlOp::Restore(_));
        if let Some(other) =
            covered.iter().find(|dir| path.starts_with(dir) || (changes && dir.starts_with(path)))
        {
            return Err(format!("another mount covers {}: name a path beside it", other.display()));
        }
    }
    Ok(Admitted { request, cred, top, covered })
}

/// Makes sure that `thread` has `top` mounted at `mount_point`, and finds the mounts below it.
async fn covered(
    client: &Client,
    kernel: &KernelCache,
    thread: u32,
    mount_point: &Path,
    top: InodeId,
) -> Result<Vec<PathBuf>, String> {
    let read = move || std::fs::read(format!("/proc/{thread}/mountinfo")).ok();
    let all = mountinfo::parse(&caller::look(caller::LOOK_MAX, read).await.unwrap_or_default());
    let device = format!("0:{}", kernel.minor());
    let unknown = || format!("the mount cannot find {} among the caller's mounts", mount_point.display());
    let own =
        all.iter().rfind(|mount| mount.dir == mount_point && mount.device == device).ok_or_else(unknown)?;
    let root = client.beneath(Path::new("/"), kernel.root());
    match root.lstat(&own.root).await {
        Ok(dir) if dir.inode == top => {}
        Err(error) if error.fs().is_none() => return Err(error.to_string()),
        _ => return Err(unknown()),
    }
    // The kernel does not say through which mount of this directory a request has come.
    let is_twin = |mount: &&MountEntry| (&mount.device, &mount.root) == (&own.device, &own.root);
    let below = all
        .iter()
        .filter(is_twin)
        .flat_map(|twin| all.iter().filter_map(|other| other.dir.strip_prefix(&twin.dir).ok()));
    Ok(below.filter(|rest| rest.file_name().is_some()).map(|rest| mount_point.join(rest)).collect())
}
