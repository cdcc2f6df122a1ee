//! The terms of the project as types: ids, names, attributes, extents, the cluster map, errors.
//!
//! Every other folder uses these types; this folder uses no other.
//! Holds: ids, indexes, counts and lengths that could be confused have types of their own.
//! Not here: behaviour. A type checks its own shape (a [`Name`] cannot hold `/`) and nothing more.

mod address;
mod attr;
pub mod audit;
pub mod backup_targets;
mod block;
pub mod calendar;
mod capacity;
mod claim;
mod class;
mod cluster;
pub mod codec;
pub mod compat;
pub mod consumers;
pub mod copies;
mod cred;
mod delegation;
mod dump;
mod error;
mod extent;
pub mod feed;
mod ids;
mod key;
mod level;
pub mod limits;
mod lock;
pub mod machines;
pub mod mirrors;
mod name;
pub mod object_versions;
pub mod objects;
pub(crate) mod order_text;
mod params;
pub mod past;
pub mod pending;
mod policy;
mod records;
mod recovery;
mod resend;
pub mod seals;
pub mod sessions;
mod shard;
pub mod shelves;
pub mod sites;
pub mod snapshots;
pub mod sorter;
pub mod space;
mod state_hash;
pub mod summary;
mod tier;
mod time;
mod token;
mod update;
mod update_properties;
mod uses;

pub use address::AddressError;
pub use attr::{Attr, FileKind, MODE_BITS, SetAttr, SetTime};
pub use block::{BLOCK_LEN_MAX, BlockId, BlockRef, Checksum, PAGE_LEN, SECTOR_LEN};
pub use capacity::{Storage, fitting};
pub use claim::Claim;
pub use claim::{ClaimKind, RangeClaim, overlap};
pub use class::Tier;
pub use class::{Code, StorageClass};
pub use cluster::{
    Capacity, ClusterMap, DataNode, DomainLabel, Group, Layout, MetaNode, NodeAddress, NodeLoad, NodeState,
};
pub use cred::{Access, Cred};
pub use delegation::{DelegationOutcome, DelegationUpdate, Logged};
pub use dump::{
    DUMP_BLOCK_LEN_MAX, DumpStamp, FLOOR_MAX, RestoreStep, first_inode, floor_at, floor_secs, pack_record,
    unpack_records,
};
pub use error::{FsError, FsResult, RetryClass};
pub use extent::{Extent, ExtentSource, INLINE_LEN_MAX};
pub use ids::{
    ClusterId, Cookie, Epoch, GroupId, InodeId, LogIndex, NodeId, ROOT_INODE, RequestId, SessionId, Version,
};
pub use key::{KeyInfo, KeyRole, KeySerial, KeyUsers, Need};
pub use level::{Level, LevelRange};
pub use lock::{CancelLock, HeldLock, Lock, LockKind, LockOwner, LockRange, Unlock};
pub use name::XATTR_SHORT_LEN_MAX;
pub use name::{
    NAME_LEN_MAX, Name, NameError, SYMLINK_LEN_MAX, SYMLINKS_MAX, XATTR_NAME_LEN_MAX, XATTR_TOTAL_LEN_MAX,
    XATTR_VALUE_LEN_MAX,
};
pub use params::{
    Accessed, CloneRange, FallocateMode, Link, MakeNode, MakeUnnamed, NewContents, NodeReport, NodeSpec,
    OpenSession, Publish, RangeChange, RemoveXattr, Rename, RenameMode, Replace, SetAttrs, SetLabel,
    SetXattr, Unlink, XattrMode,
};
pub use policy::CodingTime;
pub use policy::{Copied, Erasure, FilesOrder, Policy, PolicyOf, RewriteStep, SwapPiece};
pub use records::{RecordRange, Records};
pub use recovery::{Drain, Job, Orders, RecoveryStep};
pub use resend::Resend;
pub use resend::{Expected, Resent};
pub use shard::RUN_LEN;
pub use state_hash::{StateHash, Tally};
pub use tier::{StoragePolicy, StoragePolicyOf, TierOrder, TierRule, TierStep};
pub use time::Timestamp;
pub use token::{RightsStep, Scope, Signing, SigningKey, Token};
pub use update::{
    DirEntry, Found, FsTotals, Listed, NamedInode, Query, QueryReply, Unreferenced, Update, UpdateReply,
    UpdateResult,
};
pub use update_properties::{Delivery, Description, Payload};
pub use uses::Use;
