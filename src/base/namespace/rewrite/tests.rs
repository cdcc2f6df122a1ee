//! Packs, and the queues of pending work. The tests visit only queued ranges, as the rewriter does.

mod amplification;
mod busy_files;
mod locked;

use std::collections::BTreeMap;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{FileScan, InlineSample, Looked, PackScan, Rewrite};
use crate::namespace::contents::{extents, pending};
use crate::namespace::ops::fixture::{Bench, name};
use crate::namespace::store::keys;
use crate::namespace::{Op, blocks, check, dump_record, snapshots};
use crate::types::past::{PastAnswer, PastQuery};
use crate::types::pending::{PendingStep, Queue, Visit};
use crate::types::snapshots::{NewSnapshot, SnapshotUpdate};
use crate::types::space::SpaceUpdate;
use crate::types::*;

const AGE_MS: u64 = 1000;

struct World {
    bench: Bench,
    /// The contents of the blocks, by their index.
    blocks: Vec<Vec<u8>>,
    snapshot_count: u32,
}

fn noise(seed: u64, len: u64) -> Bytes {
    (0..len).map(|at| (seed * 31 + at % 251).to_le_bytes()[0]).collect()
}

impl World {
    fn new() -> Self {
        Self::at(Level::NEWEST)
    }

    fn at(level: Level) -> Self {
        let mut world = Self { bench: Bench::new(), blocks: Vec::new(), snapshot_count: 0 };
        world.bench.command(Op::RaiseLevel(level)).unwrap();
        world.bench.with_groups();
        world.record(PendingStep::CrawlBegins);
        world
    }

    /// A world that packs, with `count` files of 1000 bytes. Their names are their indexes.
    fn with_files(count: u64) -> (Self, Vec<InodeId>) {
        let mut world = Self::new();
        world.record(PendingStep::FirstPacking(AGE_MS));
        world.record(PendingStep::Enqueue);
        let files = (0..count).map(|index| world.file(ROOT_INODE, &index.to_string(), 1000)).collect();
        (world, files)
    }

    fn record(&mut self, step: PendingStep) {
        self.bench.command(Op::Pending(step)).unwrap();
    }

    fn file(&mut self, parent: InodeId, text: &str, len: u64) -> InodeId {
        self.bench.made(MakeNode {
            parent,
            content: noise(self.bench.request.0, len),
            ..self.bench.file(text)
        })
    }

    fn dir(&mut self, text: &str, new: Policy) -> InodeId {
        let dir = self.bench.made(MakeNode { kind: FileKind::Dir, ..self.bench.file(text) });
        let order = FilesOrder::Policy { dir, old: Policy::default(), new };
        self.bench.command(Op::Rewrite(RewriteStep::Order(order))).unwrap();
        dir
    }

    fn write(&mut self, inode: InodeId, offset: u64, len: u64) {
        let extents =
            vec![Extent { offset, len, source: ExtentSource::Inline(noise(self.bench.request.0, len)) }];
        self.bench
            .update(Update::Publish(Publish { inode, extents, grow_to: None, append: false, mtime: None }))
            .unwrap();
    }

    fn share(&mut self, from: InodeId, to: InodeId, to_offset: u64) {
        self.bench.update(Update::Clone(CloneRange { from, from_offset: 0, to, to_offset, len: 0 })).unwrap();
    }

    fn move_to(&mut self, text: &str, to_parent: InodeId) {
        let name = name(text);
        let mode = RenameMode::Replace;
        let rename =
            Rename { from_parent: ROOT_INODE, from_name: name.clone(), to_parent, to_name: name, mode };
        self.bench.update(Update::Rename(rename)).unwrap();
    }

    fn remove(&mut self, indexes: std::ops::Range<u64>) {
        for text in indexes.map(|index| index.to_string()) {
            let file = self.bench.lookup(&text).unwrap().attr.inode;
            self.bench
                .update(Update::Unlink(Unlink { parent: ROOT_INODE, name: name(&text), dir: false }))
                .unwrap();
            self.bench.command(Op::FreeOrphans(vec![file])).unwrap();
        }
    }

    fn snapshot(&mut self) -> u32 {
        self.snapshot_count += 1;
        let new =
            NewSnapshot { dir: ROOT_INODE, name: self.snapshot_count.to_string(), ..NewSnapshot::default() };
        self.bench.update(Update::Snapshot(SnapshotUpdate::Create(new).into())).unwrap();
        self.snapshot_count
    }

    fn remove_snapshot(&mut self, number: u32) {
        self.bench
            .update(Update::Snapshot(SnapshotUpdate::Remove { dir: ROOT_INODE, number }.into()))
            .unwrap();
        while let Some(step) = snapshots::chore(&self.bench.view).unwrap() {
            self.bench.command(Op::Snapshots(step)).unwrap();
        }
    }

    fn kept_bytes(&self) -> u64 {
        snapshots::all(&self.bench.view).unwrap().iter().map(|one| one.kept_bytes).sum()
    }

    /// Copies the bytes of `extent` to the offset `to` of `all`.
    fn copy(&self, extent: &Extent, to: u64, all: &mut Vec<u8>) {
        let [to, len] = [to, extent.len].map(|number| usize::try_from(number).unwrap());
        all.resize(all.len().max(to + len), 0);
        all[to..][..len].copy_from_slice(match &extent.source {
            ExtentSource::Block { block, block_offset } => {
                &self.blocks[usize::try_from(block.id.index).unwrap()][*block_offset as usize..][..len]
            }
            ExtentSource::Inline(bytes) => bytes,
            ExtentSource::Zero => panic!("nothing is reserved"),
        });
    }

    fn read(&self, snapshot: Option<u32>, inode: InodeId) -> (Attr, Vec<u8>) {
        let mut all = Vec::new();
        let mut skipped = 0;
        loop {
            let query = Query::Extents { inode, offset: all.len() as u64, len: 1 << 20, limit: 999 };
            let answer = match snapshot {
                None => self.bench.ask(&query).map(PastAnswer::At),
                Some(number) => {
                    let query = PastQuery::At { number, query, skipped };
                    snapshots::answer(&self.bench.view, None, &Cred::root(), &query).unwrap()
                }
            };
            skipped = match answer.unwrap() {
                PastAnswer::At(QueryReply::Extents { attr, extents, end }) => {
                    extents.iter().for_each(|extent| self.copy(extent, extent.offset, &mut all));
                    if end {
                        return (attr, all);
                    }
                    0
                }
                PastAnswer::Skipped(further) => further,
                other => panic!("{other:?}"),
            };
        }
    }

    fn extents(&self, file: InodeId) -> Vec<Extent> {
        extents::touching(&self.bench.view, file, 0, u64::MAX, 999).unwrap().0
    }

    fn plan(&self, range: u64) -> Vec<Rewrite> {
        let mut scan =
            PackScan::new(range, pending::packing(&self.bench.view).unwrap().after_ms, self.bench.now);
        while scan.step(&self.bench.view).unwrap() {}
        scan.finish().into_iter().map(|plan| plan.confirm(&self.bench.view).unwrap().unwrap()).collect()
    }

    /// Lets all files become cold, and visits the queued ranges.
    fn visit(&mut self) -> Vec<Rewrite> {
        self.bench.now = self.bench.now.plus_millis(AGE_MS);
        self.record(PendingStep::Enqueue);
        let mut all = Vec::new();
        for (range, dirty) in pending::dirty_ranges(&self.bench.view, Queue::Packs, 0, 99).unwrap() {
            let plans = self.plan(range);
            let visit =
                Visit { range, after: dirty.visited, kept: (!plans.is_empty()).into(), due: dirty.due };
            self.record(PendingStep::Visited(Queue::Packs, vec![visit]));
            all.extend(plans);
        }
        all
    }

    fn carry_out(&mut self, plans: &[Rewrite]) {
        for plan in plans {
            let mut bytes = Vec::new();
            plan.parts.iter().for_each(|part| self.copy(&part.extent, part.block_offset.into(), &mut bytes));
            let id = BlockId { session: self.bench.session, index: self.blocks.len() as u64 };
            self.blocks.push(bytes);
            let block = BlockRef { id, group: GroupId(1), len: plan.len, checksum: Checksum(0) };
            for swap in plan.old_swaps(block) {
                self.bench.command(Op::Snapshots(swap)).unwrap();
            }
            for swap in plan.swaps(block) {
                self.bench.command(Op::Rewrite(swap)).unwrap();
            }
        }
    }

    /// Packs until nothing is queued. Returns the lengths of all blocks.
    fn settle(&mut self) -> Vec<u32> {
        for _ in 0..50 {
            if !pending::packing_status(&self.bench.view).unwrap().is_pending {
                assert_eq!(check(&self.bench.view).unwrap(), [""; 0]);
                return blocks(&self.bench.view, None, 999).unwrap().iter().map(|block| block.len).collect();
            }
            let plans = self.visit();
            let kept = self.kept_bytes();
            self.carry_out(&plans);
            assert_eq!(self.kept_bytes(), kept, "snapshots share what is packed");
        }
        panic!("packing does not end");
    }

    fn crawls(&self) -> pending::Crawls {
        pending::crawls(&self.bench.view).unwrap().unwrap()
    }
}

#[test]
fn files_from_before_the_policy_take_few_bytes_once_packed_also_under_a_snapshot() {
    let mut world = World::new();
    (0..1100).for_each(|index| {
        _ = world.file(ROOT_INODE, &format!("module-{index:06}.py"), 40 + index * 77 % 2800)
    });
    world.snapshot();
    let sampled = |world: &World| {
        let mut sample = InlineSample::new(InodeId(1 << 50));
        while sample.step(&world.bench.view).unwrap() {}
        sample.len_per_inode()
    };
    assert!((1300..1600).contains(&sampled(&world)) && world.settle().is_empty());
    world.record(PendingStep::SetPacking(Some(AGE_MS)));
    assert_eq!((world.settle().len(), sampled(&world)), (2, 0));
    let records = world.bench.without_replies();
    let each = records.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>() / 1100;
    println!("{each} bytes for each file");
    assert!(each < 160 && records.iter().all(|(key, value)| dump_record(key, value).is_ok()));
}

#[test]
fn a_pack_has_cold_files_in_the_order_of_their_listings() {
    let (mut world, _) = World::with_files(0);
    let dirs = ["a", "b"].map(|text| world.dir(text, Policy::default()));
    (0..20).for_each(|index| _ = world.file(dirs[index % 2], &index.to_string(), 500));
    assert_eq!(world.plan(0), []);
    let mut parts = world.visit().remove(0).parts;
    parts.sort_by_key(|part| part.block_offset);
    let listed = dirs.map(|dir| {
        crate::namespace::inodes::lookup::dentries(&world.bench.view, dir, Cookie(0), 99).unwrap().0
    });
    assert!(parts.iter().map(|part| part.inode).eq(listed.iter().flatten().map(|entry| entry.inode)));
}

#[test]
fn a_thinned_pack_is_compacted_without_a_crawl_once_no_snapshot_keeps_it() {
    let (mut world, files) = World::with_files(100);
    assert_eq!(world.settle(), [100_000]);
    world.remove(0..25);
    assert_eq!(world.settle(), [100_000]);
    let number = world.snapshot();
    world.remove(25..90);
    assert_eq!(world.settle(), [100_000]);
    world.remove_snapshot(number);
    assert_eq!(world.settle(), [10_000]);
    files[90..94].iter().for_each(|to| world.share(files[99], *to, 0));
    assert_eq!(world.settle(), [6000], "clones stay shared");
    world.remove(90..100);
    assert!(world.settle().is_empty() && !world.crawls().is_thinned);
    assert_eq!(world.bench.view.records.keys().filter(|key| key[0] == keys::PACKING).count(), 1);
}

#[test]
fn files_in_the_trash_are_packed_and_a_dump_keeps_the_packs_that_it_needs() {
    let (mut world, _) = World::with_files(10);
    let keep = |keep_ms| Update::Space(SpaceUpdate::SetTrash { dir: ROOT_INODE, keep_ms });
    world.bench.update(keep(Some(1 << 30))).unwrap();
    world.remove(0..2);
    assert_eq!(world.settle(), [10_000]);
    world.bench.update(keep(None)).unwrap();
    world.bench.command(Op::Rewrite(RewriteStep::Order(FilesOrder::Dumping))).unwrap();
    world.remove(2..9);
    assert_eq!(world.settle(), [10_000, 3000]);
}

#[test]
fn a_later_write_is_packed_into_one_extent_and_a_distant_clone_leaves_the_block_to_crawls() {
    let (mut world, files) = World::with_files(10);
    world.settle();
    world.write(files[0], 100, 200);
    assert_eq!((world.settle(), world.extents(files[0]).len()), (vec![10_000], 1));
    world.share(files[0], files[1], 1 << 19);
    let block = blocks(&world.bench.view, None, 1).unwrap()[0].id;
    assert!(world.crawls().is_thinned && !pending::is_pack(&world.bench.view, block).unwrap());
}

#[test]
fn a_pack_has_no_code_and_at_least_the_replicas_of_the_cluster() {
    let erasure = StorageClass::coded(2, 1).map(|class| Erasure::on(class, CodingTime::OnWrite));
    for (count, class) in [(1, None), (5, StorageClass::replicas(5))] {
        let (mut world, files) = World::with_files(1);
        let dir = world.dir("d", Policy { replica_count: Some(count), erasure, ..Policy::default() });
        world.settle();
        (1..20).for_each(|page| world.write(files[0], page << 12, 4096));
        world.move_to("0", dir);
        let Ok(Looked::File(mut scan)) = FileScan::begin(&world.bench.view, files[0], world.bench.now) else {
            panic!()
        };
        scan.step(&world.bench.view).unwrap();
        assert_eq!(
            (scan.misplaced(), world.plan(0).pop().map(|plan| plan.class)),
            (class.map(|_| true), class)
        );
    }
}

#[test]
fn a_file_with_several_names_is_packed_once_and_follows_the_safest() {
    let (mut world, files) = World::with_files(4);
    let dirs = [1, 5].map(|count| {
        world.dir(&format!("d{count}"), Policy { replica_count: Some(count), ..Policy::default() })
    });
    let inode = files[0];
    let bytes = world.read(None, files[0]).1;
    let link = |parent| Update::Link(Link { inode, parent, name: name("link") });
    let unlink = |parent| Update::Unlink(Unlink { parent, name: name("link"), dir: false });
    let classes = |world: &mut World| {
        if let (Some(step), _) = super::adoptions(&world.bench.view, (InodeId(0), Cookie(0))).unwrap() {
            world.bench.command(Op::Rewrite(step)).unwrap();
        }
        Vec::from_iter(world.plan(0).iter().map(|plan| plan.class))
    };
    world.bench.update(link(dirs[0])).unwrap();
    assert_eq!(world.settle(), [4000]);
    world.remove(0..4);
    assert_eq!((world.settle(), classes(&mut world)), (vec![1000], Vec::new()));
    world.bench.update(link(dirs[1])).unwrap();
    assert_eq!(classes(&mut world).pop(), StorageClass::replicas(5));
    world.bench.update(unlink(dirs[0])).unwrap();
    assert_eq!(classes(&mut world).pop(), StorageClass::replicas(5));
    assert!(world.read(None, inode).1 == bytes && pending::has_packs(&world.bench.view).unwrap());
    world.bench.update(unlink(dirs[1])).unwrap();
    world.bench.command(Op::FreeOrphans(vec![inode])).unwrap();
    assert!(world.settle().is_empty() && !pending::has_packs(&world.bench.view).unwrap());
}

#[test]
fn a_changed_file_stays_queued_until_a_visit_has_begun_after_the_change() {
    let (mut world, files) = World::with_files(2);
    let queued = |world: &World| pending::dirty_ranges(&world.bench.view, Queue::Files, 0, 9).unwrap().pop();
    assert_eq!(queued(&world), None);
    world.write(files[0], 9000, 1);
    for (written, older) in [(None, Some(4)), (Some(0), Some(4)), (Some(1), Some(8)), (None, None)] {
        let (range, dirty) = queued(&world).unwrap();
        written.into_iter().for_each(|index| world.write(files[index], 9000, 1));
        let visit = Visit { range, after: dirty.visited, kept: 0, due: dirty.due };
        world.record(PendingStep::Visited(Queue::Files, vec![visit; 2]));
        assert_eq!(queued(&world).map(|(_, dirty)| dirty.older), older);
    }
}

#[test]
fn only_a_move_to_another_policy_needs_a_crawl() {
    let mut world = World::new();
    let [_, same] = ["a", "b"].map(|text| world.dir(text, Policy::default()));
    let other = world.dir("c", Policy { replica_count: Some(2), ..Policy::default() });
    assert!(world.crawls().has_new_policy);
    world.record(PendingStep::CrawlBegins);
    for (text, to) in [("a", same), ("b", other)] {
        world.move_to(text, to);
        assert_eq!(world.crawls().has_new_policy, to == other);
    }
}

#[test]
fn an_upgraded_cluster_does_not_begin_to_pack() {
    let mut bench = Bench::new();
    bench.command(Op::RaiseLevel(Level(5))).unwrap();
    bench.make_file("old");
    bench.commands(&[Op::RaiseLevel(Level::NEWEST), Op::Pending(PendingStep::FirstPacking(1))]);
    assert_eq!(pending::packing(&bench.view).unwrap().after_ms, None);
}

#[test]
fn packing_amid_random_changes_shows_in_no_file_and_no_snapshot() {
    for seed in 0..std::env::var("SEEDS").map_or(8, |count| count.parse().unwrap()) {
        let (mut world, files) = World::with_files(5);
        let mut draws = 0_u64..;
        let mut draw = |below| xxh3_64_with_seed(&draws.next().unwrap().to_le_bytes(), seed) % below;
        let look = |world: &World, number| Vec::from_iter(files.iter().map(|file| world.read(number, *file)));
        let mut copies = BTreeMap::new();
        for _ in 0..25 {
            let plans = world.visit();
            for _ in 0..3 {
                let [inode, other] = [0; 2].map(|_| InodeId(files[0].0 + draw(5)));
                let offset = draw(12) * 300;
                let len = 100 + draw(8) * 100;
                match draw(10) {
                    0 => _ = copies.insert(world.snapshot(), look(&world, None)),
                    1 => copies.pop_first().into_iter().for_each(|(number, _)| world.remove_snapshot(number)),
                    2 if inode != other => world.share(other, inode, offset * (draw(4) / 3)),
                    3 | 4 => {
                        let set = SetAttr { size: Some(offset), ..SetAttr::default() };
                        world
                            .bench
                            .update(Update::SetAttrs(SetAttrs { inode, set, by_handle: true }))
                            .unwrap();
                    }
                    _ => world.write(inode, offset, len),
                }
            }
            let before = look(&world, None);
            world.carry_out(&plans);
            if draw(3) == 0 {
                world.settle();
            }
            assert!(look(&world, None) == before, "seed {seed}");
            assert!(copies.iter().all(|(number, copy)| look(&world, Some(*number)) == *copy), "seed {seed}");
        }
    }
}
