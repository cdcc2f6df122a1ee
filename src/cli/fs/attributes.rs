//! The owner, mode, times and extended attributes of a copy, for `put` and `get` alike.
//!
//! Holds: a copy is at no moment open to more users than its source. So the mode comes last, and
//! `types/copies` decides it. Without `--preserve`, a copy also has no permission that the file which it
//! replaces has lacked. Whatever is not kept is counted, and told at the end.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use rustix::fs::{FileType, fgetxattr, flistxattr};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::super::text;
use super::name_conflicts::refusal;
use super::nfs4_acl;
use crate::client::ClientError;
use crate::types::copies::{ACCESS_LIST, Original, for_any_group};
use crate::types::{Attr, Cred, FileKind, MODE_BITS, Timestamp};

pub(super) const DEFAULT_LIST: &[u8] = b"system.posix_acl_default";
/// The attributes that begin with this hold the settings of buckets and volumes.
const SETTINGS: &[u8] = b"trusted.pohmelfs.";
/// Security modules give attributes with these beginnings to each new file.
const LABELS: [&[u8]; 4] = [b"security.selinux", b"security.SMACK64", b"security.ima", b"security.evm"];

/// The mode of a new directory until it gets its own. The sticky bit tells it from a directory that its owner
/// has closed, so that the repetition of a killed copy may open it.
pub(super) const UNFINISHED: u32 = 0o1700;

/// The error tells what `--preserve` could not keep; the copy is safe to use all the same.
pub(super) type Kept = Result<(), ClientError>;

/// The attributes of a local file, or of a file in the cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FileAttributes {
    pub(super) kind: FileKind,
    pub(super) mode: u32,
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) atime: Timestamp,
    pub(super) mtime: Timestamp,
    /// Names and values, if they were read.
    pub(super) xattrs: Vec<(Bytes, Bytes)>,
    /// If the file has an access list that no copy can have: the mode that is safe without that list.
    pub(super) mode_without_foreign_list: Option<u32>,
    /// Of a source: the file whose permissions bound those of the copy.
    #[serde(skip)]
    replaced: Option<Box<Self>>,
}

impl From<&Attr> for FileAttributes {
    fn from(attr: &Attr) -> Self {
        let Attr { kind, mode, uid, gid, atime, mtime, .. } = *attr;
        Self::basic(kind, mode, uid, gid, atime, mtime)
    }
}

impl From<&Metadata> for FileAttributes {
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
        let atime = time(local.atime(), local.atime_nsec());
        let mtime = time(local.mtime(), local.mtime_nsec());
        let mode = local.mode() & MODE_BITS;
        let uid = local.uid();
        let gid = local.gid();
        Self::basic(kind, mode, uid, gid, atime, mtime)
    }
}

impl FileAttributes {
    /// What `stat` tells.
    fn basic(kind: FileKind, mode: u32, uid: u32, gid: u32, atime: Timestamp, mtime: Timestamp) -> Self {
        Self {
            kind,
            mode,
            uid,
            gid,
            atime,
            mtime,
            xattrs: Vec::new(),
            mode_without_foreign_list: None,
            replaced: None,
        }
    }

    pub(super) fn of_open(file: &File, metadata: &Metadata) -> io::Result<Self> {
        Self::from(metadata).with_local(|to| flistxattr(file, to), |name, to| fgetxattr(file, name, to))
    }

    /// Adds the extended attributes of a local file, by variants of `listxattr(2)` and `getxattr(2)`.
    pub(super) fn with_local(
        mut self,
        list: impl Fn(&mut [u8]) -> Result<usize, Errno>,
        get: impl Fn(&[u8], &mut [u8]) -> Result<usize, Errno>,
    ) -> io::Result<Self> {
        for name in local_names(list)?.into_iter().filter(|name| is_copied(name)) {
            match (sized(|to| get(&name, to)), name == nfs4_acl::NAME) {
                (Err(Errno::NODATA), _) | (Err(Errno::NOTSUP), true) => {}
                (list, true) => self.mode_without_foreign_list = nfs4_acl::mode_without(&list?, self.mode),
                (value, false) => self.xattrs.push((name, value?)),
            }
        }
        Ok(self)
    }

    /// These attributes, with the extended ones of `other`.
    pub(super) fn with_xattrs_of(self, other: Self) -> Self {
        Self { xattrs: other.xattrs, ..self }
    }

    fn xattr(&self, wanted: &[u8]) -> Option<&[u8]> {
        self.xattrs.iter().find(|(name, _)| name == wanted).map(|(_, value)| &value[..])
    }

    fn original(&self) -> Original<'_> {
        let mode = self.mode_without_foreign_list.unwrap_or(self.mode);
        Original { kind: self.kind, mode, uid: self.uid, gid: self.gid, list: self.xattr(ACCESS_LIST) }
    }

    /// See [`Original::is_for_its_group`].
    pub(super) fn is_for_its_group(&self) -> bool {
        self.original().is_for_its_group()
    }
}

/// False for the label of SELinux, which the policy of each machine gives, and for the two halves in which
/// NFSv4.1 shows its access list once more.
pub(super) fn is_copied(name: &[u8]) -> bool {
    !matches!(name, b"security.selinux" | b"system.nfs4_dacl" | b"system.nfs4_sacl")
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
fn sized(call: impl Fn(&mut [u8]) -> Result<usize, Errno>) -> Result<Bytes, Errno> {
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
    async fn set_mode_and_times(&self, mode: u32, source: &FileAttributes) -> Result<(), ClientError>;
}

/// Decides what copies keep, and counts what they lose.
#[derive(Debug, Default)]
pub(super) struct AttributeKeeper {
    pub(super) preserves: bool,
    /// The caller, on the side of the copies.
    pub(super) uid: u32,
    pub(super) gid: u32,
    groups: Vec<u32>,
    is_in_cluster: bool,
    foreign_lists: AtomicU64,
    lost_owners: AtomicU64,
    lost_xattrs: AtomicU64,
    lost_rights: AtomicU64,
}

impl AttributeKeeper {
    pub(super) fn local(preserves: bool, Cred { uid, gid, groups }: Cred) -> Self {
        Self { preserves, uid, gid, groups, ..Self::default() }
    }

    pub(super) fn in_cluster(preserves: bool, caller: Cred) -> Self {
        Self { is_in_cluster: true, ..Self::local(preserves, caller) }
    }

    /// A keeper for the same caller that preserves all it can, and has its own counts.
    pub(super) fn preserving(&self) -> Self {
        let caller = Cred { uid: self.uid, gid: self.gid, groups: self.groups.clone() };
        Self { is_in_cluster: self.is_in_cluster, ..Self::local(true, caller) }
    }

    /// True if the caller may set the mode of a file of this user.
    pub(super) const fn owns(&self, uid: u32) -> bool {
        self.uid == 0 || self.uid == uid
    }

    /// See [`Original::suits_group`].
    pub(super) fn suits_group(&self, source: &FileAttributes, gid: u32) -> bool {
        source.original().suits_group(gid, self.gid)
    }

    /// The mode of a copy with this owner and group, and without the access list of its source.
    pub(super) fn unbounded_mode(&self, source: &FileAttributes, uid: u32, gid: u32) -> u32 {
        source.original().mode_of_copy(uid, gid, self.gid)
    }

    /// That mode, within the permissions of the file that the copy replaces.
    pub(super) fn mode(&self, source: &FileAttributes, uid: u32, gid: u32) -> u32 {
        let mode = self.unbounded_mode(source, uid, gid);
        let Some(old) = &source.replaced else { return mode };
        // The owner must be able to fill a directory, and its special bits admit nobody.
        let free = if source.kind == FileKind::Dir { 0o7700 } else { 0o1000 };
        mode & (old.original().mode_of_copy(uid, gid, gid) | free)
    }

    /// True if the permissions of `old` bound those of a copy that takes its place.
    pub(super) fn is_bound(&self, source: &FileAttributes, old: &FileAttributes) -> bool {
        let is_unfinished = old.kind == FileKind::Dir && old.mode & 0o1777 == UNFINISHED;
        !self.preserves && old.kind == source.kind && old.kind != FileKind::Symlink && !is_unfinished
    }

    /// `source`, for a new inode that takes the place of `old`, which has its extended attributes.
    pub(super) fn replacing(&self, source: &FileAttributes, old: &FileAttributes) -> FileAttributes {
        let replaced = self.is_bound(source, old).then(|| Box::new(old.clone()));
        FileAttributes { replaced, ..source.clone() }
    }

    /// `source`, for a copy into `old`, whose access list stays as long as the source allows that.
    pub(super) fn changing(&self, source: &FileAttributes, old: &FileAttributes) -> FileAttributes {
        let mut old = old.clone();
        old.xattrs.retain(|(name, _)| self.removes(source, name));
        self.replacing(source, &old)
    }

    /// True if a copy must not have an extended attribute of this name, unless it gets that from `source`.
    fn removes(&self, source: &FileAttributes, name: &[u8]) -> bool {
        match name {
            ACCESS_LIST => self.preserves || source.is_for_its_group(),
            _ if !self.preserves => false,
            _ if name.starts_with(b"system.") => name == DEFAULT_LIST,
            _ if name.starts_with(b"security.") => {
                self.uid == 0 && !LABELS.iter().any(|label| name.starts_with(label))
            }
            _ => !(self.is_in_cluster && source.kind == FileKind::Dir && name.starts_with(SETTINGS)),
        }
    }

    /// The mode that `copy` needs, if [`AttributeKeeper::apply`] would leave its owner, group and extended
    /// attributes.
    fn mode_if_alike(&self, source: &FileAttributes, copy: &FileAttributes) -> Option<u32> {
        let may_give_group = self.uid == 0 || self.gid == source.gid || self.groups.contains(&source.gid);
        let needs_group = may_give_group && (self.preserves || !self.suits_group(source, copy.gid));
        let is_given = |name: &[u8]| self.preserves && source.xattr(name).is_some();
        let differs = (self.preserves && self.uid == 0 && copy.uid != source.uid)
            || (needs_group && copy.gid != source.gid)
            || (self.preserves && source.xattrs.iter().any(|xattr| !copy.xattrs.contains(xattr)))
            || copy.xattrs.iter().any(|(name, _)| !is_given(name) && self.removes(source, name));
        match (differs, is_given(ACCESS_LIST)) {
            (true, _) => None,
            (false, true) => source.original().mode_with_list(copy.uid, copy.gid),
            (false, false) => Some(self.mode(source, copy.uid, copy.gid)),
        }
    }

    /// True if `copy` has all that it would get from `source`, apart from the times.
    pub(super) fn has_rights(&self, source: &FileAttributes, copy: &FileAttributes) -> bool {
        self.mode_if_alike(source, copy)
            .is_some_and(|mode| mode == copy.mode || copy.kind == FileKind::Symlink)
    }

    /// Like [`AttributeKeeper::has_rights`], on a filesystem that stores no modes.
    pub(super) fn has_rights_but_mode(&self, source: &FileAttributes, copy: &FileAttributes) -> bool {
        !self.preserves || self.mode_if_alike(source, copy).is_some()
    }

    /// Like [`AttributeKeeper::apply`], for a copy that others may be using. `now` includes its extended
    /// attributes. It had `old_mode` before the command.
    pub(super) async fn mend(
        &self,
        source: &FileAttributes,
        copy: &impl Settable,
        now: &FileAttributes,
        old_mode: u32,
    ) -> Result<Kept, ClientError> {
        let is_dir = source.kind == FileKind::Dir;
        let source = &self.changing(source, &FileAttributes { mode: old_mode, ..now.clone() });
        if let Some(mode) = self.mode_if_alike(source, now) {
            copy.set_mode_and_times(mode, source).await?;
            self.count(source, now.uid, now.gid, mode);
            return Ok(Ok(()));
        }
        // With another group, or without its access list, the old mode would admit other users.
        if !is_dir || now.xattr(ACCESS_LIST).is_some() {
            copy.set_mode_and_times(if is_dir { 0o700 } else { 0o600 }, source).await?;
        }
        self.apply(source, copy, now).await
    }

    /// The mode of an existing directory while it is filled: open to its owner, and to no more other users
    /// than before, or than its source. `whole` is `old` with its extended attributes, if they can be read.
    pub(super) fn mode_to_fill(
        &self,
        source: &FileAttributes,
        old: &FileAttributes,
        whole: Option<&FileAttributes>,
    ) -> Result<u32, ClientError> {
        if self.preserves && self.owns(old.uid) && whole.is_some_and(|old| self.has_rights(source, old)) {
            return Ok(old.mode | 0o700);
        }
        let has_list = whole.is_none_or(|old| old.xattr(ACCESS_LIST).is_some());
        let mode = self.mode(source, old.uid, old.gid);
        let mode = if has_list && source.is_for_its_group() { for_any_group(mode) } else { mode };
        match self.owns(old.uid) {
            true => Ok((old.mode & (mode | 0o7000)) | (mode & 0o1000) | 0o700),
            false if old.mode & !mode & 0o55 == 0 => Ok(old.mode),
            false => Err(refusal(
                "another user's directory is open to more users than its source: name another target",
            )),
        }
    }

    /// Gives `copy`, which has the attributes `now`, those of `source`.
    pub(super) async fn apply(
        &self,
        source: &FileAttributes,
        copy: &impl Settable,
        now: &FileAttributes,
    ) -> Result<Kept, ClientError> {
        let mut uid = now.uid;
        let mut gid = now.gid;
        let mut kept = Ok(());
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
                if self.removes(source, &name) {
                    copy.set_xattr(&name, None).await?;
                }
            }
        }
        let mut mode = self.mode(source, uid, gid);
        let with_list = source.original().mode_with_list(uid, gid);
        // The access list comes last: it sets the mode, which may forbid the owner to set other attributes.
        let (list, others): (Vec<_>, Vec<_>) =
            source.xattrs.iter().partition(|(name, _)| name == ACCESS_LIST);
        if self.preserves {
            for (name, value) in others.into_iter().chain(list) {
                let set = match name == ACCESS_LIST && with_list.is_none() {
                    true => Err(refusal("the copy has another group")),
                    false => copy.set_xattr(name, Some(value)).await,
                };
                match set {
                    Ok(()) if name == ACCESS_LIST => mode = with_list.unwrap_or(mode),
                    Ok(()) => {}
                    Err(error) if !self.is_in_cluster && error.errno() == Errno::NOSPC.raw_os_error() => {
                        let cause = "the file's extended attributes are too large for the target filesystem \
                                 (ext4 holds about 4 KiB), or that filesystem is full";
                        kept = Err(refusal(format!("cannot keep {}: {cause}", text::shown(name))));
                    }
                    Err(error) => kept = Err(refusal(format!("cannot keep {}: {error}", text::shown(name)))),
                }
            }
        }
        copy.set_mode_and_times(mode, source).await?;
        self.count(source, uid, gid, mode);
        Ok(kept)
    }

    /// Counts what a finished copy with this owner, group and mode has lost.
    pub(super) fn count(&self, source: &FileAttributes, uid: u32, gid: u32, mode: u32) {
        self.lost_owners.fetch_add(((uid, gid) != (source.uid, source.gid)).into(), Ordering::Relaxed);
        self.lost_xattrs.fetch_add((!self.preserves && !source.xattrs.is_empty()).into(), Ordering::Relaxed);
        self.lost_rights.fetch_add((source.original().mode & !mode != 0).into(), Ordering::Relaxed);
        self.foreign_lists.fetch_add(source.mode_without_foreign_list.is_some().into(), Ordering::Relaxed);
    }

    pub(super) fn foreign_list_count(&self) -> u64 {
        self.foreign_lists.load(Ordering::Relaxed)
    }

    /// Says what was not kept, if anything.
    pub(super) fn tell(&self) {
        if let count @ 1.. = self.foreign_list_count() {
            text::complain(&format!(
                "not kept: the NFSv4 access lists of {count} of the files and directories, whose copies may \
                 admit fewer users; nfs4_getfacl -R shows the lists, and setfacl sets new ones"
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
