//! The bytes of locked versions never move to a less safe class.

use super::World;
use crate::namespace::rewrite::{
    ClassHolders, FileScan, FileWindow, HolderScan, Looked, Rewrite, SharedBlocks,
};
use crate::namespace::store::records::Record;
use crate::namespace::store::version_records::{StoredLock, VERSIONED, Versioned, key};
use crate::namespace::{Op, blocks};
use crate::types::object_versions::ObjectKey;
use crate::types::*;

fn windows(world: &World, file: InodeId) -> Vec<FileWindow> {
    let view = &world.bench.view;
    let Ok(Looked::File(mut scan)) = FileScan::begin(view, file, world.bench.now) else { panic!("no scan") };
    std::iter::from_fn(|| scan.step(view).unwrap()).collect()
}

fn plans(world: &World, file: InodeId) -> Vec<Rewrite> {
    windows(world, file).into_iter().filter_map(|window| window.rewrite).collect()
}

fn replicas(count: u8) -> Policy {
    Policy { replica_count: Some(count), ..Policy::default() }
}

/// Gives a file one block of the cluster's class.
fn fill(world: &mut World, inode: InodeId) -> BlockRef {
    let id = BlockId { session: world.bench.session, index: 1 };
    let block = BlockRef { id, group: GroupId(1), len: 9000, checksum: Checksum(0) };
    let extents =
        vec![Extent { offset: 0, len: 9000, source: ExtentSource::Block { block, block_offset: 0 } }];
    let publish = Publish { inode, extents, grow_to: None, append: false, mtime: None };
    world.bench.update(Update::Publish(publish)).unwrap();
    block
}

fn lock(world: &mut World, bucket: InodeId, inode: InodeId) {
    let lock = StoredLock { due_ms: 1, ..StoredLock::default() };
    let version = Versioned { key: ObjectKey { bucket, key: "a".into() }, number: 1, lock };
    world.bench.view.records.insert(key(VERSIONED, inode).to_vec(), version.encode());
}

#[test]
fn a_locked_version_leaves_a_thinned_pack_within_its_class() {
    let (mut world, files) = World::with_files(100);
    let safer = replicas(4).class();
    let group = *safer.group_ids().start();
    world.bench.command(Op::PutGroups(vec![Group { group, members: vec![NodeId(11)] }])).unwrap();
    let pack = world.visit().remove(0);
    let id = BlockId { session: world.bench.session, index: 0 };
    for swap in pack.swaps(BlockRef { id, group, len: pack.len, checksum: Checksum(0) }) {
        world.bench.command(Op::Rewrite(swap)).unwrap();
    }
    world.remove(2..100);
    lock(&mut world, ROOT_INODE, files[0]);
    let plans = world.plan(0);
    let class_of = |file: InodeId| {
        plans.iter().find(|plan| plan.parts.iter().any(|part| part.inode == file)).unwrap().class
    };
    assert_eq!([files[0], files[1]].map(class_of), [safer, StorageClass::DEFAULT]);
}

#[test]
fn a_clone_takes_no_locked_bytes_to_a_weaker_class() {
    let mut world = World::new();
    let dir = world.dir("bucket", replicas(1));
    let files = ["a", "b"].map(|text| world.file(dir, text, 0));
    fill(&mut world, files[0]);
    world.share(files[0], files[1], 0);
    let plan_count = |world: &World| {
        let mut shared = SharedBlocks::new(None, 9);
        let uses = files.iter().flat_map(|file| windows(world, *file)).flat_map(|window| window.shared);
        uses.flat_map(|found| shared.add(found)).count()
    };
    assert_eq!(plan_count(&world), 1);
    lock(&mut world, dir, files[0]);
    assert_eq!(plan_count(&world), 0);
}

#[test]
fn a_weaker_policy_passes_a_locked_version_by() {
    let mut world = World::new();
    let dir = world.dir("bucket", replicas(1));
    let inode = world.file(dir, "a", 0);
    let block = fill(&mut world, inode);
    let early = plans(&world, inode).remove(0);

    lock(&mut world, dir, inode);
    assert!(plans(&world, inode).is_empty());
    let group = *early.class.group_ids().start();
    world.bench.command(Op::PutGroups(vec![Group { group, members: vec![NodeId(11)] }])).unwrap();
    for swap in early.swaps(BlockRef { id: BlockId { index: 2, ..block.id }, group, ..block }) {
        world.bench.command(Op::Rewrite(swap)).unwrap();
    }
    assert_eq!(blocks(&world.bench.view, None, 9).unwrap(), [block]);

    let safer = FilesOrder::Policy { dir, old: replicas(1), new: replicas(4) };
    world.bench.command(Op::Rewrite(RewriteStep::Order(safer))).unwrap();
    assert_eq!(plans(&world, inode).len(), 1);
}

#[test]
fn each_kind_of_holder_of_a_class_is_found() {
    let holders = |change: fn(&mut World, InodeId, BlockRef)| {
        let mut world = World::new();
        let file = world.bench.make_file("0");
        let block = fill(&mut world, file);
        change(&mut world, file, block);
        let mut scan = HolderScan::new([StorageClass::DEFAULT].into_iter());
        while scan.step(&world.bench.view).unwrap() {}
        scan.found.remove(&StorageClass::DEFAULT).unwrap()
    };
    assert_eq!(holders(|_, _, _| ()), ClassHolders { has_files: true, ..ClassHolders::default() });
    assert_eq!(holders(|world, file, _| lock(world, ROOT_INODE, file)).locked_key.as_deref(), Some("a"));
    let of_snapshot = holders(|world, _, _| {
        world.snapshot();
        world.remove(0..1);
    });
    assert_eq!(of_snapshot, ClassHolders { snapshots: ["/@1".into()].into(), ..ClassHolders::default() });
    let of_dump = holders(|world, _, block| {
        let key = crate::namespace::store::keys::retained(world.bench.now, block.id);
        world.bench.view.records.insert(key, block.encode());
    });
    assert!(of_dump.has_dumps);
}
