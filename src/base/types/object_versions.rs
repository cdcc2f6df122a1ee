//! Versions and locks of objects: what gateways and operators ask of the namespace (decision 0092).
//!
//! The *history* of a bucket has each version that was made since versioning began, the current one too. An
//! older object is the version `null` of its key, and enters the history when its key or its lock changes.
//! Not here: S3 itself (`s3`), and the rules (`namespace/versions`).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::objects::{Clearing, Expect, KEY_LEN_MAX, Note, PAGE_MAX, Put, Source, Trail, UPLOADS};
use super::{
    Attr, FileKind, FsError, InodeId, KeySerial, Name, RemoveXattr, SessionId, SetXattr, Timestamp, Unlink,
};

/// Names a version of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VersionId {
    /// The version that was made before versioning began, or while it was suspended.
    Null,
    /// A later version has a higher number.
    Number(u64),
}

impl std::fmt::Display for VersionId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Null => f.write_str("null"),
            Self::Number(number) => write!(f, "{number:032x}"),
        }
    }
}

impl std::str::FromStr for VersionId {
    type Err = &'static str;

    /// Takes only what `Display` writes, so a mistyped id never names another version.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let id = u64::from_str_radix(text, 16).map_or(Self::Null, Self::Number);
        let is_exact = id.to_string().eq_ignore_ascii_case(text);
        is_exact.then_some(id).ok_or("the version id is not valid: take it from a listing of versions")
    }
}

/// A key in a bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectKey {
    /// The directory of the bucket.
    pub bucket: InodeId,
    /// The path below it. That of a directory ends with a slash.
    pub key: Bytes,
}

impl ObjectKey {
    /// The key with these names.
    #[must_use]
    pub fn new(bucket: InodeId, names: &[Name], is_dir: bool) -> Self {
        let mut key = Vec::from_iter(names.iter().map(Name::as_bytes)).join(&b'/');
        key.extend(is_dir.then_some(b'/'));
        Self { bucket, key: key.into() }
    }

    /// True if it ends with a slash.
    #[must_use]
    pub fn is_dir(&self) -> bool {
        self.key.ends_with(b"/")
    }

    /// Its names, at least one. Fails if no object can have this key.
    pub fn names(&self) -> Result<Vec<Name>, FsError> {
        if self.key.len() > KEY_LEN_MAX {
            return Err(FsError::NameTooLong);
        }
        let name = |bytes: &[u8]| if bytes == UPLOADS.as_bytes() { None } else { Name::new(bytes).ok() };
        let parts = self.key.strip_suffix(b"/").unwrap_or(&self.key).split(|byte| *byte == b'/');
        parts.map(name).collect::<Option<_>>().ok_or(FsError::Invalid)
    }
}

/// Who may end a retention early. The stricter mode is the greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LockMode {
    /// An access key with the flag for that.
    Governance,
    /// Nobody.
    Compliance,
}

/// Keeps a version until a date.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    pub mode: LockMode,
    pub until: Timestamp,
}

/// The length of a [`DefaultRetention`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Period {
    Days(u32),
    Years(u32),
}

impl Period {
    /// Its length, with as many leap days as it can have.
    #[must_use]
    pub const fn days(self) -> u32 {
        match self {
            Self::Days(days) => days,
            Self::Years(years) => years.saturating_mul(365).saturating_add(years.div_ceil(4)),
        }
    }

    /// Its length by the calendar, if it begins at `start`.
    #[must_use]
    pub fn days_from(self, start: Timestamp) -> u64 {
        match self {
            Self::Days(days) => days.into(),
            Self::Years(years) => super::calendar::days_in_years(start, years),
        }
    }
}

/// What operators have decided about locks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockRules {
    /// The longest new retention in compliance mode.
    pub compliance_days_max: u32,
    /// The ids of the access keys that may bypass governance.
    pub bypassers: Vec<String>,
}

impl LockRules {
    /// The limit of compliance until an operator sets one. A mistyped century would fill disks for good.
    pub const DEFAULT_DAYS: u32 = Period::Years(10).days();
    /// The longest limit or default retention, as in S3.
    pub const DAYS_MAX: u32 = Period::Years(100).days();
    /// How far the clock of an S3 client may be from that of its gateway.
    pub const SKEW_MS_MAX: u64 = 15 * 60_000;
}

/// The retention of new versions that ask for none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DefaultRetention {
    pub mode: LockMode,
    pub period: Period,
}

impl DefaultRetention {
    /// True if it protects a version at least as well as `other`, on whichever day the version is made.
    #[must_use]
    pub fn covers(self, other: Self) -> bool {
        let lasts = match (self.period, other.period) {
            (Period::Years(years), Period::Years(others)) => years >= others,
            (Period::Years(years), Period::Days(days)) => years.saturating_mul(365) >= days,
            (Period::Days(days), period) => days >= period.days(),
        };
        lasts && self.mode >= other.mode
    }
}

/// What protects a version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectLock {
    pub retention: Option<Retention>,
    /// Whether the legal hold is on. `None` if it was never set.
    pub hold: Option<bool>,
}

/// The state of a sealed bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BucketState {
    /// Each put and each deletion adds a version.
    Enabled,
    /// Each put and each deletion replaces the version `null`.
    Suspended,
}

impl BucketState {
    /// Its name in tables and in JSON.
    #[must_use]
    pub const fn word(self) -> &'static str {
        if matches!(self, Self::Suspended) { "suspended" } else { "enabled" }
    }
}

/// What the history of a bucket holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryTotals {
    /// Current versions, without markers.
    pub current: u64,
    /// Noncurrent versions, without markers.
    pub noncurrent: u64,
    /// The sum of their sizes.
    pub noncurrent_bytes: u64,
    /// Delete markers.
    pub markers: u64,
}

impl std::ops::AddAssign for HistoryTotals {
    fn add_assign(&mut self, other: Self) {
        self.current += other.current;
        self.noncurrent += other.noncurrent;
        self.noncurrent_bytes = self.noncurrent_bytes.saturating_add(other.noncurrent_bytes);
        self.markers += other.markers;
    }
}

/// The record of a sealed bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versioning {
    pub state: BucketState,
    /// True if object lock is enabled.
    pub has_lock: bool,
    pub default_retention: Option<DefaultRetention>,
    /// The number of the last version that was made.
    pub last_number: u64,
    pub totals: HistoryTotals,
}

impl Versioning {
    /// A bucket without history and lock.
    #[must_use]
    pub fn new(state: BucketState) -> Self {
        let totals = HistoryTotals::default();
        Self { state, has_lock: false, default_retention: None, last_number: 0, totals }
    }
}

/// A put that keeps the version which it replaces.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PutVersion {
    pub key: ObjectKey,
    /// Its path must be that of the key. Otherwise the update fails with `Busy`.
    pub put: Put,
    /// The sources of a copy.
    pub sources: Vec<Source>,
    pub lock: ObjectLock,
    /// The sender's clock.
    pub now: Timestamp,
}

/// Adds a delete marker, or deletes one version for good.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delete {
    pub key: ObjectKey,
    /// `None` adds a marker.
    pub version: Option<VersionId>,
    /// The condition on the inode of that version, or else of the current object.
    pub expect: Expect,
    /// The id of the access key that asks to bypass governance.
    pub bypass: Option<String>,
    /// The sender's clock.
    pub now: Timestamp,
    /// What may change. If anything else would, the update fails with `Busy`.
    pub seen: SeenPath,
}

/// The path of a key as the sender of a [`Delete`] has seen it. Leases are recalled by this.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeenPath {
    /// The key's name in the deepest directory that exists, and perhaps all names above, upwards.
    pub names: Vec<Unlink>,
    /// The rest of the key.
    pub below: Vec<Name>,
    /// See [`FoundKey::heir`].
    pub heir: Option<InodeId>,
}

impl SeenPath {
    /// `steps` lead from the bucket along the `names` of a key. The first attempt leaves out the directories
    /// that will hardly change, because their names would make all deletions below them take turns.
    #[must_use]
    pub fn new(steps: &[Attr], names: &[Name], heir: Option<InodeId>, is_first_attempt: bool) -> Self {
        let way = Vec::from_iter(steps.iter().take_while(|step| step.kind == FileKind::Dir).zip(names));
        let is_short = is_first_attempt && way.last().is_some_and(|(dir, _)| dir.size > 1);
        let upwards = way.iter().rev().take(if is_short { 1 } else { way.len() });
        let unlinks = upwards.map(|&(dir, name)| Unlink { parent: dir.inode, name: name.clone(), dir: true });
        Self { names: unlinks.collect(), below: names[way.len()..].to_vec(), heir }
    }
}

/// Makes a version of a labelled file, or clears a shelf (`shelves`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Import {
    pub bucket: InodeId,
    /// The name of the file, the directory or the shelf.
    pub name: Unlink,
    /// The sender's clock.
    pub now: Timestamp,
}

/// A change in a sealed bucket that destroys no version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Amendment {
    /// As `ObjectUpdate::Note`.
    Note(InodeId, Note, Bytes),
    /// As `ObjectUpdate::Clear`.
    Clear(Unlink, Clearing),
    /// chmod
    Mode(InodeId, u32),
    SetXattr(SetXattr),
    RemoveXattr(RemoveXattr),
    /// chown
    Owner {
        inode: InodeId,
        uid: u32,
        gid: Option<u32>,
    },
}

/// A change of one version's lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockChange {
    /// `bypass` is the id of the access key that asks to bypass governance.
    Retention {
        retention: Option<Retention>,
        bypass: Option<String>,
    },
    Hold(bool),
}

/// A change of versions, locks or their settings. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VersionsUpdate {
    /// The outcome is `Put`.
    Put(PutVersion),
    /// The outcome is `Deleted`, or `Done` if there is no such version.
    Delete(Delete),
    Amend(Amendment),
    /// Changes the lock of a version, by default of the current one. `now` is the sender's clock.
    Lock {
        key: ObjectKey,
        version: Option<VersionId>,
        change: LockChange,
        now: Timestamp,
    },
    /// Enables object lock in a bucket, and sets its default.
    ConfigureLock(InodeId, Option<DefaultRetention>),
    /// Sets [`LockRules::compliance_days_max`].
    LimitCompliance(u32),
    /// Lets the access key with this id bypass governance, until it is revoked.
    AllowBypass(String),
    /// The outcome is `Seal`.
    Seal(super::seals::SealUpdate),
    /// Deletes a version in spite of its retention. The sender vouches that bytes of it are lost, and needs a
    /// server's key. A gateway never sends this. The outcome is `Deleted`.
    WriteOff(Delete),
    /// As `ConfigureLock`, but the refusal is `WeakerDefault` unless the new default covers the old one.
    StrengthenLock(InodeId, Option<DefaultRetention>),
    /// The outcome is `Put` for a new version, and otherwise `Done`.
    Import(Import),
}

/// What a [`VersionsUpdate`] has done. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    Done,
    /// The new version.
    Put(Attr, VersionId),
    /// The marker that was added, or the version that was deleted.
    Deleted {
        version: VersionId,
        is_marker: bool,
    },
    Seal(super::seals::SealProgress),
}

/// Why a [`VersionsUpdate`] has changed nothing, where no [`FsError`] says it. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    #[error("the bucket keeps no versions: enable versioning first")]
    NotVersioned,
    #[error("there is no such key")]
    NoSuchKey,
    #[error("there is no such version")]
    NoSuchVersion,
    #[error("the version is a delete marker")]
    IsMarker,
    #[error(
        "the previous version cannot become current, because a name in its key would be both a file and a \
         directory: delete that version or the other key first"
    )]
    Collision,
    #[error("the bucket has no object lock: enable it first")]
    NoObjectLock,
    #[error("object lock protects the version: look at its retention and its legal hold")]
    Locked,
    #[error("give a date in the future")]
    PastDate,
    #[error("give a period of 1 day to 100 years")]
    BadPeriod,
    #[error(
        "compliance may last at most {0} days: shorten the retention or the bucket's default, or have an \
         operator raise `pohmelfs versioning limit`"
    )]
    OverLimit(u32),
    #[error("a bucket with object lock must have versioning enabled")]
    LockNeedsVersioning,
    #[error(
        "this access key was made with --keep-locks, so it may not lower or remove the default retention"
    )]
    WeakerDefault,
}

/// The answer to a [`VersionsUpdate`].
pub type Ruling = Result<Outcome, Refusal>;

/// A question about versions. The answer is a `QueryReply::of_objects` of an `Answer`. New variants go to the
/// end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VersionsQuery {
    /// A [`FoundKey`].
    Find(FindKey),
    /// A [`VersionPage`] of the bucket that is asked.
    List(VersionListing),
    /// The [`LockRules`].
    LockRules,
    /// A page of [`VersionedBuckets`], after the `next` of the last one.
    Buckets(Option<InodeId>),
    /// The paths at and below which versioning is allowed, as a `Vec<String>`.
    Allowances,
    /// Whether the session is this key's, as an `Option<bool>` that is `None` unless it is open.
    Owns(KeySerial, SessionId),
    /// The ids of the access keys that keep locks, as a `Vec<String>`.
    LockKeepers,
}

/// The buckets with versions in a tree.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionedBuckets {
    /// True if the tree lies inside such a bucket.
    pub is_inside: bool,
    /// Those that the caller may list. The top of the tree may be one.
    pub buckets: Vec<VersionedBucket>,
    /// `None` on the last page.
    pub next: Option<InodeId>,
}

/// One of the [`VersionedBuckets`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionedBucket {
    pub dir: InodeId,
    /// Its path from the top of the tree, without a slash at either end.
    pub path: Vec<u8>,
    pub versioning: Versioning,
}

/// Looks at a key in a bucket of any kind.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FindKey {
    /// The path of the bucket.
    pub bucket: Vec<Name>,
    /// The names of the key; none for the bucket itself.
    pub names: Vec<Name>,
    /// True if the key ends with a slash.
    pub is_dir: bool,
    /// `None` is the newest.
    pub version: Option<VersionId>,
    /// The wanted notes.
    pub notes: Vec<Note>,
    /// Whether the extents are wanted.
    pub extents: bool,
}

/// The answer to a [`FindKey`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundKey {
    /// The trail of the whole path. If a version was found by its id, `may_read`, the notes and the extents
    /// are those of that version.
    pub trail: Trail,
    /// `None` for an ordinary bucket.
    pub versioning: Option<Versioning>,
    /// `None` if there is no such version, or the bucket keeps none.
    pub version: Option<ObjectVersion>,
    /// The inode of the version that becomes the newest if the one that was found by its id is deleted.
    pub heir: Option<InodeId>,
}

/// One version, or a delete marker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectVersion {
    pub id: VersionId,
    /// Its inode. A marker, and a noncurrent version of a key `dir/`, is an empty file.
    pub attr: Attr,
    pub is_marker: bool,
    /// True if its key has no older version.
    pub is_oldest: bool,
    /// Since when it is noncurrent, and for how many milliseconds of running time. `None` for the newest.
    pub replaced: Option<(Timestamp, u64)>,
    pub lock: ObjectLock,
}

/// Which part of a history to list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionListing {
    /// Only keys that begin so.
    pub prefix: Bytes,
    /// Unless it is empty, keys that contain it behind the prefix are rolled up into common prefixes.
    pub delimiter: Bytes,
    /// Only this key and later ones.
    pub from: Bytes,
    /// Of the key `from`, only the versions older than this one, which may have been deleted.
    pub after: Option<VersionId>,
    /// At most so many entries, and at most `PAGE_MAX`.
    pub limit: u16,
}

impl VersionListing {
    /// Begins to list a whole history.
    #[must_use]
    pub fn all() -> Self {
        Self { limit: PAGE_MAX, ..Self::default() }
    }

    /// What follows a page of [`Self::all`].
    #[must_use]
    pub fn behind(page: &VersionPage) -> Option<Self> {
        let last = page.entries.last()?;
        if page.end {
            return None;
        }
        Some(Self { from: last.key.clone(), after: Some(last.version.as_ref()?.id), ..Self::all() })
    }
}

/// One entry in a [`VersionPage`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedVersion {
    /// The whole key, or a common prefix.
    pub key: Bytes,
    /// `None` for a common prefix.
    pub version: Option<ObjectVersion>,
    /// The first `HEAD_LISTED` bytes of its head, if the caller may read the version.
    pub head: Bytes,
}

/// Keys in the order of their bytes, each with its newest version first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionPage {
    pub entries: Vec<ListedVersion>,
    /// True if nothing follows.
    pub end: bool,
}

impl VersionPage {
    /// The noncurrent versions and the markers with their keys: what no walk of a tree finds.
    pub fn nameless(&self) -> impl Iterator<Item = (&[u8], &ObjectVersion)> {
        let all = self.entries.iter().filter_map(|entry| Some((&entry.key[..], entry.version.as_ref()?)));
        all.filter(|(_, version)| version.attr.nlink == 0)
    }
}
