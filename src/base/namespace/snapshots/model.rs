//! Random histories, in which every snapshot must equal a full copy from its time. `SEEDS` sets their number.
//!
//! Each history begins at format level 3, so the crawl of names runs amid changes. The bounds of the walk, of
//! pages and of sweeps are tiny in tests.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::records::{STATE, TAGS};
use super::{answer, chore, old_extents};
use crate::namespace::contents::extents;
use crate::namespace::inodes::lookup::named;
use crate::namespace::ops::fixture::{Bench, name};
use crate::namespace::ops::rewrite::{clone_count, copied};
use crate::namespace::store::keys;
use crate::namespace::store::view::page;
use crate::namespace::{Op, Reply, check};
use crate::types::past::{PastAnswer, PastQuery};
use crate::types::snapshots::*;
use crate::types::*;

/// All that a user can see of an inode.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Node {
    attr: Attr,
    paths: BTreeSet<Vec<Name>>,
    entries: BTreeMap<Name, InodeId>,
    xattrs: Vec<(Bytes, QueryReply)>,
    bytes: BTreeMap<u64, u8>,
}

type Tree = BTreeMap<InodeId, Node>;

struct World {
    bench: Bench,
    seed: u64,
    draws: u64,
    log: Vec<Op>,
    /// The contents of the blocks, by their index.
    blocks: Vec<Vec<u8>>,
    copies: BTreeMap<u32, (InodeId, Tree)>,
}

impl World {
    fn draw(&mut self, below: u64) -> u64 {
        self.draws += 1;
        xxh3_64_with_seed(&self.draws.to_le_bytes(), self.seed) % below.max(1)
    }

    fn pick<T: Clone>(&mut self, of: &[T]) -> Option<T> {
        of.get(usize::try_from(self.draw(of.len() as u64)).unwrap()).cloned()
    }

    fn run(&mut self, op: Op) -> Reply {
        self.log.push(op.clone());
        self.bench.command(op)
    }

    fn update(&mut self, update: Update) -> Reply {
        let session = self.bench.session;
        let request = RequestId(self.log.len() as u64 + 2);
        self.run(Op::Client { session, request, lowest_unanswered: request, cred: Cred::root(), update })
    }

    fn ids(&self, table: u8) -> Vec<InodeId> {
        self.bench
            .view
            .records
            .range(vec![table]..vec![table + 1])
            .map(|(key, _)| InodeId(keys::first(key).unwrap()))
            .collect()
    }

    fn inode(&mut self, is_dir: bool) -> InodeId {
        let mut ids = self.ids(keys::INODE);
        ids.retain(|id| named(&self.bench.view, *id).unwrap().is_dir() == is_dir);
        self.pick(&ids).unwrap_or(ROOT_INODE)
    }

    fn block(&mut self, bytes: Vec<u8>) -> BlockRef {
        let id = BlockId { session: self.bench.session, index: self.blocks.len() as u64 };
        let len = bytes.len();
        self.blocks.push(bytes);
        BlockRef { id, group: GroupId(1), len: len.try_into().unwrap(), checksum: Checksum(0) }
    }

    fn bytes(&self, extent: &Extent) -> Vec<u8> {
        let len = usize::try_from(extent.len).unwrap();
        match &extent.source {
            ExtentSource::Block { block, block_offset } => {
                assert!(
                    self.bench.view.records.contains_key(&keys::block(block.id)[..]),
                    "{block:?} is gone"
                );
                self.blocks[usize::try_from(block.id.index).unwrap()][*block_offset as usize..][..len]
                    .to_vec()
            }
            ExtentSource::Inline(bytes) => bytes.to_vec(),
            ExtentSource::Zero => vec![0; len],
        }
    }

    fn change(&mut self) -> Update {
        let parent = self.inode(true);
        let inode = self.inode(false);
        let offset = self.draw(8);
        let len = 1 + self.draw(4);
        let new = name(&self.draw(4).to_string());
        let from = self.pick(&self.ids(keys::DENTRY)).unwrap_or(ROOT_INODE);
        let there =
            crate::namespace::inodes::lookup::dentries(&self.bench.view, from, Cookie(0), 9).unwrap().0;
        let (old, dir) =
            self.pick(&there).map_or((name("0"), false), |old| (old.name, old.kind == FileKind::Dir));
        let data = Bytes::from_iter((0..len).map(|_| u8::try_from(1 + self.draw(255)).unwrap()));
        let xattr = Bytes::from(self.pick(&["user.a", "user.aa", "user.b"]).unwrap());
        let make = MakeNode { parent, name: new.clone(), ..self.bench.file("x") };
        let mode = if self.draw(4) == 0 { RenameMode::Exchange } else { RenameMode::Replace };
        let rename = Rename {
            from_parent: from,
            from_name: old.clone(),
            to_parent: parent,
            to_name: new.clone(),
            mode,
        };
        match self.draw(32) {
            0..2 => Update::Make(MakeNode { content: data, ..make }),
            2 => Update::Make(MakeNode { content: data, kind: FileKind::Symlink, ..make }),
            3..6 => Update::Make(MakeNode { kind: FileKind::Dir, ..make }),
            6..10 => Update::Link(Link { inode, parent, name: new }),
            10..14 => Update::Unlink(Unlink { parent: from, name: old, dir }),
            14 => Update::UnlinkMany(
                there.into_iter().map(|old| Unlink { parent: from, name: old.name, dir: false }).collect(),
            ),
            15..21 => Update::Rename(rename),
            21 => Update::RenameWithWhiteout(rename),
            22 => Update::SetXattr(SetXattr { inode, name: xattr, value: data, mode: XattrMode::Any }),
            23 => Update::RemoveXattr(RemoveXattr { inode, name: xattr }),
            24 => Update::Range(RangeChange { inode, offset, len, mode: FallocateMode::Punch }),
            25 => Update::Clone(CloneRange {
                from: self.inode(false),
                from_offset: 0,
                to: inode,
                to_offset: offset,
                len,
            }),
            _ => {
                let source = ExtentSource::Block { block: self.block(data.into()), block_offset: 0 };
                Update::Publish(Publish {
                    inode,
                    extents: vec![Extent { offset, len, source }],
                    grow_to: None,
                    append: false,
                    mtime: None,
                })
            }
        }
    }

    /// Several changes in one command.
    fn batch(&mut self) {
        self.update(Update::Delegation(DelegationUpdate::Take {
            grant: self.draws,
            inodes: self.ids(keys::INODE),
            id_count: 4,
        }))
        .unwrap();
        let delegation = self.draws;
        let at = self.bench.now;
        if self.draw(4) == 0 {
            self.snapshot(ROOT_INODE);
        }
        let steps = (0..4).map(|_| Logged::Change {
            at,
            cred: Cred::root(),
            update: codec::encode(&self.change()).unwrap().into(),
        });
        let steps = steps.chain([Logged::End]).collect();
        self.update(Update::Delegation(DelegationUpdate::Batch { grant: delegation, block: None, steps }))
            .unwrap();
    }

    /// Compaction and erasure coding both move a range into a new block.
    fn swap(&mut self) {
        let inode = self.inode(false);
        let from = self.draw(6);
        let to = from + 1 + self.draw(8);
        let clone_count = clone_count(&self.bench.view, inode).unwrap();
        let mut bytes = Vec::new();
        let mut pieces = Vec::new();
        for extent in extents::touching(&self.bench.view, inode, from, to, 99).unwrap().0 {
            let part = extents::part(&extent, from, to);
            let block_offset = bytes.len().try_into().unwrap();
            pieces.push(SwapPiece {
                inode,
                clone_count,
                offset: part.offset,
                len: part.len,
                was: copied(&part).unwrap(),
                block_offset,
            });
            bytes.extend(self.bytes(&part));
        }
        if !pieces.is_empty() {
            let block = self.block(bytes);
            self.run(Op::Rewrite(RewriteStep::Swap { block, pieces })).unwrap();
        }
    }

    /// Moves an extent that only snapshots have into a new block.
    fn swap_old(&mut self) {
        let records = page(&self.bench.view, &old_extents::all(), usize::MAX).unwrap();
        let all = Vec::from_iter(
            records.iter().filter_map(|(key, value)| old_extents::decode(key, value).unwrap()),
        );
        let Some((place, extent)) = self.pick(&all) else { return };
        let was = copied(&extent).unwrap();
        let piece = SwapPiece {
            inode: place.file,
            clone_count: 0,
            offset: extent.offset,
            len: extent.len,
            was,
            block_offset: 0,
        };
        let bytes = self.bytes(&extent);
        let block = self.block(bytes);
        self.run(Op::Snapshots(SnapshotStep::Swap { block, pieces: vec![(place.era, piece)] })).unwrap();
    }

    fn snapshot(&mut self, dir: InodeId) {
        let new = NewSnapshot { dir, name: self.draws.to_string(), ..NewSnapshot::default() };
        if self.copies.len() < 8
            && let Ok(UpdateReply::Snapshot(new)) =
                self.update(Update::Snapshot(Box::new(SnapshotUpdate::Create(new))))
        {
            self.copies.insert(new.number, (dir, self.tree(None, dir)));
        }
    }

    fn remove(&mut self) {
        if let Some(number) = self.pick(&Vec::from_iter(self.copies.keys().copied())) {
            self.copies.remove(&number);
            self.update(Update::Snapshot(Box::new(SnapshotUpdate::ForceRemove(number)))).unwrap();
        }
    }

    fn chore(&mut self) -> bool {
        chore(&self.bench.view).unwrap().map(|step| self.run(Op::Snapshots(step)).unwrap()).is_some()
    }

    fn step(&mut self) {
        match self.draw(40) {
            0..3 => {
                let mut dirs = Vec::from_iter(self.copies.values().map(|(dir, _)| *dir));
                dirs.extend((0..3).map(|_| self.inode(true)));
                self.pick(&dirs).into_iter().for_each(|dir| self.snapshot(dir));
            }
            3 => self.remove(),
            4..10 => _ = self.chore(),
            10..13 => self.swap(),
            16 => self.swap_old(),
            13..15 => self.batch(),
            15 => _ = self.run(Op::FreeOrphans(self.ids(keys::ORPHAN))).unwrap(),
            _ => {
                let change = self.change();
                // Many random changes are refused, as they should be.
                let _ = self.update(change);
            }
        }
    }

    fn past(&self, query: &PastQuery) -> PastAnswer {
        answer(&self.bench.view, None, &Cred::root(), query)
            .unwrap()
            .unwrap_or_else(|e| panic!("{query:?}: {e}"))
    }

    fn ask(&self, number: Option<u32>, query: &Query) -> QueryReply {
        let Some(number) = number else { return self.bench.ask(query).unwrap() };
        let mut skipped = 0;
        loop {
            match self.past(&PastQuery::At { number, query: query.clone(), skipped }) {
                PastAnswer::At(reply) => return reply,
                PastAnswer::Skipped(further) if further > skipped => skipped = further,
                other => panic!("{other:?}"),
            }
        }
    }

    fn node(&self, number: Option<u32>, inode: InodeId) -> Node {
        let ask = |query| self.ask(number, &query);
        let QueryReply::Found(Found { attr, .. }) = ask(Query::GetAttr { inode }) else { panic!() };
        let QueryReply::Xattrs(names) = ask(Query::ListXattr { inode }) else { panic!() };
        let xattrs =
            names.into_iter().map(|name| (name.clone(), ask(Query::GetXattr { inode, name }))).collect();
        let mut node =
            Node { attr, paths: BTreeSet::new(), entries: BTreeMap::new(), xattrs, bytes: BTreeMap::new() };
        let mut next = Some(0);
        while let (Some(after), FileKind::Dir) = (next, node.attr.kind) {
            let QueryReply::Listed { entries, end } =
                ask(Query::List { inode, after: Cookie(after), limit: 3 })
            else {
                panic!()
            };
            next = (!end).then(|| entries.last().unwrap().cookie.0);
            for entry in entries {
                assert_eq!(
                    ask(Query::Lookup { parent: inode, name: entry.name.clone() }).attrs(),
                    [&entry.seen.attr]
                );
                node.entries.insert(entry.name, entry.seen.attr.inode);
            }
        }
        while let (Some(offset), FileKind::File) = (next, node.attr.kind) {
            let QueryReply::Extents { extents, end, .. } =
                ask(Query::Extents { inode, offset, len: 99, limit: 3 })
            else {
                panic!()
            };
            next = (!end).then(|| extents.last().unwrap().end());
            for (at, byte) in extents.iter().flat_map(|extent| (extent.offset..).zip(self.bytes(extent))) {
                assert_eq!(node.bytes.insert(at, byte), None, "extents of {inode} overlap in {number:?}");
            }
        }
        node
    }

    fn tree(&self, number: Option<u32>, top: InodeId) -> Tree {
        let mut tree = Tree::new();
        let mut next = vec![(top, Vec::new())];
        while let Some((inode, path)) = next.pop() {
            let node = tree.entry(inode).or_insert_with(|| self.node(number, inode));
            next.extend(
                node.entries
                    .iter()
                    .map(|(name, child)| (*child, [&path[..], std::slice::from_ref(name)].concat())),
            );
            node.paths.insert(path);
        }
        tree
    }

    fn judge(&mut self) {
        assert_eq!(check(&self.bench.view).unwrap(), [""; 0]);
        let inodes = self.ids(keys::INODE);
        for (&number, (dir, copy)) in &self.copies {
            assert_eq!(self.tree(Some(number), *dir), *copy, "snapshot {number}");
            for inode in &inodes {
                let PastAnswer::Paths(paths) = self.past(&PastQuery::Paths { number, inodes: vec![*inode] })
                else {
                    panic!()
                };
                assert_eq!(
                    BTreeSet::from_iter(paths.concat()),
                    copy.get(inode).map(|node| node.paths.clone()).unwrap_or_default()
                );
            }
        }
        let dir = self.inode(true);
        let mut showing = Vec::new();
        let mut next = Some(u32::MAX);
        while let Some(upto) = next {
            let PastAnswer::List(page, rest) =
                self.past(&PastQuery::List { which: Which::Showing(dir), name: None, upto })
            else {
                panic!()
            };
            showing.extend(page.iter().map(|snapshot| snapshot.number));
            next = rest;
        }
        assert!(
            self.copies
                .iter()
                .rev()
                .filter(|(_, (_, copy))| copy.contains_key(&dir))
                .map(|(number, _)| number)
                .eq(&showing)
        );
        let all = Vec::from_iter(self.copies.iter().map(|(number, (dir, _))| (*number, *dir)));
        for &(older, dir) in &all {
            for &(newer, other) in all.iter().filter(|other| other.0 > older) {
                if other == dir {
                    self.judge_diff(None, older, newer);
                } else if self.copies[&older].1.contains_key(&other) {
                    self.judge_diff(Some(other), older, newer);
                }
            }
        }
    }

    /// `top` is the directory of the newer snapshot, if the older one is of a directory above it.
    fn judge_diff(&mut self, top: Option<InodeId>, older: u32, newer: u32) {
        let mut touched = Vec::new();
        let mut next = Some(None);
        while let Some(after) = next {
            let query = match top {
                Some(top) => PastQuery::TouchedBelow { top, older, newer, after },
                None => PastQuery::Touched { older, newer, after },
            };
            let PastAnswer::Touched((page, rest)) = self.past(&query) else { panic!() };
            touched.extend(page);
            next = rest.map(Some);
            if self.draw(8) == 0 {
                self.chore();
            }
        }
        let (dir, copy) = &self.copies[&older];
        let way = copy[&top.unwrap_or(*dir)].paths.first().unwrap();
        for (id, was) in copy.iter().filter(|(_, was)| was.paths.iter().any(|path| path.starts_with(way))) {
            let Some(is) = self.copies[&newer].1.get(id) else { continue };
            assert!(
                was.attr == is.attr || touched.contains(&Touch::Inode(*id)),
                "{older}..{newer} lacks {id}"
            );
            for name in was.entries.keys().chain(is.entries.keys()) {
                let is_same = was.entries.get(name) == is.entries.get(name);
                assert!(
                    is_same || touched.contains(&Touch::Name(*id, name.clone())),
                    "{older}..{newer} lacks {id}/{name}"
                );
            }
        }
    }
}

fn founded(seed: u64) -> Bench {
    let mut bench = Bench::new();
    bench.command(Op::RaiseLevel(Level(3))).unwrap();
    bench.with_groups();
    bench.view.weaken_hash(if seed.is_multiple_of(3) { 1 } else { 63 }).unwrap();
    bench
}

#[test]
fn snapshots_equal_full_copies_and_leave_nothing_behind() {
    let mut judged = 0;
    for seed in 0..std::env::var("SEEDS").map_or(15, |count| count.parse().unwrap()) {
        println!("seed {seed}");
        let mut world = World {
            bench: founded(seed),
            seed,
            draws: 0,
            log: Vec::new(),
            blocks: Vec::new(),
            copies: BTreeMap::new(),
        };
        for step in 1..=500 {
            world.step();
            if step == 80 {
                world.run(Op::RaiseLevel(Level::SAFEGUARDS)).unwrap();
            } else if step == 90 + seed % 3 * 70 {
                world.run(Op::RaiseLevel(Level::NEWEST)).unwrap();
            } else if step % 50 == 0 {
                world.judge();
                judged += world.copies.len();
            }
        }
        // Another server divides the log into other runs.
        let mut other = founded(seed);
        for run in world.log.chunks(2 + usize::try_from(seed % 50).unwrap()) {
            other.commands(run);
        }
        assert!(other.view == world.bench.view, "the servers differ");
        while world.chore() || !world.copies.is_empty() {
            world.remove();
        }
        world.judge();
        assert_eq!(world.bench.view.records.range(vec![STATE + 1]..vec![TAGS.end() + 1]).next(), None);
    }
    assert!(judged > 0, "no snapshot was taken");
}
