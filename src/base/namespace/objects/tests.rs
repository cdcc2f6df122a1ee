//! Objects in a namespace in memory.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::namespace::ops::fixture::{Bench, name};
use crate::namespace::{DelegatedRecords, Op, Recorder, Reply, check, delegated_records, query};
use crate::types::copies::ACCESS_LIST;
use crate::types::objects::*;
use crate::types::snapshots::{Period, SnapshotUpdate};
use crate::types::space::{Account, Limit, SpaceUpdate};
use crate::types::*;

fn bench() -> Bench {
    bench_at(Level::NEWEST)
}

fn bench_at(level: Level) -> Bench {
    let mut bench = Bench::new();
    bench.command(Op::RaiseLevel(level)).unwrap();
    bench
}

/// Lets the namespace forget earlier replies, so that a test may send any number of updates.
fn send(bench: &mut Bench, update: Update) -> Reply {
    send_as(bench, Cred::root(), update)
}

fn send_as(bench: &mut Bench, cred: Cred, update: Update) -> Reply {
    bench.request = bench.request.next();
    let session = bench.session;
    let request = bench.request;
    bench.command(Op::Client { session, request, lowest_unanswered: request, cred, update })
}

fn change(bench: &mut Bench, update: ObjectUpdate) -> Reply {
    send(bench, Update::Object(Box::new(update)))
}

/// The answer, and the number of records that it took.
fn ask<T: serde::de::DeserializeOwned>(bench: &Bench, asked: ObjectQuery) -> (T, usize) {
    let recorder = Recorder::new(&bench.view);
    let reply = query(&recorder, &Cred::root(), &Query::Object(ROOT_INODE, Box::new(asked))).unwrap();
    let Ok(QueryReply::Xattr(bytes)) = reply else { panic!("{reply:?}") };
    let read = recorder.finish();
    let count = read.single.len() + read.ranges.iter().map(|range| range.records.len()).sum::<usize>();
    (codec::decode::<Answer<T>>(&bytes).unwrap().0, count)
}

fn find(bench: &Bench, key: &str) -> Trail {
    let path = key.split('/').map(name).collect();
    ask(bench, ObjectQuery::Find { path, notes: vec![Note::Head, Note::Parts, Note::Tags], extents: true }).0
}

fn putting(bench: &Bench, key: &str) -> Put {
    let path = Vec::from_iter(key.split('/').map(name));
    let steps = find(bench, key).steps;
    let at = steps.len().min(path.len()) - 1;
    Put {
        parent: steps[at].inode,
        name: path[at].clone(),
        below: path[at + 1..].to_vec(),
        expect: Expect::Any,
        body: Body::Extents(vec![Extent { offset: 0, len: 1, source: ExtentSource::Inline("x".into()) }]),
        umask: 0o22,
        notes: vec![(Note::Head, "head".into())],
    }
}

fn put(bench: &mut Bench, key: &str) -> Attr {
    let update = ObjectUpdate::Put(putting(bench, key));
    let Ok(UpdateReply::Attr(attr)) = change(bench, update) else { panic!("{key} was refused") };
    attr
}

fn page(bench: &Bench, from: &[u8], limit: u16) -> (KeyPage, usize) {
    let from = Bytes::copy_from_slice(from);
    ask(bench, ObjectQuery::List(Listing { prefix: Bytes::new(), from, deep: true, limit }))
}

fn listed(bench: &Bench, limit: u16) -> Vec<String> {
    let mut all: Vec<String> = Vec::new();
    loop {
        let (page, _) =
            page(bench, all.last().map_or(String::new(), |last| format!("{last}\0")).as_bytes(), limit);
        assert_eq!(page.unsorted, None);
        all.extend(page.keys.iter().map(|listed| String::from_utf8(listed.key.to_vec()).unwrap()));
        if page.end {
            return all;
        }
    }
}

#[test]
fn a_refused_put_changes_nothing() {
    let mut bench = bench();
    let old = put(&mut bench, "d/a");
    let claimed = put(&mut bench, "d/c");
    send(&mut bench, Update::Claim { inode: claimed.inode, number: 1 }).unwrap();
    let good = putting(&bench, "d/a");
    let before = bench.without_replies();
    let huge = Extent { offset: 0, len: u64::MAX, source: ExtentSource::Zero };
    for bad in [
        Put { expect: Expect::Absent, ..good.clone() },
        Put { expect: Expect::Unchanged(old.inode, Version(9)), ..good.clone() },
        Put { expect: Expect::Unchanged(claimed.inode, claimed.version), ..putting(&bench, "d/c") },
        Put { below: vec![name("b")], ..good.clone() },
        Put { body: Body::Dir, ..good.clone() },
        Put { body: Body::Unnamed(claimed.inode), ..good.clone() },
        Put { body: Body::Extents(vec![huge]), ..good.clone() },
        Put { notes: vec![(Note::Head, vec![0; NOTES_LEN_MAX + 1].into())], ..putting(&bench, "x/y") },
        putting(&bench, "d"),
    ] {
        change(&mut bench, ObjectUpdate::Put(bad)).unwrap_err();
        assert_eq!(bench.without_replies(), before);
    }
    let swap = ObjectUpdate::Put(Put { expect: Expect::Unchanged(old.inode, old.version), ..good });
    change(&mut bench, swap.clone()).unwrap();
    assert_eq!(change(&mut bench, swap), Err(FsError::Busy));
    assert_eq!(check(&bench.view).unwrap(), [""; 0]);
}

#[test]
fn notes_are_hidden_and_only_tags_outlive_the_contents() {
    let mut bench = bench();
    let inode = put(&mut bench, "a").inode;
    for note in [Note::Parts, Note::Tags] {
        change(&mut bench, ObjectUpdate::Note(inode, note, vec![7; 7680].into())).unwrap();
    }
    let lens = |bench: &Bench| Vec::from_iter(find(bench, "a").notes.iter().map(|(_, bytes)| bytes.len()));
    let set = SetAttr { uid: Some(5), mode: Some(0o600), ..SetAttr::default() };
    send(&mut bench, Update::SetAttrs(SetAttrs { inode, set, by_handle: false })).unwrap();
    assert_eq!(lens(&bench), [4, 7680, 7680]);
    assert_eq!(bench.ask(&Query::ListXattr { inode }), Ok(QueryReply::Xattrs(Vec::new())));
    bench.write(inode, 0, b"y");
    assert_eq!(lens(&bench), [0, 0, 7680]);
    assert_eq!(check(&bench.view).unwrap(), [""; 0]);
    assert_eq!(bench.ask(&Query::AccessKeys), Err(FsError::Unsupported));
}

#[test]
fn pages_of_any_length_give_all_keys_in_the_order_of_their_bytes() {
    let mut bench = bench();
    for key in ["a0", "a/x/y", "a.b", "a/x-", "a-b", "a/z", ".s3-uploads/u/1", "!/a", "b/.s3-uploads"] {
        put(&mut bench, key);
    }
    for limit in 1..13 {
        assert_eq!(
            listed(&bench, limit),
            ["!/", "!/a", "a-b", "a.b", "a/", "a/x-", "a/x/", "a/x/y", "a/z", "a0", "b/"]
        );
    }
}

/// `POHMELFS_KEY_COUNT` sets the size of the directory.
#[test]
fn a_page_of_a_large_directory_reads_few_records_while_names_change() {
    let count: usize = std::env::var("POHMELFS_KEY_COUNT").map_or(5000, |count| count.parse().unwrap());
    let mut bench = bench();
    let mut model = BTreeSet::new();
    for key in (0..count).map(|n| format!("k{n}")) {
        let make = bench.file(&key);
        send(&mut bench, Update::Make(make)).unwrap();
        model.insert(key);
    }
    let steps = count.div_ceil(1000);
    for round in 0..steps + 5 {
        change(&mut bench, ObjectUpdate::Sort(ROOT_INODE)).unwrap();
        let [new, swapped, gone, kept] = [
            format!("k1-{round}"),
            format!("k{round}"),
            format!("k{}", count - 1 - round),
            format!("k{}", count / 2),
        ];
        put(&mut bench, &format!("{new}/f"));
        for (from, to, mode) in [(&new, &swapped, RenameMode::Exchange), (&gone, &kept, RenameMode::Replace)]
        {
            let from_parent = ROOT_INODE;
            let to_parent = ROOT_INODE;
            send(
                &mut bench,
                Update::Rename(Rename {
                    from_parent,
                    from_name: name(from),
                    to_parent,
                    to_name: name(to),
                    mode,
                }),
            )
            .unwrap();
        }
        assert!(model.remove(&gone) && model.remove(&swapped));
        model.extend([new, format!("{swapped}/"), format!("{swapped}/f")]);
        let (page, read) = page(&bench, b"k1", 1000);
        assert!(read < 2200, "a page took {read} records");
        assert!(page.keys.len() == 1000 || (round < steps && page.unsorted == Some(ROOT_INODE)));
    }
    assert!(listed(&bench, 1000).iter().eq(&model));
    assert_eq!(check(&bench.view).unwrap(), [""; 0]);
}

#[test]
fn a_holder_changes_objects_in_a_sorted_directory_by_itself() {
    let mut bench = bench();
    let inode = Vec::from_iter((0..300).map(|n| put(&mut bench, &format!("d/{n}"))))[0].inode;
    let dir = find(&bench, "d").steps[1].inode;
    send(
        &mut bench,
        Update::Delegation(DelegationUpdate::Take { grant: 1, inodes: vec![dir, inode], id_count: 0 }),
    )
    .unwrap();
    let mut delegated = DelegatedRecords::new(bench.session, 1);
    delegated.learn(delegated_records(&bench.view, bench.session, &[dir, inode], true).unwrap(), |_| true);
    let cut = SetAttrs { inode, set: SetAttr { size: Some(0), ..SetAttr::default() }, by_handle: true };
    let moved = Rename {
        from_parent: dir,
        from_name: name("0"),
        to_parent: dir,
        to_name: name("z"),
        mode: RenameMode::Replace,
    };
    let steps = [Update::SetAttrs(cut), Update::Rename(moved)].map(|update| {
        delegated.change(bench.now, &Cred::root(), &update).unwrap().unwrap();
        Logged::Change { at: bench.now, cred: Cred::root(), update: codec::encode(&update).unwrap().into() }
    });
    send(
        &mut bench,
        Update::Delegation(DelegationUpdate::Batch { grant: 1, block: None, steps: steps.into() }),
    )
    .unwrap();
    assert_eq!(listed(&bench, 100).last().unwrap(), "d/z");
    assert_eq!(find(&bench, "d/z").notes[0].1, "");
    assert_eq!(check(&bench.view).unwrap(), [""; 0]);
}

fn inode_at(bench: &Bench, key: &str) -> Option<InodeId> {
    find(bench, key).steps.get(key.split('/').count()).map(|attr| attr.inode)
}

/// The names of a key and of the directories above it.
fn names_of(bench: &Bench, key: &str) -> Vec<Unlink> {
    let steps = find(bench, key).steps;
    let unlink = |(text, pair): (&str, &[Attr])| Unlink {
        parent: pair[0].inode,
        name: name(text),
        dir: pair[1].kind == FileKind::Dir,
    };
    let mut names = Vec::from_iter(key.split('/').zip(steps.windows(2)).map(unlink));
    names.reverse();
    names
}

fn delete(bench: &mut Bench, key: &str) {
    let names = names_of(bench, key);
    change(bench, ObjectUpdate::Remove { names, expect: Expect::Any, unless_last: false }).unwrap();
}

fn attrs(inode: InodeId, set: SetAttr) -> Update {
    Update::SetAttrs(SetAttrs { inode, set, by_handle: false })
}

fn xattr(inode: InodeId, name: &'static [u8], value: Bytes) -> Update {
    Update::SetXattr(SetXattr { inode, name: name.into(), value, mode: XattrMode::Any })
}

/// A list that lets the owner do all, user 9 read, and nobody else anything.
fn list_for_user_9() -> Bytes {
    let entries = [[1, 7, 0], [2, 4, 9], [4, 0, 0], [0x10, 4, 0], [0x20, 0, 0]];
    let entries = entries.into_iter().flat_map(|[tag, rights, id]| [tag, 0, rights, 0, id, 0, 0, 0]);
    [2, 0, 0, 0].into_iter().chain(entries).collect()
}

/// The keys of a listing, with a question mark behind that of an empty prefix.
fn shown(bench: &Bench) -> Vec<String> {
    let text = |listed: &ListedKey| String::from_utf8_lossy(&listed.key).replace('\u{fffd}', "?");
    page(bench, b"", 100).0.keys.iter().map(text).collect()
}

#[test]
fn an_emptied_directory_with_a_setting_stays_and_is_not_listed() {
    let settings: [fn(InodeId) -> Update; 8] = [
        |dir| attrs(dir, SetAttr { mode: Some(0o700), ..SetAttr::default() }),
        |dir| attrs(dir, SetAttr { uid: Some(7), ..SetAttr::default() }),
        |dir| xattr(dir, b"user.a", "b".into()),
        |dir| xattr(dir, b"system.posix_acl_default", list_for_user_9()),
        |dir| Update::Space(SpaceUpdate::SetTrash { dir, keep_ms: Some(5) }),
        |dir| {
            let limit = Limit { bytes: Some(1 << 20), ..Limit::default() };
            Update::Space(SpaceUpdate::SetLimit { account: Account::Dir(dir), limit, force: false })
        },
        |dir| {
            Update::Snapshot(Box::new(SnapshotUpdate::Schedule(dir, vec![Period { secs: 86_400, keep: 1 }])))
        },
        |dir| xattr(dir, ACCESS_LIST, list_for_user_9()),
    ];
    for (index, setting) in settings.into_iter().enumerate() {
        for (level, stays) in [(Level(4), false), (Level::OBJECTS_KEEP, true)] {
            let mut bench = bench_at(level);
            put(&mut bench, "a/b/c/f");
            put(&mut bench, "a/g");
            let dir = inode_at(&bench, "a/b").unwrap();
            send(&mut bench, setting(dir)).unwrap();
            delete(&mut bench, "a/b/c/f");
            assert_eq!(inode_at(&bench, "a/b"), stays.then_some(dir), "setting {index}");
            if stays {
                assert_eq!(shown(&bench), ["a/", "a/b/?", "a/g"]);
                delete(&mut bench, "a/g");
                assert_eq!(shown(&bench), ["a/?"]);
                put(&mut bench, "a/b/new");
                assert_eq!(shown(&bench)[..2], ["a/", "a/b/"]);
            }
            assert_eq!(check(&bench.view).unwrap(), [""; 0]);
        }
    }
}

#[test]
fn a_directory_that_something_depends_on_outlives_its_last_object() {
    let mark: fn(InodeId) -> Update = |dir| Update::Feed(feed::FeedUpdate::Mark(dir));
    let pin: fn(InodeId) -> Update = |dir| Update::Feed(feed::FeedUpdate::Pin(dir));
    let key: fn(InodeId) -> Update = |_| {
        Update::AccessKey(AccessKeyUpdate::Add(Box::new(AccessKey {
            name: "name".into(),
            id: "id".into(),
            secret: "secret".into(),
            uid: 0,
            gid: 0,
            path: vec![name("a"), name("b")],
            bucket: None,
            read_only: false,
        })))
    };
    for (level, dependent) in [(5, mark), (5, key), (6, mark), (6, key), (6, pin)] {
        let mut bench = bench_at(Level(level));
        put(&mut bench, "a/b/b/f");
        let dir = inode_at(&bench, "a/b").unwrap();
        send(&mut bench, dependent(dir)).unwrap();
        delete(&mut bench, "a/b/b/f");
        assert_eq!(inode_at(&bench, "a/b"), (level == 6).then_some(dir));
        assert_eq!(inode_at(&bench, "a/b/b"), None);
        assert_eq!(check(&bench.view).unwrap(), [""; 0]);
    }
}

#[test]
fn a_directory_of_a_mount_outlives_its_keys_until_it_is_cleared() {
    let mut bench = bench();
    let make = MakeNode { kind: FileKind::Dir, mode: 0o755, ..bench.file("d") };
    let dir = bench.made(make);
    put(&mut bench, "d/implied/f");
    delete(&mut bench, "d/implied/f");
    assert_eq!((shown(&bench), bench.attr(dir).size), (vec!["d/?".to_owned()], 0));
    let clear = |bench: &mut Bench, clearing| {
        let name = names_of(bench, "d").remove(0);
        change(bench, ObjectUpdate::Clear(name, clearing)).map(drop)
    };
    send(&mut bench, attrs(dir, SetAttr { mode: Some(0o700), ..SetAttr::default() })).unwrap();
    assert_eq!(clear(&mut bench, Clearing::ForKey), Err(FsError::Exists));
    for (keep_ms, result) in [(Some(5), Err(FsError::Exists)), (None, Ok(()))] {
        send(&mut bench, Update::Space(SpaceUpdate::SetTrash { dir, keep_ms })).unwrap();
        assert_eq!(clear(&mut bench, Clearing::InBucket), result);
    }
    assert_eq!(shown(&bench), [""; 0]);
}

#[test]
fn a_replacement_is_no_more_open_than_its_predecessor() {
    for (level, user, mode, expected) in [
        (Level(4), (7, 7), 0o600, (7, 7, 0o644)),
        (Level::OBJECTS_KEEP, (7, 7), 0o600, (7, 8, 0o600)),
        (Level::OBJECTS_KEEP, (0, 0), 0o4750, (7, 8, 0o750)),
        (Level::OBJECTS_KEEP, (5, 8), 0o660, (7, 8, 0o660)),
        (Level::OBJECTS_KEEP, (5, 8), 0o640, (5, 8, 0o640)),
        (Level::OBJECTS_KEEP, (5, 5), 0o640, (5, 5, 0o600)),
    ] {
        let mut bench = bench_at(level);
        let old = put(&mut bench, "f").inode;
        send(&mut bench, attrs(ROOT_INODE, SetAttr { mode: Some(0o777), ..SetAttr::default() })).unwrap();
        let set = SetAttr { uid: Some(7), gid: Some(8), mode: Some(mode), ..SetAttr::default() };
        send(&mut bench, attrs(old, set)).unwrap();
        let update = Update::Object(Box::new(ObjectUpdate::Put(putting(&bench, "f"))));
        let reply = send_as(&mut bench, Cred { uid: user.0, gid: user.1, groups: Vec::new() }, update);
        let Ok(UpdateReply::Attr(new)) = reply else { panic!("{reply:?}") };
        assert_eq!((new.uid, new.gid, new.mode), expected, "{user:?} replaces {mode:o}");
    }
}

#[test]
fn a_copy_is_no_more_open_than_its_source_and_lists_outlive_a_replacement() {
    let mut bench = bench();
    put(&mut bench, "team/first");
    let team = inode_at(&bench, "team").unwrap();
    send(&mut bench, xattr(team, b"system.posix_acl_default", list_for_user_9())).unwrap();
    let of_team = Source { mode: 0o640, uid: 0, gid: 0, list: Some(list_for_user_9()) };
    let plain = |mode, gid| Source { mode, uid: 0, gid, list: None };
    for (key, source, mode) in [
        ("a", plain(0o644, 5), 0o644),
        ("b", plain(0o640, 0), 0o640),
        ("c", plain(0o640, 5), 0o600),
        ("a", plain(0o400, 0), 0o600),
        ("d", of_team.clone(), 0o600),
        ("team/a", plain(0o640, 0), 0o600),
        ("team/b", of_team, 0o640),
    ] {
        let update = ObjectUpdate::Copy(putting(&bench, key), vec![source]);
        let Ok(UpdateReply::Attr(copy)) = change(&mut bench, update) else { panic!("{key} was refused") };
        assert_eq!(copy.mode, mode, "{key}");
    }
    let old = inode_at(&bench, "b").unwrap();
    send(&mut bench, xattr(old, ACCESS_LIST, list_for_user_9())).unwrap();
    let list_of = |bench: &Bench, inode| bench.ask(&Query::GetXattr { inode, name: ACCESS_LIST.into() });
    let list = list_of(&bench, old).unwrap();
    let new = put(&mut bench, "b").inode;
    assert_eq!(list_of(&bench, new), Ok(list));
    assert_eq!(check(&bench.view).unwrap(), [""; 0]);
}
