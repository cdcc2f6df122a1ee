//! Samples of what S3 gateways send and get.

use crate::types::objects::*;
use crate::types::{Extent, ExtentSource, InodeId, Name, Query, Unlink, Update, Version};

fn name() -> Name {
    Name::new("a").unwrap()
}

pub(crate) fn access_key() -> AccessKey {
    let id = "i".into();
    let secret = "s".into();
    let path = vec![name()];
    let bucket = Some(name());
    AccessKey { name: "n".into(), id, secret, uid: 5, gid: 6, path, bucket, read_only: true }
}

pub(super) fn updates() -> Vec<Update> {
    let parent = InodeId(3);
    let put = |expect, body| {
        let notes = vec![(Note::Head, "h".into())];
        Put { parent, name: name(), below: vec![name()], expect, body, umask: 0o22, notes }
    };
    let names = vec![Unlink { parent, name: name(), dir: false }];
    let objects = [
        ObjectUpdate::Put(put(Expect::Any, Body::Dir)),
        ObjectUpdate::Put(put(
            Expect::Absent,
            Body::Extents(vec![Extent { offset: 0, len: 2, source: ExtentSource::Zero }]),
        )),
        ObjectUpdate::Put(put(Expect::Unchanged(InodeId(4), Version(2)), Body::Unnamed(InodeId(5)))),
        ObjectUpdate::Remove { names, expect: Expect::Any, unless_last: true },
        ObjectUpdate::Note(parent, Note::Tags, "t".into()),
        ObjectUpdate::Sort(parent),
    ];
    let keys = [
        AccessKeyUpdate::Add(Box::new(access_key())),
        AccessKeyUpdate::Revoke("n".into()),
        AccessKeyUpdate::AddKeepingLocks(Box::new(access_key())),
    ];
    let sources = vec![Source { mode: 0o640, uid: 5, gid: 6, list: Some("l".into()) }];
    let later = [Clearing::ForKey, Clearing::InBucket, Clearing::Bucket]
        .map(|clearing| ObjectUpdate::Clear(Unlink { parent, name: name(), dir: true }, clearing))
        .into_iter()
        .chain([ObjectUpdate::Copy(put(Expect::Any, Body::Unnamed(InodeId(5))), sources)])
        .chain([ObjectUpdate::Note(parent, Note::Settled, "s".into())]);
    let objects = objects.into_iter().chain(later);
    objects.map(Box::new).map(Update::Object).chain(keys.map(Update::AccessKey)).collect()
}

pub(super) fn find() -> Query {
    let notes = vec![Note::Head, Note::Parts, Note::Tags, Note::Cors, Note::Implied, Note::Upload];
    Query::Object(InodeId(300), Box::new(ObjectQuery::Find { path: vec![name()], notes, extents: true }))
}

pub(super) fn list() -> Query {
    let listing = Listing { prefix: "p".into(), from: "f".into(), deep: true, limit: 300 };
    Query::Object(InodeId(300), Box::new(ObjectQuery::List(listing)))
}

#[test]
fn golden_answers_about_objects() {
    let attr = super::samples::found().attr;
    let notes = vec![(Note::Head, "h".into())];
    let trail = Trail { steps: vec![attr.clone()], may_change: false, may_read: true, notes, extents: None };
    let keys = vec![ListedKey { key: "k".into(), attr, head: "h".into() }];
    let page = KeyPage { keys, end: false, unsorted: Some(InodeId(3)) };
    super::check("objects", [super::of("Trail", [trail]), super::of("KeyPage", [page])].concat());
}
