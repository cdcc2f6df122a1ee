//! Inline writes, their destaging, and the compaction of files that are being written.

use super::{World, noise};
use crate::namespace::ops::fixture::{name, node_spec};
use crate::namespace::rewrite::{Backfill, FileScan, Looked, Rewrite, StagedScan, has_pending_removals};
use crate::namespace::{Op, check, staged};
use crate::types::space::SpaceUpdate;
use crate::types::*;

const PAGE: u64 = 4096;
const GIB: u64 = 1 << 30;

impl World {
    fn set_free(&mut self, free: u64) {
        for node in [11, 12, 13] {
            let capacity = Capacity { total: GIB, free, block_count: 0 };
            self.bench.command(Op::RegisterData(NodeSpec { capacity, ..node_spec(node) })).unwrap();
        }
    }

    fn sync(&mut self, inode: InodeId, pages: std::ops::Range<u64>) -> Result<(), FsError> {
        let page =
            |at: u64| Extent { offset: at * PAGE, len: PAGE, source: ExtentSource::Inline(noise(at, PAGE)) };
        let publish =
            Publish { inode, extents: pages.map(page).collect(), grow_to: None, append: false, mtime: None };
        self.bench.update(Update::PublishInline(publish)).map(drop)
    }

    fn staged(&self) -> u64 {
        assert_eq!(check(&self.bench.view).unwrap(), [""; 0]);
        staged::total(&self.bench.view).unwrap()
    }

    fn destaging(&self, weight_min: u64) -> Vec<Rewrite> {
        let mut scan = StagedScan::new(weight_min);
        let pages = std::iter::from_fn(|| scan.step(&self.bench.view, self.bench.now).unwrap());
        pages.flat_map(|work| work.plans).map(|(plan, _)| plan).collect()
    }

    /// Returns the lengths of the new blocks.
    fn destage(&mut self) -> Vec<u32> {
        let plans = self.destaging(0);
        self.carry_out(&plans);
        lengths(&plans)
    }

    /// Returns the number of pages that were read.
    fn backfill(&mut self) -> usize {
        let mut pass = Backfill::resume(&self.bench.view).unwrap();
        let mut count = 0;
        while let Some(steps) = pass.step(&self.bench.view).unwrap() {
            if let Some(step) = steps.of_snapshots {
                self.bench.command(Op::Snapshots(step)).unwrap();
            }
            steps.others.into_iter().for_each(|step| self.record(step));
            count += 1;
        }
        count
    }

    fn begin_scan(&self, file: InodeId) -> FileScan {
        let Looked::File(scan) = FileScan::begin(&self.bench.view, file, self.bench.now).unwrap() else {
            panic!()
        };
        scan
    }

    fn compaction(&self, mut scan: FileScan) -> Vec<Rewrite> {
        let mut plans = Vec::new();
        while let Some(window) = scan.step(&self.bench.view).unwrap() {
            assert!(window.shared.is_empty());
            window.rewrite.into_iter().for_each(|plan| scan.gather(&mut plans, plan));
        }
        plans
    }
}

fn lengths(plans: &[Rewrite]) -> Vec<u32> {
    plans.iter().map(|plan| plan.len).collect()
}

#[test]
fn inline_writes_are_refused_without_room_during_a_pause_and_at_the_bound() {
    let mut world = World::new();
    let file = world.bench.make_file("table");
    assert_eq!(world.sync(file, 1..3), Err(FsError::Busy), "the servers have 900 bytes free");
    assert_eq!(world.sync(file, 1..2), Ok(()));
    world.set_free(GIB);
    assert_eq!(world.sync(file, 0..33), Err(FsError::Invalid));
    for (paused, result) in [(Some(Job::Rewrite), Err(FsError::Busy)), (None, Ok(()))] {
        let orders = Orders { paused: paused.into_iter().collect(), ..Orders::default() };
        world.bench.command(Op::Recovery(RecoveryStep::Order(orders))).unwrap();
        assert_eq!(world.sync(file, 1..3), result);
    }
    let refused = (3..999_u64).find(|page| world.sync(file, *page..page + 1) == Err(FsError::Busy));
    assert_eq!((refused, world.staged()), (Some(497), 496 * (PAGE + 128)));
    assert_eq!(world.sync(file, 0..1), Ok(()), "the start of a file is not staged");
    assert_eq!((world.destage(), world.staged()), (vec![497 * 4096], 0));
    assert_eq!(world.sync(file, 1..33), Ok(()));
}

#[test]
fn scattered_writes_share_a_block_and_so_do_its_survivors() {
    let mut world = World::new();
    let file = world.bench.make_file("image");
    (1..=1100).for_each(|at| world.write(file, at * GIB, 100));
    assert_eq!((world.destage(), world.staged()), (vec![102_400, 7600], 0));
    (1..=500).for_each(|at| world.write(file, at * GIB, 100));
    // The writer takes a reference away between two pages of the count.
    let mut scan = world.begin_scan(file);
    (0..3).for_each(|_| drop(scan.step(&world.bench.view).unwrap()));
    world.write(file, 1000 * GIB, 100);
    let plans = world.compaction(scan);
    assert_eq!(lengths(&plans), [52_300]);
    world.carry_out(&plans);
    assert!(world.blocks[2] == [&world.blocks[0][50_000..99_900], &world.blocks[0][100_000..]].concat());
    assert_eq!(world.compaction(world.begin_scan(file)), []);
}

#[test]
fn short_files_share_a_block_and_keep_their_snapshots_and_later_writes() {
    let mut world = World::new();
    let files = ["0", "1", "2"].map(|name| world.file(ROOT_INODE, name, PAGE));
    files.into_iter().for_each(|file| world.write(file, PAGE, PAGE));
    let snapshot = world.snapshot();
    let old = world.read(None, files[0]).1;
    assert_eq!(world.destaging(2 * PAGE), []);
    let plans = world.destaging(0);
    assert_eq!(lengths(&plans), [6 * 4096]);
    world.write(files[0], PAGE + 7, 9);
    let before = files.map(|file| world.read(None, file));
    world.carry_out(&plans);
    assert!(files.map(|file| world.read(None, file)) == before);
    assert!(world.read(Some(snapshot), files[0]).1 == old);
    world.remove_snapshot(snapshot);
    assert_eq!(world.staged(), PAGE + 128, "the overwritten page waits for the next pass");
    world.share(files[0], files[1], 0);
    assert_eq!(world.staged(), 2 * (PAGE + 128));
    world.remove(0..2);
    assert_eq!(world.staged(), 0);
}

#[test]
fn the_inline_writes_of_a_file_in_the_trash_are_counted_and_destaged() {
    let mut world = World::new();
    let keep = SpaceUpdate::SetTrash { dir: ROOT_INODE, keep_ms: Some(1 << 30) };
    world.bench.update(Update::Space(keep)).unwrap();
    let file = world.file(ROOT_INODE, "0", PAGE);
    world.write(file, PAGE, PAGE);
    let written = world.read(None, file).1;
    world.remove(0..1);
    assert_eq!(world.staged(), PAGE + 128);
    assert_eq!((world.destage(), world.staged()), (vec![2 * 4096], 0));
    let mut kept = Vec::new();
    for extent in world.extents(file) {
        std::assert_matches!(extent.source, ExtentSource::Block { .. });
        world.copy(&extent, extent.offset, &mut kept);
    }
    assert!(kept == written);
}

#[test]
fn the_inline_writes_of_clones_are_counted_and_destaged_also_without_their_original() {
    let mut world = World::new();
    let original = world.file(ROOT_INODE, "0", PAGE);
    world.write(original, PAGE, PAGE);
    let written = world.read(None, original).1;
    let clones = ["1", "2"].map(|name| world.file(ROOT_INODE, name, PAGE));
    clones.into_iter().for_each(|clone| world.share(original, clone, 0));
    assert_eq!(world.staged(), 3 * (PAGE + 128));
    world.remove(0..1);
    assert_eq!(world.staged(), 2 * (PAGE + 128));
    assert_eq!((world.destage(), world.staged()), (vec![4 * 4096], 0));
    assert!(clones.into_iter().all(|clone| world.read(None, clone).1 == written));
}

#[test]
fn a_file_is_folded_once_a_quarter_of_its_pages_have_changed() {
    let mut world = World::new();
    let file = world.bench.make_file("table");
    (0..256).for_each(|page| world.write(file, page * PAGE, PAGE));
    world.destage();
    for (pages, folded) in [(1..64_u64, None), (64..65, Some(256 * 4096))] {
        pages.for_each(|page: u64| world.write(file, 3 * page * PAGE, PAGE));
        world.destage();
        assert_eq!(lengths(&world.compaction(world.begin_scan(file))), folded.as_slice());
    }
}

#[test]
fn a_write_during_the_copy_keeps_no_old_block() {
    let mut world = World::new();
    let file = world.bench.make_file("table");
    (0..64).for_each(|page| world.write(file, page * PAGE, PAGE));
    world.destage();
    (1..17).for_each(|page| world.write(file, 3 * page * PAGE, PAGE));
    let plans = world.compaction(world.begin_scan(file));
    assert_eq!(lengths(&plans), [64 * 4096]);
    world.write(file, 40 * PAGE + 7, 9);
    let before = world.read(None, file);
    world.carry_out(&plans);
    assert!(world.read(None, file) == before);
    let stored = crate::namespace::blocks(&world.bench.view, None, 9).unwrap();
    assert_eq!((stored.len(), world.extents(file).len(), world.staged()), (1, 3, 9 + 128));
}

#[test]
fn the_inline_writes_of_snapshots_are_counted_and_destaged_also_after_an_upgrade() {
    const WEIGHT: u64 = 130 * (10 + 128);
    for (level, counted) in [(Level::NEWEST, 3), (Level(7), 1), (Level(6), 0)] {
        let mut world = World::at(level);
        let file = world.bench.make_file("0");
        let snapshots = [(); 3].map(|()| {
            (1..=130).for_each(|page: u64| world.write(file, PAGE + page * 20, 10));
            world.snapshot()
        });
        let before = snapshots.map(|number| world.read(Some(number), file).1);
        assert_eq!(world.staged(), counted * WEIGHT);
        world.bench.command(Op::RaiseLevel(Level::NEWEST)).unwrap();
        assert_eq!([world.backfill(), world.backfill()], [3, 0]);
        assert_eq!(world.staged(), 3 * WEIGHT);

        let mut restored = World { bench: world.bench.restored(), ..World::new() };
        restored.backfill();
        assert_eq!(restored.staged(), 3 * WEIGHT);

        // The removal overtakes the first plans.
        let plans = world.destaging(0);
        world.remove(0..1);
        world.carry_out(&plans);
        assert_eq!((world.destage(), world.staged()), (vec![1300], 0));
        assert!(snapshots.map(|number| world.read(Some(number), file).1) == before);
        snapshots.into_iter().for_each(|number| world.remove_snapshot(number));
        assert_eq!(crate::namespace::blocks(&world.bench.view, None, 9).unwrap().len(), 0);
    }
}

#[test]
fn a_removed_file_promises_room_for_a_while_and_is_shrunk_while_it_stays_open() {
    let mut world = World::new();
    let file = world.bench.make_file("scratch");
    (1..5).for_each(|page| world.write(file, page * PAGE, PAGE));
    world.destage();
    assert!(!has_pending_removals(&world.bench.view, world.bench.now).unwrap());
    world
        .bench
        .update(Update::Unlink(Unlink { parent: ROOT_INODE, name: name("scratch"), dir: false }))
        .unwrap();
    (1..4).for_each(|page| world.write(file, page * PAGE, PAGE));
    let view = &world.bench.view;
    let now = world.bench.now;
    assert_eq!([0, 60_000].map(|ms| has_pending_removals(view, now.plus_millis(ms)).unwrap()), [true, false]);
    let mut scan = FileScan::begin_shrinking(view, file, now).unwrap().unwrap();
    let (_, plan) = scan.shrink_step(view).unwrap().unwrap().remove(0);
    assert_eq!((plan.len, plan.freed(view, now).unwrap().len()), (4096, 1));
}
