//! Files as objects: what an S3 gateway asks of the namespace (decision 0051).
//!
//! A *note* is bytes that a gateway keeps with an inode. The namespace does not interpret them.
//! Not here: S3 itself (`s3`).

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Attr, Claim, Extent, FileKind, InodeId, Name, Unlink, Version};

/// Longest key, in bytes, as in S3.
pub const KEY_LEN_MAX: usize = 1024;
/// Most names in a path: those of the longest key, and as many above it.
pub const DEPTH_MAX: usize = KEY_LEN_MAX;
/// Most bytes of notes in one update. The lengths and checksums of 10,000 parts fit.
pub const NOTES_LEN_MAX: usize = 512 << 10;
/// A listing has so many bytes from the start of each [`Note::Head`].
pub const HEAD_LISTED: usize = 20;
/// Most entries in one [`KeyPage`]: a page of S3, and a few to see whether more follow.
pub const PAGE_MAX: u16 = 1024;
/// The directory in a bucket that holds unfinished uploads. Listings skip this name.
pub const UPLOADS: &str = ".s3-uploads";
/// The umask of new files and directories.
pub const UMASK: u32 = 0o022;
/// Most sources of one [`ObjectUpdate::Copy`].
pub const SOURCES_MAX: usize = 8;
/// A flag in [`Note::Implied`]: the directory exists only for the keys below it, and goes with the last one.
pub const IMPLIED: u8 = 1;
/// A flag in [`Note::Implied`]: a removal has left this directory or one below it without keys. Such a
/// directory is an *empty prefix* while it has no head, and only empty prefixes are in it.
pub const EMPTIED: u8 = 2;
/// A listing appends this byte to the key of an empty prefix. The result is no UTF-8, so gateways of all
/// releases skip it, and it sorts behind all that is in the directory.
const EMPTY_PREFIX: u8 = 0xff;

/// The flags in the bytes of a [`Note::Implied`].
#[must_use]
pub fn flags_in(note: &[u8]) -> u8 {
    note.first().copied().unwrap_or(0)
}

/// The kinds of notes. The numbers are part of the stored keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Note {
    /// ETag, checksum and headers. It ends with any change of the contents.
    Head = 1,
    /// The parts of which the file was joined. It ends with the head.
    Parts = 2,
    /// Tags of an object or a bucket.
    Tags = 3,
    /// CORS rules of a bucket.
    Cors = 4,
    /// One byte of a directory, with the flags [`IMPLIED`] and [`EMPTIED`].
    Implied = 5,
    /// The directory holds the parts of this upload.
    Upload = 6,
    /// The directory has not moved since this time (big-endian). The namespace stores its ctime in place of
    /// the sender's bytes, and a rename removes the note. No copy gets it.
    Settled = 7,
}

impl Note {
    /// A copy of an inode gets these.
    pub const ALL: [Self; 6] = [Self::Head, Self::Parts, Self::Tags, Self::Cors, Self::Implied, Self::Upload];
}

/// Notes with their bytes. An empty note is no note.
pub type Notes = Vec<(Note, Bytes)>;

/// What a name must lead to. Otherwise the update fails with `Busy`, and its sender looks again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expect {
    /// Anything, or nothing.
    Any,
    /// Nothing.
    Absent,
    /// This inode at this version, without unpublished writes.
    Unchanged(InodeId, Version),
}

/// What a [`Put`] stores.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// A directory. One that exists only gets the notes.
    Dir,
    /// A new file of these extents, which follow each other from offset 0.
    Extents(Vec<Extent>),
    /// A file that this session has made without a name.
    Unnamed(InodeId),
}

/// Makes the missing directories and an inode with its notes, in place of the file that had the name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Put {
    /// The deepest directory that exists.
    pub parent: InodeId,
    /// The name in `parent`.
    pub name: Name,
    /// The rest of the path. If there is one, `name` must be free.
    pub below: Vec<Name>,
    /// The condition on `name`.
    pub expect: Expect,
    /// The contents.
    pub body: Body,
    /// Bits that new inodes lack, unless they inherit an access list.
    pub umask: u32,
    /// The notes of the inode.
    pub notes: Notes,
}

/// The rights of a file whose bytes are copied.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Source {
    /// Its mode.
    pub mode: u32,
    /// Its owner.
    pub uid: u32,
    /// Its group.
    pub gid: u32,
    /// The value of the attribute with its access list.
    pub list: Option<Bytes>,
}

/// Why a directory without keys is removed, and so which of its settings may end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Clearing {
    /// A file is to get its name. No setting may end.
    ForKey,
    /// Its bucket is removed. Rights and attributes may end.
    InBucket,
    /// It is the bucket. Only root may end its quota, policy, schedule or rule of the trash.
    Bucket,
}

/// A change of an object. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ObjectUpdate {
    /// See [`Put`]. The reply is `Attr`.
    Put(Put),
    /// Removes a name, and the implied directories without settings that this leaves empty. A directory that
    /// has entries or settings only ceases to be a key.
    Remove {
        /// The name, and then the names of the directories above it, upwards.
        names: Vec<Unlink>,
        /// The condition on the first name.
        expect: Expect,
        /// Fail with `Busy` if the name is the last in its directory. With this the sender can leave out
        /// the directories above, whose names would make all removals below them take turns.
        unless_last: bool,
    },
    /// Replaces one note. It changes no attribute.
    Note(InodeId, Note, Bytes),
    /// One step in sorting the names of a large directory.
    Sort(InodeId),
    /// A put of a file that is open to no more users than any of at most [`SOURCES_MAX`] sources.
    Copy(Put, Vec<Source>),
    /// Removes an empty directory that is no key. Fails with `Exists` if a setting keeps it.
    Clear(Unlink, Clearing),
}

/// A question about objects. The answer is a `QueryReply::of_objects`. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ObjectQuery {
    /// The [`Trail`] of a path. Symlinks are not followed.
    Find {
        /// At most [`DEPTH_MAX`] names.
        path: Vec<Name>,
        /// The wanted notes of the inode at the end.
        notes: Vec<Note>,
        /// Whether its extents are wanted.
        extents: bool,
    },
    /// A [`KeyPage`].
    List(Listing),
}

/// Which keys to list. A key is a path below the directory; that of a directory ends with a slash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    /// Only keys that begin so. It has no slash.
    pub prefix: Bytes,
    /// Only this key and later ones.
    pub from: Bytes,
    /// Whether to descend into directories.
    pub deep: bool,
    /// At most so many, and at most [`PAGE_MAX`].
    pub limit: u16,
}

/// The inodes along a path, as far as it leads.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trail {
    /// The start, and an inode for each name that exists.
    pub steps: Vec<Attr>,
    /// Whether the caller may change the last directory that was searched.
    pub may_change: bool,
    /// Whether the whole path exists, and the caller may read its end. Only then notes and extents follow.
    pub may_read: bool,
    /// The wanted notes.
    pub notes: Notes,
    /// All extents of the file, if they are few.
    pub extents: Option<Vec<Extent>>,
}

/// One key in a listing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedKey {
    /// The key.
    pub key: Bytes,
    /// Its inode.
    pub attr: Attr,
    /// The first [`HEAD_LISTED`] bytes of its head, if the caller may read the inode.
    pub head: Bytes,
}

impl ListedKey {
    /// The entry for the empty prefix with this key.
    #[must_use]
    pub fn empty_prefix(key: &[u8], attr: Attr) -> Self {
        Self { key: [key, &[EMPTY_PREFIX]].concat().into(), attr, head: Bytes::new() }
    }

    /// The key of the directory, if the entry is [`ListedKey::empty_prefix`].
    #[must_use]
    pub fn as_empty_prefix(&self) -> Option<&[u8]> {
        if self.attr.kind == FileKind::Dir { self.key.strip_suffix(&[EMPTY_PREFIX]) } else { None }
    }
}

/// Keys in the order of their bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyPage {
    /// The keys.
    pub keys: Vec<ListedKey>,
    /// True if no key follows.
    pub end: bool,
    /// The directory at which the page ended early, because it needs [`ObjectUpdate::Sort`].
    pub unsorted: Option<InodeId>,
}

/// An answer, and the claims on the files in it.
pub type Answer<T> = (T, Vec<Claim>);

/// The credentials of a user of S3.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessKey {
    /// A name for people, unique in the cluster.
    pub name: String,
    /// The access key id.
    pub id: String,
    /// The secret access key.
    pub secret: String,
    /// The user whose rights it has.
    pub uid: u32,
    /// That user's group.
    pub gid: u32,
    /// The directory whose subdirectories are its buckets.
    pub path: Vec<Name>,
    /// The only bucket that it may use.
    pub bucket: Option<Name>,
    /// True if it may change nothing.
    pub read_only: bool,
}

impl AccessKey {
    /// Most access keys in a cluster: gateways fetch all in one answer.
    pub const COUNT_MAX: usize = 1024;
    /// Longest record of an access key, in bytes.
    pub const LEN_MAX: usize = 1024;
    /// Longest name, in bytes.
    pub const NAME_LEN_MAX: usize = 64;

    /// The number that stands for this key in the revocation list.
    #[must_use]
    pub fn serial(&self) -> super::KeySerial {
        super::KeySerial(xxhash_rust::xxh3::xxh3_64(self.id.as_bytes()))
    }
}

/// Leaves out the secret.
impl fmt::Debug for AccessKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AccessKey").field("name", &self.name).field("id", &self.id).finish_non_exhaustive()
    }
}

/// An access key with all that restricts it.
#[derive(Clone, Debug)]
pub struct Credential {
    pub key: AccessKey,
    /// True if it may add protection to versions, but weaken none.
    pub keeps_locks: bool,
}

/// A change of the access keys. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessKeyUpdate {
    /// Adds one.
    Add(Box<AccessKey>),
    /// Removes the one with this name or id.
    Revoke(String),
    /// Adds one that may write, but weaken no object lock.
    AddKeepingLocks(Box<AccessKey>),
}
