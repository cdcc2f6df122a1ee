//! A random namespace that is dumped and restored is the same, except for what belonged to sessions and
//! servers.

use pohmelfs_base::namespace::{SuperblockInfo, check, lineage, map, snapshots, superblock};
use pohmelfs_base::types::snapshots::{NewSnapshot, SnapshotUpdate};

use super::*;
use crate::world::{T0, name, open_session};

/// Where ids begin after the restores of these tests.
const FLOOR: u64 = 1_800_000_000 << 24;

/// The stamp of a dump of this namespace.
fn stamp_of(view: &MemoryView) -> DumpStamp {
    let superblock = superblock(view).unwrap().unwrap();
    let mut tally = Tally::default();
    view.records.iter().for_each(|(key, value)| tally.add(key, value));
    DumpStamp { cluster: superblock.cluster, index: LogIndex(9), taken: superblock.newest, tally }
}

/// The packed records of the namespace, with at most `records` in each part.
fn parts_of(view: &MemoryView, records: usize) -> Vec<Bytes> {
    let all: Vec<_> = view.records.iter().collect();
    let pack = |part: &[(&Vec<u8>, &Bytes)]| {
        let mut packed = bytes::BytesMut::new();
        part.iter().for_each(|(key, value)| pack_record(&mut packed, key, value));
        packed.freeze()
    };
    all.chunks(records).map(pack).collect()
}

/// Applies a command and stores its changes.
fn apply_to(view: &mut MemoryView, at: i64, op: Op) -> Result<UpdateReply, FsError> {
    let mut txn = Txn::new(&*view);
    let reply = apply(&mut txn, &Command { at: Timestamp(at), op }).unwrap();
    let changes = txn.finish();
    view.store(&changes);
    reply
}

/// A namespace of another cluster that was just founded, with one metadata server.
fn empty_cluster() -> MemoryView {
    let mut view = MemoryView::default();
    let found = Op::Found { cluster: ClusterId(2), hash_seed: 7, layout: Layout::default() };
    apply_to(&mut view, T0 + 1, found).unwrap();
    let address = NodeAddress("m4:1".into());
    let meta = MetaNode { node: NodeId(4), name: "meta-4".into(), address: address.clone(), http: address };
    apply_to(&mut view, T0 + 2, Op::PutMeta(meta)).unwrap();
    view
}

fn steps_of(dump: &MemoryView, records: usize, floor: u64) -> Vec<RestoreStep> {
    let stamp = stamp_of(dump);
    let hash = stamp.tally.hash;
    let begin = RestoreStep::Begin { dump: stamp, floor };
    let parts = (0..).zip(parts_of(dump, records));
    let parts = parts.map(|(number, records)| RestoreStep::Part { dump: hash, number, records });
    [begin].into_iter().chain(parts).chain([RestoreStep::End { dump: hash, floor }]).collect()
}

/// An empty cluster into which `dump` was restored, with at most `records` in each part. Every step is sent
/// twice.
fn restored(dump: &MemoryView, records: usize, floor: u64) -> MemoryView {
    let mut view = empty_cluster();
    for (at, step) in (T0 + 3..).zip(steps_of(dump, records, floor)) {
        assert_eq!(apply_to(&mut view, at, Op::Restore(step.clone())), Ok(UpdateReply::Done), "{step:?}");
        let before = view.clone();
        assert_eq!(apply_to(&mut view, at, Op::Restore(step)), Ok(UpdateReply::Done));
        assert_eq!(view, before, "a resend changes nothing");
    }
    view
}

/// Records that a restore keeps unchanged: inodes, dentries, attributes, extents, blocks, orphans, groups,
/// the reclaim queue.
fn kept(view: &MemoryView) -> Vec<(&Vec<u8>, &Bytes)> {
    view.records.iter().filter(|(key, _)| matches!(key[0], 2..=7 | 12 | 13)).collect()
}

#[test]
fn a_restored_namespace_is_the_one_that_was_dumped() {
    for (records, hash_bits) in [(1, 2), (17, 63), (usize::MAX, 63)] {
        let mut world = run(seed() ^ 0xd00d, 400, hash_bits);
        let view = restored(&world.view, records.min(world.view.records.len()), FLOOR);
        assert_eq!(check(&view).unwrap(), Vec::<String>::new());
        assert_eq!(kept(&view), kept(&world.view));
        assert!(
            view.records.keys().all(|key| !matches!(key[0], 8 | 9 | 14 | 16 | 17)),
            "no records of sessions"
        );
        let old = superblock(&world.view).unwrap().unwrap();
        let new = superblock(&view).unwrap().unwrap();
        assert_eq!((new.cluster, new.restoring), (ClusterId(2), None));
        assert_eq!((new.inode_count, new.used, new.hash_seed), (old.inode_count, old.used, old.hash_seed));
        assert!(new.epoch > old.epoch && new.newest >= old.newest);
        assert_eq!((new.next_session.0, new.next_inode.0), (FLOOR, first_inode(FLOOR)));
        let theirs = map(&world.view).unwrap();
        let ours = map(&view).unwrap();
        assert!(ours.data.keys().eq(theirs.data.keys()) && ours.groups == theirs.groups);
        assert!(ours.data.values().all(|n| matches!(n.state, NodeState::Down)), "until they register");
        assert!(ours.meta.keys().eq(&[NodeId(4)]) && ours.layout == theirs.layout);
        assert_eq!(lineage(&view).unwrap()[0].cluster, ClusterId(1));
        lives(&mut world, view);
        // The restored namespace is dumped and restored again: both earlier clusters are remembered.
        let again = restored(&world.view, 50, FLOOR + (1 << 24));
        let lives: Vec<ClusterId> = lineage(&again).unwrap().into_iter().map(|life| life.cluster).collect();
        assert_eq!(lives, [ClusterId(1), ClusterId(2)]);
    }
}

/// The restored namespace works: the old session is unknown, and a new session gets ids that were never used.
fn lives(world: &mut World, view: MemoryView) {
    let old = world.session;
    world.view = view;
    let listed = world.list(ROOT_INODE).unwrap().len();
    let make = MakeNode {
        parent: ROOT_INODE,
        name: name("after the restore"),
        kind: FileKind::File,
        mode: 0o644,
        umask: 0,
        rdev: 0,
        content: Bytes::new(),
        exclusive: true,
    };
    let make = Update::Make(make);
    assert_eq!(world.update(&Cred::root(), make.clone()), Err(FsError::SessionExpired), "session {old}");
    let opened = world.command(open_session());
    std::assert_matches!(opened, Ok(UpdateReply::Session { session: SessionId(FLOOR), .. }));
    world.session = SessionId(FLOOR);
    let made = world.update(&Cred::root(), make);
    let first = InodeId(first_inode(FLOOR));
    std::assert_matches!(&made, Ok(UpdateReply::Made { attr, .. }) if attr.inode == first);
    assert_eq!(world.list(ROOT_INODE).unwrap().len(), listed + 1);
    assert_eq!(check(&world.view).unwrap(), Vec::<String>::new());
}

#[test]
fn an_incomplete_dump_cannot_be_restored() {
    let world = run(seed() ^ 0xd11d, 200, 63);
    let mut steps = steps_of(&world.view, 40, FLOOR);
    let last_part = steps.len() - 2;
    let mut view = empty_cluster();
    let refused = |view: &mut MemoryView, step: &RestoreStep, error: FsError| {
        let before = view.clone();
        assert_eq!(apply_to(view, T0 + 9, Op::Restore(step.clone())), Err(error), "{step:?}");
        let but_for_the_clock = |view: &MemoryView| {
            let superblock = superblock(view).unwrap().unwrap();
            let rest = view.records.iter().filter(|(key, _)| key[..] != [1]);
            let rest: Vec<_> = rest.map(|(key, value)| (key.clone(), value.clone())).collect();
            (SuperblockInfo { newest: Timestamp(0), ..superblock }, rest)
        };
        assert_eq!(but_for_the_clock(view), but_for_the_clock(&before), "what is refused changes nothing");
    };
    refused(&mut view, &steps[1], FsError::Invalid);
    refused(&mut view, steps.last().unwrap(), FsError::Invalid);
    apply_to(&mut view, T0 + 3, Op::Restore(steps[0].clone())).unwrap();
    refused(&mut view, &steps[2], FsError::Invalid);
    apply_to(&mut view, T0 + 4, Op::Restore(steps[1].clone())).unwrap();

    // Until the restore has ended, all other commands are refused, and `check` says why.
    assert_eq!(apply_to(&mut view, T0 + 5, open_session()), Err(FsError::Restoring));
    assert_eq!(apply_to(&mut view, T0 + 5, Op::FreeOrphans(vec![ROOT_INODE])), Err(FsError::Restoring));
    let found = Op::Found { cluster: ClusterId(3), hash_seed: 7, layout: Layout::default() };
    assert_eq!(apply_to(&mut view, T0 + 5, found), Err(FsError::Exists));
    assert!(check(&view).unwrap()[0].contains("being restored"));
    assert!(superblock(&view).unwrap().unwrap().restoring.is_some());

    // Refused: another dump, a part out of order, a damaged record, and an end before the last part.
    let other = steps_of(&run(seed() ^ 0xd22d, 50, 63).view, 40, FLOOR);
    for step in &other {
        refused(&mut view, step, FsError::Busy);
    }
    refused(&mut view, &steps[last_part], FsError::Invalid);
    refused(&mut view, steps.last().unwrap(), FsError::Invalid);
    let RestoreStep::Part { dump, number, records: whole } = steps[2].clone() else { panic!("a part") };
    let no_table = Bytes::from_static(&[1, 0, 0, 0, 0, 0, 0, 0, 99]);
    for records in [whole.slice(1..), [&whole[..], &whole[..]].concat().into(), no_table] {
        refused(&mut view, &RestoreStep::Part { dump, number, records }, FsError::Invalid);
    }
    // A floor that is too low is refused. The dumped cluster has used ids above this floor, and the new
    // cluster would give them out again.
    let mut low = empty_cluster();
    steps[0] = RestoreStep::Begin { dump: stamp_of(&world.view), floor: 1 };
    apply_to(&mut low, T0 + 3, Op::Restore(steps[0].clone())).unwrap();
    refused(&mut low, &steps[1], FsError::Invalid);
}

#[test]
fn only_an_empty_cluster_is_restored() {
    let world = run(seed() ^ 0xd33d, 100, 63);
    let begin = Op::Restore(steps_of(&world.view, 40, FLOOR)[0].clone());
    let mut used = run(seed() ^ 0xd44d, 20, 63).view;
    let before = used.clone();
    assert_eq!(apply_to(&mut used, T0 + 9, begin.clone()), Err(FsError::NotEmpty));
    assert_eq!(used, before);
    let told = pohmelfs_base::namespace::why_not_empty(&used).unwrap().unwrap();
    assert!(told.contains("files and directories") && told.contains("3 data servers"), "{told}");
    let mut view = empty_cluster();
    apply_to(&mut view, T0 + 3, open_session()).unwrap();
    assert_eq!(apply_to(&mut view, T0 + 9, begin.clone()), Err(FsError::NotEmpty));
    let restored = restored(&world.view, 40, FLOOR);
    assert_eq!(apply_to(&mut restored.clone(), T0 + 9, begin), Err(FsError::NotEmpty), "nor a second time");
}

/// A restore is refused while a metadata server of the new cluster has the id of a data server in the dump.
#[test]
fn a_restore_is_refused_if_a_metadata_server_has_the_id_of_a_dumped_data_server() {
    let world = run(seed() ^ 0xd55d, 30, 63);
    let mut view = empty_cluster();
    let address = NodeAddress("m11:1".into());
    let meta = MetaNode { node: NodeId(11), name: "meta-11".into(), address: address.clone(), http: address };
    apply_to(&mut view, T0 + 3, Op::PutMeta(meta)).unwrap();
    let steps = steps_of(&world.view, 40, FLOOR);
    let (end, before) = steps.split_last().unwrap();
    for step in before {
        apply_to(&mut view, T0 + 4, Op::Restore(step.clone())).unwrap();
    }
    assert_eq!(apply_to(&mut view, T0 + 5, Op::Restore(end.clone())), Err(FsError::NodeConflict));
    apply_to(&mut view, T0 + 6, Op::RemoveMeta(NodeId(11))).unwrap();
    assert_eq!(apply_to(&mut view, T0 + 7, Op::Restore(end.clone())), Ok(UpdateReply::Done));
    assert_eq!(check(&view).unwrap(), Vec::<String>::new());
}

/// A dump cannot be restored into a cluster of a lower format level: its metadata servers may run an older
/// program.
#[test]
fn a_cluster_refuses_a_dump_of_a_higher_format_level() {
    let mut world = run(seed() ^ 0xd66d, 30, 63);
    world.command(Op::RaiseLevel(Level(2))).unwrap();
    let steps = steps_of(&world.view, world.view.records.len(), FLOOR);
    let mut low = empty_cluster();
    apply_to(&mut low, T0 + 3, Op::Restore(steps[0].clone())).unwrap();
    assert_eq!(apply_to(&mut low, T0 + 4, Op::Restore(steps[1].clone())), Err(FsError::Unsupported));
    let mut view = empty_cluster();
    apply_to(&mut view, T0 + 3, Op::RaiseLevel(Level(2))).unwrap();
    for step in steps {
        assert_eq!(apply_to(&mut view, T0 + 4, Op::Restore(step)), Ok(UpdateReply::Done));
    }
    assert_eq!(check(&view).unwrap(), Vec::<String>::new());
}

/// The inodes of a dump of level 3 lack their names, and `check` compares these once the crawl is over.
#[test]
fn a_dump_of_an_older_level_gets_snapshots_and_a_later_dump_keeps_them() {
    let restore = |dump: &MemoryView, floor| {
        let mut view = empty_cluster();
        let steps = steps_of(dump, 17, floor).into_iter().map(Op::Restore);
        for op in [Op::RaiseLevel(Level::SAFEGUARDS)].into_iter().chain(steps) {
            apply_to(&mut view, T0 + 3, op).unwrap();
        }
        view
    };
    let mut world = run(seed() ^ 0xd33d, 400, 63);
    world.command(Op::RaiseLevel(Level(3))).unwrap();
    let view = restore(&world.view, FLOOR);
    lives(&mut world, view);
    let new = NewSnapshot { dir: ROOT_INODE, name: "s".into(), ..NewSnapshot::default() };
    let create = Update::Snapshot(Box::new(SnapshotUpdate::Create(new)));
    assert_eq!(world.update(&Cred::root(), create.clone()), Err(FsError::Busy));
    while let Some(step) = snapshots::chore(&world.view).unwrap() {
        world.command(Op::Snapshots(step)).unwrap();
    }
    world.update(&Cred::root(), create).unwrap();
    let unlink = Unlink { parent: ROOT_INODE, name: name("after the restore"), dir: false };
    world.update(&Cred::root(), Update::Unlink(unlink)).unwrap();
    let again = restore(&world.view, FLOOR + (1 << 24));
    let taken = snapshots::all(&world.view).unwrap();
    assert!(taken[0].kept_records > 0);
    assert_eq!((snapshots::all(&again).unwrap(), snapshots::chore(&again).unwrap()), (taken, None));
    assert_eq!(check(&again).unwrap(), Vec::<String>::new());
}
