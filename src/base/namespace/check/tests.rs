//! The check finds each kind of damage, however little memory it has, and reads in order.

use std::cell::Cell;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::*;
use crate::namespace::ops::fixture::Bench;
use crate::namespace::store::records::{Block, DirSlot, Reclaim, Record};
use crate::namespace::{MemoryView, Op};
use crate::types::space::{Account, Limit, SpaceUpdate};
use crate::types::{BlockId, FileKind, GroupId, Level, MakeNode, ROOT_INODE, SessionId, Update, Version};

fn in_little_memory(view: &dyn View) -> Vec<String> {
    check_with(view, Arc::new(MemoryScratch { buffer_len: 300 })).unwrap().0
}

/// Damages a sound namespace in one place, and expects that the check reports it.
fn finds(break_it: impl FnOnce(&mut Bench), expected: &str) {
    let mut bench = Bench::new();
    let inode = bench.make_file("a");
    bench.write(inode, 0, b"some bytes");
    assert_eq!(check(&bench.view).unwrap(), Vec::<String>::new());
    break_it(&mut bench);
    let found = check(&bench.view).unwrap();
    assert_eq!(in_little_memory(&bench.view), found);
    assert!(found.iter().any(|line| line.contains(expected)), "{expected:?} is not in {found:?}");
}

fn change_inode(bench: &mut Bench, id: InodeId, change: impl FnOnce(&mut Inode)) {
    let key = keys::inode(id).to_vec();
    let mut inode = Inode::decode(&bench.view.records[&key]).unwrap();
    change(&mut inode);
    inode.version = Version(9);
    bench.view.records.insert(key, inode.encode());
}

#[test]
fn each_kind_of_damage_is_found() {
    let file = InodeId(2);
    finds(|b| change_inode(b, file, |i| i.nlink = 2), "dentries and nlink 2");
    finds(|b| change_inode(b, ROOT_INODE, |i| i.nlink = 3), "has nlink 3 instead of 2");
    finds(|b| change_inode(b, ROOT_INODE, |i| i.size = 0), "dentries and size 0");
    finds(|b| change_inode(b, file, |i| i.used = 1), "used bytes");
    finds(|b| change_inode(b, file, |i| i.size = 3), "reaches beyond the end");
    finds(|b| change_inode(b, file, |i| i.xattr_count = 1), "extended attributes");
    finds(|b| change_inode(b, file, |i| i.kind = FileKind::Fifo), "another kind");
    finds(|b| drop(b.view.records.remove(keys::inode(file).as_slice())), "is missing");
    finds(|b| drop(b.view.records.remove(keys::session(SessionId(1)).as_slice())), "belongs to no session");
    finds(
        |b| {
            let id = BlockId { session: SessionId(1), index: 1 };
            b.view.records.insert(keys::reclaim(id).to_vec(), Reclaim { group: GroupId(1) }.encode());
            let block = Block { refs: 1, len: 1, checksum: crate::types::Checksum(0), group: GroupId(1) };
            b.view.records.insert(keys::block(id).to_vec(), block.encode());
        },
        "waits for reclaim and has references",
    );
    finds(
        |b| {
            let range = keys::all_dentries();
            let (key, value) = b.view.records.range(range.from..range.to).next().unwrap();
            let mut key = key.clone();
            let value = value.clone();
            b.view.records.remove(&key);
            *key.last_mut().unwrap() ^= 1;
            b.view.records.insert(key, value);
        },
        "cannot be found by its name",
    );
}

/// A chain of `depth` directories below a quota, with `width` files in each. Returns the directories.
fn chain(depth: usize, width: usize) -> (Bench, Vec<InodeId>) {
    let mut bench = Bench::new();
    let mut dirs = vec![ROOT_INODE];
    (2..=Level::NEWEST.0).for_each(|level| drop(bench.command(Op::RaiseLevel(Level(level))).unwrap()));
    let account = Account::Dir(ROOT_INODE);
    let limit = Limit::new(Some(1 << 40), None);
    bench.update(Update::Space(SpaceUpdate::SetLimit { account, limit, force: true })).unwrap();
    for at in 0..depth {
        dirs.push(bench.made(MakeNode { parent: dirs[at], kind: FileKind::Dir, ..bench.file("d") }));
    }
    for number in 0..depth * width {
        let file = bench.made(MakeNode { parent: dirs[number % depth], ..bench.file(&number.to_string()) });
        bench.write(file, 0, b"bytes");
    }
    (bench, dirs)
}

#[test]
fn exactly_the_directories_that_miss_the_root_are_found() {
    for (parent, fault) in [(9, "in a cycle"), (10, "in a cycle"), (37, "in a cycle"), (99, "is below 999")] {
        let (mut bench, dirs) = chain(40, 0);
        assert_eq!(in_little_memory(&bench.view), [""; 0]);
        change_inode(&mut bench, dirs[9], |dir| {
            dir.parent = dirs.get(parent).copied().unwrap_or(InodeId(999))
        });
        let found = in_little_memory(&bench.view);
        assert_eq!(found.iter().filter(|line| line.contains(fault)).count(), 32, "{found:?}");
    }
}

#[test]
fn a_name_that_exists_twice_is_found() {
    let twice = |bench: &mut Bench| {
        let (key, value) = bench.view.records.range_mut(vec![keys::DENTRY]..).next().unwrap();
        *value = DirSlot { chain: 1, ..DirSlot::decode(value).unwrap() }.encode();
        let next = keys::dentry(ROOT_INODE, crate::types::Cookie(keys::second(key).unwrap() + 1));
        let copy = value.clone();
        bench.view.records.insert(next.to_vec(), copy);
    };
    finds(twice, "exists twice");
}

#[test]
fn the_loss_of_any_record_of_files_or_sums_is_found() {
    let (bench, _) = chain(4, 3);
    assert!(bench.view.records.keys().any(|key| key[0] == 0x31));
    for key in
        bench.view.records.keys().filter(|key| key[0] <= keys::BLOCK || (0x30..=0x32).contains(&key[0]))
    {
        let mut view = bench.view.clone();
        view.records.remove(key);
        assert_ne!(in_little_memory(&view), [""; 0], "{key:02x?}");
    }
}

/// Counts the records that are read.
struct Counting(MemoryView, Cell<usize>);

impl View for Counting {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        panic!("{key:02x?} is read by itself")
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        self.0.scan(from, to, &mut |key, value| {
            self.1.set(self.1.get() + 1);
            each(key, value)
        })
    }
}

/// A lookup out of order reads a whole window, so one for each file would exceed the bound.
#[test]
fn each_record_is_read_a_few_times() {
    let view = Counting(chain(10, 100).0.view, Cell::new(0));
    assert_eq!(in_little_memory(&view), [""; 0]);
    assert!(view.1.get() < 4 * view.0.records.len(), "{:?} of {}", view.1, view.0.records.len());
}
