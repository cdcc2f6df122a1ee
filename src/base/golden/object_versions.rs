//! Samples of the messages about versions and locks of objects.

use super::{Sample, check, covers, of};
use crate::types::object_versions::*;
use crate::types::objects::{Body, Clearing, Expect, Note, Put, Source, Trail};
use crate::types::past::{PastAnswer, PastQuery};
use crate::types::seals::{Obstacle, SealInfo, SealProgress, SealUpdate};
use crate::types::shelves::*;
use crate::types::{
    Epoch, InodeId, KeySerial, Name, NamedInode, Query, RemoveXattr, SessionId, SetXattr, Timestamp, Unlink,
    Update, UpdateReply, XattrMode,
};

const SOURCE: &str = "src/base/types/object_versions.rs";
const DIR: InodeId = InodeId(300);
const ID: VersionId = VersionId::Number(400);
pub(crate) const LOCK: ObjectLock = ObjectLock {
    retention: Some(Retention { mode: LockMode::Compliance, until: Timestamp(9) }),
    hold: Some(true),
};
pub(crate) const VERSIONING: Versioning = Versioning {
    state: BucketState::Enabled,
    has_lock: true,
    default_retention: Some(DefaultRetention { mode: LockMode::Governance, period: Period::Days(2) }),
    last_number: 400,
    totals: HistoryTotals { current: 3, noncurrent: 4, noncurrent_bytes: 5, markers: 6 },
};

fn name() -> Name {
    Name::new("a").unwrap()
}

pub(crate) fn key() -> ObjectKey {
    ObjectKey { bucket: DIR, key: "a/".into() }
}

/// One of a gateway, and one of an operator.
pub(super) fn updates() -> [Update; 2] {
    [VersionsUpdate::ConfigureLock(DIR, None), VersionsUpdate::LimitCompliance(30)]
        .map(Box::new)
        .map(Update::Versions)
}

pub(super) fn reply() -> UpdateReply {
    UpdateReply::Versions(Box::new(Err(Refusal::Collision)))
}

pub(super) fn query() -> Query {
    Query::Versions(DIR, Box::new(VersionsQuery::Find(FindKey::default())))
}

fn all_updates() -> Vec<VersionsUpdate> {
    let now = Timestamp(7);
    let expect = Expect::Absent;
    let bypass = || Some("i".to_owned());
    let put =
        Put { parent: DIR, name: name(), below: vec![], expect, body: Body::Dir, umask: 0o22, notes: vec![] };
    let sources = vec![Source { mode: 0o640, uid: 5, gid: 6, list: None }];
    let unlink = Unlink { parent: DIR, name: name(), dir: true };
    let seen = SeenPath { names: vec![unlink.clone()], below: vec![name()], heir: Some(InodeId(5)) };
    let lock = |change| VersionsUpdate::Lock { key: key(), version: Some(VersionId::Null), change, now };
    let xattr = SetXattr { inode: DIR, name: "n".into(), value: "v".into(), mode: XattrMode::Any };
    let default = DefaultRetention { mode: LockMode::Compliance, period: Period::Years(2) };
    let import = Import { bucket: DIR, name: unlink.clone(), now };
    let delete = Delete { key: key(), version: Some(ID), expect, bypass: bypass(), now, seen };
    vec![
        VersionsUpdate::Put(PutVersion { key: key(), put, sources, lock: LOCK, now }),
        VersionsUpdate::Delete(delete.clone()),
        VersionsUpdate::Amend(Amendment::Note(DIR, Note::Tags, "t".into())),
        VersionsUpdate::Amend(Amendment::Clear(unlink, Clearing::Bucket)),
        VersionsUpdate::Amend(Amendment::Mode(DIR, 0o700)),
        VersionsUpdate::Amend(Amendment::SetXattr(xattr)),
        VersionsUpdate::Amend(Amendment::RemoveXattr(RemoveXattr { inode: DIR, name: "n".into() })),
        lock(LockChange::Retention { retention: LOCK.retention, bypass: bypass() }),
        lock(LockChange::Hold(true)),
        VersionsUpdate::ConfigureLock(DIR, Some(default)),
        VersionsUpdate::LimitCompliance(30),
        VersionsUpdate::AllowBypass("i".into()),
        VersionsUpdate::Seal(SealUpdate::Abort(DIR)),
        VersionsUpdate::WriteOff(delete),
        VersionsUpdate::StrengthenLock(DIR, Some(default)),
        VersionsUpdate::Amend(Amendment::Owner { inode: DIR, uid: 5, gid: Some(6) }),
        VersionsUpdate::Import(import),
    ]
}

fn all_queries() -> Vec<VersionsQuery> {
    let bucket = vec![name()];
    let names = vec![name(), name()];
    let notes = vec![Note::Head];
    let [prefix, delimiter, from] = ["p", "/", "f"].map(bytes::Bytes::from);
    vec![
        VersionsQuery::Find(FindKey {
            bucket,
            names,
            is_dir: false,
            version: Some(ID),
            notes,
            extents: true,
        }),
        VersionsQuery::List(VersionListing { prefix, delimiter, from, after: Some(ID), limit: 300 }),
        VersionsQuery::LockRules,
        VersionsQuery::Buckets(Some(DIR)),
        VersionsQuery::Allowances,
        VersionsQuery::Owns(KeySerial(7), SessionId(300)),
        VersionsQuery::LockKeepers,
    ]
}

fn outcomes() -> Vec<Outcome> {
    vec![
        Outcome::Done,
        Outcome::Put(super::samples::found().attr, ID),
        Outcome::Deleted { version: ID, is_marker: true },
        Outcome::Seal(SealProgress::Done),
    ]
}

fn refusals() -> Vec<Refusal> {
    vec![
        Refusal::NotVersioned,
        Refusal::NoSuchKey,
        Refusal::NoSuchVersion,
        Refusal::IsMarker,
        Refusal::Collision,
        Refusal::NoObjectLock,
        Refusal::Locked,
        Refusal::PastDate,
        Refusal::BadPeriod,
        Refusal::OverLimit(30),
        Refusal::LockNeedsVersioning,
        Refusal::WeakerDefault,
    ]
}

fn answers() -> Vec<Sample> {
    let attr = super::samples::found().attr;
    let replaced = Some((Timestamp(7), 8));
    let version =
        Some(ObjectVersion { id: ID, attr, is_marker: false, is_oldest: true, replaced, lock: LOCK });
    let entries = vec![ListedVersion { key: "k".into(), version: version.clone(), head: "h".into() }];
    let versioning = Some(Versioning { state: BucketState::Suspended, ..VERSIONING });
    let buckets = vec![VersionedBucket { dir: DIR, path: b"p".to_vec(), versioning: VERSIONING }];
    [
        of("FoundKey", [FoundKey { trail: Trail::default(), versioning, version, heir: Some(InodeId(5)) }]),
        of("VersionPage", [VersionPage { entries, end: true }]),
        of("VersionedBuckets", [VersionedBuckets { is_inside: false, buckets, next: Some(DIR) }]),
        of("LockRules", [LockRules { compliance_days_max: 30, bypassers: vec!["i".into()] }]),
    ]
    .concat()
}

#[test]
fn golden_object_versions() {
    let all = [
        of("VersionsUpdate", all_updates()),
        of("VersionsQuery", all_queries()),
        of("Outcome", outcomes()),
        of("Refusal", refusals()),
        answers(),
    ]
    .concat();
    for name in ["VersionsUpdate", "VersionsQuery", "Outcome", "Refusal"] {
        covers(name, SOURCE, &all);
    }
    check("object_versions", all);
}

#[test]
fn golden_shelves() {
    let label = VersionLabel {
        key: "k".into(),
        number: 400,
        is_null: false,
        is_marker: true,
        date: Timestamp(7),
        replaced: Some(Timestamp(8)),
        lock: LOCK,
    };
    let cursor = || Some("c".into());
    let queries = [
        HistoryQuery::Buckets(DIR),
        HistoryQuery::Page(DIR, "c".into()),
        HistoryQuery::Versions(vec![DIR]),
        HistoryQuery::Touched { newer: 3, after: cursor() },
    ];
    let seen = NamedInode { attr: super::samples::found().attr, bare: true, open: false };
    let answers = [
        HistoryAnswer::Buckets(
            vec![PastBucket { dir: DIR, path: vec![name()], versioning: VERSIONING }],
            Some(DIR),
        ),
        HistoryAnswer::Page(vec![seen], cursor()),
        HistoryAnswer::Versions(vec![None, Some(PastVersion { bucket: DIR, label: label.clone() })]),
        HistoryAnswer::Touched(vec![DIR], cursor()),
    ];
    let all = [
        of("PastQuery", [PastQuery::History { number: 2, top: Some(DIR), query: queries[0].clone() }]),
        of("PastAnswer", [PastAnswer::History(answers[3].clone())]),
        of("HistoryQuery", queries),
        of("HistoryAnswer", answers),
        of("VersionLabel", [label]),
        of("ShelfLabel", [ShelfLabel { copy: 5, versioning: VERSIONING }]),
    ]
    .concat();
    for name in ["HistoryQuery", "HistoryAnswer"] {
        covers(name, "src/base/types/shelves.rs", &all);
    }
    check("shelves", all);
}

#[test]
fn golden_seals() {
    let updates = [
        SealUpdate::Allow(DIR, true),
        SealUpdate::Step { dir: DIR, is_suspended: false, waits_for_mounts: true },
        SealUpdate::Heard { epoch: Epoch(4), open: Some(InodeId(5)) },
        SealUpdate::Abort(DIR),
        SealUpdate::End { dir: DIR, from: "f".into(), is_trial: true, now: Timestamp(7) },
    ];
    let progress = [
        SealProgress::Done,
        SealProgress::Queued,
        SealProgress::Asking,
        SealProgress::Walking(Vec::new()),
        SealProgress::From("f".into()),
        SealProgress::Hindered(vec![("p".into(), Obstacle::HardLink)]),
    ];
    let obstacles = [
        Obstacle::NotAllowed,
        Obstacle::NoAllowance,
        Obstacle::TooMany,
        Obstacle::Upgrade,
        Obstacle::Rebuild,
        Obstacle::Nested,
        Obstacle::HardLink,
        Obstacle::Written,
        Obstacle::TooDeep,
        Obstacle::HasLock,
        Obstacle::Ordinary,
        Obstacle::History,
        Obstacle::Locked,
    ];
    let sealing = Some(Epoch(4));
    let bucket = Some(name());
    let info = SealInfo { has_seals: true, sealing, bucket, free_dir: Some(DIR), has_below: false };
    let all = [
        of("SealUpdate", updates),
        of("SealProgress", progress),
        of("Obstacle", obstacles),
        of("SealInfo", [info]),
    ]
    .concat();
    for name in ["SealUpdate", "SealProgress", "Obstacle"] {
        covers(name, "src/base/types/seals.rs", &all);
    }
    check("seals", all);
}
