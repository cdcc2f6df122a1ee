//! How many bytes the rules copy for each written one, and what they leave. A model of a file counts pages.

use std::collections::BTreeSet;

use crate::namespace::rewrite::rules::choose;
use crate::namespace::rewrite::tier_and_class::StorageTarget;
use crate::types::*;

const PAGE: u64 = 4096;
/// The pages of a full block.
const WINDOW: usize = 1024;
/// The pages of a file of 32 MiB.
const TABLE: usize = 8 * WINDOW;

#[derive(Default)]
struct Model {
    /// For each page of the file: its block, and its index there.
    places: Vec<(usize, usize)>,
    /// The length of each block, and how much of it is in use.
    blocks: Vec<(usize, usize)>,
    written: usize,
    copied: usize,
    /// The most extents that compaction has left in a window.
    extents_max: usize,
    dice: u64,
}

fn bytes(pages: usize) -> u32 {
    u32::try_from(pages as u64 * PAGE).unwrap()
}

fn pages_of(extent: &Extent) -> std::ops::Range<usize> {
    let [start, end] = [extent.offset, extent.end()].map(|at| usize::try_from(at / PAGE).unwrap());
    start..end
}

impl Model {
    /// A file of [`TABLE`] pages. Its first block has `first_len` of them, and the others `block_len`.
    fn table(first_len: usize, block_len: usize) -> Self {
        let mut model = Self { dice: 1, ..Self::default() };
        let pages = Vec::from_iter(0..TABLE);
        model.store(&pages[..first_len]);
        pages[first_len..].chunks(block_len).for_each(|block| model.store(block));
        model
    }

    fn draw(&mut self, below: usize) -> usize {
        self.dice = self.dice.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        usize::try_from(self.dice >> 33).unwrap() % below
    }

    fn store(&mut self, pages: &[usize]) {
        for (index, page) in pages.iter().enumerate() {
            let place = (self.blocks.len(), index);
            if let Some(old) = self.places.get_mut(*page) {
                self.blocks[old.0].1 -= 1;
                *old = place;
            } else {
                self.places.push(place);
            }
        }
        self.blocks.push((pages.len(), pages.len()));
    }

    /// Stores the pages in one block, as destaging does.
    fn write(&mut self, pages: BTreeSet<usize>) {
        self.written += pages.len();
        self.store(&Vec::from_iter(pages));
    }

    fn scatter(&mut self, count: usize) {
        let pages = (0..count).map(|_| self.draw(TABLE)).collect();
        self.write(pages);
    }

    /// The extents of the window at the page `start`, with the live bytes of their blocks.
    fn window(&self, start: usize) -> Vec<(Extent, Option<u64>)> {
        let places = &self.places[start..self.places.len().min(start + WINDOW)];
        let mut offset = start as u64 * PAGE;
        let mut extents = Vec::new();
        for run in places.chunk_by(|a, b| a.0 == b.0 && a.1 + 1 == b.1) {
            let (number, index) = run[0];
            let (block_len, live) = self.blocks[number];
            let id = BlockId { session: SessionId(1), index: number as u64 };
            let block = BlockRef { id, group: GroupId(1), len: bytes(block_len), checksum: Checksum(0) };
            let source = ExtentSource::Block { block, block_offset: bytes(index) };
            let len = u64::from(bytes(run.len()));
            extents.push((Extent { offset, len, source }, Some(u64::from(bytes(live)))));
            offset += len;
        }
        extents
    }

    /// Rewrites until nothing is left to do, and checks the bound on dead bytes.
    fn compact(&mut self) {
        let target = StorageTarget::only(StorageClass::DEFAULT, Layout::default());
        for _ in 0..20 {
            let windows = Vec::from_iter((0..self.places.len()).step_by(WINDOW).map(|at| self.window(at)));
            let extent_count = windows.iter().map(Vec::len).max().unwrap();
            let plans = Vec::from_iter(windows.into_iter().filter_map(|window| choose(window, &target)));
            if plans.is_empty() {
                self.extents_max = self.extents_max.max(extent_count);
                assert!(self.blocks.iter().all(|&(len, live)| live == 0 || 3 * len <= 4 * live));
                return;
            }
            for (_, chosen) in plans {
                let pages = Vec::from_iter(chosen.iter().flat_map(pages_of));
                self.copied += pages.len();
                self.store(&pages);
            }
        }
        panic!("compaction does not end");
    }

    #[track_caller]
    fn assert_costs(&self, extents_max: usize) {
        assert!(self.copied <= 4 * self.written, "{} pages copied for {}", self.copied, self.written);
        assert!(self.extents_max <= extents_max, "{} extents in a window", self.extents_max);
    }
}

#[test]
fn a_few_scattered_overwrites_copy_nothing_however_the_file_was_cut_into_blocks() {
    for (first_len, block_len) in [(WINDOW, WINDOW), (WINDOW / 2, WINDOW), (WINDOW / 2, WINDOW / 2)] {
        let mut model = Model::table(first_len, block_len);
        model.scatter(256);
        model.compact();
        assert_eq!(model.copied, 0, "blocks of {block_len} pages after one of {first_len}");
    }
}

#[test]
fn many_scattered_overwrites_are_folded_into_whole_blocks_and_pay_for_it() {
    for (rounds, extents_max) in [(2, 150), (4, 300), (8, 513), (10, 1), (16, 1)] {
        let mut model = Model::table(WINDOW, WINDOW);
        (0..rounds).for_each(|_| model.scatter(256));
        model.compact();
        model.assert_costs(extents_max);
    }
}

#[test]
fn a_log_that_is_compacted_after_each_append_keeps_few_extents_and_pays_for_it() {
    for len in [1, 3, 16, 64] {
        let mut model = Model::default();
        for start in (0..WINDOW).step_by(len) {
            model.write((start..start + len).collect());
            model.compact();
        }
        model.assert_costs(40);
    }
}

#[test]
fn a_database_that_never_rests_levels_off_and_pays_for_it() {
    // Seven of eight writes go to the hot pages.
    for (hot_len, len, extents_max) in [(TABLE, 1, 513), (TABLE, 2, 257), (WINDOW / 2, 1, 513)] {
        let mut model = Model::table(WINDOW, WINDOW);
        for _ in 0..50 {
            let mut pages = BTreeSet::new();
            for number in 0..128 / len {
                let range_len = if number % 8 == 0 { TABLE } else { hot_len };
                let start = model.draw(range_len / len) * len;
                pages.extend(start..start + len);
            }
            model.write(pages);
            model.compact();
        }
        model.assert_costs(extents_max);
    }
}
