//! Callers with more groups than a request carries, on a mount whose key is bound to users.
//!
//! The cluster checks such a mount's requests itself. So the groups that the inodes of a request name go to
//! the front of the list, where they are not cut off.
//!
//! Holds: a request states only groups that its caller has.
//! Not here: requests below `.snapshot`, which carry the first groups.

use std::collections::BTreeSet;

use super::convert::ACCESS_LIST;
use super::kernel::Arrival;
use super::{MountFs, caller};
use crate::fuse::{Answer, Errno, Op, Request};
use crate::types::{Cred, InodeId};

/// The groups that an access list names. After a version of 4 bytes, each entry has a tag, permissions and
/// an id.
fn named_groups(list: &[u8]) -> Vec<u32> {
    const NAMED_GROUP: u8 = 0x08;
    let group = |entry: &[u8]| match entry {
        [NAMED_GROUP, 0, _, _, id @ ..] => id.try_into().ok().map(u32::from_le_bytes),
        _ => None,
    };
    list.get(4..).unwrap_or_default().chunks(8).filter_map(group).collect()
}

/// The supplementary groups of a thread, however many.
fn all_groups(thread: u32) -> BTreeSet<u32> {
    let status = caller::proc_file(thread, "status").unwrap_or_default();
    BTreeSet::from_iter(caller::parse_groups(&status).unwrap_or_default())
}

impl MountFs {
    /// True if this filesystem acts for a caller whose list of groups may have been cut.
    pub(super) fn may_lack_groups(&self) -> bool {
        self.acting.as_ref().is_some_and(|client| client.cred().groups.len() >= Cred::GROUPS_MAX - 1)
    }

    /// Answers a request with those groups of its caller that can decide it.
    pub(super) async fn dispatch_with_deciding_groups(
        &self,
        mut request: Request,
        arrival: Arrival,
    ) -> Result<Answer, Errno> {
        let mut unstated = all_groups(request.caller.pid);
        let inode = self.shared.kernel.inode(request.inode);
        let stated = &mut request.caller.groups;
        let mut inodes = vec![inode];
        let mut entries = Vec::new();
        match &request.op {
            Op::Setattr(set) => stated.extend(set.gid.filter(|gid| unstated.remove(gid))),
            Op::Link { target, .. } => inodes.push(self.shared.kernel.inode(*target)),
            // A directory that changes its parent must be writable.
            Op::Rename { name, new_parent, new_name, .. } if *new_parent != request.inode => {
                inodes.push(self.shared.kernel.inode(*new_parent));
                entries = vec![
                    (inode, super::name(name)?),
                    (self.shared.kernel.inode(*new_parent), super::name(new_name)?),
                ];
            }
            _ => {}
        }
        for one in inodes {
            stated.extend(self.groups_of(one, &mut unstated).await);
        }
        for (parent, name) in entries {
            let user = self.shared.client.with_cred(caller::cred(&request.caller));
            if let Ok(Some(attr)) = user.child(parent, &name).await {
                request.caller.groups.extend(self.groups_of(attr.inode, &mut unstated).await);
            }
        }
        let acting = self.acting_for(&request);
        acting.as_ref().unwrap_or(self).dispatch(request, arrival).await
    }

    /// Takes the groups that `inode` names out of `from`. Errors are left for the request itself to meet.
    async fn groups_of(&self, inode: InodeId, from: &mut BTreeSet<u32>) -> Vec<u32> {
        let Ok(attr) = self.shared.client.getattr(inode).await else { return Vec::new() };
        let list = self.shared.client.getxattr_at(inode, ACCESS_LIST).await.unwrap_or_default();
        std::iter::once(attr.gid).chain(named_groups(&list)).filter(|gid| from.remove(gid)).collect()
    }
}
