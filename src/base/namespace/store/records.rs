//! The stored records: what their fields mean, and their bytes.
//!
//! Every record is a version byte, followed by the fields in the encoding of `types::codec`. If the fields of
//! a record change, it gets a new version, and its `decode` goes on reading the older one: stored records
//! keep their version until they are written again.
//!
//! Holds: a record is shorter than 4.5 KiB, except that of a file with very many writers. The next longest
//! are an inline extent and a symlink.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::view::corrupt;
use crate::namespace::store::acl::Extended;
use crate::namespace::{View, ViewError};
use crate::types::{
    Attr, BlockId, BlockRef, Checksum, Claim, ClusterId, DataNode, DumpStamp, Epoch, ExtentSource, FileKind,
    Group, GroupId, InodeId, Layout, MetaNode, Name, Orders, RequestId, SessionId, Tally, Timestamp,
    UpdateResult, Version, codec,
};

/// Maximum number of attributes of one inode, not counting its access list. Even with names of 255 bytes, the
/// list of names fits into the 64 KiB that `listxattr(2)` can return.
pub(crate) const XATTR_COUNT_MAX: u16 = 255;

/// A type that is stored under a key.
pub(in crate::namespace) trait Record: Serialize + DeserializeOwned {
    /// The version byte that `encode` writes first.
    const VERSION: u8 = 1;
    /// The name of the record in error messages.
    const NAME: &'static str;

    /// The record's bytes.
    fn encode(&self) -> Bytes {
        encode(Self::VERSION, self)
    }

    /// Decodes a record from its bytes.
    fn decode(bytes: &[u8]) -> Result<Self, ViewError> {
        decode(Self::VERSION, Self::NAME, bytes)
    }
}

/// The record of type `T` under `key`.
pub(in crate::namespace) fn read<T: Record>(view: &dyn View, key: &[u8]) -> Result<Option<T>, ViewError> {
    view.get(key)?.map(|bytes| T::decode(&bytes)).transpose()
}

pub(in crate::namespace) fn encode<T: Serialize>(version: u8, record: &T) -> Bytes {
    let mut out = Vec::with_capacity(96);
    out.push(version);
    codec::encode_into(record, &mut out).expect("a record of ours is far below the codec's limit");
    Bytes::from(out)
}

pub(in crate::namespace) fn decode<T: DeserializeOwned>(
    known: u8,
    name: &str,
    bytes: &[u8],
) -> Result<T, ViewError> {
    let bad = |reason: String| ViewError { reason: format!("{name} record: {reason}") };
    match bytes.split_first() {
        Some((&version, rest)) if version == known => codec::decode(rest).map_err(|e| bad(e.to_string())),
        Some((version, _)) => Err(bad(format!("version {version} is not known to this program"))),
        None => Err(bad("empty".into())),
    }
}

/// Implements [`Record`] for types that are stored as they are, at version 1.
macro_rules! records {
    ($($record:ty = $name:literal;)*) => {
        $(impl Record for $record { const NAME: &'static str = $name; })*
    };
}
pub(in crate::namespace) use records;

records! {
    StoredInode = "inode";
    StoredExtent = "extent";
    Block = "block";
    Orphan = "orphan";
    Session = "session";
    Delegation = "grant";
    StoredReply = "reply";
    DataNode = "data node";
    MetaNode = "meta node";
    Group = "group";
    Reclaim = "reclaim";
    Label = "label";
    Orders = "orders";
}

/// Identity and counters of the namespace. Written at most once for each run of commands.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Superblock {
    pub(in crate::namespace) cluster: ClusterId,
    pub(in crate::namespace) hash_seed: u64,
    /// Bits of the name hash that count: 63, or fewer in tests that need collisions.
    pub(in crate::namespace) hash_bits: u8,
    pub(in crate::namespace) layout: Layout,
    pub(in crate::namespace) epoch: Epoch,
    /// The newest time of all commands that were applied.
    pub(in crate::namespace) newest: Timestamp,
    pub(in crate::namespace) next_inode: InodeId,
    pub(in crate::namespace) next_session: SessionId,
    pub(in crate::namespace) inode_count: u64,
    /// Bytes that all extents cover, reserved ranges included. This is a `u128` because a few files with huge
    /// reserved ranges could overflow a `u64`.
    pub(in crate::namespace) used: u128,
    /// Set while the namespace is being restored from a dump and cannot be used. Meanwhile, the superblock is
    /// stored as version 2 of its record.
    #[serde(skip)]
    pub(in crate::namespace) restoring: Option<Box<Restoring>>,
}

/// How far a restore has come.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Restoring {
    pub(in crate::namespace) dump: DumpStamp,
    pub(in crate::namespace) floor: u64,
    /// Number of the part of the dump that must come next.
    pub(in crate::namespace) next: u32,
    /// The count and the hash of the records that have arrived.
    pub(in crate::namespace) tally: Tally,
    /// Key of the last record that has arrived.
    pub(in crate::namespace) last_key: Bytes,
    /// The superblock of the dump, once it has arrived.
    pub(in crate::namespace) superblock: Option<Superblock>,
}

/// A superblock while its namespace is being restored.
#[derive(Serialize, Deserialize)]
struct SuperblockRestoring {
    superblock: Superblock,
    restoring: Box<Restoring>,
}

impl Record for SuperblockRestoring {
    const VERSION: u8 = 2;
    const NAME: &'static str = "superblock";
}

impl Record for Superblock {
    const NAME: &'static str = "superblock";

    fn encode(&self) -> Bytes {
        match &self.restoring {
            None => encode(Self::VERSION, self),
            Some(restoring) => {
                SuperblockRestoring { superblock: self.clone(), restoring: restoring.clone() }.encode()
            }
        }
    }

    fn decode(bytes: &[u8]) -> Result<Self, ViewError> {
        if bytes.first() == Some(&SuperblockRestoring::VERSION) {
            let SuperblockRestoring { superblock, restoring } = SuperblockRestoring::decode(bytes)?;
            return Self { restoring: Some(restoring), ..superblock }.checked();
        }
        decode::<Self>(Self::VERSION, Self::NAME, bytes)?.checked()
    }
}

impl Superblock {
    /// Returns the superblock unless one of its counters is close to overflow. No cluster lives long enough
    /// to reach such a value, so it means that the record is damaged.
    fn checked(self) -> Result<Self, ViewError> {
        const ROOM: u64 = 1 << 32;
        let numbers = [self.epoch.0, self.next_inode.0, self.next_session.0, self.inode_count];
        if numbers.iter().any(|n| *n > u64::MAX - ROOM) || self.used > u128::MAX >> 1 {
            return Err(corrupt(format!(
                "superblock record: one of the counters {numbers:?}, {} is close to its end",
                self.used
            )));
        }
        Ok(self)
    }
}

/// Identity and attributes of an inode, in the form that the code uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::namespace) struct Inode {
    pub(in crate::namespace) kind: FileKind,
    pub(in crate::namespace) mode: u32,
    pub(in crate::namespace) nlink: u32,
    pub(in crate::namespace) uid: u32,
    pub(in crate::namespace) gid: u32,
    pub(in crate::namespace) rdev: u64,
    /// For a directory: the number of its dentries.
    pub(in crate::namespace) size: u64,
    /// Bytes that its extents cover.
    pub(in crate::namespace) used: u64,
    pub(in crate::namespace) atime: Timestamp,
    pub(in crate::namespace) mtime: Timestamp,
    pub(in crate::namespace) ctime: Timestamp,
    pub(in crate::namespace) btime: Timestamp,
    pub(in crate::namespace) version: Version,
    /// For a directory: its parent directory. The root is its own parent. For a file: the directory whose
    /// policy it follows (`policies`).
    pub(in crate::namespace) parent: InodeId,
    /// For an inode with one name, from format level 4 on: where in `parent` that name is (`backrefs`).
    pub(in crate::namespace) hint: Option<u16>,
    /// For a symlink: the path that it leads to.
    pub(in crate::namespace) target: Bytes,
    /// For a file: the group of its first block. A lookup names the servers of this group as a hint.
    pub(in crate::namespace) home: Option<GroupId>,
    /// Number of its extended attributes. Most inodes have none, and need no further reads.
    pub(in crate::namespace) xattr_count: u16,
    /// The part of its access control list that is not in `mode`.
    pub(in crate::namespace) acl: Option<Box<Extended>>,
    /// True for an orphan whose extents are being freed: it cannot be used any more.
    pub(in crate::namespace) freeing: bool,
    /// For a file with a claim: the session and the number of the claim.
    pub(in crate::namespace) claim: Option<(SessionId, u64)>,
    /// For a file: the claims on ranges, the oldest first. Beside `claim`, all of them have lapsed.
    pub(in crate::namespace) range_claims: Vec<StoredRangeClaim>,
    /// The delegation that took this inode: the holder's session and the delegation's number. If that
    /// delegation has ended, the field is void.
    pub(in crate::namespace) delegation: Option<(SessionId, u64)>,
}

/// An inode as it is stored. Times are relative to the creation time, so in an inode that was never changed,
/// most times are 0 and take one byte.
#[derive(Serialize, Deserialize)]
pub(in crate::namespace) struct StoredInode {
    kind: FileKind,
    mode: u32,
    nlink: u32,
    uid: u32,
    gid: u32,
    rdev: u64,
    size: u64,
    used: u64,
    btime: i64,
    atime: i64,
    mtime: i64,
    ctime: i64,
    version: u64,
    parent: u64,
    target: Bytes,
    home: Option<GroupId>,
    xattr_count: u16,
    freeing: bool,
}

/// An inode with an access control list: version 2 of its record. Inodes without a list, which are most, have
/// version 1.
#[derive(Serialize, Deserialize)]
pub(in crate::namespace) struct StoredInodeAcl {
    inode: StoredInode,
    acl: Box<Extended>,
}

impl Record for StoredInodeAcl {
    const VERSION: u8 = 2;
    const NAME: &'static str = "inode";
}

/// A file with a claim: version 3 of the record of an inode.
#[derive(Serialize, Deserialize)]
pub(in crate::namespace) struct StoredInodeClaimed {
    inode: StoredInode,
    acl: Option<Box<Extended>>,
    claim: (SessionId, u64),
}

impl Record for StoredInodeClaimed {
    const VERSION: u8 = 3;
    const NAME: &'static str = "inode";
}

/// The version of the inode record for an inode that a delegation has taken. It holds the delegation, and the
/// inode's ordinary record in any of the other versions.
#[derive(Serialize, Deserialize)]
pub(in crate::namespace) struct StoredInodeDelegated {
    pub(in crate::namespace) delegation: (SessionId, u64),
    record: Bytes,
}

impl Record for StoredInodeDelegated {
    const VERSION: u8 = 0x19;
    const NAME: &'static str = "inode";
}

/// The claim of one session on ranges of a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct StoredRangeClaim {
    pub(in crate::namespace) claim: (SessionId, u64),
    /// Higher than that of all older range claims of the file. The highest is a joint claim's number.
    pub(in crate::namespace) rank: u64,
    pub(in crate::namespace) ranges: Vec<std::ops::Range<u64>>,
    /// True if the session has ended. The range claim then only proves that its ranges are unchanged.
    pub(in crate::namespace) has_lapsed: bool,
}

/// The version of the inode record for a file with range claims. It wraps a record of the versions 1 to 3.
#[derive(Serialize, Deserialize)]
pub(in crate::namespace) struct StoredInodeRangeClaimed {
    range_claims: Vec<StoredRangeClaim>,
    record: Bytes,
}

impl Record for StoredInodeRangeClaimed {
    const VERSION: u8 = 4;
    const NAME: &'static str = "inode";
}

impl Inode {
    /// This bit in the versions 1 to 3 says that the record ends with the two bytes of a hint.
    pub(in crate::namespace) const HINTED: u8 = 0x40;

    /// An empty inode of the user root with mode 0 and one link, made at `at`.
    pub(in crate::namespace) const fn new(kind: FileKind, at: Timestamp) -> Self {
        Self {
            kind,
            mode: 0,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            size: 0,
            used: 0,
            atime: at,
            mtime: at,
            ctime: at,
            btime: at,
            version: Version(1),
            parent: InodeId(0),
            hint: None,
            target: Bytes::new(),
            home: None,
            xattr_count: 0,
            acl: None,
            freeing: false,
            claim: None,
            range_claims: Vec::new(),
            delegation: None,
        }
    }

    /// The stored bytes of the inode.
    pub(in crate::namespace) fn encode(&self) -> Bytes {
        let mut record = self.encode_plain();
        if !self.range_claims.is_empty() {
            record = StoredInodeRangeClaimed { range_claims: self.range_claims.clone(), record }.encode();
        }
        match self.delegation {
            Some(delegation) => StoredInodeDelegated { delegation, record }.encode(),
            None => record,
        }
    }

    fn encode_plain(&self) -> Bytes {
        let since = |t: Timestamp| t.0.wrapping_sub(self.btime.0);
        let inode = StoredInode {
            kind: self.kind,
            mode: self.mode,
            nlink: self.nlink,
            uid: self.uid,
            gid: self.gid,
            rdev: self.rdev,
            size: self.size,
            used: self.used,
            btime: self.btime.0,
            atime: since(self.atime),
            mtime: since(self.mtime),
            ctime: since(self.ctime),
            version: self.version.0,
            parent: self.parent.0,
            target: self.target.clone(),
            home: self.home,
            xattr_count: self.xattr_count,
            freeing: self.freeing,
        };
        match (self.acl.clone(), self.claim) {
            (None, None) => self.with_hint(&inode),
            (Some(acl), None) => self.with_hint(&StoredInodeAcl { inode, acl }),
            (acl, Some(claim)) => self.with_hint(&StoredInodeClaimed { inode, acl, claim }),
        }
    }

    fn with_hint<T: Record>(&self, record: &T) -> Bytes {
        match self.hint {
            Some(hint) => encode(T::VERSION | Self::HINTED, &(record, hint.to_be_bytes())),
            None => record.encode(),
        }
    }

    /// Decodes an inode from its stored bytes.
    pub(in crate::namespace) fn decode(bytes: &[u8]) -> Result<Self, ViewError> {
        if bytes.first() != Some(&StoredInodeDelegated::VERSION) {
            return Self::decode_without_delegation(bytes);
        }
        let StoredInodeDelegated { delegation, record } = StoredInodeDelegated::decode(bytes)?;
        Ok(Self { delegation: Some(delegation), ..Self::decode_without_delegation(&record)? })
    }

    fn decode_without_delegation(bytes: &[u8]) -> Result<Self, ViewError> {
        if bytes.first() != Some(&StoredInodeRangeClaimed::VERSION) {
            return Self::decode_plain(bytes);
        }
        let StoredInodeRangeClaimed { range_claims, record } = StoredInodeRangeClaimed::decode(bytes)?;
        Ok(Self { range_claims, ..Self::decode_plain(&record)? })
    }

    fn decode_plain(bytes: &[u8]) -> Result<Self, ViewError> {
        let (flag, hint, bytes) = match *bytes {
            [version, .., high, low] if version & Self::HINTED != 0 => {
                (Self::HINTED, Some(u16::from_be_bytes([high, low])), &bytes[..bytes.len() - 2])
            }
            _ => (0, None, bytes),
        };
        let (s, acl, claim) = match bytes.first().map(|version| version ^ flag) {
            Some(StoredInodeAcl::VERSION) => {
                let StoredInodeAcl { inode, acl } =
                    decode(StoredInodeAcl::VERSION | flag, StoredInodeAcl::NAME, bytes)?;
                (inode, Some(acl), None)
            }
            Some(StoredInodeClaimed::VERSION) => {
                let StoredInodeClaimed { inode, acl, claim } =
                    decode(StoredInodeClaimed::VERSION | flag, StoredInodeClaimed::NAME, bytes)?;
                (inode, acl, Some(claim))
            }
            _ => (decode(StoredInode::VERSION | flag, StoredInode::NAME, bytes)?, None, None),
        };
        let time = |since: i64| Timestamp(s.btime.wrapping_add(since));
        Ok(Self {
            kind: s.kind,
            mode: s.mode,
            nlink: s.nlink,
            uid: s.uid,
            gid: s.gid,
            rdev: s.rdev,
            size: s.size,
            used: s.used,
            atime: time(s.atime),
            mtime: time(s.mtime),
            ctime: time(s.ctime),
            btime: Timestamp(s.btime),
            version: Version(s.version),
            parent: InodeId(s.parent),
            hint,
            target: s.target,
            home: s.home,
            xattr_count: s.xattr_count,
            acl,
            freeing: s.freeing,
            claim,
            range_claims: Vec::new(),
            delegation: None,
        })
    }

    /// The range claims that keep other sessions out.
    pub(in crate::namespace) fn standing_range_claims(&self) -> impl Iterator<Item = &StoredRangeClaim> {
        self.range_claims.iter().filter(|held| !held.has_lapsed)
    }

    /// The session and the number of each claim, on the whole file or on ranges.
    pub(in crate::namespace) fn claims(&self) -> impl Iterator<Item = (SessionId, u64)> {
        self.claim.into_iter().chain(self.standing_range_claims().map(|held| held.claim))
    }

    /// The one claim that readers recall.
    pub(in crate::namespace) fn shown_claim(&self, inode: InodeId) -> Option<Claim> {
        let (session, number) = match self.standing_range_claims().skip(1).last() {
            Some(newest) => (Claim::JOINT, newest.rank),
            None => self.claims().next()?,
        };
        Some(Claim { session, number, inode })
    }

    /// A copy without any claim.
    pub(in crate::namespace) fn unclaimed(&self) -> Self {
        Self { claim: None, range_claims: Vec::new(), ..self.clone() }
    }

    /// The attributes that `stat` shows.
    pub(in crate::namespace) fn attr(&self, inode: InodeId) -> Attr {
        Attr {
            inode,
            kind: self.kind,
            mode: self.mode,
            nlink: self.nlink,
            uid: self.uid,
            gid: self.gid,
            rdev: self.rdev,
            size: self.size,
            used: self.used,
            atime: self.atime,
            mtime: self.mtime,
            ctime: self.ctime,
            btime: self.btime,
            version: self.version,
        }
    }

    pub(in crate::namespace) fn is_dir(&self) -> bool {
        self.kind == FileKind::Dir
    }

    /// Adds `dentries` to the size of this directory, and `dirs` (the subdirectories among them) to its link
    /// count.
    pub(in crate::namespace) fn count_dentries(&mut self, dentries: i64, dirs: i32) -> Result<(), ViewError> {
        match (self.size.checked_add_signed(dentries), self.nlink.checked_add_signed(dirs)) {
            (Some(size), Some(nlink)) => (self.size, self.nlink) = (size, nlink),
            _ => {
                let Self { size, nlink, .. } = self;
                return Err(corrupt(format!(
                    "a directory of {size} dentries and {nlink} links cannot have {dentries} and {dirs} more"
                )));
            }
        }
        Ok(())
    }

    /// Notes that the contents changed at `at`, and with them the attributes.
    pub(in crate::namespace) fn modified(&mut self, at: Timestamp) {
        self.mtime = at;
        self.changed(at);
    }

    /// Notes that the attributes changed at `at`.
    pub(in crate::namespace) fn changed(&mut self, at: Timestamp) {
        self.ctime = at;
        self.version = Version(self.version.0.wrapping_add(1));
    }
}

/// A slot of a directory; see `dentry.rs`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct DirSlot {
    /// The maximum distance, in slots, from this slot to a name that hashes to this slot.
    pub(in crate::namespace) chain: u32,
    /// None if the slot is a tombstone: it has no dentry, and exists only to keep `chain`.
    pub(in crate::namespace) entry: Option<DentryRecord>,
}

impl DirSlot {
    /// Maximum number of slots between a name and its home. Among 2^63 slots, random hashes never fill so
    /// many adjacent slots.
    pub(in crate::namespace) const CHAIN_MAX: u32 = 1 << 16;
}

impl Record for DirSlot {
    const NAME: &'static str = "dentry";

    fn decode(bytes: &[u8]) -> Result<Self, ViewError> {
        let slot: Self = decode(Self::VERSION, Self::NAME, bytes)?;
        // A lookup reads up to `chain` slots, so a damaged record must not ask for more.
        if slot.chain > Self::CHAIN_MAX {
            return Err(corrupt(format!("dentry record: a chain of {} places", slot.chain)));
        }
        Ok(slot)
    }
}

/// A dentry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct DentryRecord {
    pub(in crate::namespace) inode: InodeId,
    pub(in crate::namespace) kind: FileKind,
    pub(in crate::namespace) name: Name,
}

/// An extent, without the fields that its key holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct StoredExtent {
    pub(in crate::namespace) len: u64,
    pub(in crate::namespace) source: ExtentSource,
}

/// A block to which extents refer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Block {
    /// Number of extents that refer to it, plus 1 while it is retained for a dump. At least 1.
    pub(in crate::namespace) refs: u64,
    pub(in crate::namespace) len: u32,
    pub(in crate::namespace) checksum: Checksum,
    pub(in crate::namespace) group: GroupId,
}

impl Block {
    /// The reference to this block, whose id is `id`.
    pub(in crate::namespace) fn block_ref(&self, id: BlockId) -> BlockRef {
        BlockRef { id, group: self.group, len: self.len, checksum: self.checksum }
    }

    /// True if `block` has the length, checksum and group of this record.
    pub(in crate::namespace) fn agrees(&self, block: &BlockRef) -> bool {
        (self.len, self.checksum, self.group) == (block.len, block.checksum, block.group)
    }
}

/// An inode without a dentry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Orphan {
    /// When it lost its last dentry, or was made without one.
    pub(in crate::namespace) at: Timestamp,
    /// All sessions that were open at the time `at` have ids below this.
    pub(in crate::namespace) sessions_below: SessionId,
    pub(in crate::namespace) freeing: bool,
    /// Set if the inode was made without a dentry.
    pub(in crate::namespace) born: Option<Born>,
}

/// How an inode without a dentry was made (`O_TMPFILE`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Born {
    /// The session that made the inode. No other session may have the inode open.
    pub(in crate::namespace) session: SessionId,
    /// True if that session may give it a dentry.
    pub(in crate::namespace) linkable: bool,
}

/// The registration of a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Session {
    pub(in crate::namespace) ttl_ms: u32,
    pub(in crate::namespace) label: String,
    pub(in crate::namespace) opened: Timestamp,
    /// The replies to requests below this id are deleted.
    pub(in crate::namespace) oldest: RequestId,
}

/// The delegation of a session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Delegation {
    pub(in crate::namespace) number: u64,
    /// Ids that are reserved for the inodes that the holder's batches make. They are used in order.
    pub(in crate::namespace) ids: std::ops::Range<u64>,
}

/// The reply to a request, given again if the request is sent again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct StoredReply {
    /// Stores the `lowest_unanswered` that came with the request, as a distance: the request's id minus
    /// `lowest_unanswered`.
    pub(in crate::namespace) behind: u64,
    pub(in crate::namespace) reply: UpdateResult,
}

/// The name that people gave the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Label {
    pub(in crate::namespace) label: String,
}

/// A block whose replicas must still be deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Reclaim {
    pub(in crate::namespace) group: GroupId,
}

/// The record that lists the groups whose members are all Up. After the version byte come the group ids, 4
/// bytes each. The fixed size lets a lookup pick one id without decoding the others.
pub(in crate::namespace) struct Healthy;

impl Healthy {
    /// Maximum number of groups in the record: 4 KiB of ids. If there are more groups, the record keeps an
    /// evenly spaced selection, which still spreads the load.
    pub(in crate::namespace) const MAX: usize = 1024;

    /// The record of these groups, in order.
    pub(in crate::namespace) fn encode(groups: &[GroupId]) -> Bytes {
        let kept = groups.len().min(Self::MAX);
        let mut out = Vec::with_capacity(1 + 4 * kept);
        out.push(1);
        for i in 0..kept {
            out.extend_from_slice(&groups[i * groups.len() / kept].0.to_be_bytes());
        }
        Bytes::from(out)
    }

    /// Picks one group from the record: the one at position `rank`, modulo the number of groups. None if the
    /// record lists no group.
    pub(in crate::namespace) fn pick(record: &[u8], rank: u64) -> Result<Option<GroupId>, ViewError> {
        let bad = |reason| Err(ViewError { reason: format!("healthy groups record: {reason}") });
        match record.split_first() {
            Some((1, ids)) => {
                let (ids, rest) = ids.as_chunks::<4>();
                if !rest.is_empty() {
                    return bad("its length is wrong");
                }
                let index = usize::try_from(rank % (ids.len().max(1) as u64)).unwrap_or(0);
                Ok(ids.get(index).map(|id| GroupId(u32::from_be_bytes(*id))))
            }
            Some(_) => bad("version not known to this program"),
            None => bad("empty"),
        }
    }
}

#[cfg(test)]
pub(in crate::namespace) mod tests;
