//! With a key that squashes root, keeps a lookup that is refused to one caller from harming the others.
//!
//! The kernel lets root search every directory, so the mount must refuse the lookup. But Linux 6.12 takes
//! EACCES for a name that is gone. It drops the name for all users, which breaks `getcwd` below it and
//! detaches the mounts there. So the mount confirms a name that the kernel has, and refuses the next step of
//! the same system call. Where no such step is certain, the lookup fails with ENOMEM. Only that error and
//! EINTR, which programs retry for ever, leave the name alone (`fuse_dentry_revalidate`).
//!
//! Holds: a refused caller gets no descriptor, attributes or contents, however long its steps take.

use std::collections::HashMap;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::fs::{AtFlags, OFlags, StatxFlags};

use super::KernelCache;
use super::answers::Arrival;
use super::nodes::Dentry;
use crate::fs::Common;
use crate::fs::caller::{self, SystemCall};
use crate::fuse::{Answer, Errno, FS_TYPE, Op, Request, mountinfo};
use crate::types::{FileKind, KeyUsers};

/// The oldest Linux that is known to keep a name whose lookup is refused.
const KEEPS_NAMES: [u32; 2] = [7, 3];

/// Puts off refusals until the step after the lookup.
#[derive(Debug)]
pub(super) struct RefusedLookups {
    /// By thread: the node that it has no right to reach, and the system call in which it got there.
    barred: Mutex<HashMap<u32, (u64, SystemCall)>>,
    kernel: Arc<KernelCache>,
}

impl RefusedLookups {
    /// `None` if this key or this kernel needs no workaround.
    pub(super) fn new(common: &Common) -> Option<Self> {
        let squashes = common.client.key().is_some_and(|key| key.info().users == KeyUsers::SquashRoot);
        (squashes && drops_names(&rustix::system::uname().release().to_string_lossy()))
            .then(|| Self { barred: Mutex::default(), kernel: common.kernel.clone() })
    }

    /// True if the request is the step after a refused lookup.
    pub(super) async fn bars(&self, request: &Request) -> bool {
        let thread = request.caller.pid;
        let Some((node, call)) = self.barred.lock().get(&thread).copied() else { return false };
        let has_returned = Box::pin(SystemCall::of(thread)).await.is_some_and(|now| now != call);
        let is_barred = !has_returned && node == request.inode;
        // The kernel lets root go on without an ACL. Any other refusal ends the call.
        if has_returned || (is_barred && !matches!(request.op, Op::GetXattr { .. })) {
            self.barred.lock().remove(&thread);
        }
        is_barred
    }

    /// Keeps attributes out of the kernel's cache while they would spare a barred thread its next step.
    pub(super) fn withhold_ttl(&self, node: u64, answer: &mut Answer) {
        let (node, ttl) = match answer {
            Answer::Attr { ttl, .. } => (node, ttl),
            Answer::Entry(entry) => (entry.inode, &mut entry.attr_ttl),
            _ => return,
        };
        if self.barred.lock().values().any(|(barred, _)| *barred == node) {
            *ttl = Duration::ZERO;
        }
    }

    /// The answer to a lookup that its caller may not make.
    pub(super) async fn answer(&self, lookup: Arrival, name: &[u8]) -> Result<Answer, Errno> {
        let thread = lookup.thread;
        let name: Dentry = (lookup.node, name.into());
        // An echo of `-o notify` has its own way to fail.
        if Path::new(&format!("/proc/self/task/{thread}")).exists() {
            return Err(Errno::ACCESS);
        }
        let node = self.kernel.named(&name).ok_or(Errno::ACCESS)?;
        // The kernel follows symlinks and opens special files without the mount.
        let attr =
            self.kernel.last_attr(node).filter(|attr| matches!(attr.kind, FileKind::Dir | FileKind::File));
        let attr = attr.ok_or(Errno::ACCESS)?;
        let call = SystemCall::of(thread).await.filter(|call| gains_nothing(*call)).ok_or(Errno::NOMEM)?;
        // Behind a mount point, the next step goes to another filesystem. `df` may see its free space.
        if call.number != libc::SYS_statfs && may_be_mount_point(thread, &name.1).await {
            return Err(Errno::NOMEM);
        }
        let mut barred = self.barred.lock();
        barred.retain(|other, _| Path::new(&format!("/proc/{other}")).exists());
        barred.insert(thread, (node, call));
        drop(barred);
        Ok(Answer::Entry(self.kernel.confirm(node, attr)))
    }
}

fn drops_names(release: &str) -> bool {
    let numbers = release.split(['.', '-']).map_while(|number| number.parse::<u32>().ok());
    numbers.lt(KEEPS_NAMES)
}

/// True for a call that asks the mount again before it shows, holds or changes the inode that it has found.
fn gains_nothing(call: SystemCall) -> bool {
    let has = |arg: usize, bits: u32| call.args[arg] & u64::from(bits) != 0;
    match call.number {
        libc::SYS_openat => !has(2, OFlags::PATH.bits()),
        libc::SYS_newfstatat => !has(3, AtFlags::STATX_DONT_SYNC.bits()),
        libc::SYS_statx => !has(2, AtFlags::STATX_DONT_SYNC.bits()) && has(3, StatxFlags::BASIC_STATS.bits()),
        #[cfg(target_arch = "x86_64")]
        libc::SYS_open => !has(1, OFlags::PATH.bits()),
        #[cfg(target_arch = "x86_64")]
        libc::SYS_stat
        | libc::SYS_lstat
        | libc::SYS_access
        | libc::SYS_readlink
        | libc::SYS_chmod
        | libc::SYS_rmdir => true,
        number => {
            call.shows_no_attrs()
                || [
                    libc::SYS_statfs,
                    libc::SYS_chdir,
                    libc::SYS_faccessat,
                    libc::SYS_faccessat2,
                    libc::SYS_readlinkat,
                    libc::SYS_execve,
                    libc::SYS_fchmodat,
                    libc::SYS_fchownat,
                    libc::SYS_utimensat,
                ]
                .contains(&number)
        }
    }
}

/// False if `thread` is seen to have nothing mounted on such a name in any POHMELFS mount.
async fn may_be_mount_point(thread: u32, name: &[u8]) -> bool {
    let read = move || std::fs::read(format!("/proc/{thread}/mountinfo")).ok();
    let Some(table) = caller::look(caller::LOOK_MAX, read).await else { return true };
    let lines = mountinfo::parse_lines(&table);
    let is_foreign = |id| lines.iter().any(|line| line.entry.id == id && line.entry.fs_type != FS_TYPE);
    lines.iter().any(|line| {
        line.entry.dir.file_name().is_some_and(|last| last.as_bytes() == name) && !is_foreign(line.parent)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_kernel_that_is_known_to_keep_names_goes_without_the_workaround() {
        assert!(["6.12.9+deb13-amd64", "7.2.11", "7", "odd"].into_iter().all(drops_names));
        assert!(!["7.3-rc1", "7.3.0", "7.10.1", "10.0"].into_iter().any(drops_names));
    }
}
