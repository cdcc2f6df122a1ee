//! Versions beside quotas, the trash, the rewriter, the check and dumps.

use super::Bucket;
use crate::namespace::ops::fixture::name;
use crate::namespace::store::keys;
use crate::namespace::store::records::{Orphan, Record};
use crate::namespace::store::version_records::{BUCKET, VERSIONED};
use crate::namespace::{check, rewrite, space};
use crate::types::object_versions::{
    BucketState, VersionId, VersionListing, VersionedBuckets, VersionsQuery, VersionsUpdate,
};
use crate::types::objects::Body;
use crate::types::space::{Account, ItemId, Limit, SpaceAnswer, SpaceQuery, SpaceUpdate};
use crate::types::{
    Cred, Extent, ExtentSource, FileKind, FsError, InodeId, Link, MakeNode, ROOT_INODE, SessionId, Unlink,
    Update,
};

impl Bucket {
    fn order(&mut self, update: SpaceUpdate) {
        self.send(Update::Space(update)).unwrap();
    }

    fn limit(&mut self, bytes: Option<u64>, inodes: Option<u64>) {
        let account = Account::Dir(self.dir);
        let limit = Limit::new(bytes, inodes);
        self.order(SpaceUpdate::SetLimit { account, limit, force: true });
    }

    /// The bytes and inodes that count against the bucket.
    fn usage(&mut self) -> (u64, u64) {
        assert_eq!(check(&self.bench.view).unwrap(), [""; 0]);
        let answer = space::answer(&self.bench.view, &self.user, SpaceQuery::Quota(Account::Dir(self.dir)));
        let Ok(Ok(SpaceAnswer::Quota(quota))) = answer else { panic!("{answer:?}") };
        self.free_orphans_and_check();
        quota.usage.map(|usage| (usage.used, usage.inodes())).unwrap()
    }

    fn inode(&self, key: &str, version: VersionId) -> InodeId {
        self.find(key, Some(version)).version.unwrap().attr.inode
    }

    /// Has a version `null`, a current and a noncurrent version, and a marker.
    fn with_history() -> Self {
        let mut bucket = Self::new(&["d/a"]);
        bucket.put("d/a", "first");
        bucket.delete("d/a", None);
        bucket.put("k", "two");
        bucket
    }
}

#[test]
fn versions_fill_a_quota_and_can_be_deleted_when_it_is_full() {
    let mut bucket = Bucket::new(&["a"]);
    bucket.put("a", "four");
    bucket.limit(Some(9), Some(3));
    assert_eq!(bucket.usage(), (7, 2), "the first count finds the noncurrent version");
    assert_eq!(bucket.change(VersionsUpdate::Put(bucket.putting("a", "big"))), Err(FsError::Quota));
    let newest = bucket.put("a", "ok");
    let marker = bucket.delete("a", None);
    assert_eq!(bucket.usage(), (9, 4));
    for key in ["a", "never"] {
        assert_eq!(bucket.change(VersionsUpdate::Delete(bucket.deleting(key, None))), Err(FsError::Quota));
    }
    for (version, left) in [(marker, (9, 3)), (VersionId::Null, (6, 2)), (newest, (4, 1))] {
        bucket.delete("a", Some(version));
        assert_eq!(bucket.usage(), left);
    }
}

#[test]
fn sums_follow_directories_and_suspension_and_leave_out_the_trash() {
    let mut bucket = Bucket::new(&[]);
    bucket.limit(Some(999), None);
    bucket.order(SpaceUpdate::SetTrash { dir: ROOT_INODE, keep_ms: Some(90_000) });
    for state in [BucketState::Enabled, BucketState::Suspended] {
        bucket.set_suspended(state == BucketState::Suspended);
        for key in ["d/e/a", "d/", "d/e/a", "d/"] {
            bucket.put(key, "x");
            bucket.usage();
            bucket.delete(key, None);
            bucket.usage();
        }
    }
    assert_eq!(bucket.usage(), (2, 10));
    for (key, version, _) in bucket.history() {
        bucket.delete(str::from_utf8(&key).unwrap(), Some(version));
        bucket.usage();
    }
    assert_eq!(bucket.usage(), (0, 0));
    assert_eq!(space::outlook(&bucket.bench.view).unwrap().trash.bytes, 4);
}

#[test]
fn the_end_of_an_old_link_in_the_trash_frees_no_version() {
    let mut bucket = Bucket::new(&[]);
    bucket.dir = bucket.bench.made(MakeNode { kind: FileKind::Dir, ..bucket.bench.file("c") });
    let inode =
        bucket.bench.made(MakeNode { parent: bucket.dir, content: "x".into(), ..bucket.bench.file("a") });
    bucket.order(SpaceUpdate::SetTrash { dir: ROOT_INODE, keep_ms: Some(90_000) });
    bucket.send(Update::Link(Link { inode, parent: ROOT_INODE, name: name("link") })).unwrap();
    bucket.send(Update::Unlink(Unlink { parent: ROOT_INODE, name: name("link"), dir: false })).unwrap();
    bucket.set_suspended(false);
    let mut put = bucket.putting("a", "new");
    put.put.parent = bucket.dir;
    bucket.change(VersionsUpdate::Put(put)).unwrap().unwrap();
    let trash = |bucket: &Bucket| space::outlook(&bucket.bench.view).unwrap().trash;
    assert_eq!((trash(&bucket).inodes, trash(&bucket).bytes), (1, 0));
    let item = ItemId { dir: ROOT_INODE, number: 1 };
    let parent = ROOT_INODE;
    let restore = SpaceUpdate::Restore { below: parent, item, inode, parent, name: name("link") };
    assert_eq!(bucket.send(Update::Space(restore)), Err(FsError::NotOwner));
    bucket.order(SpaceUpdate::Empty(vec![item]));
    bucket.free_orphans_and_check();
    assert_eq!((trash(&bucket).inodes, bucket.bench.attr(inode).size), (0, 1));
}

#[test]
fn the_rewriter_visits_a_version_until_it_is_deleted() {
    let mut bucket = Bucket::new(&[]);
    let mut put = bucket.putting("a", "");
    put.put.body = Body::Extents(vec![Extent { offset: 0, len: 9_000, source: ExtentSource::Zero }]);
    bucket.change(VersionsUpdate::Put(put)).unwrap().unwrap();
    let version = bucket.history()[0].1;
    bucket.delete("a", None);
    let files = |bucket: &Bucket| rewrite::files_after(&bucket.bench.view, InodeId(0)).unwrap().0;
    assert_eq!(files(&bucket), [bucket.inode("a", version)]);
    bucket.delete("a", Some(version));
    assert!(files(&bucket).is_empty());
}

#[test]
fn the_check_misses_no_lost_record_of_a_history_and_no_version_that_would_be_freed() {
    let mut bucket = Bucket::with_history();
    bucket.free_orphans_and_check();
    let inode = bucket.inode("d/a", VersionId::Null);
    let at = bucket.bench.now;
    let view = &mut bucket.bench.view;
    let all = view.records.range(vec![keys::VERSIONS, BUCKET]..vec![keys::VERSIONS, VERSIONED + 1]);
    let all = Vec::from_iter(all.map(|(key, _)| key.clone()));
    assert_eq!(all.len(), 11);
    for key in all {
        let value = view.records.remove(&key).unwrap();
        assert!(!check(&*view).unwrap().is_empty(), "{key:02x?}");
        view.records.insert(key, value);
    }
    let orphan = Orphan { at, sessions_below: SessionId(2), freeing: false, born: None };
    view.records.insert(keys::orphan(inode).to_vec(), orphan.encode());
    assert_eq!(check(&*view).unwrap(), [format!("inode {inode} has nlink 0 and an orphan record")]);
}

#[test]
fn a_restore_keeps_the_history_and_its_charges() {
    let mut bucket = Bucket::with_history();
    bucket.limit(Some(99), None);
    let before = bucket.page(VersionListing::all()).unwrap().0;
    bucket.bench = bucket.bench.restored();
    assert_eq!(bucket.usage(), (11, 4));
    assert_eq!(bucket.page(VersionListing::all()).unwrap().0, before);
    let first = bucket.page(VersionListing { limit: 1, ..VersionListing::all() }).unwrap().0;
    let rest = bucket.page(VersionListing::behind(&first).unwrap()).unwrap().0;
    assert_eq!((rest.nameless().count(), VersionListing::behind(&rest)), (2, None));
}

#[test]
fn a_tree_shows_the_buckets_that_the_caller_can_list() {
    let mut bucket = Bucket::new(&["d/a"]);
    let open = bucket.dir;
    let inner = bucket.find("d/a", None).trail.steps[2].inode;
    let parent = bucket.bench.made(MakeNode { kind: FileKind::Dir, mode: 0o711, ..bucket.bench.file("p") });
    bucket.dir =
        bucket.bench.made(MakeNode { parent, kind: FileKind::Dir, mode: 0o777, ..bucket.bench.file("q") });
    bucket.set_suspended(true);
    let shown = |bucket: &Bucket, top, after| {
        let found: VersionedBuckets = bucket.ask(top, VersionsQuery::Buckets(after)).unwrap().0;
        let paths = found.buckets.iter().map(|one| format!("[{}]", one.path.escape_ascii()));
        (found.is_inside, String::from_iter(paths))
    };
    assert_eq!(shown(&bucket, ROOT_INODE, None), (false, "[b][p/q]".into()));
    assert_eq!(shown(&bucket, ROOT_INODE, Some(open)), (false, "[p/q]".into()));
    assert_eq!(shown(&bucket, open, None), (false, "[]".into()));
    assert_eq!(shown(&bucket, inner, None), (true, String::new()));
    bucket.user = Cred { uid: 7, gid: 7, groups: Vec::new() };
    assert_eq!(shown(&bucket, ROOT_INODE, None), (false, "[b]".into()));
}
