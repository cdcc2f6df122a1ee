//! The rights of a copy: one rule for put, get, clone, rollback, receive, unpack, S3 and Python. Also
//! what snapshots and mirrors share about copies.
//!
//! Holds: a copy is open to no more users than its original, apart from its own owner. So it loses the bits
//! that would mean other users on the copy.
//! Not here: setting the attributes. A copier makes the copy private, sets owner and group as far as it may,
//! removes an inherited access list, and sets list and mode last.

use super::{Attr, FileKind};

/// The extended attribute with the access list of an inode.
pub const ACCESS_LIST: &[u8] = b"system.posix_acl_access";

/// The prefix of the extended attributes in which a backup records what its receiver may not set. Unlike
/// other names in `user.`, they exist on all kinds of inodes.
pub const ORIGINAL_PREFIX: &[u8] = b"user.pohmelfs.original.";

/// The prefix of the extended attributes that backups and rollbacks leave on a directory for their next run.
/// No listing shows them, so no copy gets them.
pub const MARK_PREFIX: &[u8] = b"user.pohmelfs.mark.";

/// The names of the extended attributes with the policy and the rules of a bucket begin with this.
pub const SEALED_PREFIX: &[u8] = b"trusted.pohmelfs.s3.";

/// Such an attribute has an effect only if its value begins with these bytes. They tell an inode from all its
/// copies, also from those in other clusters.
#[must_use]
pub fn seal(attr: &Attr) -> Vec<u8> {
    const VERSION: u8 = 1;
    [&[VERSION][..], &attr.inode.0.to_be_bytes(), &attr.btime.0.to_be_bytes()].concat()
}

/// The length of a [`seal`].
pub const SEAL_LEN: usize = 1 + 8 + 8;

/// The rights of the file that is copied or replaced.
#[derive(Clone, Copy, Debug)]
pub struct Original<'a> {
    pub kind: FileKind,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// The value of [`ACCESS_LIST`].
    pub list: Option<&'a [u8]>,
}

impl Original<'_> {
    /// The mode of a copy with this owner and group, and without an access list. `callers_gid` is the first
    /// group of the user who copies.
    #[must_use]
    pub fn mode_of_copy(self, uid: u32, gid: u32, callers_gid: u32) -> u32 {
        let mode = self.mode_without_list();
        let mode = if self.suits_group(gid, callers_gid) { mode } else { for_any_group(mode) };
        self.without_foreign_ids(mode, uid, gid)
    }

    /// The mode of a copy that has got the original's access list. `None` if a copy in this group must not
    /// get the list, whose entry for the owning group would mean other users.
    #[must_use]
    pub fn mode_with_list(self, uid: u32, gid: u32) -> Option<u32> {
        (gid == self.gid).then(|| self.without_foreign_ids(self.mode, uid, gid))
    }

    /// True if a copy in the group `gid` can have the permission bits of the original. A group that the
    /// target gives, such as that of a team's directory, may take over the right to write, but not that to
    /// read.
    #[must_use]
    pub fn suits_group(self, gid: u32, callers_gid: u32) -> bool {
        gid == self.gid || self.rights_by_group() == 0 || (gid != callers_gid && !self.is_for_its_group())
    }

    /// True if the group decides who may read or search. A foreign access list would then let more users in.
    #[must_use]
    pub fn is_for_its_group(self) -> bool {
        self.rights_by_group() & 5 != 0
    }

    /// The rights that depend on whether a user is in the group.
    fn rights_by_group(self) -> u32 {
        let mode = self.mode_without_list();
        ((mode >> 3) ^ mode) & 7
    }

    /// With a list, the group bits are only its mask, and an entry may keep out a user whom the other bits
    /// would let in.
    fn mode_without_list(self) -> u32 {
        const USER: u8 = 2;
        const OWN_GROUP: u8 = 4;
        const GROUP: u8 = 8;
        let Some(list) = self.list else { return self.mode };
        // After its version, the list has entries of 8 bytes: tag (2), rights (2), id (4).
        let Some(entries) = list.get(4..).filter(|all| !all.is_empty() && all.len().is_multiple_of(8)) else {
            return self.mode & !0o77;
        };
        let (entries, _) = entries.as_chunks::<8>();
        entries.iter().fold(self.mode, |mode, entry| {
            let denied = !(u32::from(entry[2]) & (self.mode >> 3)) & 7;
            match entry[0] {
                USER => mode & !(denied * 0o11),
                OWN_GROUP => mode & !(denied * 0o10),
                GROUP => mode & !denied,
                _ => mode,
            }
        })
    }

    /// A file loses setuid if its copy has another user, and setgid if it has another group. Otherwise
    /// anybody could set these bits on a program of their own, and a copy made by root would run as root. On
    /// a directory, these bits grant no rights.
    fn without_foreign_ids(self, mode: u32, uid: u32, gid: u32) -> u32 {
        let lost = (u32::from(uid != self.uid) * 0o4000) | (u32::from(gid != self.gid) * 0o2000);
        if self.kind == FileKind::Dir { mode } else { mode & !lost }
    }
}

/// `mode`, in which group and others keep only the rights that both have.
#[must_use]
pub const fn for_any_group(mode: u32) -> u32 {
    (mode & !0o77) | (((mode >> 3) & mode & 7) * 0o11)
}

/// The id of a copy that lacks files of the snapshot `id`.
pub(super) const fn incomplete_id(id: u128) -> u128 {
    (id >> 64 << 64) | u64::from_be_bytes(*b"LACKING!") as u128
}

/// The bytes that a snapshot's list of silent mounts takes in the log.
pub(super) const fn len_of_labels(mut labels: &[String]) -> usize {
    let mut len = 0;
    while let [label, others @ ..] = labels {
        len = len + 1 + label.len();
        labels = others;
    }
    len
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: Original<'static> = Original { kind: FileKind::File, mode: 0, uid: 7, gid: 7, list: None };

    #[test]
    fn a_copy_loses_the_bits_that_would_mean_other_users() {
        for (mode, uid, gid, of_copy) in [
            (0o6750, 7, 7, 0o6750),
            (0o6755, 1, 1, 0o755),
            (0o6755, 7, 1, 0o4755),
            (0o640, 1, 2, 0o600),
            (0o604, 1, 1, 0o600),
            (0o664, 1, 1, 0o644),
            (0o664, 1, 2, 0o664),
        ] {
            assert_eq!(Original { mode, ..FILE }.mode_of_copy(uid, gid, 1), of_copy, "{mode:o}");
        }
        assert_eq!(Original { kind: FileKind::Dir, mode: 0o2755, ..FILE }.mode_of_copy(1, 1, 1), 0o2755);
    }

    #[test]
    fn a_copy_without_the_list_keeps_out_whom_the_list_kept_out() {
        for (tag, rights, of_copy) in [(2, 0, 0o600), (2, 4, 0o644), (4, 0, 0o604), (8, 0, 0o660)] {
            let list = [2, 0, 0, 0, tag, 0, rights, 0, 9, 0, 0, 0];
            let original = Original { mode: 0o664, list: Some(&list), ..FILE };
            assert_eq!(original.mode_of_copy(7, 7, 7), of_copy, "tag {tag}");
            assert_eq!([7, 1].map(|gid| original.mode_with_list(1, gid)), [Some(0o664), None]);
        }
        assert_eq!(Original { mode: 0o664, list: Some(b"?"), ..FILE }.mode_of_copy(7, 7, 7), 0o600);
    }
}
