//! Seals in a namespace in memory. All updates are root's.

use bytes::Bytes;

use crate::namespace::ops::fixture::{Bench, name};
use crate::namespace::{Op, Reply, delegation_on};
use crate::types::object_versions::{Amendment, LockChange, ObjectKey, Outcome, PutVersion, VersionsUpdate};
use crate::types::objects::{Body, Clearing, Expect, ObjectUpdate, Put, UPLOADS};
use crate::types::seals::SealProgress::{Asking, Done, Hindered, Queued, Walking};
use crate::types::seals::{Obstacle, SealInfo, SealProgress, SealUpdate};
use crate::types::sessions::{SessionKind, SessionUpdate};
use crate::types::snapshots::{NewSnapshot, SnapshotUpdate};
use crate::types::space::SpaceUpdate;
use crate::types::*;

const REFUSED: Reply = Err(FsError::NotOwner);

fn making(bench: &Bench, parent: InodeId, text: &str, kind: FileKind) -> MakeNode {
    MakeNode { parent, kind, ..bench.file(text) }
}

fn make(bench: &mut Bench, parent: InodeId, text: &str, kind: FileKind) -> InodeId {
    bench.made(making(bench, parent, text, kind))
}

/// The inodes along `/top/b/d/f`. Versioning is allowed in `/top`.
fn tree() -> (Bench, [InodeId; 4]) {
    let mut bench = Bench::new();
    let mut last = ROOT_INODE;
    bench.command(Op::RaiseLevel(Level::NEWEST)).unwrap();
    let way = ["top", "b", "d", "f"].map(|text| {
        last = make(&mut bench, last, text, if text == "f" { FileKind::File } else { FileKind::Dir });
        last
    });
    assert_eq!(send(&mut bench, SealUpdate::Allow(way[0], true)), Done);
    (bench, way)
}

fn change(bench: &mut Bench, update: VersionsUpdate) -> Result<Outcome, FsError> {
    match bench.update(Update::Versions(Box::new(update)))? {
        UpdateReply::Versions(ruling) => Ok((*ruling).unwrap()),
        other => panic!("{other:?}"),
    }
}

fn send(bench: &mut Bench, update: SealUpdate) -> SealProgress {
    match change(bench, VersionsUpdate::Seal(update)) {
        Ok(Outcome::Seal(progress)) => progress,
        other => panic!("{other:?}"),
    }
}

fn step(bench: &mut Bench, dir: InodeId) -> SealProgress {
    send(bench, SealUpdate::Step { dir, is_suspended: false, waits_for_mounts: true })
}

/// Takes steps until one ends the sealing, or waits for somebody.
fn seal(bench: &mut Bench, dir: InodeId) -> SealProgress {
    let mut progress = step(bench, dir);
    if progress == Asking {
        progress = step(bench, dir);
    }
    while progress == Walking(Vec::new()) {
        progress = step(bench, dir);
    }
    progress
}

fn end(bench: &mut Bench, dir: InodeId, is_trial: bool) -> SealProgress {
    let mut progress = SealProgress::From(Bytes::new());
    let now = bench.now;
    while let SealProgress::From(from) = progress {
        progress = send(bench, SealUpdate::End { dir, from, is_trial, now });
    }
    progress
}

fn hindered(path: &str, obstacle: Obstacle) -> SealProgress {
    Hindered(vec![(path.to_owned().into(), obstacle)])
}

fn info(bench: &Bench, inode: InodeId) -> SealInfo {
    bench.ask(&Query::Seal { inode, or_below: false }).unwrap().objects().unwrap()
}

fn rename((from_parent, from): (InodeId, &str), (to_parent, to): (InodeId, &str)) -> Update {
    let from_name = name(from);
    let to_name = name(to);
    Update::Rename(Rename { from_parent, from_name, to_parent, to_name, mode: RenameMode::Replace })
}

fn truncate(inode: InodeId) -> Update {
    Update::SetAttrs(SetAttrs {
        inode,
        set: SetAttr { size: Some(0), ..SetAttr::default() },
        by_handle: true,
    })
}

fn rebuild(dir: InodeId) -> Update {
    let new = NewSnapshot { dir, name: "before".into(), ..NewSnapshot::default() };
    Update::Snapshot(Box::new(SnapshotUpdate::BeginRebuild(new)))
}

fn putting(parent: InodeId, text: &str) -> Put {
    let name = name(text);
    let body = Body::Extents(Vec::new());
    Put { parent, name, below: Vec::new(), expect: Expect::Any, body, umask: 0, notes: Vec::new() }
}

fn put(bench: &mut Bench, bucket: InodeId, text: &str) -> InodeId {
    let key = ObjectKey::new(bucket, &[name(text)], false);
    let put = putting(bucket, text);
    let put = PutVersion { key, put, sources: Vec::new(), lock: Default::default(), now: bench.now };
    match change(bench, VersionsUpdate::Put(put)) {
        Ok(Outcome::Put(attr, _)) => attr.inode,
        other => panic!("{other:?}"),
    }
}

#[test]
fn no_ordinary_update_changes_a_sealed_bucket() {
    let (mut bench, [top, b, d, f]) = tree();
    let outside = bench.make_file("outside");
    assert_eq!(seal(&mut bench, b), Done);
    let [noncurrent, _] = [(); 2].map(|()| put(&mut bench, b, "key"));
    let uploads = make(&mut bench, b, UPLOADS, FileKind::Dir);
    let publish = Publish { inode: f, extents: Vec::new(), grow_to: Some(9), append: false, mtime: None };
    let unlink = Unlink { parent: d, name: name("f"), dir: false };
    let before = bench.without_replies();
    for update in [
        Update::Make(making(&bench, d, UPLOADS, FileKind::Dir)),
        truncate(f),
        truncate(noncurrent),
        Update::Replace(Replace { inode: f, contents: NewContents::Of(outside), mode: None, mtime: None }),
        Update::Link(Link { inode: noncurrent, parent: ROOT_INODE, name: name("l") }),
        Update::Claim { inode: f, number: 1 },
        Update::Publish(publish.clone()),
        Update::Space(SpaceUpdate::PublishAccepted(publish)),
        Update::Unlink(unlink.clone()),
        Update::UnlinkMany(vec![unlink]),
        Update::Link(Link { inode: f, parent: uploads, name: name("l") }),
        Update::Link(Link { inode: outside, parent: d, name: name("l") }),
        rename((b, "d"), (b, UPLOADS)),
        rename((b, UPLOADS), (b, "e")),
        rename((ROOT_INODE, "outside"), (d, "f")),
        rename((top, "b"), (top, "c")),
        Update::Object(Box::new(ObjectUpdate::Put(putting(d, "f")))),
        rebuild(ROOT_INODE),
        rebuild(d),
    ] {
        assert_eq!(bench.update(update.clone()), REFUSED, "{update:?}");
    }
    bench.command(Op::FreeOrphans(vec![f, noncurrent])).unwrap();
    assert_eq!(bench.without_replies(), before);
    assert_eq!(bench.update(Update::Make(making(&bench, b, "d", FileKind::Dir))), Err(FsError::Exists));
    let part = make(&mut bench, uploads, "part", FileKind::File);
    bench.write(part, 0, b"free");
    bench.update(rename((ROOT_INODE, "top"), (ROOT_INODE, "moved"))).unwrap();
    bench
        .update(Update::Delegation(DelegationUpdate::Take {
            grant: 1,
            inodes: vec![top, b, d, f],
            id_count: 0,
        }))
        .unwrap();
    let taken = [top, b, d, f].map(|id| delegation_on(&bench.view, id).unwrap().is_some());
    assert_eq!(taken, [true, false, false, false]);
}

#[test]
fn a_sealing_stores_the_changes_under_claims_and_delegations_first() {
    let (mut bench, [_, b, d, f]) = tree();
    bench.update(Update::Claim { inode: f, number: 1 }).unwrap();
    bench
        .update(Update::Delegation(DelegationUpdate::Take { grant: 2, inodes: vec![d], id_count: 1 }))
        .unwrap();
    assert_eq!(seal(&mut bench, b), Walking(vec![Claim::of_delegation(bench.session, 2, d)]));
    let update = codec::encode(&Update::Make(making(&bench, d, "late", FileKind::File))).unwrap().into();
    let steps = vec![Logged::Change { at: bench.now, cred: Cred::root(), update }, Logged::End];
    bench.update(Update::Delegation(DelegationUpdate::Batch { grant: 2, block: None, steps })).unwrap();
    let claim = Claim { session: bench.session, number: 1, inode: f };
    assert_eq!(seal(&mut bench, b), Walking(vec![claim]));
    bench.write(f, 0, b"accepted");
    bench.command(Op::EndClaims(vec![claim])).unwrap();
    assert_eq!(bench.update(Update::Claim { inode: f, number: 3 }), REFUSED);
    assert_eq!(bench.update(Update::Link(Link { inode: f, parent: ROOT_INODE, name: name("l") })), REFUSED);
    assert_eq!(seal(&mut bench, b), Done);
    assert_eq!((bench.attr(d).size, bench.attr(f).size), (2, 8));
}

#[test]
fn each_obstacle_is_named_and_leaves_the_bucket_ordinary() {
    let (mut bench, [top, b, d, f]) = tree();
    // The walk must reach each name, wherever its pages and steps end.
    let dirs = Vec::from_iter((0..20).map(|n| make(&mut bench, d, &n.to_string(), FileKind::Dir)));
    let inode = bench.make_file("outside");
    for (n, &parent) in dirs.iter().enumerate() {
        bench.update(Update::Link(Link { inode, parent, name: name("l") })).unwrap();
        assert_eq!(seal(&mut bench, b), hindered(&format!("d/{n}/l"), Obstacle::HardLink));
        bench.update(Update::Unlink(Unlink { parent, name: name("l"), dir: false })).unwrap();
    }
    assert_eq!(seal(&mut bench, d), Done);
    assert_eq!(seal(&mut bench, b), hindered("d", Obstacle::Nested));
    assert_eq!(seal(&mut bench, dirs[0]), hindered("", Obstacle::Nested));
    assert_eq!(end(&mut bench, d, false), Done);
    bench.update(rebuild(top)).unwrap();
    assert_eq!(seal(&mut bench, b), hindered("", Obstacle::Rebuild));
    assert_eq!(send(&mut bench, SealUpdate::Allow(top, false)), Done);
    assert_eq!(seal(&mut bench, b), hindered("", Obstacle::NotAllowed));
    assert_eq!(info(&bench, f), SealInfo::default());
}

#[test]
fn a_sealing_waits_for_mounts_and_does_not_outlast_its_gateway() {
    let (mut bench, [top, b, d, f]) = tree();
    bench.update(Update::OpenSession(OpenSession { ttl_ms: 9_000, label: "mount at /m".into() })).unwrap();
    assert_eq!([seal(&mut bench, b), seal(&mut bench, top)], [Asking, Queued]);
    let first = info(&bench, f).sealing.unwrap();
    send(&mut bench, SealUpdate::Heard { epoch: first, open: Some(f) });
    assert_eq!(seal(&mut bench, b), hindered("d/f", Obstacle::Written));

    assert_eq!(seal(&mut bench, b), Asking);
    assert_eq!(bench.update(rename((d, "f"), (d, "g"))), REFUSED);
    bench.now = bench.now.plus_millis(3_600_000);
    bench.update(rename((d, "f"), (d, "g"))).unwrap();
    assert_eq!(seal(&mut bench, b), Asking);
    bench.update(Update::CloseSession).unwrap();
    assert_eq!(info(&bench, f).bucket, None);

    bench.session = SessionId(2);
    assert_eq!(seal(&mut bench, b), Asking);
    for (epoch, progress) in [(first, Asking), (info(&bench, f).sealing.unwrap(), Done)] {
        send(&mut bench, SealUpdate::Heard { epoch, open: None });
        assert_eq!(seal(&mut bench, b), progress);
    }
}

#[test]
fn a_sealing_goes_by_the_declared_kind_of_a_session_whatever_its_label() {
    for (label, kind, progress) in
        [("reworded", SessionKind::Mount, Asking), ("the amount at stake", SessionKind::Program, Done)]
    {
        let (mut bench, [_, b, ..]) = tree();
        bench.update(Update::OpenSession(OpenSession { ttl_ms: 9_000, label: label.into() })).unwrap();
        bench.session = SessionId(2);
        bench.update(Update::Session(Box::new(SessionUpdate::DeclareKind(kind)))).unwrap();
        assert_eq!(seal(&mut bench, b), progress, "{label}");
        bench.update(Update::CloseSession).unwrap();
        assert_eq!(crate::namespace::clients::verify(&bench.view).unwrap().1, Vec::<String>::new());
    }
}

#[test]
fn a_seal_ends_only_without_history_and_locks() {
    let (mut bench, [top, b, ..]) = tree();
    assert_eq!(seal(&mut bench, b), Done);
    change(&mut bench, VersionsUpdate::ConfigureLock(b, None)).unwrap();
    let suspend = SealUpdate::Step { dir: b, is_suspended: true, waits_for_mounts: true };
    assert_eq!(send(&mut bench, suspend), hindered("", Obstacle::HasLock));
    let files = ["1", "2", "3", "4", "5"].map(|key| put(&mut bench, b, key));
    for (is_on, progress) in [(true, hindered("5", Obstacle::Locked)), (false, Done)] {
        let key = ObjectKey { bucket: b, key: "5".into() };
        let now = bench.now;
        change(&mut bench, VersionsUpdate::Lock { key, version: None, change: LockChange::Hold(is_on), now })
            .unwrap();
        let before = bench.without_replies();
        assert_eq!(end(&mut bench, b, true), progress);
        assert_eq!(bench.without_replies(), before);
        assert_eq!(end(&mut bench, b, false), progress);
    }
    bench.update(truncate(files[4])).unwrap();

    let empty = make(&mut bench, top, "empty", FileKind::Dir);
    assert_eq!(step(&mut bench, empty), Done);
    let unlink = Unlink { parent: top, name: name("empty"), dir: true };
    assert_eq!(bench.update(Update::Unlink(unlink.clone())), REFUSED);
    change(&mut bench, VersionsUpdate::Amend(Amendment::Clear(unlink, Clearing::Bucket))).unwrap();
    assert!(!info(&bench, top).has_seals);

    assert_eq!(seal(&mut bench, b), Done);
    put(&mut bench, b, "1");
    assert_eq!(end(&mut bench, b, false), hindered("", Obstacle::History));
}
