//! Stories of format level 5: links, attributes and overdrafts in quotas, and the ways back from the trash.

use super::outlook;
use super::tests::{at_level, keep, limit, make, quota, removals, restore, run, unlink, write, xattr};
use crate::namespace::inodes::object_notes;
use crate::namespace::ops::fixture::{Bench, name};
use crate::namespace::trash_usage;
use crate::namespace::{Op, ShortGroups, orphans};
use crate::types::objects::{Body, Expect, Note, ObjectUpdate, Put};
use crate::types::snapshots::{NewSnapshot, SnapshotUpdate};
use crate::types::space::{Account, SpaceStep, SpaceUpdate};
use crate::types::*;

/// Three directories, of which the first two have a quota of 10,000 bytes.
fn homes(level: u16) -> (Bench, [InodeId; 3]) {
    let mut bench = at_level(level);
    let dirs = ["ann", "bob", "scratch"].map(|text| make(&mut bench, ROOT_INODE, text, FileKind::Dir));
    for dir in &dirs[..2] {
        run(&mut bench, 0, limit(Account::Dir(*dir), Some(10_000), None, false)).unwrap();
    }
    (bench, dirs)
}

fn file(bench: &mut Bench, parent: InodeId, text: &str, len: u64) -> InodeId {
    let inode = make(bench, parent, text, FileKind::File);
    run(bench, 0, Update::Publish(write(inode, 0, len))).unwrap();
    inode
}

fn link(inode: InodeId, parent: InodeId, text: &str) -> Update {
    Update::Link(Link { inode, parent, name: name(text) })
}

fn rename(from_parent: InodeId, from: &str, to_parent: InodeId, to: &str) -> Update {
    let from_name = name(from);
    let to_name = name(to);
    Update::Rename(Rename { from_parent, from_name, to_parent, to_name, mode: RenameMode::Replace })
}

fn used(bench: &Bench, dir: InodeId) -> u64 {
    quota(bench, Account::Dir(dir)).unwrap().usage.unwrap().used
}

fn paths(bench: &Bench) -> String {
    Vec::from_iter(removals(bench, 0).items.iter().map(|(item, _)| item.path().display().to_string()))
        .join(" ")
}

#[test]
fn a_file_counts_once_in_each_quota_that_has_one_of_its_names() {
    let (mut bench, [ann, bob, scratch]) = homes(5);
    let [one, two] = ["one", "two"].map(|text| file(&mut bench, scratch, text, 6_000));
    let set = make(&mut bench, scratch, "set", FileKind::Dir);
    for update in [link(one, ann, "a"), link(one, ann, "b"), link(one, bob, "a"), link(two, set, "a")] {
        run(&mut bench, 0, update).unwrap();
    }
    for update in
        [link(two, ann, "c"), rename(scratch, "set", ann, "set"), Update::Publish(write(one, 0, 10_001))]
    {
        assert_eq!(run(&mut bench, 0, update), Err(FsError::Quota));
    }
    for (update, expected) in [
        (unlink(scratch, "one", false), [6_000, 6_000]),
        (unlink(ann, "a", false), [6_000, 6_000]),
        (unlink(ann, "b", false), [0, 6_000]),
        (rename(scratch, "set", ann, "set"), [6_000, 6_000]),
        (rename(ann, "set", scratch, "set"), [0, 6_000]),
    ] {
        run(&mut bench, 0, update).unwrap();
        assert_eq!([used(&bench, ann), used(&bench, bob)], expected);
    }
}

#[test]
fn older_links_and_attributes_count_once_they_change_and_refuse_nothing_by_themselves() {
    let (mut bench, [ann, bob, _]) = homes(4);
    let inode = file(&mut bench, ann, "file", 9_000);
    file(&mut bench, bob, "own", 9_000);
    for update in [
        link(inode, bob, "link"),
        xattr(inode, "a", 3_500),
        xattr(inode, "b", 3_500),
        xattr(inode, "c", 3_500),
    ] {
        run(&mut bench, 0, update).unwrap();
    }
    bench.command(Op::RaiseLevel(Level::ACCOUNTS)).unwrap();
    assert_eq!([used(&bench, ann), used(&bench, bob)], [9_000, 9_000]);
    run(&mut bench, 0, rename(ann, "file", ann, "other")).unwrap();
    run(&mut bench, 0, xattr(inode, "c", 0)).unwrap();
    let size = 9_000 + 7_000 + 3 * "user.a".len() as u64 - 4_096;
    assert_eq!([used(&bench, ann), used(&bench, bob)], [size, 9_000 + size]);
    assert_eq!(run(&mut bench, 0, xattr(inode, "c", 1)), Err(FsError::Quota));
}

#[test]
fn accepted_bytes_pass_a_quota_only_for_a_while_after_files_have_come_under_it() {
    let (mut bench, [ann, _, scratch]) = homes(5);
    let inode = make(&mut bench, scratch, "out", FileKind::File);
    let own = make(&mut bench, ann, "own", FileKind::File);
    let accepted = |inode, len| Update::Space(SpaceUpdate::PublishAccepted(write(inode, 0, len)));
    bench.now = bench.now.plus_millis(3_600_000);
    assert_eq!(run(&mut bench, 0, accepted(own, 30_000)), Err(FsError::Quota));
    run(&mut bench, 0, rename(scratch, "out", ann, "out")).unwrap();
    assert_eq!(run(&mut bench, 0, Update::Publish(write(inode, 0, 30_000))), Err(FsError::Quota));
    run(&mut bench, 0, accepted(inode, 30_000)).unwrap();
    assert_eq!(run(&mut bench, 0, accepted(own, 16 << 30)), Err(FsError::Quota));
    assert_eq!(used(&bench, ann), 30_000);
}

#[test]
fn a_file_that_grows_in_the_trash_counts_until_it_is_closed() {
    let (mut bench, [ann, ..]) = homes(5);
    keep(&mut bench, ROOT_INODE, Some(1_000));
    let log = file(&mut bench, ann, "log", 10);
    run(&mut bench, 0, unlink(ann, "log", false)).unwrap();
    run(&mut bench, 0, Update::Publish(write(log, 10, 9_000))).unwrap();
    assert_eq!(run(&mut bench, 0, Update::Publish(write(log, 9_010, 2_000))), Err(FsError::Quota));
    assert_eq!(orphans(&bench.view, None, 9).unwrap()[0].inode, log);
    bench.command(Op::FreeOrphans(vec![log])).unwrap();
    assert_eq!((used(&bench, ann), orphans(&bench.view, None, 9).unwrap().len()), (0, 0));
    let (item, _) = removals(&bench, 0).items.remove(0);
    run(&mut bench, 0, restore(ROOT_INODE, &item, ann, "log")).unwrap();
    assert_eq!(used(&bench, ann), 9_010);

    // It comes back while it is still open.
    run(&mut bench, 0, unlink(ann, "log", false)).unwrap();
    run(&mut bench, 0, Update::Publish(write(log, 9_010, 10))).unwrap();
    let (item, _) = removals(&bench, 0).items.remove(0);
    run(&mut bench, 0, restore(ROOT_INODE, &item, ann, "log")).unwrap();
    bench.command(Op::FreeOrphans(vec![log])).unwrap();
    assert_eq!((bench.attr(log).used, used(&bench, ann)), (9_020, 9_020));
}

#[test]
fn directories_on_the_way_stay_as_long_as_their_items_and_come_back_for_their_owners() {
    let (mut bench, [ann, bob, _]) = homes(5);
    let work = make(&mut bench, ann, "work", FileKind::Dir);
    let thesis = make(&mut bench, work, "thesis", FileKind::Dir);
    let text = Update::Make(MakeNode { parent: thesis, ..bench.file("text") });
    run(&mut bench, 7, text).unwrap();
    keep(&mut bench, thesis, Some(1_000));
    run(&mut bench, 0, unlink(thesis, "text", false)).unwrap();
    keep(&mut bench, thesis, Some(1));
    for update in [unlink(work, "thesis", true), unlink(ann, "work", true)] {
        run(&mut bench, 0, update).unwrap();
    }
    let expire = |bench: &mut Bench, ran_ms| {
        bench.now = bench.now.plus_millis(ran_ms);
        (0..4).for_each(|_| drop(bench.command(Op::Space(SpaceStep::Expire { ran_ms })).unwrap()));
    };
    expire(&mut bench, 10);
    assert_eq!(paths(&bench), "ann/work ann/work/thesis ann/work/thesis/text");
    let way = removals(&bench, 7).ways.pop().unwrap();
    assert_eq!(run(&mut bench, 7, restore(ROOT_INODE, &way, bob, "work")), Err(FsError::NotFound));
    run(&mut bench, 7, restore(ROOT_INODE, &way, ann, "work")).unwrap();
    assert_eq!((bench.attr(work).uid, bench.attr(work).nlink), (0, 2));
    expire(&mut bench, 2_000);
    assert_eq!(outlook(&bench.view).unwrap().trash.inodes, 0);
}

#[test]
fn the_key_of_a_directory_comes_back_although_it_went_before_its_children() {
    let (mut bench, [ann, ..]) = homes(5);
    keep(&mut bench, ROOT_INODE, Some(1_000));
    let notes = vec![(Note::Head, "head".into()), (Note::Tags, "tags".into())];
    let expect = Expect::Any;
    let put = Put { parent: ann, name: name("dir"), below: vec![], expect, body: Body::Dir, umask: 0, notes };
    let Ok(UpdateReply::Attr(dir)) = run(&mut bench, 0, Update::Object(Box::new(ObjectUpdate::Put(put))))
    else {
        panic!("no directory")
    };
    make(&mut bench, dir.inode, "child", FileKind::File);
    let names = vec![Unlink { parent: ann, name: name("dir"), dir: true }];
    let remove = ObjectUpdate::Remove { names, expect, unless_last: false };
    run(&mut bench, 0, Update::Object(Box::new(remove))).unwrap();
    assert_eq!(paths(&bench), "ann/dir");
    let item = removals(&bench, 0).items[0].0.id;
    let back = Update::Space(SpaceUpdate::RestoreMarker { below: ROOT_INODE, item, dir: dir.inode });
    assert_eq!(run(&mut bench, 7, back.clone()), Err(FsError::NotFound));
    run(&mut bench, 0, back).unwrap();
    let inode = crate::namespace::inodes::lookup::named(&bench.view, dir.inode).unwrap();
    let note = |note| object_notes::get(&bench.view, dir.inode, &inode, note).unwrap();
    assert_eq!([Note::Head, Note::Tags, Note::Implied].map(note), ["head", "tags", ""]);
}

#[test]
fn only_blocks_that_nothing_else_keeps_count_as_trash_usage() {
    let (mut bench, [ann, _, scratch]) = homes(5);
    bench.with_groups();
    keep(&mut bench, ROOT_INODE, Some(1_000));
    let names = [(ann, "saved"), (scratch, "alone"), (scratch, "cloned"), (scratch, "linked")];
    let files = names.map(|(dir, text)| make(&mut bench, dir, text, FileKind::File));
    for (index, inode) in (1..).zip(files) {
        let id = BlockId { session: bench.session, index };
        let block = BlockRef { id, group: GroupId(1), len: 5_000, checksum: Checksum(0) };
        let extents =
            vec![Extent { offset: 0, len: 5_000, source: ExtentSource::Block { block, block_offset: 0 } }];
        run(&mut bench, 0, Update::Publish(Publish { extents, ..write(inode, 0, 1) })).unwrap();
    }
    let to = make(&mut bench, scratch, "copy", FileKind::File);
    file(&mut bench, scratch, "reserved", 5_000);
    let new = NewSnapshot { dir: ann, name: "monday".into(), id: 1, received: None, silent: Vec::new() };
    let changes = [
        Update::Clone(CloneRange { from: files[2], from_offset: 0, to, to_offset: 0, len: 0 }),
        link(files[3], scratch, "link"),
        Update::Snapshot(Box::new(SnapshotUpdate::Create(new))),
    ];
    let removals =
        names.into_iter().chain([(scratch, "reserved")]).map(|(dir, text)| unlink(dir, text, false));
    for update in changes.into_iter().chain(removals) {
        run(&mut bench, 0, update).unwrap();
    }
    let found = Vec::from_iter(
        trash_usage(&bench.view, &ShortGroups([GroupId(1)].into()), None)
            .unwrap()
            .0
            .iter()
            .map(|one| (one.bytes, one.shared.len())),
    );
    assert_eq!(found, [(0, 0), (5_000, 0), (0, 1), (0, 0), (0, 0)]);
}

#[test]
fn only_blocks_on_servers_that_are_short_of_space_count_as_trash_usage() {
    let (mut bench, [.., dir]) = homes(5);
    bench.with_groups();
    let groups =
        [(2, 12), (3, 13)].map(|(id, node)| Group { group: GroupId(id), members: vec![NodeId(node)] });
    bench.command(Op::PutGroups(groups.into())).unwrap();
    keep(&mut bench, ROOT_INODE, Some(1_000));
    let mut inodes = Vec::new();
    for (text, halves) in [("full", [1, 1]), ("roomy", [2, 2]), ("fast", [3, 3]), ("overflowed", [3, 1])] {
        let inode = make(&mut bench, dir, text, FileKind::File);
        let extents = Vec::from_iter((0..32_u64).map(|at| {
            let id = BlockId { session: bench.session, index: inode.0 * 32 + at };
            let group = GroupId(halves[usize::from(at >= 16)]);
            let block = BlockRef { id, group, len: 5_000, checksum: Checksum(0) };
            Extent { offset: at * 5_000, len: 5_000, source: ExtentSource::Block { block, block_offset: 0 } }
        }));
        run(&mut bench, 0, Update::Publish(Publish { extents, ..write(inode, 0, 1) })).unwrap();
        run(&mut bench, 0, unlink(dir, text, false)).unwrap();
        inodes.push(inode);
    }
    // Server 13 is of another tier.
    let map = crate::namespace::map(&bench.view).unwrap();
    let servers = [(11, 99), (12, 100)].map(|(node, free)| {
        let mut server = map.data[&NodeId(node)].clone();
        server.state = NodeState::Up;
        server.capacity.free = free;
        server
    });
    let short = ShortGroups::of(&map, &servers, 100);
    let found = trash_usage(&bench.view, &short, None).unwrap().0;
    assert_eq!(Vec::from_iter(found.iter().map(|one| one.bytes)), [160_000, 0, 0, 80_000]);
    let gains = inodes.iter().map(|inode| short.gain_from(&bench.view, *inode).unwrap());
    assert_eq!(Vec::from_iter(gains), [true, false, false, true]);
}
