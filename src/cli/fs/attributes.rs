//! The owner, mode, times and extended attributes of a copy, for `put` and `get` alike.
//!
//! Holds: a copy is at no moment open to more users than its source. So the mode comes last, and
//! `types/copies` decides it. Whatever is not kept is counted, and told at the end.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use rustix::fs::FileType;
use rustix::io::Errno;

use super::super::text;
use super::name_conflicts::refusal;
use crate::client::ClientError;
use crate::types::copies::{ACCESS_LIST, Original, for_any_group};
use crate::types::{Attr, FileKind, MODE_BITS, Timestamp};

pub(super) const DEFAULT_LIST: &[u8] = b"system.posix_acl_default";

/// The attributes of a local file, or of a file in the cluster.
#[derive(Clone, Debug)]
pub(super) struct Attributes {
    pub(super) kind: FileKind,
    pub(super) mode: u32,
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) atime: Timestamp,
    pub(super) mtime: Timestamp,
    /// Names and values. Only those of a source are read.
    pub(super) xattrs: Vec<(Bytes, Bytes)>,
}

impl From<&Attr> for Attributes {
    fn from(attr: &Attr) -> Self {
        let Attr { kind, mode, uid, gid, atime, mtime, .. } = *attr;
        Self { kind, mode, uid, gid, atime, mtime, xattrs: Vec::new() }
    }
}

impl From<&Metadata> for Attributes {
    fn from(local: &Metadata) -> Self {
        let time = |secs, nanos: i64| Timestamp::from_parts(secs, u32::try_from(nanos).unwrap_or(0));
        let kind = match FileType::from_raw_mode(local.mode()) {
            FileType::Directory => FileKind::Dir,
            FileType::Symlink => FileKind::Symlink,
            FileType::Fifo => FileKind::Fifo,
            FileType::Socket => FileKind::Socket,
            FileType::CharacterDevice => FileKind::CharDev,
            FileType::BlockDevice => FileKind::BlockDev,
            FileType::RegularFile | FileType::Unknown => FileKind::File,
        };
        let (atime, mtime) =
            (time(local.atime(), local.atime_nsec()), time(local.mtime(), local.mtime_nsec()));
        let (mode, uid, gid) = (local.mode() & MODE_BITS, local.uid(), local.gid());
        Self { kind, mode, uid, gid, atime, mtime, xattrs: Vec::new() }
    }
}

impl Attributes {
    fn original(&self) -> Original<'_> {
        let list = self.xattrs.iter().find(|(name, _)| name == ACCESS_LIST).map(|(_, list)| &list[..]);
        Original { kind: self.kind, mode: self.mode, uid: self.uid, gid: self.gid, list }
    }

    /// See [`Original::is_for_its_group`].
    pub(super) fn is_for_its_group(&self) -> bool {
        self.original().is_for_its_group()
    }
}

/// False for the label of SELinux, which the policy of each machine gives.
pub(super) fn is_copied(name: &[u8]) -> bool {
    name != b"security.selinux"
}

/// The names of the extended attributes of a local file. `list` is a variant of `listxattr(2)`.
pub(super) fn local_names(list: impl Fn(&mut [u8]) -> Result<usize, Errno>) -> io::Result<Vec<Bytes>> {
    let names = match sized(list) {
        Err(Errno::NOTSUP) => Bytes::new(),
        names => names?,
    };
    Ok(names.split(|byte| *byte == 0).filter(|name| !name.is_empty()).map(Bytes::copy_from_slice).collect())
}

/// The bytes from a system call for extended attributes. Most results are short, and none exceeds 64 KiB.
pub(super) fn sized(call: impl Fn(&mut [u8]) -> Result<usize, Errno>) -> Result<Bytes, Errno> {
    let into = |room: &mut [u8]| call(room).map(|len| Bytes::copy_from_slice(&room[..len]));
    match into(&mut [0; 256]) {
        Err(Errno::RANGE) => into(&mut vec![0; 64 << 10]),
        short => short,
    }
}

/// A copy whose attributes can be set.
pub(super) trait Settable {
    async fn chown(&self, uid: Option<u32>, gid: u32) -> Result<(), ClientError>;
    async fn xattr_names(&self) -> Result<Vec<Bytes>, ClientError>;
    /// Sets an extended attribute, or removes it.
    async fn set_xattr(&self, name: &Bytes, value: Option<&Bytes>) -> Result<(), ClientError>;
    async fn set_mode_and_times(&self, mode: u32, source: &Attributes) -> Result<(), ClientError>;
}

/// Decides what copies keep, and counts what they lose.
#[derive(Debug, Default)]
pub(super) struct Keeper {
    pub(super) preserves: bool,
    /// The caller, on the side of the copies.
    pub(super) uid: u32,
    pub(super) gid: u32,
    lost_owners: AtomicU64,
    lost_xattrs: AtomicU64,
    lost_rights: AtomicU64,
    opened: AtomicU64,
}

impl Keeper {
    pub(super) fn new(preserves: bool, uid: u32, gid: u32) -> Self {
        Self { preserves, uid, gid, ..Self::default() }
    }

    /// True if the caller may set the mode of a file of this user.
    pub(super) const fn owns(&self, uid: u32) -> bool {
        self.uid == 0 || self.uid == uid
    }

    /// See [`Original::suits_group`].
    pub(super) fn suits_group(&self, source: &Attributes, gid: u32) -> bool {
        source.original().suits_group(gid, self.gid)
    }

    /// The mode of a copy with this owner and group, and without the access list of its source.
    pub(super) fn mode(&self, source: &Attributes, uid: u32, gid: u32) -> u32 {
        source.original().mode_of_copy(uid, gid, self.gid)
    }

    /// The mode of an existing directory while it is filled: open to its owner, and to no more other users
    /// than before, or than its source.
    pub(super) fn mode_to_fill(
        &self,
        source: &Attributes,
        old: &Attributes,
        has_list: bool,
    ) -> Result<u32, ClientError> {
        let mode = self.mode(source, old.uid, old.gid);
        if self.owns(old.uid) {
            self.compare(old.mode, mode);
        }
        let mode = if has_list && source.is_for_its_group() { for_any_group(mode) } else { mode };
        match self.owns(old.uid) {
            true => Ok((old.mode & (mode | 0o7000)) | (mode & 0o1000) | 0o700),
            false if old.mode & !mode & 0o55 == 0 => Ok(old.mode),
            false => Err(refusal(
                "another user's directory is open to more users than its source: name another target",
            )),
        }
    }

    /// Gives `copy`, which has the attributes `now`, those of `source`. The inner error tells what
    /// `--preserve` could not keep; the copy is safe to use all the same.
    pub(super) async fn apply(
        &self,
        source: &Attributes,
        copy: &impl Settable,
        now: &Attributes,
    ) -> Result<Result<(), ClientError>, ClientError> {
        let (mut uid, mut gid, mut kept) = (now.uid, now.gid, Ok(()));
        if self.preserves && self.uid == 0 && uid != source.uid {
            match copy.chown(Some(source.uid), source.gid).await {
                Ok(()) => (uid, gid) = (source.uid, source.gid),
                Err(error) => kept = Err(refusal(format!("cannot keep the owner: {error}"))),
            }
        }
        if gid != source.gid && (self.preserves || !self.suits_group(source, gid)) {
            match copy.chown(None, source.gid).await {
                Ok(()) => gid = source.gid,
                // The caller is not in that group, or the filesystem cannot store it.
                Err(e)
                    if [Errno::PERM, Errno::INVAL, Errno::NOTSUP]
                        .map(Errno::raw_os_error)
                        .contains(&e.errno()) => {}
                Err(error) => return Err(error),
            }
        }
        if self.preserves || source.is_for_its_group() {
            for name in copy.xattr_names().await? {
                if name == ACCESS_LIST || (self.preserves && !name.starts_with(b"security.")) {
                    copy.set_xattr(&name, None).await?;
                }
            }
        }
        let (mut mode, with_list) = (self.mode(source, uid, gid), source.original().mode_with_list(uid, gid));
        // The access list comes last: it sets the mode, which may forbid the owner to set other attributes.
        let (list, others): (Vec<_>, Vec<_>) =
            source.xattrs.iter().partition(|(name, _)| name == ACCESS_LIST);
        for (name, value) in others.into_iter().chain(list).filter(|_| self.preserves) {
            let set = match name == ACCESS_LIST && with_list.is_none() {
                true => Err(refusal("the copy has another group")),
                false => copy.set_xattr(name, Some(value)).await,
            };
            match set {
                Ok(()) if name == ACCESS_LIST => mode = with_list.unwrap_or(mode),
                Ok(()) => {}
                Err(error) => kept = Err(refusal(format!("cannot keep {}: {error}", text::shown(name)))),
            }
        }
        copy.set_mode_and_times(mode, source).await?;
        self.count(source, uid, gid, mode);
        Ok(kept)
    }

    /// Counts what a finished copy with this owner, group and mode has lost.
    pub(super) fn count(&self, source: &Attributes, uid: u32, gid: u32, mode: u32) {
        self.lost_owners.fetch_add(((uid, gid) != (source.uid, source.gid)).into(), Ordering::Relaxed);
        self.lost_xattrs.fetch_add((!self.preserves && !source.xattrs.is_empty()).into(), Ordering::Relaxed);
        self.lost_rights.fetch_add((source.mode & !mode != 0).into(), Ordering::Relaxed);
    }

    /// Counts an existing name whose new mode lets in a class of users that the old one kept out.
    pub(super) fn compare(&self, old: u32, new: u32) {
        let is_opened = [0o70, 0o7].into_iter().any(|class| old & class == 0 && new & class != 0);
        self.opened.fetch_add(is_opened.into(), Ordering::Relaxed);
    }

    /// Says what was not kept or was opened, if anything.
    pub(super) fn tell(&self) {
        if let count @ 1.. = self.opened.load(Ordering::Relaxed) {
            text::complain(&format!(
                "open to more users than before: {count} of the existing files and directories, which took \
                 the modes of their sources; chmod closes them again"
            ));
        }
        let counts = [
            ("the owner or group", &self.lost_owners),
            ("the extended attributes", &self.lost_xattrs),
            ("some permissions", &self.lost_rights),
        ];
        let told = counts.into_iter().filter_map(|(what, count)| match count.load(Ordering::Relaxed) {
            0 => None,
            1 => Some(format!("{what} of 1 file")),
            count => Some(format!("{what} of {count} files")),
        });
        let told = told.collect::<Vec<_>>().join(", ");
        let advice = match (self.preserves, self.uid) {
            (false, 0) => "; --preserve keeps them",
            (false, _) => "; --preserve keeps them, but owners only for root",
            (true, 0) => "",
            (true, _) => "; only root can keep all owners and groups",
        };
        if !told.is_empty() {
            text::complain(&format!("not kept: {told}{advice}"));
        }
    }
}
