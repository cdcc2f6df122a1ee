//! Random histories with `check` after each command, and stories of reservations and the trash.

use super::{answer, outlook};
use crate::namespace::ops::fixture::{Bench, name};
use crate::namespace::{Command, Op, Reply, Txn, apply, check, orphans};
use crate::types::space::{
    Account, Amount, ItemId, Limit, Payer, Quota, Removals, SpaceAnswer, SpaceQuery, SpaceStep, SpaceUpdate,
    Trashed,
};
use crate::types::{
    Cookie, Cred, Extent, ExtentSource, FileKind, FsError, InodeId, Level, Link, MakeNode, MakeUnnamed,
    Publish, Query, QueryReply, ROOT_INODE, Rename, RenameMode, SetAttr, SetAttrs, SetXattr, Timestamp,
    Unlink, Update, UpdateReply, XattrMode,
};

fn bench() -> Bench {
    at_level(4)
}

pub(super) fn at_level(level: u16) -> Bench {
    let mut bench = Bench::new();
    (2..=level).for_each(|level| drop(bench.command(Op::RaiseLevel(Level(level))).unwrap()));
    bench
}

fn user(uid: u32) -> Cred {
    Cred { uid, gid: uid, groups: Vec::new() }
}

pub(super) fn op(bench: &mut Bench, uid: u32, update: Update) -> Op {
    bench.request = bench.request.next();
    let session = bench.session;
    let request = bench.request;
    Op::Client { session, request, lowest_unanswered: request, cred: user(uid), update }
}

pub(super) fn run(bench: &mut Bench, uid: u32, update: Update) -> Reply {
    let op = op(bench, uid, update);
    let reply = bench.command(op);
    assert_eq!(check(&bench.view).unwrap(), [""; 0]);
    reply
}

pub(super) fn make(bench: &mut Bench, parent: InodeId, text: &str, kind: FileKind) -> InodeId {
    bench.made(MakeNode { parent, kind, mode: 0o777, ..bench.file(text) })
}

pub(super) fn limit(account: Account, bytes: Option<u64>, inodes: Option<u64>, force: bool) -> Update {
    Update::Space(SpaceUpdate::SetLimit { account, limit: Limit::new(bytes, inodes), force })
}

pub(super) fn write(inode: InodeId, offset: u64, len: u64) -> Publish {
    let extents = vec![Extent { offset, len, source: ExtentSource::Zero }];
    Publish { inode, extents, grow_to: None, append: false, mtime: None }
}

pub(super) fn unlink(parent: InodeId, text: &str, dir: bool) -> Update {
    Update::Unlink(Unlink { parent, name: name(text), dir })
}

pub(super) fn quota(bench: &Bench, account: Account) -> Option<Quota> {
    let SpaceAnswer::Quota(quota) =
        answer(&bench.view, &user(0), SpaceQuery::Quota(account)).unwrap().ok()?
    else {
        panic!("no quota")
    };
    Some(quota)
}

fn trash(bench: &Bench, uid: u32, below: InodeId) -> Vec<Trashed> {
    trash_at(bench, uid, below, "")
}

pub(super) fn restore(below: InodeId, item: &Trashed, parent: InodeId, text: &str) -> Update {
    Update::Space(SpaceUpdate::Restore { below, item: item.id, inode: item.inode, parent, name: name(text) })
}

pub(super) fn keep(bench: &mut Bench, dir: InodeId, keep_ms: Option<u64>) {
    run(bench, 0, Update::Space(SpaceUpdate::SetTrash { dir, keep_ms })).unwrap();
}

pub(super) fn xattr(inode: InodeId, text: &str, len: usize) -> Update {
    let name = format!("user.{text}").into();
    let value = vec![7; len].into();
    Update::SetXattr(SetXattr { inode, name, value, mode: XattrMode::Any })
}

/// The first page of the whole trash.
pub(super) fn removals(bench: &Bench, uid: u32) -> Removals {
    let query = SpaceQuery::Removals { below: ROOT_INODE, path: Vec::new(), after: ItemId::default() };
    match answer(&bench.view, &user(uid), query).unwrap() {
        Ok(SpaceAnswer::Removals(page)) => page,
        other => panic!("{other:?}"),
    }
}

/// Panics if one request is not enough.
fn trash_at(bench: &Bench, uid: u32, below: InodeId, path: &str) -> Vec<Trashed> {
    let query = SpaceQuery::Trash { below, path: path.into(), after: ItemId::default() };
    match answer(&bench.view, &user(uid), query).unwrap() {
        Ok(SpaceAnswer::Trash { items, next: None }) => items,
        other => panic!("{other:?}"),
    }
}

/// Directory, name, inode and kind of everything below `dir`.
pub(super) fn tree(bench: &Bench, dir: InodeId) -> Vec<(InodeId, String, InodeId, bool)> {
    let list = Query::ReadDir { inode: dir, after: Cookie(0), limit: 4096, with_attrs: false };
    let Ok(QueryReply::Page { entries, .. }) = bench.ask(&list) else { return Vec::new() };
    let own = |entry: &crate::types::DirEntry| {
        (dir, entry.name.to_string(), entry.inode, entry.kind == FileKind::Dir)
    };
    entries.iter().flat_map(|entry| tree(bench, entry.inode).into_iter().chain([own(entry)])).collect()
}

pub(super) struct Dice(pub(super) u64);

impl Dice {
    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % bound
    }

    pub(super) fn of<T: Clone>(&mut self, things: &[T]) -> Option<T> {
        things.get(usize::try_from(self.below(things.len().max(1) as u64)).unwrap()).cloned()
    }
}

fn draw(bench: &mut Bench, dice: &mut Dice) -> Option<Op> {
    let all = tree(bench, ROOT_INODE);
    let dirs = Vec::from_iter(all.iter().filter(|entry| entry.3).map(|entry| entry.2).chain([ROOT_INODE]));
    let parent = dice.of(&dirs)?;
    let text = dice.of(&["a", "b", "c"])?;
    let uid = dice.of(&[0, 1, 2])?;
    let loose = Vec::from_iter(orphans(&bench.view, None, 100).unwrap().iter().map(|orphan| orphan.inode));
    let items = trash(bench, 0, ROOT_INODE);
    let trashed = Vec::from_iter(items.iter().map(|item| item.inode));
    let any = [all.iter().map(|entry| entry.2).collect(), loose.clone(), trashed].concat();
    let update = match dice.below(24) {
        0..=4 => {
            let kind =
                dice.of(&[FileKind::Dir, FileKind::Dir, FileKind::File, FileKind::File, FileKind::Fifo])?;
            Update::Make(MakeNode { parent, kind, mode: 0o777, ..bench.file(text) })
        }
        5..=8 => Update::Publish(write(dice.of(&any)?, dice.below(200), 1 + dice.below(100))),
        9..=11 => {
            let (from_parent, from, ..) = dice.of(&all)?;
            let mode = dice.of(&[RenameMode::Replace, RenameMode::Exchange])?;
            Update::Rename(Rename {
                from_parent,
                from_name: name(&from),
                to_parent: parent,
                to_name: name(text),
                mode,
            })
        }
        12 => dice.of(&all).map(|(parent, text, _, dir)| unlink(parent, &text, dir))?,
        13 => {
            let names = tree(bench, parent).into_iter().take(4);
            Update::UnlinkMany(
                names.map(|(parent, text, _, dir)| Unlink { parent, name: name(&text), dir }).collect(),
            )
        }
        14 | 15 => Update::Link(Link { inode: dice.of(&any)?, parent, name: name(text) }),
        16 => Update::MakeUnnamed(MakeUnnamed { parent, mode: 0o777, umask: 0, linkable: true }),
        17 => {
            let set = SetAttr { uid: Some(uid), size: dice.of(&[None, Some(20)])?, ..SetAttr::default() };
            return Some(op(
                bench,
                0,
                Update::SetAttrs(SetAttrs { inode: dice.of(&any)?, set, by_handle: true }),
            ));
        }
        18 => {
            let account =
                dice.of(&[Account::Dir(parent), Account::Dir(parent), Account::User(1), Account::Group(2)])?;
            limit(account, dice.of(&[None, Some(150), Some(400)])?, dice.of(&[None, Some(8)])?, true)
        }
        19 => Update::Space(SpaceUpdate::SetTrash {
            dir: parent,
            keep_ms: dice.of(&[None, Some(0), Some(9), Some(9)])?,
        }),
        20 | 21 => restore(ROOT_INODE, &dice.of(&items)?, parent, text),
        22 => Update::Space(SpaceUpdate::Empty(vec![dice.of(&items)?.id])),
        _ => return Some(Op::FreeOrphans(loose)),
    };
    Some(op(bench, uid, update))
}

/// `check` counts all sums anew. Besides, a refused update leaves nothing behind, no removal is refused, and
/// the state does not depend on how the log is divided into runs.
#[test]
fn sums_and_trash_stay_exact_in_random_histories() {
    let mut refused = 0;
    let mut restored = 0;
    for seed in 0..16 {
        let mut at_once = bench();
        let mut bench = bench();
        let mut dice = Dice(seed);
        let mut log = Vec::new();
        for _ in 0..300 {
            let Some(op) = draw(&mut bench, &mut dice) else { continue };
            let before = bench.without_replies();
            log.push(Command { at: bench.now, op: op.clone() });
            let reply = bench.command(op.clone());
            assert_eq!(check(&bench.view).unwrap(), [""; 0], "seed {seed}: {op:?}");
            let Op::Client { update, .. } = &op else { continue };
            if reply == Err(FsError::Quota) {
                assert!(bench.without_replies() == before, "seed {seed}: {op:?}");
                assert!(!matches!(update, Update::Unlink(_) | Update::UnlinkMany(_)), "seed {seed}: {op:?}");
                refused += 1;
            }
            restored +=
                u32::from(reply.is_ok() && matches!(update, Update::Space(SpaceUpdate::Restore { .. })));
        }
        let mut txn = Txn::new(&at_once.view);
        log.iter().for_each(|command| drop(apply(&mut txn, command).unwrap()));
        let changes = txn.finish();
        at_once.view.store(&changes);
        assert!(at_once.view.records == bench.view.records, "seed {seed}");
        let inodes =
            std::collections::BTreeSet::from_iter(tree(&bench, ROOT_INODE).iter().map(|entry| entry.2));
        let usage = quota(&bench, Account::Dir(ROOT_INODE)).unwrap().usage.unwrap();
        assert_eq!(usage.inodes(), inodes.len() as u64, "seed {seed}");
        for (key, value) in &bench.view.records {
            crate::namespace::dump_record(key, value).unwrap();
        }
    }
    assert!(refused > 30 && restored > 10, "{refused} refused, {restored} restored");
}

#[test]
fn files_that_change_while_they_are_counted_count_once() {
    let mut bench = bench();
    let a = make(&mut bench, ROOT_INODE, "a", FileKind::Dir);
    let b = make(&mut bench, ROOT_INODE, "b", FileKind::Dir);
    for number in 0..1100 {
        let file = Update::Make(MakeNode { parent: a, ..bench.file(&number.to_string()) });
        let op = op(&mut bench, 0, file);
        bench.command(op).unwrap();
    }
    run(&mut bench, 0, limit(Account::Dir(b), Some(100), None, false)).unwrap();
    assert!(outlook(&bench.view).unwrap().is_counting);
    for file in [b.next(), InodeId(b.0 + 1100)] {
        run(&mut bench, 0, Update::Publish(write(file, 0, 10))).unwrap();
    }
    let mode = RenameMode::Replace;
    let rename =
        Rename { from_parent: ROOT_INODE, from_name: name("a"), to_parent: b, to_name: name("a"), mode };
    run(&mut bench, 0, Update::Rename(rename)).unwrap();
    bench.command(Op::Space(SpaceStep::Count)).unwrap();
    let usage = quota(&bench, Account::Dir(b)).unwrap().usage.unwrap();
    assert_eq!((usage.used, usage.files, usage.dirs), (20, 1100, 1));
    assert_eq!(run(&mut bench, 0, limit(Account::Dir(b), Some(19), None, false)), Err(FsError::Quota));
}

#[test]
fn reserved_room_is_kept_for_its_holder_and_a_removed_file_is_no_way_around() {
    const MIB: u64 = 1 << 20;
    let mut bench = bench();
    let dir = make(&mut bench, ROOT_INODE, "dir", FileKind::Dir);
    let file = make(&mut bench, dir, "file", FileKind::File);
    let mut send = |update| run(&mut bench, 0, update);
    send(limit(Account::Dir(dir), Some(80 * MIB), None, false)).unwrap();
    let payer = Payer { dir: Some(dir), owner: None };
    let need = Amount { bytes: 1, inodes: 0 };
    let reserve = |number| Update::Space(SpaceUpdate::Reserve { number, payer, need });
    std::assert_matches!(send(reserve(1)), Ok(UpdateReply::Reserved(Some(reserved))) if reserved.bytes == 10 * MIB);
    assert_eq!(send(Update::Publish(write(file, 0, 71 * MIB))), Ok(UpdateReply::RoomIsReserved));
    assert_eq!(send(reserve(2)), Err(FsError::Quota), "the update that waits comes first");
    send(Update::Publish(write(file, 0, 70 * MIB))).unwrap();
    send(Update::Publish(write(file, 0, 79 * MIB).written(Timestamp(1)))).unwrap();
    send(Update::Space(SpaceUpdate::Release(vec![1]))).unwrap();
    send(Update::Publish(write(file, 0, 80 * MIB))).unwrap();
    assert_eq!(send(Update::Publish(write(file, 80 * MIB, 1))), Err(FsError::Quota));
    send(unlink(dir, "file", false)).unwrap();
    send(Update::Publish(write(file, 80 * MIB, 80 * MIB))).unwrap();
    assert_eq!(send(Update::Publish(write(file, 160 * MIB, 1))), Err(FsError::Quota));
    bench.command(Op::FreeOrphans(vec![file])).unwrap();
    bench.now = bench.now.plus_millis(2_000);
    run(&mut bench, 0, reserve(3)).unwrap();
    run(&mut bench, 0, Update::CloseSession).unwrap();
}

#[test]
fn the_trash_shows_a_tree_to_its_remover_until_it_expires_or_gives_way() {
    let mut bench = bench();
    let [home, other] = ["home", "other"].map(|text| make(&mut bench, ROOT_INODE, text, FileKind::Dir));
    let dir = make(&mut bench, home, "dir", FileKind::Dir);
    for (dir, text) in [(dir, "a"), (dir, "b"), (home, "c")] {
        make(&mut bench, dir, text, FileKind::File);
    }
    keep(&mut bench, home, Some(1_000));
    for update in [unlink(dir, "a", false), unlink(dir, "b", false), unlink(home, "dir", true)] {
        run(&mut bench, 7, update).unwrap();
    }
    let paths = |bench: &Bench, uid, below| {
        Vec::from_iter(trash(bench, uid, below).iter().map(|item| item.path().display().to_string()))
            .join(" ")
    };
    assert_eq!(paths(&bench, 7, ROOT_INODE), "home/dir home/dir/a home/dir/b");
    let items = trash(&bench, 7, home);
    for (uid, below) in [(8, home), (7, other)] {
        assert_eq!(paths(&bench, uid, below), "");
        assert_eq!(run(&mut bench, uid, restore(below, &items[1], other, "mine")), Err(FsError::NotFound));
    }
    for step in [SpaceStep::GiveWay(Amount { bytes: 0, inodes: 2 }), SpaceStep::Bypass(true)] {
        bench.command(Op::Space(step)).unwrap();
    }
    run(&mut bench, 7, unlink(home, "c", false)).unwrap();
    assert_eq!(paths(&bench, 7, home), "dir dir/b");
    run(&mut bench, 0, Update::Space(SpaceUpdate::Empty(vec![items[0].id]))).unwrap();
    assert_eq!(paths(&bench, 7, home), format!("#{dir}/b"));
    bench.now = bench.now.plus_millis(1_000);
    bench.command(Op::Space(SpaceStep::Expire { ran_ms: 2_000 })).unwrap();
    let totals = outlook(&bench.view).unwrap().trash;
    assert_eq!((totals.inodes, totals.given_up, orphans(&bench.view, None, 9).unwrap().len()), (0, 2, 4));
}

#[test]
fn an_item_expires_only_by_both_the_wall_clock_and_the_running_time() {
    const MINUTE: u64 = 60_000;
    let mut bench = bench();
    keep(&mut bench, ROOT_INODE, Some(2 * MINUTE));
    let remove = |bench: &mut Bench| {
        make(bench, ROOT_INODE, "file", FileKind::File);
        run(bench, 0, unlink(ROOT_INODE, "file", false)).unwrap();
    };
    let left_after = |bench: &mut Bench, wall_ms, ran_ms| {
        bench.now = bench.now.plus_millis(wall_ms);
        bench.command(Op::Space(SpaceStep::Expire { ran_ms })).unwrap();
        assert_eq!(check(&bench.view).unwrap(), [""; 0]);
        trash(bench, 0, ROOT_INODE).len()
    };
    remove(&mut bench);
    assert_eq!(left_after(&mut bench, 1_000_000 * MINUTE, 0), 1, "a wrong clock, or a long outage");
    assert_eq!([(); 3].map(|()| left_after(&mut bench, 0, u64::MAX)), [1, 1, 0]);
    remove(&mut bench);
    assert_eq!([(); 3].map(|()| left_after(&mut bench, 0, MINUTE)), [1; 3], "a monotonic clock that races");
    keep(&mut bench, ROOT_INODE, Some(1));
    remove(&mut bench);
    assert_eq!(left_after(&mut bench, 2, 2), 1, "the older item holds up no other");
    assert_eq!([(); 3].map(|()| left_after(&mut bench, MINUTE, MINUTE)), [1, 1, 0]);
}

#[test]
fn each_removed_name_keeps_its_file_and_comes_back() {
    let mut bench = bench();
    let home = make(&mut bench, ROOT_INODE, "home", FileKind::Dir);
    let inode = make(&mut bench, ROOT_INODE, "outside", FileKind::File);
    run(&mut bench, 0, Update::Publish(write(inode, 0, 10))).unwrap();
    keep(&mut bench, home, Some(1_000));
    for text in ["a", "b", "c"] {
        run(&mut bench, 0, Update::Link(Link { inode, parent: home, name: name(text) })).unwrap();
        run(&mut bench, 0, unlink(home, text, false)).unwrap();
    }
    keep(&mut bench, home, None);
    let items = trash(&bench, 0, home);
    for (update, nlink, bytes) in [
        (unlink(ROOT_INODE, "outside", false), 0, 10),
        (Update::Space(SpaceUpdate::Empty(vec![items[2].id])), 0, 10),
        (restore(home, &items[0], home, "a"), 1, 0),
        (restore(home, &items[1], home, "b"), 2, 0),
    ] {
        run(&mut bench, 0, update).unwrap();
        assert_eq!((bench.attr(inode).nlink, outlook(&bench.view).unwrap().trash.bytes), (nlink, bytes));
        assert!(orphans(&bench.view, None, 9).unwrap().is_empty());
    }
}

#[test]
fn a_listing_skips_the_items_of_other_directories() {
    let mut bench = bench();
    keep(&mut bench, ROOT_INODE, Some(1_000));
    for (text, count) in [("anna", SpaceUpdate::LIST_MAX), ("ann", 2)] {
        let parent = make(&mut bench, ROOT_INODE, text, FileKind::Dir);
        for _ in 0..count {
            for update in [Update::Make(MakeNode { parent, ..bench.file("f") }), unlink(parent, "f", false)] {
                let op = op(&mut bench, 0, update);
                bench.command(op).unwrap();
            }
        }
    }
    assert_eq!(["ann", "ann/f", "ann/g"].map(|path| trash_at(&bench, 0, ROOT_INODE, path).len()), [2, 2, 0]);
}
