//! Compares the records of a holder with those of the cluster.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::namespace::ops::fixture::{Bench, name};
use crate::namespace::{Op, Reply, check, delegation_on};
use crate::types::*;

const DELEGATION: u64 = 7;

/// A cluster with the directory `d`, and the holder of that directory.
fn holder(id_count: u16) -> (Bench, DelegatedRecords, InodeId) {
    let mut bench = Bench::new();
    bench.with_groups();
    bench.command(Op::RaiseLevel(Level::CLAIMS)).unwrap();
    let dir = bench.made(MakeNode { kind: FileKind::Dir, mode: 0o777, ..bench.file("d") });
    let inodes = vec![ROOT_INODE, dir];
    let taken = bench.update(Update::Delegation(DelegationUpdate::Take {
        grant: DELEGATION,
        inodes: inodes.clone(),
        id_count,
    }));
    let Ok(UpdateReply::Delegation(DelegationOutcome::Done { ids, .. })) = taken else { panic!("{taken:?}") };
    let mut delegated = DelegatedRecords::new(bench.session, DELEGATION);
    delegated.learn(delegated_records(&bench.view, bench.session, &inodes, true).unwrap(), |_| true);
    delegated.set_ids(ids);
    assert!(delegated.has(dir) && !delegated.has(ROOT_INODE));
    (bench, delegated, dir)
}

fn step(update: &Update) -> Logged {
    Logged::Change { at: Timestamp(5), cred: Cred::root(), update: codec::encode(update).unwrap().into() }
}

fn send(bench: &mut Bench, block: Option<BlockRef>, steps: Vec<Logged>) -> Reply {
    bench.update(Update::Delegation(DelegationUpdate::Batch { grant: DELEGATION, block, steps }))
}

fn is_done(reply: &Reply) -> bool {
    matches!(reply, Ok(UpdateReply::Delegation(DelegationOutcome::Done { .. })))
}

fn block(index: u64) -> BlockRef {
    BlockRef {
        id: BlockId { session: SessionId(1), index },
        group: GroupId(1),
        len: 9,
        checksum: Checksum(1),
    }
}

fn any_update(bench: &Bench, inodes: &[InodeId], block: BlockRef, dice: &mut StdRng) -> Update {
    let [parent, inode, to_parent] = [(); 3].map(|()| inodes[dice.random_range(0..inodes.len())]);
    let [first, to_name] = [(); 2].map(|()| name(["a", "b", "c"][dice.random_range(0..3)]));
    let number = dice.random_range(0..9);
    let xattr = Bytes::from_static(b"user.a");
    let make =
        MakeNode { parent, name: first.clone(), mode: 0o777, exclusive: dice.random(), ..bench.file("a") };
    let set = |set| Update::SetAttrs(SetAttrs { inode, set, by_handle: false });
    let publish = |source| {
        let extents = vec![Extent { offset: number, len: 4, source }];
        Update::Publish(Publish { inode, extents, grow_to: None, append: number == 0, mtime: None })
    };
    match dice.random_range(0..16) {
        0 => Update::Make(MakeNode { kind: FileKind::Dir, ..make }),
        1 => Update::Make(MakeNode { kind: FileKind::Symlink, content: xattr, ..make }),
        2 | 3 => Update::MakeClaimed { make, number },
        4 => Update::Link(Link { inode, parent, name: first }),
        5 | 6 => Update::Unlink(Unlink { parent, name: first, dir: number < 3 }),
        7 | 8 => {
            let mode = if number < 3 { RenameMode::Exchange } else { RenameMode::Replace };
            Update::Rename(Rename { from_parent: parent, from_name: first, to_parent, to_name, mode })
        }
        9 => {
            set(SetAttr { mode: Some(0o2775), uid: Some(7), mtime: Some(SetTime::Now), ..SetAttr::default() })
        }
        10 => set(SetAttr { size: Some(number / 2), ..SetAttr::default() }),
        11 => Update::SetXattr(SetXattr { inode, name: xattr.clone(), value: xattr, mode: XattrMode::Any }),
        12 => Update::RemoveXattr(RemoveXattr { inode, name: xattr }),
        13 => publish(ExtentSource::Inline(Bytes::from_static(b"some"))),
        14 => publish(ExtentSource::Block { block, block_offset: 2 }),
        _ => Update::Range(RangeChange { inode, offset: number, len: 3, mode: FallocateMode::Punch }),
    }
}

/// After each batch, holder and cluster have the same bytes for every delegated inode, although other updates
/// take ids and advance the time in between. An update that fails on the holder's records gets the same error
/// from the cluster.
#[test]
fn a_holder_computes_what_the_cluster_computes() {
    let mut logged = 0;
    for seed in 0..20 {
        let (mut bench, mut delegated, dir) = holder(100);
        let mut dice = StdRng::seed_from_u64(seed);
        for round in 1..30 {
            let mut steps = Vec::new();
            for time in 0..dice.random_range(1..60) {
                let inodes: Vec<InodeId> =
                    delegated.inodes.iter().copied().chain([dir, ROOT_INODE]).collect();
                let update = any_update(&bench, &inodes, block(round), &mut dice);
                let at = Timestamp(time);
                let cred = Cred { uid: dice.random_range(0..2) * 7, gid: 7, groups: vec![] };
                let result = delegated.change(at, &cred, &update);
                let change = Logged::Change { at, cred, update: codec::encode(&update).unwrap().into() };
                match result {
                    Some(Ok(_)) => steps.push(change),
                    Some(Err(error)) if steps.is_empty() => {
                        let reply =
                            send(&mut Bench { view: bench.view.clone(), ..bench }, None, vec![change]);
                        assert_eq!(
                            reply,
                            Ok(UpdateReply::Delegation(DelegationOutcome::Stopped(error))),
                            "seed {seed}"
                        );
                    }
                    _ => {}
                }
            }
            if let Some(newest) = delegated.inodes.last().copied().filter(|id| *id != dir && round % 7 == 0) {
                delegated.release(newest);
                steps.push(Logged::Release(newest));
            }
            logged += steps.len();
            bench.make_file(&format!("other-{round}"));
            let reply = send(&mut bench, Some(block(round)), steps);
            assert!(is_done(&reply), "seed {seed}: {reply:?}");
            let all: Vec<InodeId> = (1..200).map(InodeId).collect();
            let mut theirs = DelegatedRecords::new(bench.session, DELEGATION);
            theirs.learn(delegated_records(&bench.view, bench.session, &all, true).unwrap(), |_| true);
            // The first record is the superblock, whose counters differ.
            assert!(
                delegated.records.iter().skip(1).eq(theirs.records.iter().skip(1)),
                "seed {seed}, round {round}"
            );
            assert_eq!(check(&bench.view).unwrap(), Vec::<String>::new());
        }
    }
    assert!(logged > 2000, "{logged} steps");
}

#[test]
fn other_updates_wait_until_the_inode_is_released_or_the_delegation_ends() {
    let ends: [fn(&mut Bench, InodeId) -> Reply; 3] = [
        |bench, dir| send(bench, None, vec![Logged::Release(dir)]),
        |bench, _| send(bench, None, vec![Logged::End]),
        |bench, _| bench.command(Op::ExpireSessions(vec![SessionId(1)])),
    ];
    for end in ends {
        let (mut bench, _, dir) = holder(9);
        bench.update(Update::OpenSession(OpenSession { ttl_ms: 9_000, label: String::new() })).unwrap();
        let session = SessionId(2);
        let request = RequestId(1);
        let other =
            |update| Op::Client { session, request, lowest_unanswered: request, cred: Cred::root(), update };
        let make = Update::Make(MakeNode { parent: dir, ..bench.file("f") });
        let rmdir = Update::Unlink(Unlink { parent: ROOT_INODE, name: name("d"), dir: true });
        let in_unsent_dir = Update::Make(MakeNode { parent: dir.next(), ..bench.file("f") });
        for update in [make.clone(), rmdir, in_unsent_dir] {
            assert_eq!(bench.command(other(update)), Err(FsError::TooManyInFlight));
        }
        end(&mut bench, dir).unwrap();
        assert!(!is_done(&send(&mut bench, None, vec![step(&make)])), "the former holder is kept out");
        std::assert_matches!(bench.command(other(make)), Ok(UpdateReply::Made { created: true, .. }));
    }
}

#[test]
fn a_bad_step_ends_the_delegation_and_leaves_the_steps_before_it() {
    let file = |parent, text| step(&Update::Make(MakeNode { parent, ..Bench::new().file(text) }));
    let nested =
        step(&Update::Delegation(DelegationUpdate::Batch { grant: DELEGATION, block: None, steps: vec![] }));
    let noise = Logged::Change { at: Timestamp(0), cred: Cred::root(), update: Bytes::from_static(b"\xff") };
    for (id_count, bad) in [(9, file(ROOT_INODE, "x")), (9, nested), (9, noise), (1, file(InodeId(2), "x"))] {
        let (mut bench, _, dir) = holder(id_count);
        let reply = send(&mut bench, Some(block(1)), vec![file(dir, "a"), bad, file(dir, "b")]);
        std::assert_matches!(reply, Ok(UpdateReply::Delegation(DelegationOutcome::Stopped(_))));
        assert_eq!((bench.attr(dir).size, delegation_on(&bench.view, dir).unwrap()), (1, None));
        assert_eq!(check(&bench.view).unwrap(), Vec::<String>::new());
    }
}

#[test]
fn the_holder_of_a_long_log_appends_to_its_tail_and_knows_nothing_before_it() {
    let (mut bench, mut delegated, _) = holder(0);
    let [inode, next] = ["log", "next"].map(|text| bench.made(bench.file(text)));
    let write = |len: usize, append| {
        let source = ExtentSource::Inline(vec![7; len].into());
        let extents = vec![Extent { offset: 0, len: len as u64, source }];
        Update::Publish(Publish { inode, extents, grow_to: None, append, mtime: None })
    };
    let count = FETCH_LEN_MAX / 4000 + 1;
    for _ in 0..count {
        bench.update(write(4000, true)).unwrap();
    }
    let take = DelegationUpdate::Take { grant: DELEGATION, inodes: vec![inode, next], id_count: 0 };
    assert!(is_done(&bench.update(Update::Delegation(take))));
    let records = delegated_records(&bench.view, bench.session, &[inode, next], false).unwrap();
    assert!(
        records.single.iter().all(|(key, _)| keys::subject(key) == Some(next)),
        "what older holders read"
    );
    delegated.learn(records, |_| true);
    assert!(delegated.has(next) && (delegated.memory() as u64) < 2 * TAIL_LEN);

    let root = Cred::root();
    let end = count as u64 * 4000;
    let cut = |size| {
        let set = SetAttr { size: Some(size), ..SetAttr::default() };
        Update::SetAttrs(SetAttrs { inode, set, by_handle: false })
    };
    let from = |offset| Query::Extents { inode, offset, len: u64::MAX, limit: 100 };
    for update in [write(50, true), write(50, true), cut(end - 5000), write(50, true)] {
        delegated.change(Timestamp(5), &root, &update).unwrap().unwrap();
        assert!(is_done(&send(&mut bench, None, vec![step(&update)])));
        let tail = from(end - TAIL_LEN);
        assert_eq!(
            delegated.answer(&root, &tail).unwrap(),
            crate::namespace::query(&bench.view, &root, &tail).unwrap()
        );
    }
    assert_eq!(delegated.answer(&root, &from(0)), None);
    for update in [write(50, false), cut(0)] {
        assert_eq!(delegated.change(Timestamp(5), &root, &update), None);
    }
}

#[test]
fn a_reserved_id_is_found_across_an_upgrade_without_reading_other_delegations() {
    let (mut bench, _, dir) = holder(2);
    let reserved = |bench: &Bench| {
        assert_eq!(check(&bench.view).unwrap(), Vec::<String>::new());
        let is_missing = |id| inode_of(&bench.view, id).unwrap().is_none();
        let is_reserved = |id| is_missing(id) && delegation_on(&bench.view, id).unwrap().is_some();
        Vec::from_iter((1..9).filter(|n| is_reserved(InodeId(dir.0 + n))))
    };
    assert_eq!(reserved(&bench), [1, 2]);
    bench.command(Op::RaiseLevel(Level::NEWEST)).unwrap();
    let mut damaged = bench.view.clone();
    let key = keys::delegation(SessionId(0)).into();
    let new = Some(Bytes::new());
    damaged.store(&[crate::namespace::Change { key, old: None, new }]);
    assert!(delegation_on(&damaged, dir.next()).unwrap().is_some());
    for (text, left) in [("a", &[2_u64][..]), ("b", &[])] {
        let make = Update::Make(MakeNode { parent: dir, ..bench.file(text) });
        assert!(is_done(&send(&mut bench, None, vec![step(&make)])));
        assert_eq!(reserved(&bench), left);
    }
    for (grant, ids) in [(DELEGATION + 1, [3, 4]), (DELEGATION, [5, 6])] {
        bench
            .update(Update::Delegation(DelegationUpdate::Take { grant, inodes: Vec::new(), id_count: 2 }))
            .unwrap();
        assert_eq!(reserved(&bench), ids);
    }
    assert!(is_done(&send(&mut bench, None, vec![Logged::End])) && reserved(&bench).is_empty());
}

#[test]
fn a_holder_with_evicted_names_makes_new_ones_and_leaves_the_old_to_the_cluster() {
    let (mut bench, mut delegated, dir) = holder(9);
    let root = Cred::root();
    let empty = delegated.memory();
    let [old, held, new] =
        ["old", "held", "new"].map(|text| Update::Make(MakeNode { parent: dir, ..bench.file(text) }));
    for update in [&old, &held] {
        delegated.change(Timestamp(5), &root, update).unwrap().unwrap();
    }
    delegated.release(dir.next());
    assert_eq!(delegated.evict_names(9), 1);
    assert_eq!(delegated.change(Timestamp(5), &root, &old), None);
    assert_eq!(delegated.change(Timestamp(5), &root, &held), Some(Err(FsError::Exists)));
    delegated.change(Timestamp(5), &root, &new).unwrap().unwrap();
    assert!(is_done(&send(&mut bench, None, [&old, &held, &new].map(step).into())));
    let list = Query::ReadDir { inode: dir, after: Cookie(0), limit: 9, with_attrs: false };
    for query in [list, Query::Steps { start: dir, names: vec![name("old")] }] {
        assert_eq!(delegated.answer(&root, &query), None);
    }
    Vec::from_iter(delegated.inodes_after(dir)).into_iter().for_each(|inode| delegated.release(inode));
    assert!(delegated.evicted.is_empty() && delegated.memory() < empty);
}

#[test]
fn a_clone_on_a_batch_changes_only_a_delegated_file_and_brings_its_records_if_they_are_short() {
    let (mut bench, mut delegated, dir) = holder(2);
    let root = Cred::root();
    let [from, other] = ["a", "b"].map(|text| bench.make_file(text));
    let to = dir.next();
    let ride = |bench: &mut Bench, steps, to| {
        let batch = Box::new(DelegationUpdate::Batch { grant: DELEGATION, block: None, steps });
        let clone = CloneRange { from, from_offset: 0, to, to_offset: 0, len: 0 };
        bench.update(Update::CloneDelegated { batch, clone })
    };
    bench.write(from, 0, b"bytes");
    let make = Update::Make(MakeNode { parent: dir, ..bench.file("copy") });
    let reply = ride(&mut bench, vec![step(&make)], to);
    let Ok(UpdateReply::ClonedDelegated { len: 5, rest: 0, records, .. }) = reply else {
        panic!("{reply:?}")
    };
    delegated.learn(*records, |_| true);
    let query = Query::first_extents(to);
    assert_eq!(delegated.answer(&root, &query), Some(bench.ask(&query)));
    assert_eq!(bench.bytes(to), b"bytes");

    (0..3).for_each(|page| bench.write(from, page * 4096, &[7; 4096]));
    let reply = ride(&mut bench, Vec::new(), to);
    std::assert_matches!(&reply, Ok(UpdateReply::ClonedDelegated { records, .. }) if records.single.is_empty());

    bench.write(from, 0, b"later");
    assert!(is_done(&ride(&mut bench, Vec::new(), other)));
    assert!(is_done(&ride(&mut bench, vec![Logged::Release(to)], to)));
    assert_eq!([bench.bytes(other), bench.bytes(to)], [Vec::new(), vec![7; 3 * 4096]]);
    assert_eq!(check(&bench.view).unwrap(), Vec::<String>::new());
}
