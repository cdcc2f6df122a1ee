//! Long edits are compared with a twin that does each change in one command.

use super::*;
use crate::namespace::contents::extents;
use crate::namespace::ops::fixture::{Bench, name};
use crate::namespace::store::keys;
use crate::namespace::{Op, Reply, View, check, dump_record, snapshots};
use crate::types::past::{PastAnswer, PastQuery};
use crate::types::snapshots::{NewSnapshot, SnapshotUpdate};
use crate::types::space::{Account, Limit, SpaceStep, SpaceUpdate};
use crate::types::*;

const LEN: u64 = 240;

/// The place in a block of each byte that is in one.
type Contents = Vec<(u64, BlockId, u64)>;

fn piece(offset: u64, len: u64, index: u64) -> Extent {
    let id = BlockId { session: SessionId(1), index };
    let block = BlockRef { id, group: GroupId(1), len: 1000, checksum: Checksum(9) };
    Extent { offset, len, source: ExtentSource::Block { block, block_offset: 0 } }
}

fn publish(inode: InodeId, extents: Vec<Extent>) -> Update {
    Update::Publish(Publish { inode, extents, grow_to: None, append: false, mtime: None })
}

fn range(inode: InodeId, offset: u64, len: u64, mode: FallocateMode) -> Update {
    Update::Range(RangeChange { inode, offset, len, mode })
}

fn replace(inode: InodeId, contents: NewContents) -> Update {
    Update::Replace(Replace { inode, contents, mode: None, mtime: None })
}

fn snapshot(dir: InodeId) -> Update {
    let new = NewSnapshot { dir, name: "s".into(), ..NewSnapshot::default() };
    Update::Snapshot(Box::new(SnapshotUpdate::Create(new)))
}

/// Two files with holes between their extents, under a quota that has room for 30 more bytes.
fn two_files() -> (Bench, [InodeId; 2]) {
    let mut bench = Bench::new();
    bench.command(Op::RaiseLevel(Level::NEWEST)).unwrap();
    bench.with_groups();
    let files = ["a", "b"].map(|text| bench.make_file(text));
    for file in files {
        let extents = (0..LEN / 4).map(|n| piece(4 * n, 3, 100 * file.0 + n / 3)).collect();
        bench.update(publish(file, extents)).unwrap();
    }
    let account = Account::Dir(ROOT_INODE);
    let limit = Limit::new(Some(LEN / 2 * 3 + 30), None);
    bench.update(Update::Space(SpaceUpdate::SetLimit { account, limit, force: true })).unwrap();
    (0..4).for_each(|_| drop(bench.command(Op::Space(SpaceStep::Count)).unwrap()));
    (bench, files)
}

/// Sends an update as a client does: again and again while it is deferred.
fn send(bench: &mut Bench, update: &Update) -> Reply {
    let before = bench.request;
    let mut attempt = || {
        bench.request = before;
        bench.update(update.clone())
    };
    (0..9).map(|_| attempt()).find(|reply| *reply != Err(FsError::TooManyInFlight)).unwrap()
}

fn bytes_of(extent: &Extent) -> Contents {
    let ExtentSource::Block { block, block_offset } = extent.source else { return Vec::new() };
    (0..extent.len).map(|n| (extent.offset + n, block.id, u64::from(block_offset) + n)).collect()
}

/// Reads a file in pages.
fn contents(view: &dyn View, file: InodeId) -> Contents {
    let mut all = Vec::new();
    let mut offset = 0;
    loop {
        let (page, _) = extents::touching(&Edited(view), file, offset, u64::MAX, 7).unwrap();
        all.extend(page.iter().flat_map(bytes_of));
        let Some(last) = page.last() else { return all };
        offset = last.end();
    }
}

fn contents_then(bench: &Bench, inode: InodeId) -> Contents {
    let mut all = Vec::new();
    let mut offset = 0;
    let mut skipped = 0;
    loop {
        let query = Query::Extents { inode, offset, len: u64::MAX, limit: 999 };
        let past = PastQuery::At { number: 1, query, skipped };
        match snapshots::answer(&bench.view, None, &Cred::root(), &past).unwrap().unwrap() {
            PastAnswer::Skipped(until) => skipped = until,
            PastAnswer::At(QueryReply::Extents { extents, end, .. }) => {
                all.extend(extents.iter().flat_map(bytes_of));
                let Some(last) = extents.last() else { return all };
                if end {
                    return all;
                }
                offset = last.end();
            }
            other => panic!("{other:?}"),
        }
    }
}

fn drawn(seed: u64, [a, b]: [InodeId; 2]) -> Update {
    use FallocateMode::*;
    let draw =
        |salt: u64, below: u64| xxhash_rust::xxh3::xxh3_64_with_seed(&seed.to_le_bytes(), salt) % below;
    let offset = draw(0, LEN / 3);
    let len = 1 + draw(1, LEN);
    let block = 1000 + 10 * seed;
    match draw(2, 11) {
        0 => range(a, offset, len, Punch),
        1 => range(a, offset, len, Zero),
        2 => range([a, b][usize::from(len % 2 == 0)], 3 * offset, len / 3 + 1, AllocateKeepSize),
        3 => range(a, offset, len, Allocate),
        4 => range(a, offset, len / 2 + 1, Collapse),
        5 => range(a, offset, len, Insert),
        6 => publish(a, (0..6).map(|n| piece(draw(3 + n, LEN), 1 + draw(9 + n, 40), block + n)).collect()),
        7 => replace(a, NewContents::Extents { extents: vec![piece(offset, len, block)], size: 2 * LEN }),
        8 => replace(a, NewContents::Of(b)),
        9 => replace(a, NewContents::Of(a)),
        _ => {
            let set = SetAttr { size: Some(offset), ..SetAttr::default() };
            Update::SetAttrs(SetAttrs { inode: a, set, by_handle: true })
        }
    }
}

#[test]
fn a_long_edit_is_atomic_and_no_command_of_it_grows_with_the_file() {
    let mut step_count = 0;
    let mut refusal_count = 0;
    for story in 0..40 {
        let (mut bench, files) = two_files();
        let (mut twin, _) = two_files();
        let old = contents(&bench.view, files[0]);
        let has_snapshot = story % 2 == 0;
        if has_snapshot {
            for one in [&mut bench, &mut twin] {
                one.update(snapshot(ROOT_INODE)).unwrap();
            }
        }
        for update in (0..3).map(|turn| drawn(3 * story + turn, files)) {
            let outcome = |bench: &mut Bench| {
                let reply = send(bench, &update).map(drop);
                (reply, files.map(|file| bench.attr(file)).map(|attr| (attr.size, attr.used, attr.version)))
            };
            lower_bounds(usize::MAX);
            let expected = outcome(&mut twin);
            let mut before = extent_keys(&bench);
            let shown = contents(&twin.view, files[0]);
            lower_bounds(if story % 4 < 2 { 1 } else { 3 });
            assert_eq!(outcome(&mut bench), expected, "{update:?}");
            refusal_count += usize::from(expected.0 == Err(FsError::Quota));
            loop {
                let now = extent_keys(&bench);
                assert!(now.symmetric_difference(&before).count() <= 30, "{update:?}");
                assert_eq!(contents(&bench.view, files[0]), shown, "{update:?}");
                let next = in_progress(&bench.view).unwrap().pop();
                if next.is_none() || step_count % 16 == 0 {
                    assert_eq!(check(&bench.view).unwrap(), [""; 0], "{update:?}");
                    assert!(!has_snapshot || contents_then(&bench, files[0]) == old, "{update:?}");
                    assert!(bench.view.records.iter().all(|(key, value)| dump_record(key, value).is_ok()));
                }
                let Some((file, _)) = next else { break };
                bench.command(Op::ContinueEdit(file)).unwrap();
                step_count += 1;
                before = now;
            }
            for table in [keys::RECLAIM, keys::BLOCK, keys::EDITS] {
                assert_eq!(keys_in(&bench, table), keys_in(&twin, table), "{update:?}");
            }
        }
    }
    assert!(step_count > 1000 && refusal_count > 0, "{step_count} steps, {refusal_count} refusals");
}

#[test]
fn small_changes_overtake_the_tasks_of_a_hole() {
    for story in 0..20 {
        let (mut bench, [a, _]) = two_files();
        let (mut twin, _) = two_files();
        let old = contents(&bench.view, a);
        let mut overtaken = 0;
        let hole = range(a, 5, 100, [FallocateMode::Punch, FallocateMode::Zero][usize::from(story % 2 == 0)]);
        let small = (0..12).map(|turn| {
            let offset = (story * 7 + turn * 37) % 115;
            let len = 1 + (story + turn) % 3;
            match turn % 4 {
                0 => range(a, offset, len, FallocateMode::Punch),
                1 => range(a, offset, len, FallocateMode::Zero),
                // The same record as one that a task is about to delete.
                2 => publish(a, vec![piece(offset / 4 * 4, 3, 100 * a.0 + offset / 12)]),
                _ => publish(a, vec![piece(offset, 1, 2000 + turn), piece(offset, len, 1000 + turn)]),
            }
        });
        for update in [snapshot(ROOT_INODE), hole].into_iter().chain(small) {
            lower_bounds(usize::MAX);
            let expected = send(&mut twin, &update).map(drop);
            lower_bounds(1);
            overtaken += in_progress(&bench.view).unwrap().len();
            assert_eq!(send(&mut bench, &update).map(drop), expected, "{update:?}");
            bench.command(Op::ContinueEdit(a)).unwrap();
            assert_eq!(contents(&bench.view, a), contents(&twin.view, a), "{update:?}");
        }
        assert_eq!((overtaken, check(&bench.view).unwrap()), (12, Vec::new()));
        while !in_progress(&bench.view).unwrap().is_empty() {
            bench.command(Op::ContinueEdit(a)).unwrap();
        }
        assert_eq!((contents(&bench.view, a), contents_then(&bench, a)), (contents(&twin.view, a), old));
        assert_eq!(keys_in(&bench, keys::RECLAIM), keys_in(&twin, keys::RECLAIM));
        assert_eq!(check(&bench.view).unwrap(), [""; 0]);
    }
}

fn keys_in(bench: &Bench, table: u8) -> std::collections::BTreeSet<Vec<u8>> {
    bench.view.records.range(vec![table]..vec![table + 1]).map(|(key, _)| key.clone()).collect()
}

fn extent_keys(bench: &Bench) -> std::collections::BTreeSet<Vec<u8>> {
    keys_in(bench, keys::EXTENT)
}

#[test]
fn nothing_changes_frees_or_keeps_the_files_of_a_long_edit() {
    let (mut bench, [a, b]) = two_files();
    let other = bench.make_file("c");
    let copied = contents(&bench.view, b);
    let elsewhere = bench.made(MakeNode { kind: FileKind::Dir, ..bench.file("d") });
    lower_bounds(1);
    send(&mut bench, &replace(a, NewContents::Of(b))).unwrap();
    for update in [
        range(a, 0, 1, FallocateMode::Punch),
        range(b, 0, 1, FallocateMode::Punch),
        Update::Clone(CloneRange { from: a, from_offset: 0, to: other, to_offset: 0, len: 1 }),
        snapshot(ROOT_INODE),
    ] {
        assert_eq!(bench.update(update), Err(FsError::TooManyInFlight));
    }
    bench.update(snapshot(elsewhere)).unwrap();
    bench
        .update(Update::Delegation(DelegationUpdate::Take { grant: 1, inodes: vec![a, b], id_count: 0 }))
        .unwrap();
    bench.update(Update::Unlink(Unlink { parent: ROOT_INODE, name: name("b"), dir: false })).unwrap();
    while !in_progress(&bench.view).unwrap().is_empty() {
        bench.commands(&[Op::ContinueEdit(a), Op::FreeOrphans(vec![b])]);
    }
    assert_eq!((contents(&bench.view, a), contents(&bench.view, b)), (copied, Vec::new()));
    assert_eq!(check(&bench.view).unwrap(), [""; 0]);
}

#[test]
fn a_count_ends_without_its_client_and_serves_no_other_update() {
    let (mut bench, [a, _]) = two_files();
    lower_bounds(1);
    let [long, short] = [180, 1].map(|len| range(a, 20, len, FallocateMode::Punch));
    assert_eq!(bench.update(long.clone()), Err(FsError::TooManyInFlight));
    for _ in 0..2 {
        assert_eq!(bench.update(short.clone()), Err(FsError::TooManyInFlight));
        bench.command(Op::ContinueEdit(a)).unwrap();
    }
    bench.update(short).unwrap();
    assert_eq!(bench.update(long), Err(FsError::TooManyInFlight));
    bench.request.0 -= 1;
    send(&mut bench, &range(a, 160, 40, FallocateMode::Punch)).unwrap();
    assert_eq!(bench.attr(a).used, 180 - 1 - 30);
}

#[test]
fn a_restored_cluster_ends_a_long_edit_as_the_dumped_one_does() {
    let mut phases = Vec::new();
    for story in 0..48 {
        lower_bounds(usize::MAX);
        let (mut bench, [a, b]) = two_files();
        let old = contents(&bench.view, a);
        let update = drawn(story, [a, b]);
        let has_snapshot = story % 2 == 0;
        if has_snapshot {
            bench.update(snapshot(ROOT_INODE)).unwrap();
        }
        lower_bounds(1);
        // A single attempt may leave a count.
        let reply = if story % 3 == 0 { bench.update(update) } else { send(&mut bench, &update) };
        bench.commands(&Vec::from_iter((0..story % 3 * story).map(|_| Op::ContinueEdit(a))));
        bench.update(Update::Unlink(Unlink { parent: ROOT_INODE, name: name("b"), dir: false })).unwrap();
        let shown = contents(&bench.view, a);
        let mut copy = bench.restored();
        assert!(reply.is_ok() || shown == old, "story {story}");
        assert_eq!(check(&copy.view).unwrap(), [""; 0], "story {story}");
        phases.extend(in_progress(&copy.view).unwrap().into_iter().map(|(_, phase)| phase));
        let forget = Op::Backup(crate::namespace::BackupStep::ForgetOrphans(vec![b]));
        for (one, free) in [(&mut bench, Op::FreeOrphans(vec![b])), (&mut copy, forget)] {
            one.command(free.clone()).unwrap();
            assert_eq!(contents(&one.view, a), shown, "story {story}");
            while let Some((file, _)) = in_progress(&one.view).unwrap().pop() {
                one.commands(&[Op::ContinueEdit(file), free.clone()]);
            }
        }
        assert_eq!(
            (contents(&copy.view, a), check(&copy.view).unwrap()),
            (shown, Vec::new()),
            "story {story}"
        );
        assert!(!has_snapshot || contents_then(&copy, a) == old, "story {story}");
        assert_eq!(keys_in(&copy, keys::BLOCK), keys_in(&bench, keys::BLOCK), "story {story}");
        assert!(keys_in(&copy, keys::RECLAIM).is_subset(&keys_in(&bench, keys::RECLAIM)), "story {story}");
    }
    assert!(phases.contains(&Phase::Counting) && phases.contains(&Phase::Rewriting), "{phases:?}");
}
