//! The owner, group, mode and extended attributes that a receiver other than root may not set. The copy
//! records them in extended attributes of its own, and `send` gives them back (decision 0082).
//!
//! Holds: a record in a stream is itself only recorded, so no user of the source can forge one. A record
//! yields setuid, setgid and root's attributes only to the user who could have written it.

use std::io;
use std::sync::Once;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::step::CopiedAttributes;
use super::stream::encode;
use crate::types::copies::{ACCESS_LIST, ORIGINAL_PREFIX, SEALED_PREFIX};
use crate::types::{Attr, Cred, FileKind, MODE_BITS, XATTR_SHORT_LEN_MAX, codec};

/// An inode has room for 255 extended attributes, among them its marks and the notes of S3.
const XATTRS_MAX: usize = 245;

/// Stored, so the fields are frozen.
#[derive(Serialize, Deserialize)]
struct Record {
    /// After a chmod of the copy, the record no longer counts.
    mode_of_copy: u32,
    mode: u32,
    uid: u32,
    gid: u32,
    xattrs: Vec<(Bytes, Bytes)>,
}

fn needs_root(name: &[u8]) -> bool {
    name.starts_with(b"trusted.") || name.starts_with(b"security.")
}

/// What `caller` can set on its inode `copy` in place of `set`, and whether that keeps everything. The
/// caller can read the result, as later streams and a restore require.
pub(super) fn stand_in(
    set: &CopiedAttributes,
    copy: &Attr,
    caller: &Cred,
) -> io::Result<(CopiedAttributes, bool)> {
    let uid = copy.uid;
    let gid = if caller.in_group(set.gid) { set.gid } else { copy.gid };
    let original = set.original(copy.kind);
    let with_list = original.mode_with_list(uid, gid);
    let mut mode = with_list.unwrap_or(original.mode_of_copy(uid, gid, gid));
    mode |= if copy.kind == FileKind::Dir { 0o500 } else { 0o400 };
    if !caller.in_group(gid) {
        mode &= !0o2000;
    }
    if caller.is_confined() && copy.kind != FileKind::Dir {
        mode &= !0o6000;
    }
    let is_withheld = |name: &Bytes| needs_root(name) || name.starts_with(ORIGINAL_PREFIX);
    let mut kept = CopiedAttributes { mode, uid, gid, ..set.clone() };
    kept.xattrs.retain(|(name, _)| !is_withheld(name) && (name != ACCESS_LIST || with_list.is_some()));
    if kept == *set {
        return Ok((kept, true));
    }
    let xattrs =
        set.xattrs.iter().filter(|(name, _)| is_withheld(name) || name == ACCESS_LIST).cloned().collect();
    let record = encode(&Record { mode_of_copy: mode, mode: set.mode, uid: set.uid, gid: set.gid, xattrs })?;
    let parts = record.chunks(XATTR_SHORT_LEN_MAX).enumerate().map(|(index, part)| {
        (
            Bytes::from([ORIGINAL_PREFIX, format!("{index:03}").as_bytes()].concat()),
            Bytes::copy_from_slice(part),
        )
    });
    let fits = kept.xattrs.len() + parts.len() <= XATTRS_MAX;
    if fits {
        kept.xattrs.extend(parts);
        kept.sort_xattrs();
    }
    Ok((kept, fits))
}

/// Reads the records of one snapshot.
#[derive(Debug)]
pub(super) struct Originals {
    keeper: u32,
    /// Records may grant privileges.
    is_trusted: bool,
    warning: Once,
}

impl Originals {
    pub(super) const fn new(keeper: u32, is_trusted: bool) -> Self {
        Self { keeper, is_trusted, warning: Once::new() }
    }

    /// The inverse of [`stand_in`].
    pub(super) fn restore(&self, kind: FileKind, mut set: CopiedAttributes) -> CopiedAttributes {
        let parts = set.xattrs.iter().filter(|(name, _)| name.starts_with(ORIGINAL_PREFIX));
        let bytes = Vec::from_iter(parts.flat_map(|(_, part)| part.iter().copied()));
        let record = codec::decode::<Record>(&bytes).ok().filter(|record| {
            (set.uid, set.mode) == (self.keeper, record.mode_of_copy)
                && record.mode <= MODE_BITS
                && record.uid.max(record.gid) < u32::MAX
        });
        let Some(Record { mut mode, uid, gid, mut xattrs, .. }) = record else { return set };
        let ids = if kind == FileKind::Dir { 0 } else { mode & 0o6000 };
        if !self.is_trusted {
            if ids != 0 || xattrs.iter().any(|(name, _)| needs_root(name) && !name.starts_with(SEALED_PREFIX))
            {
                self.warning.call_once(|| {
                    logs::warn!(
                        uid = self.keeper,
                        "setuid and setgid bits, and attributes in `trusted.` and `security.`, are left out: \
                         send a complete backup as the user who has received it"
                    );
                });
            }
            mode &= !ids;
            xattrs.retain(|(name, _)| !needs_root(name));
        }
        set.xattrs.retain(|(name, _)| !name.starts_with(ORIGINAL_PREFIX) && name != ACCESS_LIST);
        set.xattrs.extend(xattrs);
        set.sort_xattrs();
        CopiedAttributes { mode, uid, gid, ..set }
    }
}
