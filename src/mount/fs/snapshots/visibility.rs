//! Decides which snapshots a caller finds in a `.snapshot`.
//!
//! The kernel checks only today's way to the directory. A parent that was closed at the time of a snapshot
//! must still protect the old files, also after the directory has moved or the parent was opened.

use std::collections::BTreeSet;
use std::path::Path;

use crate::client::{Client, ClientError};
use crate::fs::caller;
use crate::fs::kernel::KernelCache;
use crate::fuse::{Caller, mountinfo};
use crate::types::snapshots::Snapshot;
use crate::types::{Access, Attr, FsError, InodeId};

/// The numbers of the snapshots in which `caller` could not reach `dir`. `mount` has listed `all` for `name`.
pub(super) async fn barred(
    mount: &Client,
    kernel: &KernelCache,
    caller: &Caller,
    dir: InodeId,
    name: Option<&str>,
    all: &[Snapshot],
) -> Result<BTreeSet<u32>, ClientError> {
    let user = &mount.with_cred(caller::cred(caller));
    let mut barred = BTreeSet::from_iter(all.iter().filter(|one| one.dir != dir).map(|one| one.number));
    if !barred.is_empty() {
        for open in user.snapshots_showing(dir, name).await? {
            barred.remove(&open.number);
        }
    }
    if !barred.is_empty()
        && let Some(passed) = passed_by(mount, kernel, caller, user, dir).await?
    {
        for number in barred.clone() {
            let parent = mount.cached_view_of(number).parent(dir).await?;
            if was_open_up_to(user, number, parent, passed).await? {
                barred.remove(&number);
            }
        }
    }
    Ok(barred)
}

/// The nearest directory above `dir` that `user` may not search today, if a mount point or a capability has
/// led the caller past it. Then it does not count in snapshots either. The user's own directories prove
/// nothing: an owner can close them from inside.
async fn passed_by(
    mount: &Client,
    kernel: &KernelCache,
    caller: &Caller,
    user: &Client,
    mut dir: InodeId,
) -> Result<Option<InodeId>, ClientError> {
    let mut below = BTreeSet::new();
    while below.insert(dir)
        && let Some(parent) = above(mount, dir).await?
    {
        dir = parent.inode;
        if parent.uid == user.cred().uid {
            continue;
        }
        match user.access(dir, Access::EXEC).await {
            Err(error) if error.is_about_key() => break,
            Err(error) if error.fs() == Some(FsError::Denied) => {
                return Ok(Box::pin(is_led_past(mount, kernel, caller, dir, &below)).await?.then_some(dir));
            }
            searched => searched?,
        };
    }
    Ok(None)
}

/// The parent of `dir`, if it has one that the key reaches.
async fn above(mount: &Client, dir: InodeId) -> Result<Option<Attr>, ClientError> {
    match mount.parent_of(dir).await {
        Ok(parent) if parent.attr.inode != dir => Ok(Some(parent.attr)),
        Err(error) if !error.is_about_key() => Err(error),
        _ => Ok(None),
    }
}

/// False if the caller's way to the directories `below` leads through `closed`: it came while that was open.
/// The kernel does not say through which mount a request has come, so the caller's nearest one counts.
async fn is_led_past(
    mount: &Client,
    kernel: &KernelCache,
    caller: &Caller,
    closed: InodeId,
    below: &BTreeSet<InodeId>,
) -> Result<bool, ClientError> {
    let pid = caller.pid;
    let uid = caller.uid;
    let top = kernel.root();
    // No table shows the mounts of an NFS client, or of a process outside this PID namespace.
    if below.contains(&top) || caller::may_be_kernel(pid) {
        return Ok(true);
    }
    let read = move || {
        let own = std::process::id();
        let [theirs, ours] = [pid, own].map(|of| caller::proc_file(of, "uid_map"));
        let is_native = theirs == ours;
        // In a namespace of their own, users can mount their working directories.
        let of = if !is_native && may_have_made(uid, &theirs?) { own } else { pid };
        Some((is_native, std::fs::read(format!("/proc/{of}/mountinfo")).ok()?))
    };
    let Some((is_native, table)) = caller::look(caller::LOOK_MAX, read).await else { return Ok(false) };
    if is_native && caller::searches_all(pid) {
        return Ok(true);
    }
    let device = format!("0:{}", kernel.minor());
    let tree = mount.beneath(Path::new("/"), top);
    let paths: BTreeSet<_> =
        mountinfo::parse(&table).into_iter().filter(|one| one.device == device).map(|one| one.root).collect();
    let mut roots = BTreeSet::new();
    for path in paths {
        match tree.lstat(&path).await {
            Ok(root) if below.contains(&root.inode) => return Ok(true),
            Err(error) if error.fs().is_none() && !error.is_about_key() => return Err(error),
            found => roots.extend(found.ok().map(|root| root.inode)),
        }
    }
    let mut dir = closed;
    while !roots.contains(&dir) {
        // The table leaves out the mount around a `chroot`, and has the old path of a directory that another
        // machine has moved.
        let Some(parent) = above(mount, dir).await? else { return Ok(true) };
        dir = parent.inode;
    }
    Ok(false)
}

/// True if a `uid_map` is empty or has a line for `uid` alone. Users without privileges can make no others.
fn may_have_made(uid: u32, map: &str) -> bool {
    let uid = uid.to_string();
    map.is_empty() || map.lines().any(|line| line.split_ascii_whitespace().skip(1).eq([uid.as_str(), "1"]))
}

/// True if `user` can walk up from `dir` to `top` in the snapshot `number`.
async fn was_open_up_to(
    user: &Client,
    number: u32,
    mut dir: InodeId,
    top: InodeId,
) -> Result<bool, ClientError> {
    let view = user.cached_view_of(number);
    while dir != top {
        match view.parent(dir).await {
            Ok(parent) if parent != dir => dir = parent,
            Err(error) if error.fs().is_none() => return Err(error),
            _ => return Ok(false),
        }
    }
    Ok(true)
}
