//! The ends of mirrors in a namespace in memory. The record of the other end is made up.

use bytes::Bytes;

use crate::namespace::ops::fixture::{Bench, name};
use crate::namespace::snapshots::records::MIRROR;
use crate::namespace::snapshots::{all, answer, mirror_ends};
use crate::namespace::store::keys;
use crate::namespace::store::records::Record;
use crate::namespace::{Op, Reply, check, delegation_on};
use crate::types::mirrors::MirrorStep::{Admit, Demote, End, Leave, Meet, Open, Promote, Retire, Take};
use crate::types::mirrors::{
    MirrorEnd, MirrorRefusal, MirrorRole, MirrorRuling, MirrorStep, NewRound, Unstored,
};
use crate::types::object_versions::VersionsUpdate;
use crate::types::objects::{Body, Expect, ObjectUpdate, Put};
use crate::types::past::{PastAnswer, PastQuery};
use crate::types::seals::SealUpdate;
use crate::types::snapshots::{NewSnapshot, Snapshot, SnapshotUpdate, Which};
use crate::types::*;

const REFUSED: Reply = Err(FsError::NotOwner);
const ID: u128 = 7;

fn making(bench: &Bench, parent: InodeId, text: &str) -> MakeNode {
    let kind = if text.starts_with('f') { FileKind::File } else { FileKind::Dir };
    MakeNode { parent, kind, ..bench.file(text) }
}

/// Makes a file if the name begins with `f`, and otherwise a directory.
fn make(bench: &mut Bench, parent: InodeId, text: &str) -> InodeId {
    bench.made(making(bench, parent, text))
}

/// The inodes along `/top/end/d/f`. The session of the bench has filled `end`, and may still change it.
fn tree(is_target: bool) -> (Bench, [InodeId; 4]) {
    let mut bench = Bench::new();
    bench.command(Op::RaiseLevel(Level::NEWEST)).unwrap();
    let top = make(&mut bench, ROOT_INODE, "top");
    let end = make(&mut bench, top, "end");
    step(&mut bench, end, set_up(ID, is_target)).unwrap();
    if is_target {
        step(&mut bench, end, Admit(peer(), 1)).unwrap();
    }
    let d = make(&mut bench, end, "d");
    let f = make(&mut bench, d, "f");
    (bench, [top, end, d, f])
}

fn set_up(id: u128, is_target: bool) -> MirrorStep {
    MirrorStep::SetUp { id, peer: "there".into(), is_target }
}

/// A source at the other end.
fn peer() -> MirrorEnd {
    MirrorEnd { id: ID, ..MirrorEnd::default() }
}

/// Tells a source that its target has this round whole.
fn confirmation(round: u32) -> MirrorStep {
    Meet(MirrorEnd { role: MirrorRole::Target, complete_id: Some(id_of(round)), ..peer() })
}

fn id_of(round: u32) -> u128 {
    u128::from(round) << 64
}

fn new_round(round: u32) -> NewRound {
    NewRound { name: format!("r{round}"), id: id_of(round), silent: Vec::new(), is_forced: false }
}

fn new(dir: InodeId, round: u32) -> NewSnapshot {
    NewSnapshot { dir, name: format!("r{round}"), id: id_of(round), ..NewSnapshot::default() }
}

fn wrapped(update: SnapshotUpdate) -> Update {
    Update::Snapshot(Box::new(update))
}

fn step(bench: &mut Bench, dir: InodeId, step: MirrorStep) -> MirrorRuling {
    match bench.update(wrapped(SnapshotUpdate::Mirror(dir, step))) {
        Ok(UpdateReply::Mirror(ruling)) => *ruling,
        other => panic!("{other:?}"),
    }
}

fn taken(bench: &mut Bench, update: SnapshotUpdate) -> u32 {
    match bench.update(wrapped(update)) {
        Ok(UpdateReply::Snapshot(snapshot)) => snapshot.number,
        other => panic!("{other:?}"),
    }
}

/// Receives a round without changes. Returns the number of its snapshot here.
fn arrive(bench: &mut Bench, dir: InodeId, round: u32, is_whole: bool) -> u32 {
    step(bench, dir, Admit(peer(), round)).unwrap();
    let before = taken(bench, SnapshotUpdate::BeginRebuild(new(dir, 0)));
    bench.update(wrapped(SnapshotUpdate::ForceRemove(before))).unwrap();
    let id = if is_whole { id_of(round) } else { Snapshot::incomplete_id(id_of(round)) };
    let received = Some(bench.now);
    taken(bench, SnapshotUpdate::FinishRebuild(NewSnapshot { id, received, ..new(dir, round) }))
}

/// Goes on in a new session, and returns the former one.
fn reconnect(bench: &mut Bench) -> SessionId {
    let opened = bench.update(Update::OpenSession(OpenSession { ttl_ms: 9_000, label: "other".into() }));
    let Ok(UpdateReply::Session { session, .. }) = opened else { panic!("{opened:?}") };
    std::mem::replace(&mut bench.session, session)
}

fn end_of(bench: &Bench, dir: InodeId) -> MirrorEnd {
    mirror_ends::of(&bench.view, dir).unwrap().unwrap()
}

fn rounds(bench: &Bench, dir: InodeId) -> Vec<u32> {
    end_of(bench, dir).rounds.iter().map(|round| round.number).collect()
}

/// The names of all snapshots, in alphabetical order.
fn names(bench: &Bench) -> Vec<String> {
    let mut names = Vec::from_iter(all(&bench.view).unwrap().into_iter().map(|snapshot| snapshot.name));
    names.sort();
    names
}

fn ask(bench: &Bench, query: &PastQuery) -> PastAnswer {
    answer(&bench.view, None, &Cred::root(), query).unwrap().unwrap()
}

fn latest(bench: &Bench, dir: InodeId) -> Vec<u32> {
    let query =
        PastQuery::List { which: Which::Of(dir), name: Some(MirrorEnd::LATEST.into()), upto: u32::MAX };
    let PastAnswer::List(found, _) = ask(bench, &query) else { panic!("no list") };
    assert!(found.iter().all(|snapshot| snapshot.name == MirrorEnd::LATEST), "{found:?}");
    found.iter().map(|snapshot| snapshot.number).collect()
}

fn unstored(bench: &Bench, dir: InodeId) -> Vec<Claim> {
    let PastAnswer::Unstored(Unstored { mut claims, doubtful }) = ask(bench, &PastQuery::Unstored(dir))
    else {
        panic!("no claims")
    };
    assert_eq!(doubtful, [""; 0]);
    claims.sort_by_key(|claim| claim.inode);
    claims
}

fn assert_clean(bench: &Bench) {
    assert_eq!(check(&bench.view).unwrap(), [""; 0]);
}

fn assert_all_refused(bench: &mut Bench, updates: &[Update]) {
    let before = bench.without_replies();
    for update in updates {
        assert_eq!(bench.update(update.clone()), REFUSED, "{update:?}");
    }
    assert_eq!(bench.without_replies(), before);
}

fn assert_refusal(bench: &mut Bench, dir: InodeId, refused: MirrorStep, refusal: MirrorRefusal) {
    let before = bench.without_replies();
    assert_eq!(step(bench, dir, refused), Err(refusal));
    assert_eq!(bench.without_replies(), before);
}

fn rename((from_parent, from): (InodeId, &str), (to_parent, to): (InodeId, &str)) -> Update {
    let from_name = name(from);
    let to_name = name(to);
    Update::Rename(Rename { from_parent, from_name, to_parent, to_name, mode: RenameMode::Replace })
}

fn unlink(parent: InodeId, text: &str) -> Update {
    Update::Unlink(Unlink { parent, name: name(text), dir: !text.starts_with('f') })
}

fn grow(inode: InodeId) -> Update {
    Update::Publish(Publish { inode, extents: Vec::new(), grow_to: Some(9), append: false, mtime: None })
}

fn versions(update: SealUpdate) -> Update {
    Update::Versions(Box::new(VersionsUpdate::Seal(update)))
}

fn begin_versioning(dir: InodeId) -> Update {
    versions(SealUpdate::Step { dir, is_suspended: false, waits_for_mounts: true })
}

#[test]
fn not_even_root_changes_a_target() {
    let (mut bench, [top, end, d, f]) = tree(true);
    let outside = make(&mut bench, top, "free");
    reconnect(&mut bench);
    let set = SetAttr { mode: Some(0o600), ..SetAttr::default() };
    let xattr = Bytes::from_static(b"user.a");
    let body = Body::Extents(Vec::new());
    let below = Vec::new();
    let put =
        Put { parent: d, name: name("f"), below, expect: Expect::Any, body, umask: 0, notes: Vec::new() };
    let updates = [
        Update::Make(making(&bench, end, "new")),
        Update::SetAttrs(SetAttrs { inode: end, set, by_handle: false }),
        Update::SetXattr(SetXattr {
            inode: f,
            name: xattr.clone(),
            value: Bytes::new(),
            mode: XattrMode::Any,
        }),
        Update::RemoveXattr(RemoveXattr { inode: f, name: xattr }),
        grow(f),
        Update::Range(RangeChange { inode: f, offset: 0, len: 1, mode: FallocateMode::Allocate }),
        Update::Clone(CloneRange { from: outside, from_offset: 0, to: f, to_offset: 0, len: 1 }),
        Update::Replace(Replace { inode: f, contents: NewContents::Of(outside), mode: None, mtime: None }),
        Update::Claim { inode: f, number: 1 },
        Update::Link(Link { inode: f, parent: top, name: name("l") }),
        Update::Link(Link { inode: outside, parent: d, name: name("l") }),
        unlink(d, "f"),
        unlink(top, "end"),
        rename((d, "f"), (top, "f")),
        rename((top, "free"), (d, "f")),
        rename((top, "end"), (top, "moved")),
        Update::Object(Box::new(ObjectUpdate::Put(put))),
    ];
    assert_all_refused(&mut bench, &updates);
    for dir in [top, end, d] {
        let rebuild = wrapped(SnapshotUpdate::BeginRebuild(new(dir, 1)));
        assert_all_refused(&mut bench, &[rebuild, begin_versioning(dir)]);
    }
    assert_eq!(bench.update(Update::Make(making(&bench, end, "d"))), Err(FsError::Exists));
    bench.write(outside, 0, b"free");
    bench.update(rename((ROOT_INODE, "top"), (ROOT_INODE, "moved"))).unwrap();
    assert_clean(&bench);
}

#[test]
fn a_seal_covers_a_file_under_its_name_outside_too() {
    let (mut bench, [top, end, _, f]) = tree(false);
    bench.update(Update::Link(Link { inode: f, parent: top, name: name("f2") })).unwrap();
    let MirrorRole::Leaving(sealed) = step(&mut bench, end, Leave).unwrap().role else {
        panic!("not sealed")
    };
    assert_all_refused(&mut bench, &[grow(f)]);
    bench.update(rename((top, "f2"), (top, "f3"))).unwrap();
    step(&mut bench, end, MirrorStep::Reopen(sealed)).unwrap();
    bench.update(grow(f)).unwrap();
    assert_clean(&bench);
}

#[test]
fn the_admitted_session_changes_no_file_that_has_a_name_outside() {
    let (mut bench, [top, end, d, f]) = tree(false);
    bench.update(Update::Link(Link { inode: f, parent: top, name: name("f2") })).unwrap();
    step(&mut bench, end, MirrorStep::Retire).unwrap();
    step(&mut bench, end, MirrorStep::Demote(new_round(1))).unwrap();
    step(&mut bench, end, Admit(peer(), 1)).unwrap();
    assert_all_refused(&mut bench, &[grow(f)]);
    bench.update(Update::Link(Link { inode: f, parent: d, name: name("f3") })).unwrap();
    let admitted = reconnect(&mut bench);
    bench.update(unlink(top, "f2")).unwrap();
    bench.session = admitted;
    bench.update(grow(f)).unwrap();
    assert_clean(&bench);
}

#[test]
fn a_later_admission_or_a_promotion_displaces_the_admitted_session() {
    for displacing in [Admit(peer(), 2), Promote] {
        let (mut bench, [_, end, _, f]) = tree(true);
        arrive(&mut bench, end, 1, true);
        taken(&mut bench, SnapshotUpdate::BeginRebuild(new(end, 0)));
        bench.write(f, 0, b"first");
        let first = reconnect(&mut bench);
        step(&mut bench, end, displacing).unwrap();
        bench.write(f, 0, b"second");
        bench.session = first;
        assert_all_refused(&mut bench, &[grow(f)]);
        assert_eq!(
            bench.update(wrapped(SnapshotUpdate::FinishRebuild(new(end, 2)))),
            Err(FsError::WouldBlock)
        );
        assert_refusal(&mut bench, end, Open, MirrorRefusal::Overtaken);
        assert_clean(&bench);
    }
}

#[test]
fn only_claims_and_delegations_from_before_the_seal_pass_it() {
    let (mut bench, [top, end, d, f]) = tree(false);
    let [unclaimed, outside] = [end, top].map(|dir| make(&mut bench, dir, "f"));
    bench.update(Update::Claim { inode: f, number: 1 }).unwrap();
    bench.update(Update::Claim { inode: outside, number: 2 }).unwrap();
    bench
        .update(Update::Delegation(DelegationUpdate::Take { grant: 3, inodes: vec![d], id_count: 1 }))
        .unwrap();
    step(&mut bench, end, Leave).unwrap();
    let claim = Claim { session: bench.session, number: 1, inode: f };
    assert_eq!(unstored(&bench, end), [Claim::of_delegation(bench.session, 3, d), claim]);

    let update = codec::encode(&Update::Make(making(&bench, d, "f2"))).unwrap().into();
    let steps = vec![Logged::Change { at: bench.now, cred: Cred::root(), update }, Logged::End];
    bench.update(Update::Delegation(DelegationUpdate::Batch { grant: 3, block: None, steps })).unwrap();
    bench.write(f, 0, b"accepted");
    assert_eq!((bench.attr(d).size, bench.attr(f).size), (2, 8));
    assert_eq!(unstored(&bench, end), [claim]);

    assert_all_refused(&mut bench, &[unclaimed, f].map(|inode| Update::Claim { inode, number: 4 }));
    bench.command(Op::EndClaims(vec![claim])).unwrap();
    assert_all_refused(&mut bench, &[grow(f)]);
    let inodes = vec![top, end, d, f];
    bench.update(Update::Delegation(DelegationUpdate::Take { grant: 5, inodes, id_count: 0 })).unwrap();
    let delegated = [top, end, d, f].map(|id| delegation_on(&bench.view, id).unwrap().is_some());
    assert_eq!(delegated, [true, false, false, false]);
    assert_eq!(unstored(&bench, end), []);
    assert_clean(&bench);
}

#[test]
fn a_source_takes_a_round_only_after_a_change() {
    let (mut bench, [top, end, _, f]) = tree(false);
    let first = step(&mut bench, end, Take(new_round(1))).unwrap().rounds[0];
    step(&mut bench, end, confirmation(1)).unwrap();
    make(&mut bench, top, "free");
    let unchanged = step(&mut bench, end, Take(new_round(2))).unwrap();
    assert!(unchanged.rounds[0].at > first.at);
    assert_eq!(names(&bench), ["r1"]);
    bench.write(f, 0, b"new");
    step(&mut bench, end, Take(new_round(3))).unwrap();
    assert_eq!(names(&bench), ["r1", "r3"]);
    step(&mut bench, end, End).unwrap();
    assert_eq!(names(&bench), [""; 0]);
    assert_clean(&bench);
}

#[test]
fn only_an_arrival_removes_rounds_and_it_spares_those_held_or_in_use() {
    let (mut bench, [_, end, ..]) = tree(true);
    let held = arrive(&mut bench, end, 1, true);
    for removal in [SnapshotUpdate::Remove { dir: end, number: held }, SnapshotUpdate::ForceRemove(held)] {
        assert_eq!(bench.update(wrapped(removal)), Err(FsError::Busy));
    }
    bench.update(wrapped(SnapshotUpdate::Hold(held, true))).unwrap();
    let used = arrive(&mut bench, end, 2, true);
    let owner = LockOwner { kind: LockKind::Ofd, id: 1 };
    let range = LockRange { first: used.into(), last: used.into() };
    bench.update(Update::Lock(Lock { inode: end, owner, pid: 1, range, write: false, wait: false })).unwrap();
    let third = arrive(&mut bench, end, 3, true);
    assert_eq!(rounds(&bench, end), [used, third]);
    bench.update(Update::Unlock(Unlock { inode: end, owner, range })).unwrap();
    let last = arrive(&mut bench, end, 4, true);
    assert_eq!(rounds(&bench, end), [last]);
    assert_eq!(names(&bench), ["r1", "r4"]);
    assert_clean(&bench);
}

#[test]
fn what_a_demoted_source_has_not_sent_outlasts_its_rounds() {
    let (mut bench, [_, end, _, f]) = tree(false);
    step(&mut bench, end, Take(new_round(1))).unwrap();
    step(&mut bench, end, confirmation(1)).unwrap();
    bench.write(f, 0, b"unsent");
    step(&mut bench, end, Retire).unwrap();
    step(&mut bench, end, Demote(new_round(2))).unwrap();
    let arrived = arrive(&mut bench, end, 3, true);
    assert_eq!(rounds(&bench, end), [arrived]);
    assert_eq!(names(&bench), ["r1", "r2", "r3"]);
    assert_clean(&bench);
}

#[test]
fn a_round_that_lacks_files_is_not_the_latest() {
    let (mut bench, [_, end, ..]) = tree(true);
    assert_eq!(latest(&bench, end), [0_u32; 0]);
    let whole = arrive(&mut bench, end, 1, true);
    let before = end_of(&bench, end);
    let lacking = arrive(&mut bench, end, 2, false);
    let after = end_of(&bench, end);
    assert_eq!((after.as_of, after.complete_id), (before.as_of, Some(id_of(1))));
    assert_eq!(rounds(&bench, end), [whole, lacking]);
    assert_eq!(latest(&bench, end), [whole]);
    let next = arrive(&mut bench, end, 3, true);
    assert!(end_of(&bench, end).as_of > before.as_of);
    assert_eq!(latest(&bench, end), [next]);
    assert_eq!(names(&bench), ["r3"]);
    assert_clean(&bench);
}

#[test]
fn a_refused_set_up_changes_nothing() {
    let (mut bench, [top, end, d, _]) = tree(false);
    let [full, bucket, target] = ["plenty", "bucket", "target"].map(|text| make(&mut bench, top, text));
    make(&mut bench, full, "f");
    bench.update(versions(SealUpdate::Allow(top, true))).unwrap();
    bench.update(begin_versioning(bucket)).unwrap();
    step(&mut bench, target, set_up(ID, true)).unwrap();
    for (dir, refusal) in [
        (full, MirrorRefusal::NotEmpty),
        (bucket, MirrorRefusal::HasVersions),
        (end, MirrorRefusal::OtherSource("there".into())),
        (target, MirrorRefusal::OtherTarget("there".into())),
        (d, MirrorRefusal::Nested("/top/end".into())),
        (top, MirrorRefusal::Nested("/top/end".into())),
    ] {
        assert_refusal(&mut bench, dir, set_up(ID + 1, true), refusal);
    }
    assert_refusal(&mut bench, full, Leave, MirrorRefusal::Unknown);
    assert_clean(&bench);
    for dir in (1000..).take(MirrorEnd::COUNT_MAX - 2) {
        let other = MirrorEnd { dir: InodeId(dir), ..peer() };
        bench.view.records.insert(keys::one(MIRROR, dir).to_vec(), other.encode());
    }
    assert_refusal(&mut bench, full, set_up(ID, false), MirrorRefusal::TooMany);
}

#[test]
fn a_refused_step_changes_nothing() {
    let (mut bench, [_, end, ..]) = tree(true);
    let before = bench.without_replies();
    bench.request = bench.request.next();
    let of_user = Op::Client {
        session: bench.session,
        request: bench.request,
        lowest_unanswered: RequestId(0),
        cred: Cred { uid: 1000, gid: 100, groups: Vec::new() },
        update: wrapped(SnapshotUpdate::Mirror(end, End)),
    };
    assert_eq!(bench.command(of_user), Ok(UpdateReply::Mirror(Box::new(Err(MirrorRefusal::NotRoot)))));
    assert_eq!(bench.without_replies(), before);
    assert_refusal(&mut bench, end, Promote, MirrorRefusal::NoCompleteRound);
    arrive(&mut bench, end, 2, true);
    assert_refusal(&mut bench, end, Take(new_round(3)), MirrorRefusal::NotSource);
    assert_refusal(&mut bench, end, End, MirrorRefusal::Sealed);
    let late = Admit(MirrorEnd { interval_secs: 5, ..peer() }, 1);
    assert_refusal(&mut bench, end, late, MirrorRefusal::Overtaken);
    step(&mut bench, end, Promote).unwrap();
    assert_refusal(&mut bench, end, Admit(peer(), 3), MirrorRefusal::NotTarget);
    step(&mut bench, end, Open).unwrap();
    step(&mut bench, end, Meet(MirrorEnd { term: 2, ..peer() })).unwrap();
    assert_refusal(&mut bench, end, Leave, MirrorRefusal::Superseded);
    assert_clean(&bench);
}

#[test]
fn a_restore_keeps_ends_and_seals() {
    let (mut dumped, [_, end, _, f]) = tree(true);
    arrive(&mut dumped, end, 1, true);
    let mut bench = dumped.restored();
    assert_eq!(ask(&bench, &PastQuery::Mirrors(Some(f))), PastAnswer::Mirrors(vec![end_of(&dumped, end)]));
    reconnect(&mut bench);
    assert_all_refused(&mut bench, &[grow(f)]);
    arrive(&mut bench, end, 2, true);
    assert_eq!(names(&bench), ["r2"]);
    assert_clean(&bench);
}

#[test]
fn no_snapshot_hides_the_latest_round() {
    let (mut bench, [_, end, ..]) = tree(false);
    let impostor =
        |dir| SnapshotUpdate::Create(NewSnapshot { name: MirrorEnd::LATEST.into(), ..new(dir, 1) });
    assert_eq!(bench.update(wrapped(impostor(end))), Err(FsError::Exists));
    let other = make(&mut bench, ROOT_INODE, "other");
    taken(&mut bench, impostor(other));
    assert_refusal(&mut bench, other, set_up(ID + 1, false), MirrorRefusal::NameTaken);
}

#[test]
fn a_source_into_which_another_end_has_moved_is_not_sealed() {
    let (mut bench, [top, end, d, _]) = tree(false);
    let other = make(&mut bench, top, "other");
    step(&mut bench, other, set_up(ID + 1, false)).unwrap();
    bench.update(rename((top, "other"), (d, "other"))).unwrap();
    for refused in [Leave, Retire] {
        assert_refusal(&mut bench, end, refused, MirrorRefusal::Nested("/top/other".into()));
    }
}

/// A switch would lose what such a mount has not stored.
/// With keys, a label begins with its key.
#[test]
fn only_a_lapsed_mount_is_doubtful() {
    for (label, has_lapsed, is_doubtful) in [
        ("mount at /m on a", true, true),
        ("key 7: mount at /m on a", true, true),
        ("mount at /m on a", false, false),
        ("backup", true, false),
        ("pohmelfs s3 17 on a", false, false),
    ] {
        let (mut bench, [_, end, ..]) = tree(false);
        let opened = bench.update(Update::OpenSession(OpenSession { ttl_ms: 9_000, label: label.into() }));
        let Ok(UpdateReply::Session { session, .. }) = opened else { panic!("{opened:?}") };
        bench.session = session;
        let client = sessions::ClientInfo::default();
        let resume = sessions::Resume { client, earlier: vec![], unanswered: vec![], open: vec![] };
        bench.update(Update::Session(Box::new(sessions::SessionUpdate::Resume(resume)))).unwrap();
        if has_lapsed {
            bench.command(Op::Sessions(sessions::SessionStep::Lapse { session, files: vec![] })).unwrap();
        }
        let PastAnswer::Unstored(found) = ask(&bench, &PastQuery::Unstored(end)) else { panic!("no answer") };
        assert_eq!(found.doubtful.len(), usize::from(is_doubtful), "{label}");
    }
}
