//! The caller of a request: user, group and supplementary groups of the calling process.

use serde::{Deserialize, Serialize};

/// Credentials of a request, as the client states them. The cluster trusts its clients, as NFS with `sec=sys`
/// does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cred {
    /// Effective user id; 0 passes every permission check except those that POSIX applies to root too.
    pub uid: u32,
    /// Effective group id.
    pub gid: u32,
    /// Supplementary groups, at most [`Cred::GROUPS_MAX`].
    pub groups: Vec<u32>,
}

/// A number that no group can have: `chown(2)` takes it for "unchanged".
const NO_GROUP: u32 = u32::MAX;
/// The first supplementary group of a caller with a confined key.
const CONFINED: u32 = u32::MAX - 2;

impl Cred {
    /// Maximum number of supplementary groups a request carries; more are refused. (Linux allows 65,536 to a
    /// process, the NFS protocol 16; a list of 256 keeps a request small.)
    pub const GROUPS_MAX: usize = 256;

    /// A caller whose rights the client has checked itself. A mount uses this: the kernel knows the
    /// capabilities, the user namespace and all groups of a caller.
    ///
    /// The cluster acts as if root had asked, and new inodes belong to `uid` and `gid`. The replay of a log
    /// below format level 3 checks the rights of `uid`, `gid` and the first 255 of `groups` instead.
    ///
    /// As a mark, the number 4294967295 is appended to the supplementary groups. No real group can have this
    /// number.
    #[must_use]
    pub fn vouched(uid: u32, gid: u32, mut groups: Vec<u32>) -> Self {
        groups.truncate(Self::GROUPS_MAX - 1);
        groups.push(NO_GROUP);
        Self { uid, gid, groups }
    }

    /// True if the client has checked the rights of this caller.
    #[must_use]
    pub fn is_vouched(&self) -> bool {
        self.groups.last() == Some(&NO_GROUP)
    }

    /// Marks the caller as the holder of a confined key. The mark only takes rights away, so a client gains
    /// nothing by setting it. In a full list it takes the place of a group, but not of the mark at the end.
    pub fn confine(&mut self) {
        if !self.is_confined() {
            if self.groups.len() == Self::GROUPS_MAX {
                self.groups.remove(Self::GROUPS_MAX - 2);
            }
            self.groups.insert(0, CONFINED);
        }
    }

    /// True after [`Cred::confine`].
    #[must_use]
    pub fn is_confined(&self) -> bool {
        self.groups.first() == Some(&CONFINED)
    }

    /// The superuser.
    #[must_use]
    pub const fn root() -> Self {
        Self { uid: 0, gid: 0, groups: Vec::new() }
    }

    /// True for the superuser.
    #[must_use]
    pub const fn is_root(&self) -> bool {
        self.uid == 0
    }

    /// True if `gid` is the effective group or one of the supplementary ones.
    #[must_use]
    pub fn in_group(&self, gid: u32) -> bool {
        self.gid == gid || self.groups.contains(&gid)
    }
}

/// What a permission check asks for: any of read, write, execute/search (`access(2)`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Access(pub u8);

impl Access {
    /// Execute a file, search a directory.
    pub const EXEC: Self = Self(1);
    /// Write.
    pub const WRITE: Self = Self(2);
    /// Read.
    pub const READ: Self = Self(4);

    /// The union of both sets of permissions.
    #[must_use]
    pub const fn and(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vouched_caller_is_marked_and_keeps_its_groups() {
        let cred = Cred::vouched(5, 6, vec![7]);
        assert!(cred.is_vouched() && cred.in_group(6) && cred.in_group(7) && !cred.in_group(8));
        assert!(!Cred { uid: 5, gid: 6, groups: vec![7] }.is_vouched() && !Cred::root().is_vouched());
        let mut crowded = Cred::vouched(5, 6, vec![7; 300]);
        assert!(!crowded.is_confined());
        crowded.confine();
        assert!(crowded.groups.len() == Cred::GROUPS_MAX && crowded.is_vouched() && crowded.is_confined());
    }
}
