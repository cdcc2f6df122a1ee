//! Rewrites change neither the contents nor the attributes of a file, whatever happens between plan and swap.
//! Rewriting always comes to an end. The table in `golden_rewrites` lists which rewrites are expected.

use pohmelfs_base::namespace::rewrite::{self, FileScan, Looked, Rewrite, SharedBlocks};
use pohmelfs_base::namespace::{self, BackupStep, Op};
use pohmelfs_base::types::*;

use super::{Dice, Model, Node, compare, housekeeping, seed, step, steps};
use crate::world::{World, check, name};

const K: u64 = 1 << 10;
const M: u64 = 1 << 20;

fn class(text: &str) -> StorageClass {
    text.parse().unwrap()
}

fn group_of(class: StorageClass) -> GroupId {
    GroupId(class.group_ids().start().0 + 1)
}

fn replicas(count: u8) -> Policy {
    Policy { replica_count: Some(count), ..Policy::default() }
}

fn coded(cold_ms: u64) -> Policy {
    Policy { erasure: Some(Erasure::On { class: class("2+1"), cold_ms }), ..Policy::default() }
}

fn blocks_of(len: u32) -> Policy {
    Policy { block_len: Some(len), ..Policy::default() }
}

impl World {
    fn upgrade(&mut self) {
        self.command(Op::RaiseLevel(Level::POLICIES)).unwrap();
        for text in ["1", "2", "3", "2+1"] {
            let members = (11..).take(class(text).width().unwrap().into()).map(NodeId).collect();
            self.command(Op::PutGroups(vec![Group { group: group_of(class(text)), members }])).unwrap();
        }
    }

    /// A world with a directory, and an empty file in it.
    fn with_file() -> (Self, InodeId, InodeId) {
        let mut world = Self::new(63);
        world.upgrade();
        let dir = world.add(ROOT_INODE, "d", FileKind::Dir);
        let file = world.add(dir, "f", FileKind::File);
        (world, dir, file)
    }

    fn must(&mut self, update: Update) -> UpdateReply {
        self.update(&Cred::root(), update).unwrap()
    }

    fn add(&mut self, parent: InodeId, text: &str, kind: FileKind) -> InodeId {
        let name = name(text);
        let content = Default::default();
        match self.must(Update::Make(MakeNode {
            parent,
            name,
            kind,
            mode: 0o755,
            umask: 0,
            rdev: 0,
            content,
            exclusive: true,
        })) {
            UpdateReply::Made { attr, .. } => attr.inode,
            other => panic!("{other:?}"),
        }
    }

    /// Makes `count` writes of `len` bytes, at offsets that are `stride` apart. Each write is published by
    /// itself.
    fn fill(&mut self, inode: InodeId, count: u64, len: u64, stride: u64) -> &mut Self {
        for offset in (0..count).map(|number| number * stride) {
            let pattern: Vec<u8> = (0..251).map(|at| (at * 7 + self.request).to_le_bytes()[0]).collect();
            let bytes = &pattern.repeat(usize::try_from(len / 251 + 1).unwrap())[..len.try_into().unwrap()];
            let source = match bytes.len() {
                ..=INLINE_LEN_MAX => ExtentSource::Inline(bytes.to_vec().into()),
                _ => ExtentSource::Block { block: self.block(bytes), block_offset: 0 },
            };
            let extents = vec![Extent { offset, len, source }];
            self.must(Update::Publish(Publish { inode, extents, grow_to: None, append: false, mtime: None }));
        }
        self
    }

    /// Appends `count` blocks of 8 KiB.
    fn append(&mut self, inode: InodeId, count: u8) -> &mut Self {
        for byte in 0..count {
            let source = ExtentSource::Block { block: self.block(&[byte; 8 << 10]), block_offset: 0 };
            let extents = vec![Extent { offset: 0, len: 8 * K, source }];
            self.must(Update::Publish(Publish { inode, extents, grow_to: None, append: true, mtime: None }));
        }
        self
    }

    fn punch(&mut self, inode: InodeId, offset: u64, len: u64) -> &mut Self {
        self.must(Update::Range(RangeChange { inode, offset, len, mode: FallocateMode::Punch }));
        self
    }

    /// Clones a range into a new file.
    fn copy(&mut self, from: InodeId, from_offset: u64, len: u64, dir: InodeId) -> &mut Self {
        let to = self.add(dir, &format!("copy-{}", self.request), FileKind::File);
        self.must(Update::Clone(CloneRange { from, from_offset, to, to_offset: 0, len }));
        self
    }

    fn set(&mut self, dir: InodeId, new: Policy) -> &mut Self {
        let old = namespace::policy_of(&self.view, dir).unwrap().own.policy;
        self.command(Op::Rewrite(RewriteStep::Order(FilesOrder::Policy { dir, old, new }))).unwrap();
        self
    }

    /// Tells the namespace that a dump is being made. Returns the blocks that this dump refers to.
    fn dump(&mut self) -> Vec<BlockId> {
        self.command(Op::Rewrite(RewriteStep::Order(FilesOrder::Dumping))).unwrap();
        self.block_ids()
    }

    /// Makes a dump and completes it, at the format level that records this.
    fn complete_dump(&mut self) -> &mut Self {
        self.command(Op::RaiseLevel(Level::SAFEGUARDS)).unwrap();
        let dump = Timestamp(self.now);
        self.dump();
        // The report may arrive twice.
        for _ in 0..2 {
            self.command(Op::Backup(BackupStep::DumpEnded { dump, is_complete: true })).unwrap();
        }
        self
    }

    fn block_ids(&self) -> Vec<BlockId> {
        namespace::blocks(&self.view, None, usize::MAX).unwrap().iter().map(|block| block.id).collect()
    }

    fn release(&mut self) {
        let due = namespace::releasable(&self.view, Timestamp(self.now)).unwrap();
        if let Some(until) = due {
            self.command(Op::Rewrite(RewriteStep::Release(until))).unwrap();
        }
        assert_eq!(check(&self.view), Vec::<String>::new());
    }

    fn files(&self) -> Vec<InodeId> {
        let mut all = Vec::new();
        let mut next = Some(InodeId(0));
        while let Some(after) = next {
            let page = rewrite::files_after(&self.view, after).unwrap();
            all.extend(page.0);
            next = page.1;
        }
        all
    }

    /// Crawls over all files, and returns the rewrites that are due. One crawl remembers at most `room`
    /// references to shared blocks; further crawls handle the rest.
    fn plans(&mut self, room: usize) -> Vec<Rewrite> {
        let mut next = Some((InodeId(0), Cookie(0)));
        while let Some(after) = next {
            let page = rewrite::adoptions(&self.view, after).unwrap();
            if let Some(step) = page.0 {
                self.command(Op::Rewrite(step)).unwrap();
            }
            next = page.1;
        }
        let mut plans = Vec::new();
        let mut from = None;
        loop {
            let mut shared = SharedBlocks::new(from, room);
            for file in self.files() {
                let Looked::File(mut scan) = FileScan::begin(&self.view, file, Timestamp(self.now)).unwrap()
                else {
                    panic!("file {file} has no directory")
                };
                while let Some(window) = scan.step(&self.view).unwrap() {
                    if from.is_none() {
                        plans.extend(window.rewrite);
                    }
                    plans.extend(window.shared.into_iter().flat_map(|found| shared.add(found)));
                }
            }
            from = shared.rest;
            if from.is_none() {
                return plans.into_iter().map(|plan| plan.confirm(&self.view).unwrap().unwrap()).collect();
            }
        }
    }

    /// Copies and swaps, and asserts that no file shows a difference.
    fn carry_out(&mut self, plans: &[Rewrite]) {
        let look = |w: &Self| Vec::from_iter(w.files().into_iter().map(|file| (w.attr(file), w.bytes(file))));
        let before = look(self);
        for plan in plans {
            let mut bytes = vec![0; plan.len as usize];
            for part in &plan.parts {
                let len = usize::try_from(part.extent.len).unwrap();
                bytes[part.block_offset as usize..][..len].copy_from_slice(match &part.extent.source {
                    ExtentSource::Block { block, block_offset } => {
                        &self.blocks[&block.id][*block_offset as usize..][..len]
                    }
                    ExtentSource::Inline(inline) => inline,
                    ExtentSource::Zero => panic!("zeros are not copied"),
                });
            }
            let block = BlockRef { group: group_of(plan.class), ..self.block(&bytes) };
            for swap in plan.swaps(block) {
                self.command(Op::Rewrite(swap)).unwrap();
            }
            let fate = namespace::block_refs(&self.view, &[block.id]).unwrap();
            assert!(!matches!(fate[0], namespace::BlockUse::Unknown { .. }), "the block is used or freed");
        }
        assert!(look(self) == before, "a rewrite has changed a file");
        assert_eq!(check(&self.view), Vec::<String>::new());
    }

    /// Rewrites until nothing is left to do. Returns a text such as `Fragments 1800K default; => 1 in 1800K`:
    /// reason, length and class of each new block, then the number of extents and the total length of all
    /// blocks.
    fn rewrite_all(&mut self) -> String {
        let mut told = Vec::new();
        for _ in 0..5 {
            let plans = self.plans(1000);
            if plans.is_empty() {
                let stored = namespace::blocks(&self.view, None, usize::MAX).unwrap();
                let len: u32 = stored.iter().map(|block| block.len).sum();
                let extents = self.view.records.keys().filter(|key| key[0] == 5).count();
                return format!("{}=> {extents} in {}K", told.concat(), len >> 10);
            }
            told.extend(
                plans.iter().map(|plan| format!("{:?} {}K {}; ", plan.reason, plan.len >> 10, plan.class)),
            );
            self.carry_out(&plans);
        }
        panic!("the rewrites do not end: {told:?}");
    }
}

/// Each sequence of changes (a `Story`) leads to the rewrites that the table lists for it. A story starts
/// with a directory that contains one empty file. `rewrite_all` explains the format of the expected text.
#[test]
#[rustfmt::skip]
fn golden_rewrites() {
    type Story = fn(&mut World, InodeId, InodeId) -> &mut World;
    let table: [(&str, Story, &str); 20] = [
        ("written in order", |w, _, f| w.fill(f, 2, 4 * M, 4 * M), "=> 2 in 8192K"),
        ("blocks across windows", |w, _, f| w.fill(f, 3, 3 * M, 3 * M), "=> 3 in 9216K"),
        ("a short log", |w, _, f| w.fill(f, 8, 3 * K, 3 * K), "=> 8 in 0K"),
        ("a log", |w, _, f| w.fill(f, 600, 3 * K, 3 * K), "Fragments 1800K default; => 1 in 1800K"),
        ("few overwrites", |w, _, f| w.fill(f, 1, 4 * M, 0).fill(f, 20, 8 * K, 64 * K), "=> 40 in 4256K"),
        ("many overwrites", |w, _, f| w.fill(f, 2, 4 * M, 4 * M).fill(f, 32, 32 * K, 64 * K),
            "Fragments 4096K default; => 2 in 8192K"),
        ("holes stay", |w, _, f| w.fill(f, 16, 4 * K, 8 * K), "Fragments 64K default; => 16 in 64K"),
        ("a quarter dead", |w, _, f| w.fill(f, 1, M, 0).punch(f, K, 256 * K), "=> 2 in 1024K"),
        ("more dead", |w, _, f| w.fill(f, 1, M, 0).punch(f, K, 257 * K), "Dead 767K default; => 2 in 767K"),
        ("live in a clone", |w, d, f| w.fill(f, 1, M, 0).copy(f, 0, 0, d).punch(f, K, M), "=> 2 in 1024K"),
        ("cloned fragments", |w, d, f| w.fill(f, 20, 8 * K, 8 * K).copy(f, 0, 0, d), "=> 40 in 160K"),
        ("packed and dead", |w, d, f| w.fill(f, 1, M, 0).copy(f, 500 * K, 9 * K, d).punch(f, 7 * K, M),
            "Dead 16K default; => 2 in 16K"),
        ("clones convert once", |w, d, f| w.fill(f, 1, M, 0).copy(f, K, 0, d).set(d, replicas(2)),
            "Class 1024K 2 replicas; => 2 in 1024K"),
        ("the safer clone wins", |w, d, f| w.fill(f, 1, M, 0).copy(f, 0, 0, ROOT_INODE).set(d, replicas(1)),
            "=> 2 in 1024K"),
        ("cold", |w, _, f| w.fill(f, 1, M, 0).set(ROOT_INODE, coded(0)), "Class 1024K 2+1; => 1 in 1024K"),
        ("not cold", |w, d, f| w.fill(f, 1, M, 0).set(d, coded(60_000)), "=> 1 in 1024K"),
        ("too small to code", |w, d, f| w.fill(f, 1, 63 * K, 0).set(d, coded(0)), "=> 1 in 63K"),
        ("packed, coded apart", |w, d, f| w.fill(f, 1, M, 0).copy(f, M / 2, 0, d).punch(f, M / 2, M).set(d, coded(0)),
            "Class 512K 2+1; Class 512K 2+1; => 2 in 1024K"),
        ("shorter blocks", |w, d, f| w.fill(f, 1, 100 * K, 0).set(d, blocks_of(64 << 10)),
            "Length 64K default; Length 36K default; => 2 in 100K"),
        ("longer blocks", |w, d, f| w.fill(f, 3, M, M).set(d, blocks_of(2 << 20)),
            "Length 2048K default; => 2 in 3072K"),
    ];
    for (what, story, result) in table {
        let (mut world, dir, file) = World::with_file();
        assert_eq!(story(&mut world, dir, file).rewrite_all(), result, "{what}");
    }
}

#[test]
fn a_clone_between_plan_and_swap_takes_no_space() {
    let (mut world, dir, file) = World::with_file();
    let plans = world.fill(file, 20, 8 * K, 8 * K).plans(9);
    assert_eq!(plans.len(), 1);
    world.copy(file, 0, 0, dir).carry_out(&plans);
    assert_eq!(world.rewrite_all(), "=> 40 in 160K");
    assert_eq!(world.set(dir, replicas(2)).plans(5).len(), 20, "crawls with little room find each block");
}

#[test]
fn a_swap_keeps_a_write_made_after_the_plan_and_folds_the_rest() {
    for (len, result) in [(3 * K, "=> 2 in 60K"), (8 * K, "=> 2 in 168K")] {
        let (mut world, _, file) = World::with_file();
        let plans = world.fill(file, 20, len, len).plans(9);
        world.fill(file, 1, len, 0).carry_out(&plans);
        assert_eq!(world.rewrite_all(), result);
    }
}

#[test]
fn a_file_that_a_mount_owns_is_not_swapped() {
    let (mut world, _, file) = World::with_file();
    let plans = world.fill(file, 20, 8 * K, 8 * K).plans(9);
    world.must(Update::Delegation(DelegationUpdate::Take { grant: 1, inodes: vec![file], id_count: 0 }));
    world.carry_out(&plans);
    assert_eq!((plans.len(), world.plans(9)), (1, plans));
}

#[test]
fn a_hard_linked_file_from_before_the_upgrade_gets_the_safest_policy_of_its_directories() {
    let mut world = World::new(63);
    let [one, two] = ["one", "two"].map(|text| world.add(ROOT_INODE, text, FileKind::Dir));
    let inode = world.add(one, "f", FileKind::File);
    world.fill(inode, 1, 8 * K, 0).must(Update::Link(Link { inode, parent: two, name: name("f") }));
    world.upgrade();
    assert!(
        world
            .set(one, replicas(1))
            .set(two, replicas(2))
            .rewrite_all()
            .starts_with("Class 8K 2 replicas; =>")
    );
    assert!(world.set(one, replicas(3)).rewrite_all().starts_with("Class 8K 3 replicas; =>"));
    world.must(Update::Unlink(Unlink { parent: one, name: name("f"), dir: false }));
    assert!(world.rewrite_all().starts_with("Class 8K 2 replicas; =>"));
}

#[test]
fn a_freed_directory_is_not_assumed_to_have_the_same_policy_as_another() {
    let (mut world, dir, _) = World::with_file();
    let below = world.set(dir, replicas(1)).add(dir, "below", FileKind::Dir);
    assert!(rewrite::have_same_policy(&world.view, below, dir).unwrap());
    world.set(below, replicas(2)).must(Update::Unlink(Unlink {
        parent: dir,
        name: name("below"),
        dir: true,
    }));
    world.command(Op::FreeOrphans(vec![below])).unwrap();
    assert!(!rewrite::have_same_policy(&world.view, below, ROOT_INODE).unwrap());
    assert!(namespace::policy_of(&world.set(dir, Policy::default()).view, dir).unwrap().is_uniform);
}

#[test]
fn replaced_blocks_stay_for_the_last_two_dumps_but_not_for_ever() {
    let (mut world, dir, file) = World::with_file();
    let due = |world: &World, days: u64| {
        namespace::releasable(&world.view, Timestamp(world.now).plus_millis(days * 86_400_000)).unwrap()
    };
    world.fill(file, 1, 8 * K, 0).dump();
    assert_eq!(world.set(dir, replicas(2)).rewrite_all(), "Class 8K 2 replicas; => 1 in 16K");
    assert!(due(&world, 7).is_none() && due(&world, 8).is_some());
    world.dump();
    world.complete_dump().dump();
    assert_eq!(due(&world, 0), None, "only one later dump is complete");
    world.complete_dump().release();
    assert_eq!(world.rewrite_all(), "=> 1 in 8K");
}

#[test]
fn a_dump_expires_when_both_the_clock_and_the_running_time_say_so() {
    const HOUR_MS: u64 = 3_600_000;
    let (mut world, dir, file) = World::with_file();
    let is_due = |world: &World, days: u64| {
        namespace::releasable(&world.view, Timestamp(world.now).plus_millis(days * 24 * HOUR_MS))
            .unwrap()
            .is_some()
    };
    world.fill(file, 1, 8 * K, 0).complete_dump().set(dir, replicas(2)).rewrite_all();
    for _ in 0..=8 * 24 {
        assert!(!is_due(&world, 999));
        world.command(Op::Backup(BackupStep::Ran { ms: HOUR_MS })).unwrap();
    }
    assert!(!is_due(&world, 7) && is_due(&world, 8));
}

/// A dump copies the state a moment after it began, so it may refer to newer blocks.
#[test]
fn blocks_that_are_published_during_a_dump_are_retained() {
    let (mut world, dir, file) = World::with_file();
    world.complete_dump().dump();
    world.fill(file, 1, 8 * K, 0);
    assert_eq!(world.set(dir, replicas(2)).rewrite_all(), "Class 8K 2 replicas; => 1 in 16K");
}

/// A file that only grows keeps the blocks that it had at a dump, or at the upgrade of the format level.
/// Appends overwrite nothing, so a restore must bring back the file as it was. Blocks that were appended
/// later are freed once they are rewritten.
#[test]
fn a_growing_file_keeps_its_blocks_from_before_a_dump_or_the_upgrade() {
    for is_upgrade in [false, true] {
        let mut world = World::new(63);
        let log = world.add(ROOT_INODE, "log", FileKind::File);
        world.fill(log, 5, 8 * K, 8 * K).upgrade();
        let dumped = if is_upgrade { world.block_ids() } else { world.append(log, 6).dump() };
        world.append(log, 20).rewrite_all();
        let kept = world.block_ids();
        assert_eq!(kept[..kept.len() - 1], dumped);
    }
}

#[test]
fn a_partly_replaced_block_is_retained_for_a_dump_after_no_file_uses_it() {
    let (mut world, dir, file) = World::with_file();
    let other = world.add(ROOT_INODE, "other", FileKind::Dir);
    let dumped = world.fill(file, 1, M, 0).copy(file, M / 2, 0, other).punch(file, M / 2, M).dump();
    let plans = world.set(other, replicas(2)).plans(9);
    world.carry_out(&plans);
    assert_eq!(world.set(dir, replicas(1)).plans(9).len(), 1, "the rest of the block can be rewritten");
    assert!(world.punch(file, 0, M).block_ids().contains(&dumped[0]));
    world.complete_dump().complete_dump().release();
    assert!(!world.block_ids().contains(&dumped[0]));
}

#[test]
fn rewrites_among_random_commands_change_no_file() {
    let mut world = World::new(63);
    let mut dice = Dice(seed() | 1);
    world.upgrade();
    let mut model = Model { nodes: [(ROOT_INODE, Node::Dir([].into()))].into(), unnamed: [].into() };
    let mut count = 0;
    for _ in 0..steps(2000) / 20 {
        let is_dir =
            |id: &InodeId| world.attr(*id).is_ok_and(|attr| attr.kind == FileKind::Dir && attr.nlink > 0);
        let dirs: Vec<InodeId> = model.nodes.keys().copied().filter(is_dir).collect();
        for dir in [ROOT_INODE, *dice.pick(&dirs)] {
            world.set(dir, *dice.pick(&[Policy::default(), replicas(1), replicas(2), replicas(3)]));
        }
        if *dice.pick(&[true, false, false, false]) {
            world.complete_dump().release();
        }
        let plans = world.plans(1000);
        for _ in 0..20 {
            let (told, got, expected) = step(&mut world, &mut model, &mut dice);
            assert_eq!(got, expected, "{told}");
        }
        housekeeping(&mut world, &mut model);
        world.carry_out(&plans);
        compare(&world, &model);
        count += plans.len();
    }
    println!("{count} rewrites");
    assert!(count > 0);
    world.rewrite_all();
}
