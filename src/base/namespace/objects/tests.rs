//! Objects in a namespace in memory.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::super::ops::fixture::{Bench, name};
use super::super::{Op, Owned, Recorder, Reply, check, owned_records, query};
use crate::types::objects::*;
use crate::types::*;

fn bench() -> Bench {
    let mut bench = Bench::new();
    bench.command(Op::RaiseLevel(Level::NEWEST)).unwrap();
    bench
}

/// Lets the namespace forget earlier replies, so that a test may send any number of updates.
fn send(bench: &mut Bench, update: Update) -> Reply {
    bench.request = bench.request.next();
    let (session, request) = (bench.session, bench.request);
    bench.command(Op::Client { session, request, lowest_unanswered: request, cred: Cred::root(), update })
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
    let (path, steps) = (Vec::from_iter(key.split('/').map(name)), find(bench, key).steps);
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
    let (old, claimed) = (put(&mut bench, "d/a"), put(&mut bench, "d/c"));
    send(&mut bench, Update::Claim { inode: claimed.inode, number: 1 }).unwrap();
    let (good, before) = (putting(&bench, "d/a"), bench.without_replies());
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
    let (mut bench, mut model) = (bench(), BTreeSet::new());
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
            let (from_parent, to_parent) = (ROOT_INODE, ROOT_INODE);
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
fn an_owner_changes_objects_in_a_sorted_directory_by_itself() {
    let mut bench = bench();
    let inode = Vec::from_iter((0..300).map(|n| put(&mut bench, &format!("d/{n}"))))[0].inode;
    let dir = find(&bench, "d").steps[1].inode;
    send(&mut bench, Update::Owner(OwnerUpdate::Take { grant: 1, inodes: vec![dir, inode], id_count: 0 }))
        .unwrap();
    let mut owned = Owned::new(bench.session, 1);
    owned.learn(owned_records(&bench.view, bench.session, &[dir, inode], true).unwrap(), |_| true);
    let cut = SetAttrs { inode, set: SetAttr { size: Some(0), ..SetAttr::default() }, by_handle: true };
    let moved = Rename {
        from_parent: dir,
        from_name: name("0"),
        to_parent: dir,
        to_name: name("z"),
        mode: RenameMode::Replace,
    };
    let steps = [Update::SetAttrs(cut), Update::Rename(moved)].map(|update| {
        owned.change(bench.now, &Cred::root(), &update).unwrap().unwrap();
        Logged::Change { at: bench.now, cred: Cred::root(), update: codec::encode(&update).unwrap().into() }
    });
    send(&mut bench, Update::Owner(OwnerUpdate::Batch { grant: 1, block: None, steps: steps.into() }))
        .unwrap();
    assert_eq!(listed(&bench, 100).last().unwrap(), "d/z");
    assert_eq!(find(&bench, "d/z").notes[0].1, "");
    assert_eq!(check(&bench.view).unwrap(), [""; 0]);
}
