//! The rules that a comparison with copies does not show: space, rights, schedules, dumps.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::records::*;
use super::{Catalog, all, answer, answer_with, in_the_way, schedules};
use crate::golden;
use crate::namespace::ops::fixture::{Bench, T0, name};
use crate::namespace::rewrite::{FileScan, Looked, Rewrite, SharedBlocks};
use crate::namespace::store::keys;
use crate::namespace::store::records::{Inode, Record};
use crate::namespace::{BackupStep, Op, Reply, View, ViewError, check, dump_record};
use crate::types::past::{PastAnswer, PastQuery};
use crate::types::sites::{SitePlan, SiteStep};
use crate::types::snapshots::*;
use crate::types::*;

fn make(bench: &mut Bench, parent: InodeId, text: &str, kind: FileKind, mode: u32) -> InodeId {
    bench.made(MakeNode { parent, kind, mode, ..bench.file(text) })
}

/// The directories `/a` and `/b`, each with its file `f`.
fn two_trees() -> (Bench, [(InodeId, InodeId); 2]) {
    let mut bench = Bench::new();
    bench.command(Op::RaiseLevel(Level::NEWEST)).unwrap();
    let trees = ["a", "b"].map(|text| {
        let dir = make(&mut bench, ROOT_INODE, text, FileKind::Dir, 0o755);
        let file = make(&mut bench, dir, "f", FileKind::File, 0o600);
        bench.write(file, 0, b"old");
        (dir, file)
    });
    (bench, trees)
}

fn run(bench: &mut Bench, update: SnapshotUpdate) -> Reply {
    bench.update(Update::Snapshot(Box::new(update)))
}

fn new(dir: InodeId, text: &str) -> NewSnapshot {
    NewSnapshot { dir, name: text.into(), ..NewSnapshot::default() }
}

fn take(bench: &mut Bench, dir: InodeId, text: &str) -> Reply {
    run(bench, SnapshotUpdate::Create(new(dir, text)))
}

fn unlink(parent: InodeId, text: &str) -> Update {
    Update::Unlink(Unlink { parent, name: name(text), dir: false })
}

#[test]
fn a_snapshot_keeps_neither_neighbours_nor_claims_nor_temporary_names() {
    let (mut bench, [(a, file), (b, neighbour)]) = two_trees();
    let kept = |bench: &Bench| {
        all(&bench.view).unwrap().pop().map(|only| (only.kept_records, only.kept_bytes)).unwrap()
    };
    take(&mut bench, a, "s").unwrap();
    bench.write(neighbour, 0, b"new");
    bench.update(Update::Claim { inode: file, number: 1 }).unwrap();
    assert_eq!(kept(&bench), (0, 0));
    make(&mut bench, a, "t", FileKind::File, 0o600);
    let blamed = [unlink(a, "f"), unlink(a, "t"), unlink(b, "f")]
        .map(|update| in_the_way(&bench.view, &update).unwrap().is_some());
    assert_eq!(blamed, [true, false, false]);
    bench.update(unlink(a, "t")).unwrap();
    assert_eq!(kept(&bench), (1, 0), "only the directory's inode");
    bench.write(file, 0, b"new");
    bench.write(file, 0, b"now");
    assert_eq!(kept(&bench), (3, 3));
    for (key, value) in &bench.view.records {
        dump_record(key, value).unwrap();
    }
    bench.view.records.remove(&old_key(&keys::inode(file), 1)).unwrap();
    assert!(check(&bench.view).unwrap().iter().any(|line| line.contains("has no old record")));
}

/// The records without those that change no answer: an old record "absent" that only absence follows, its
/// entries, and their count. Any command that touches the key may drop them.
pub(crate) fn shown(records: &BTreeMap<Vec<u8>, Bytes>) -> BTreeMap<Vec<u8>, Bytes> {
    let mut shown = records.clone();
    let mut present = None;
    for (place, old) in records.range(vec![OLD]..vec![OLD + 1]).rev() {
        let (key, _) = split_old(place).unwrap();
        let old = Old::decode(old).unwrap();
        if old.value.is_some() || records.contains_key(&key) || present.as_ref() == Some(&key) {
            present = Some(key);
            continue;
        }
        shown.remove(place);
        for list in old.lists {
            shown.remove(&list.entry(&key)[..]);
            if let Some(bytes) = shown.get_mut(&list.key(HEAD)[..]) {
                let head = ListHead::decode(bytes).unwrap();
                *bytes = ListHead { entry_count: head.entry_count - 1, ..head }.encode();
            }
        }
    }
    shown
}

#[test]
fn a_refused_update_drops_only_old_records_that_no_snapshot_shows() {
    let (mut bench, [(a, _), _]) = two_trees();
    take(&mut bench, a, "gone").unwrap();
    make(&mut bench, a, "t", FileKind::File, 0o600);
    run(&mut bench, SnapshotUpdate::ForceRemove(1)).unwrap();
    bench.update(unlink(a, "t")).unwrap();
    take(&mut bench, a, "kept").unwrap();
    bench.update(unlink(a, "f")).unwrap();
    let account = space::Account::Dir(a);
    let limit = space::Limit::new(None, Some(0));
    bench.update(Update::Space(space::SpaceUpdate::SetLimit { account, limit, force: true })).unwrap();
    for (text, is_tidied) in [("f", false), ("t", true)] {
        let before = bench.without_replies();
        assert_eq!(
            bench.update(Update::Make(MakeNode { parent: a, ..bench.file(text) })),
            Err(FsError::Quota)
        );
        assert_eq!(bench.without_replies() != before, is_tidied);
        assert_eq!(shown(&bench.without_replies()), shown(&before));
        let query =
            PastQuery::At { number: 2, query: Query::Lookup { parent: a, name: name(text) }, skipped: 0 };
        assert_eq!(answer(&bench.view, None, &Cred::root(), &query).unwrap().is_ok(), !is_tidied);
    }
    assert_eq!(check(&bench.view).unwrap(), [""; 0]);
}

#[test]
fn a_directory_with_snapshots_of_an_ended_schedule_inherits_no_schedule() {
    for period_secs in [None, Some(3600)] {
        let (mut bench, [(a, _), _]) = two_trees();
        let removed = make(&mut bench, a, "d", FileKind::Dir, 0o755);
        run(&mut bench, SnapshotUpdate::Schedule(removed, vec![Period { secs: 3600, keep: 1 }])).unwrap();
        take(&mut bench, a, "s").unwrap();
        bench.update(Update::Unlink(Unlink { parent: a, name: name("d"), dir: true })).unwrap();
        let heir = make(&mut bench, a, "d", FileKind::Dir, 0o755);
        take(&mut bench, heir, "left").unwrap();
        let left = Snapshot { period_secs, ..of_dir(&bench.view, heir).unwrap().remove(0) };
        bench.view.records.insert(snapshot_key(left.number), left.encode());
        run(&mut bench, SnapshotUpdate::Inherit { dir: a, number: 1, removed }).unwrap();
        assert_eq!(is_scheduled(&bench.view, heir).unwrap(), period_secs.is_none());
    }
}

#[test]
fn with_sites_a_directory_inherits_only_values_that_survive_a_site() {
    for (replica_count, data_count, survives) in [(1, 4, false), (2, 2, true)] {
        let (mut bench, [(a, _), _]) = two_trees();
        let removed = make(&mut bench, a, "d", FileKind::Dir, 0o755);
        let erasure = StorageClass::coded(data_count, 2).map(|class| Erasure::On { class, cold_ms: 1000 });
        let rest = Policy { block_len: Some(1 << 20), ..Policy::default() };
        let new = Policy { replica_count: Some(replica_count), erasure, ..rest };
        let order = FilesOrder::Policy { dir: removed, old: Policy::default(), new };
        bench.command(Op::Rewrite(RewriteStep::Order(order))).unwrap();
        take(&mut bench, a, "s").unwrap();
        bench.update(Update::Unlink(Unlink { parent: a, name: name("d"), dir: true })).unwrap();
        let names = ["a", "b"].map(|text| DomainLabel(text.into()));
        let plan = SitePlan { names, places: [].into(), preferred: None };
        bench.command(Op::Sites(SiteStep::Found(plan))).unwrap();
        let heir = make(&mut bench, a, "d", FileKind::Dir, 0o755);
        run(&mut bench, SnapshotUpdate::Inherit { dir: a, number: 1, removed }).unwrap();
        let own = crate::namespace::policy_of(&bench.view, heir).unwrap().own.policy;
        assert_eq!(own, if survives { new } else { rest });
    }
}

#[test]
fn a_bound_key_sees_only_what_lay_below_its_directory() {
    let (mut bench, [(a, own), (b, foreign)]) = two_trees();
    take(&mut bench, ROOT_INODE, "all").unwrap();
    take(&mut bench, b, "theirs").unwrap();
    let rename = Rename {
        from_parent: ROOT_INODE,
        from_name: name("b"),
        to_parent: a,
        to_name: name("b"),
        mode: RenameMode::Replace,
    };
    bench.update(Update::Rename(rename)).unwrap();
    let key = KeyInfo { path: Some("/a".into()), ..KeyInfo::new(KeySerial(1), "k", KeyRole::Client) };
    let ask = |key: &KeyInfo, query| answer(&bench.view, Some(key), &Cred::root(), &query).unwrap();
    let read = |number, inode| PastQuery::At {
        number,
        query: Query::Extents { inode, offset: 0, len: 9, limit: 9 },
        skipped: 0,
    };
    assert!(ask(&key, read(1, own)).is_ok());
    for (number, inode) in [(1, foreign), (2, foreign), (1, ROOT_INODE), (2, b)] {
        assert_eq!(ask(&key, read(number, inode)), Err(FsError::Stale));
        assert_eq!(ask(&key, PastQuery::Notes { number, inode }), Err(FsError::Stale));
    }
    assert_eq!(
        ask(&KeyInfo { users: KeyUsers::SquashRoot, ..key.clone() }, read(1, own)),
        Err(FsError::Denied)
    );
    assert_eq!(ask(&key, PastQuery::Paths { number: 1, inodes: vec![foreign] }), Err(FsError::Denied));
    assert_eq!(ask(&key, PastQuery::Touched { older: 1, newer: 1, after: None }), Err(FsError::Denied));
    for (which, count) in [(Which::All, 0), (Which::Of(b), 0), (Which::Showing(b), 0), (Which::Showing(a), 1)]
    {
        let listed = ask(&key, PastQuery::List { which, name: None, upto: 9 });
        std::assert_matches!(&listed, Ok(PastAnswer::List(found, None)) if found.len() == count,
            "{which:?}: {listed:?}");
    }
    assert_eq!(run(&mut bench, SnapshotUpdate::Remove { dir: a, number: 1 }), Err(FsError::NotFound));
}

#[test]
fn permissions_that_are_taken_away_are_gone_in_snapshots_too() {
    let (mut bench, [(dir, file), _]) = two_trees();
    let set = |bench: &mut Bench, inode, mode| {
        let set = SetAttr { mode: Some(mode), uid: Some(1), ..SetAttr::default() };
        bench.update(Update::SetAttrs(SetAttrs { inode, set, by_handle: false })).unwrap();
    };
    set(&mut bench, file, 0o644);
    set(&mut bench, dir, 0o755);
    take(&mut bench, ROOT_INODE, "open").unwrap();
    let readers = |bench: &Bench| {
        let query = Query::Extents { inode: file, offset: 0, len: 9, limit: 9 };
        let query = PastQuery::At { number: 1, query, skipped: 0 };
        let reads = |uid| answer(&bench.view, None, &Cred { uid, gid: 9, groups: vec![] }, &query).unwrap();
        Vec::from_iter((0..3).filter(|uid| reads(*uid).is_ok()))
    };
    for (inode, closed, open) in [(file, 0o600, 0o644), (dir, 0, 0o755)] {
        set(&mut bench, inode, closed);
        assert_eq!(readers(&bench), [0, 1]);
        set(&mut bench, inode, open);
        assert_eq!(readers(&bench), [0, 1, 2]);
    }
    bench.update(unlink(dir, "f")).unwrap();
    assert_eq!(readers(&bench), [0, 1, 2]);
    make(&mut bench, dir, "f", FileKind::File, 0o600);
    assert_eq!(readers(&bench), [0, 1], "an editor has saved the file as a private one");
}

#[test]
fn a_schedule_keeps_its_count_and_what_is_held_or_ends_a_chain() {
    let (mut bench, [(dir, _), _]) = two_trees();
    run(&mut bench, SnapshotUpdate::Schedule(dir, vec![Period { secs: 60, keep: 2 }])).unwrap();
    for round in 1..=9 {
        let new = Box::new(new(dir, &round.to_string()));
        let due = schedules(&bench.view).unwrap()[0].periods[0].1;
        let step =
            Op::Snapshots(SnapshotStep::Take { new, period_secs: 60, due, next: due.plus_millis(60_000) });
        // A second leader repeats the step.
        assert!(bench.commands(&[step.clone(), step]).iter().all(Result::is_ok));
        match round {
            1 => run(&mut bench, SnapshotUpdate::Hold(1, true)).unwrap(),
            // A chain from 2 to 4, and then a full stream for another receiver.
            2..=5 => {
                let since = matches!(round, 3 | 4).then_some(round - 1);
                run(&mut bench, SnapshotUpdate::MarkSent { dir, number: round, since }).unwrap()
            }
            _ => continue,
        };
    }
    assert_eq!(Vec::from_iter(all(&bench.view).unwrap().iter().map(|kept| kept.number)), [9, 8, 5, 4, 3, 1]);
    assert_eq!(run(&mut bench, SnapshotUpdate::Remove { dir, number: 9 }), Err(FsError::NotOwner));
    assert_eq!(run(&mut bench, SnapshotUpdate::ForceRemove(1)), Err(FsError::Busy));
    assert_eq!(take(&mut bench, dir, "9"), Err(FsError::Exists));
    for bad in ["", "..", "a/b", "a\nb", "a@b", &"x".repeat(201)] {
        assert_eq!(take(&mut bench, dir, bad), Err(FsError::Invalid));
    }
}

/// Leaders whose clocks differ by days each find a snapshot due.
#[test]
fn a_jumping_clock_removes_no_snapshot_before_its_time() {
    const DAY_MS: u64 = 86_400_000;
    let (mut bench, [(dir, _), _]) = two_trees();
    run(&mut bench, SnapshotUpdate::Schedule(dir, vec![Period { secs: 86_400, keep: 3 }])).unwrap();
    // The days that really pass before each snapshot, and the oldest snapshot afterwards.
    for (days, oldest) in [(0, 1), (1, 1), (1, 1), (1, 2), (0, 3), (0, 3), (0, 3), (0, 3), (1, 4), (1, 8)] {
        bench.command(Op::Backup(BackupStep::Ran { ms: days * DAY_MS })).unwrap();
        let due = schedules(&bench.view).unwrap()[0].periods[0].1;
        let new = Box::new(new(dir, &due.to_string()));
        let next = due.plus_millis(DAY_MS);
        bench.command(Op::Snapshots(SnapshotStep::Take { new, period_secs: 86_400, due, next })).unwrap();
        assert_eq!(all(&bench.view).unwrap().pop().unwrap().number, oldest);
    }
}

/// Lets the schedule of `dir` take its next snapshot. Returns the numbers of all snapshots.
fn take_due(bench: &mut Bench, dir: InodeId) -> Vec<u32> {
    let due = schedules(&bench.view).unwrap()[0].periods[0].1;
    let new = Box::new(new(dir, &due.to_string()));
    let next = due.plus_millis(1000);
    bench.command(Op::Snapshots(SnapshotStep::Take { new, period_secs: 1, due, next })).unwrap();
    all(&bench.view).unwrap().iter().map(|kept| kept.number).collect()
}

/// Goes on in a new session. Returns the one before.
fn switch_session(bench: &mut Bench) -> SessionId {
    let open = Update::OpenSession(OpenSession { ttl_ms: 9_000, label: String::new() });
    let Ok(UpdateReply::Session { session, .. }) = bench.update(open) else { panic!() };
    std::mem::replace(&mut bench.session, session)
}

#[test]
fn a_schedule_spares_a_snapshot_until_its_reader_is_gone() {
    let (mut bench, [(dir, _), _]) = two_trees();
    run(&mut bench, SnapshotUpdate::Schedule(dir, vec![Period { secs: 1, keep: 1 }])).unwrap();
    take_due(&mut bench, dir);
    let owner = LockOwner { kind: LockKind::Posix, id: 1 };
    let range = LockRange { first: 1, last: 1 };
    bench.update(Update::Lock(Lock { inode: dir, owner, pid: 1, range, write: false, wait: false })).unwrap();
    assert_eq!([(); 2].map(|()| take_due(&mut bench, dir)), [[2, 1], [3, 1]]);
    assert_eq!(check(&bench.view).unwrap(), [""; 0]);
    bench.command(Op::ExpireSessions(vec![bench.session])).unwrap();
    assert_eq!(take_due(&mut bench, dir), [4]);
}

#[test]
fn a_schedule_waits_for_a_rebuild_but_not_for_ever() {
    let (mut bench, [(dir, _), _]) = two_trees();
    run(&mut bench, SnapshotUpdate::Schedule(ROOT_INODE, vec![Period { secs: 1, keep: 9 }])).unwrap();
    run(&mut bench, SnapshotUpdate::BeginRebuild(new(dir, "before"))).unwrap();
    assert_eq!(take_due(&mut bench, ROOT_INODE), [1]);
    let ended = switch_session(&mut bench);
    assert_eq!(run(&mut bench, SnapshotUpdate::BeginRebuild(new(dir, "other"))), Err(FsError::WouldBlock));
    bench.command(Op::ExpireSessions(vec![ended])).unwrap();
    assert_eq!(take_due(&mut bench, ROOT_INODE), [2, 1]);
    run(&mut bench, SnapshotUpdate::BeginRebuild(new(dir, "other"))).unwrap();
    bench.now = bench.now.plus_millis(2 * 3_600_000);
    assert_eq!(take_due(&mut bench, ROOT_INODE), [4, 3, 2, 1]);
}

#[test]
fn a_rebuild_is_disturbed_by_the_changes_of_others_in_its_tree_alone() {
    let write = |bench: &mut Bench, file| bench.write(file, 0, b"new");
    let tag = |bench: &mut Bench, file| {
        let note = objects::ObjectUpdate::Note(file, objects::Note::Tags, Bytes::from_static(b"t"));
        bench.update(Update::Object(Box::new(note))).unwrap();
    };
    let claim = |bench: &mut Bench, inode| drop(bench.update(Update::Claim { inode, number: 1 }).unwrap());
    type Change = fn(&mut Bench, InodeId);
    let changes: [(Change, bool); 3] = [(write, true), (tag, true), (claim, false)];
    for (change, is_change) in changes {
        for place in ["inside", "linked", "outside"] {
            let (mut bench, [(dir, _), (_, outside)]) = two_trees();
            run(&mut bench, SnapshotUpdate::BeginRebuild(new(dir, "before"))).unwrap();
            let inside = make(&mut bench, dir, "new", FileKind::File, 0o600);
            if place == "linked" {
                bench.update(Update::Link(Link { inode: outside, parent: dir, name: name("g") })).unwrap();
            }
            let own = switch_session(&mut bench);
            change(&mut bench, if place == "inside" { inside } else { outside });
            bench.session = own;
            let refusal = run(&mut bench, SnapshotUpdate::FinishRebuild(new(dir, "after"))).err();
            assert_eq!(refusal, (is_change && place != "outside").then_some(FsError::WouldBlock), "{place}");
        }
    }
}

#[test]
fn a_copy_that_is_sent_on_does_not_hide_that_no_stream_arrives() {
    let (mut bench, [(far, _), (near, _)]) = two_trees();
    let received = NewSnapshot { received: Some(Timestamp(5)), ..new(far, "night") };
    run(&mut bench, SnapshotUpdate::Create(received)).unwrap();
    for (dir, number) in [(far, 2), (near, 3)] {
        take(&mut bench, dir, "own").unwrap();
        run(&mut bench, SnapshotUpdate::MarkSent { dir, number, since: None }).unwrap();
    }
    let all = all(&bench.view).unwrap();
    let last = crate::types::backup_targets::last_backups(&all, &[].into());
    assert_eq!(last, [((far, None), Timestamp(5)), ((near, None), all[0].taken)].into());
}

#[test]
fn a_restore_covers_only_the_snapshots_that_were_received_until_then() {
    let received = |number| Snapshot { number, ran_ms: Snapshot::ELSEWHERE, ..Snapshot::default() };
    let mark = [0, 0, 0, 2];
    assert_eq!([1, 2, 3].map(|number| received(number).is_restored(&mark)), [true, true, false]);
    assert!(!Snapshot { ran_ms: 0, ..received(1) }.is_restored(&mark), "it was taken here");
    assert!(!received(1).is_restored(b"any text"), "users can write the mark");
}

const BLOCK_LEN: u32 = 1 << 20;

fn block(bench: &Bench, index: u64, group: GroupId) -> BlockRef {
    BlockRef { id: BlockId { session: bench.session, index }, group, len: BLOCK_LEN, checksum: Checksum(0) }
}

/// `/a/f` gets its first block between two snapshots, and then `/a` gets a policy of more replicas.
fn file_under_snapshots() -> (Bench, InodeId) {
    let (mut bench, [(dir, inode), _]) = two_trees();
    bench.with_groups();
    take(&mut bench, dir, "monday").unwrap();
    let source = ExtentSource::Block { block: block(&bench, 1, GroupId(1)), block_offset: 0 };
    let extents = vec![Extent { offset: 0, len: BLOCK_LEN.into(), source }];
    bench
        .update(Update::Publish(Publish { inode, extents, grow_to: None, append: false, mtime: None }))
        .unwrap();
    take(&mut bench, dir, "tuesday").unwrap();
    let old = Policy::default();
    let new = Policy { replica_count: Some(5), ..Policy::default() };
    bench.command(Op::Rewrite(RewriteStep::Order(FilesOrder::Policy { dir, old, new }))).unwrap();
    (bench, inode)
}

fn rewrites(bench: &Bench, file: InodeId) -> Vec<Rewrite> {
    let Looked::File(mut scan) = FileScan::begin(&bench.view, file, bench.now).unwrap() else { panic!() };
    let mut all = Vec::new();
    let mut shared = SharedBlocks::new(None, 9);
    while let Some(window) = scan.step(&bench.view).unwrap() {
        all.extend(window.rewrite);
        all.extend(window.shared.into_iter().flat_map(|found| shared.add(found)));
    }
    all.extend(shared.finish());
    all.into_iter().filter_map(|plan| plan.confirm(&bench.view).unwrap()).collect()
}

#[test]
fn a_block_that_a_snapshot_keeps_too_gets_the_class_of_the_live_file() {
    let (mut bench, file) = file_under_snapshots();
    bench.write(file, 0, b"header");
    let plans = rewrites(&bench, file);
    assert_eq!(
        Vec::from_iter(plans.iter().map(|plan| (plan.len, plan.adds_safety))),
        [(BLOCK_LEN - 6, true)]
    );
}

#[test]
fn a_snapshot_shares_a_new_block_whatever_older_snapshots_show() {
    let (mut bench, file) = file_under_snapshots();
    for step in rewrites(&bench, file)[0].swaps(block(&bench, 2, GroupId(1))) {
        bench.command(Op::Rewrite(step)).unwrap();
    }
    let is_kept =
        |index| bench.view.records.contains_key(&keys::block(block(&bench, index, GroupId(1)).id)[..]);
    assert_eq!(([1, 2].map(is_kept), check(&bench.view).unwrap()), ([false, true], Vec::new()));
}

#[test]
fn old_records_of_attributes_sort_like_their_names() {
    let keys =
        [&b"a"[..], b"a\0", b"a\0\0", b"a\0\xff", b"a\x01", b"b"].map(|name| keys::xattr(InodeId(256), name));
    let pairs = Vec::from_iter(keys.iter().flat_map(|key| [1, u32::MAX - 1].map(|era| (key.clone(), era))));
    let olds = Vec::from_iter(pairs.iter().map(|(key, era)| old_key(key, *era)));
    assert!(olds.is_sorted());
    assert_eq!(Vec::from_iter(olds.iter().map(|old| split_old(old).unwrap())), pairs);
}

#[test]
fn golden_snapshots() {
    let list = List { dir: InodeId(300), number: 2 };
    let key = keys::xattr(InodeId(3), b"a\0");
    let inode = Inode { hint: Some(0x0102), ..Inode::new(FileKind::File, Timestamp(T0)) };
    let rebuild = Rebuild { dir: list.dir, session: SessionId(4), uid: 5, is_disturbed: true };
    let settings = DirSettings {
        tier: None,
        limit: space::Limit::new(Some(1), Some(2)),
        keep_ms: Some(3),
        policy: Policy { replica_count: Some(4), ..Policy::default() },
        periods: vec![Period { secs: 5, keep: 6 }],
    };
    let all = [
        ("state", vec![STATE], SnapshotsState { era: 1, count: 2, next_inode: InodeId(3) }.encode()),
        ("snapshot", snapshot_key(2), golden::snapshots::snapshot().encode()),
        ("head", list.key(HEAD), ListHead { next_inode: InodeId(1), entry_count: 2, bytes: 3 }.encode()),
        ("entry", list.entry(&key), Era(4).encode()),
        ("old", old_key(&key, 4), Old { value: Some(Bytes::from_static(b"v")), lists: vec![list] }.encode()),
        ("ties", keys::one(TIES, 3).to_vec(), Ties([(list.dir, 2)].into()).encode()),
        ("removed", list.key(REMOVED), list.encode()),
        ("schedule", keys::one(SCHEDULE, 300).to_vec(), golden::snapshots::schedule().encode()),
        ("first with histories", HISTORIES.to_vec(), Era(2).encode()),
        ("rebuilds", REBUILDS.to_vec(), Rebuilds(vec![rebuild]).encode()),
        (
            "old settings",
            old_key(&settings_key(list.dir), 4),
            Old { value: Some(settings.encode()), lists: vec![list] }.encode(),
        ),
        ("inode with a hint", keys::inode(InodeId(3)).to_vec(), inode.encode()),
        ("end of a mirror", keys::one(MIRROR, 300).to_vec(), golden::mirrors::end().encode()),
    ];
    assert!(all.iter().all(|(_, key, value)| dump_record(key, value).is_ok()));
    golden::check(
        "directory_snapshots",
        all.map(|(name, key, value)| (name.to_owned(), [&key[..], &value].concat())).into(),
    );
}

/// Counts the lookups in a view, and the records that its scans pass.
struct Counting<'v>(&'v dyn View, Cell<usize>);

impl View for Counting<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.1.update(|count| count + 1);
        self.0.get(key)
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        self.1.update(|count| count + 1);
        self.0.scan(from, to, &mut |key, value| {
            self.1.update(|count| count + 1);
            each(key, value)
        })
    }
}

/// The records that a server reads for `cat DIR/.snapshot/NIGHT/FILE`.
fn cost_of_reading(bench: &Bench, catalog: &mut Catalog, dir: InodeId, night: u64, file: &str) -> usize {
    let view = Counting(&bench.view, Cell::new(0));
    let mut ask = |query| answer_with(catalog, &view, None, &Cred::root(), &query).unwrap().unwrap();
    let list = |name| PastQuery::List { which: Which::Showing(dir), name, upto: u32::MAX };
    std::assert_matches!(ask(list(None)), PastAnswer::List(page, _) if !page.is_empty());
    let PastAnswer::List(found, None) = ask(list(Some(night.to_string()))) else { panic!("several pages") };
    let mut at = |query| match ask(PastQuery::At { number: found[0].number, query, skipped: 0 }) {
        PastAnswer::At(reply) => reply,
        other => panic!("{other:?}"),
    };
    let inode = at(Query::Steps { start: dir, names: vec![name(file)] }).attrs()[0].inode;
    let read = at(Query::Extents { inode, offset: 0, len: 1 << 22, limit: 1000 });
    let QueryReply::Extents { extents, end: true, .. } = read else { panic!("{read:?}") };
    assert_eq!(extents.last().unwrap().end(), if file == "f" { 3 + night } else { 1 + night });
    view.1.get()
}

#[test]
fn an_old_file_costs_at_most_twice_as_much_among_1000_snapshots_as_among_10() {
    let (mut bench, [(a, growing), _]) = two_trees();
    let mut catalog = Catalog::default();
    let mut costs = Vec::new();
    for night in 1..=1000 {
        bench.write(growing, 2 + night, b"x");
        let replaced = make(&mut bench, a, "replaced", FileKind::File, 0o600);
        bench.write(replaced, night, b"x");
        take(&mut bench, a, &night.to_string()).unwrap();
        // A session has room for only so many unconfirmed replies.
        bench.request = bench.request.next();
        let session = bench.session;
        let request = bench.request;
        let cred = Cred::root();
        let update = unlink(a, "replaced");
        bench.command(Op::Client { session, request, lowest_unanswered: request, cred, update }).unwrap();
        if [10, 1000].contains(&night) {
            // A server reads the name of each snapshot once.
            cost_of_reading(&bench, &mut catalog, a, 1, "f");
            let both =
                |night| ["f", "replaced"].map(|file| cost_of_reading(&bench, &mut catalog, a, night, file));
            costs.push([1, night / 2, night].map(both).concat());
        }
    }
    assert!(costs[0].iter().zip(&costs[1]).all(|(few, many)| *many <= 2 * few), "{costs:?}");
}
