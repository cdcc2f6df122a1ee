//! The records of seals, beside that of each bucket in `version_records`.
//!
//! ```text
//! 58 04    all seals; each update reads it
//! 58 05    the walk of the running sealing
//! 58 06    the directories in which versioning is allowed
//! 58 20    the sealed ends of mirrors; each update reads it
//! ```

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::keys::VERSIONS;
use super::records::{Record, records};
use crate::types::seals::Obstacle;
use crate::types::{Cookie, Epoch, InodeId, SessionId, Timestamp};

pub(in crate::namespace) const SEALS: &[u8] = &[VERSIONS, 4];
pub(in crate::namespace) const WALK: &[u8] = &[VERSIONS, 5];
pub(in crate::namespace) const ALLOWANCES: &[u8] = &[VERSIONS, 6];
pub(in crate::namespace) const MIRROR_SEALS: &[u8] = &[VERSIONS, 0x20];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Seals {
    pub(in crate::namespace) bucket_count: u32,
    /// The highest version of all former buckets. New buckets count on from it, so no id is used again.
    pub(in crate::namespace) last_number: u64,
    pub(in crate::namespace) sealing: Option<Sealing>,
}

/// An attempt to seal a bucket. It is void after `until`, and once the session of its last step has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Sealing {
    pub(in crate::namespace) dir: InodeId,
    pub(in crate::namespace) epoch: Epoch,
    pub(in crate::namespace) session: SessionId,
    pub(in crate::namespace) until: Timestamp,
    /// False while mounts are asked.
    pub(in crate::namespace) is_walking: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct SealWalk {
    /// The mounts that have not answered.
    pub(in crate::namespace) silent: BTreeSet<SessionId>,
    /// The directories from the bucket down, each with its last visited dentry.
    pub(in crate::namespace) way: Vec<(InodeId, Cookie)>,
    pub(in crate::namespace) obstacles: Vec<(Bytes, Obstacle)>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Allowances(pub(in crate::namespace) BTreeSet<InodeId>);

/// Each directory with the session that was last admitted to change it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct MirrorSeals(pub(in crate::namespace) BTreeMap<InodeId, Option<SessionId>>);

records! {
    MirrorSeals = "seals of mirrors";
    Seals = "seals";
    SealWalk = "walk of a sealing";
    Allowances = "allowances of versioning";
}
