//! What versions keep of their admin's settings, and which dates they get.

use super::Bucket;
use crate::namespace::objects::access_keys;
use crate::namespace::rewrite::{FileScan, Looked};
use crate::namespace::store::records::Record;
use crate::namespace::store::{keys, object_locks};
use crate::namespace::{Op, policy_of, space};
use crate::types::calendar::rfc3339;
use crate::types::object_versions::LockMode::{Compliance, Governance};
use crate::types::object_versions::Period::{Days, Years};
use crate::types::object_versions::{DefaultRetention, PutVersion, Refusal, VersionId, VersionsUpdate};
use crate::types::objects::{AccessKey, AccessKeyUpdate, Body};
use crate::types::space::{SpaceStep, SpaceUpdate};
use crate::types::{
    BlockId, BlockRef, Checksum, Cred, Extent, ExtentSource, GroupId, InodeId, Level, Policy, ROOT_INODE,
    StorageClass, Timestamp, Update,
};

const DAY_MS: u64 = 86_400_000;

impl Bucket {
    fn trashed_bytes(&mut self) -> u64 {
        self.free_orphans_and_check();
        space::outlook(&self.bench.view).unwrap().trash.bytes
    }

    fn date(&self, key: &str) -> Timestamp {
        self.find(key, None).version.unwrap().attr.mtime
    }

    fn current_inode(&self, key: &str) -> InodeId {
        self.find(key, None).version.unwrap().attr.inode
    }

    /// Gives the bucket one replica, and its directory `db` five. Returns the latter policy.
    fn protect_db(&mut self) -> Policy {
        let db = self.find("db/", None).trail.steps[2].inode;
        let [weak, strong] = [1, 5].map(|count| Policy { replica_count: Some(count), ..Policy::default() });
        for (dir, policy) in [(self.dir, weak), (db, strong)] {
            self.bench.view.records.insert(keys::policy(dir).to_vec(), policy.encode());
        }
        strong
    }

    fn replica_count(&self, inode: InodeId) -> Option<u8> {
        policy_of(&self.bench.view, inode).unwrap().inherited.policy.replica_count
    }

    /// The classes of the blocks that the rewriter would write for a file.
    fn planned_classes(&self, inode: InodeId) -> Vec<StorageClass> {
        let view = &self.bench.view;
        let Ok(Looked::File(mut scan)) = FileScan::begin(view, inode, self.bench.now) else {
            panic!("no scan")
        };
        let windows = std::iter::from_fn(|| scan.step(view).unwrap());
        windows.filter_map(|window| window.rewrite).map(|plan| plan.class).collect()
    }

    fn put_command(&mut self, key: &str, now: Timestamp) -> Op {
        self.bench.request = self.bench.request.next();
        let request = self.bench.request;
        let update =
            Update::Versions(Box::new(VersionsUpdate::Put(PutVersion { now, ..self.putting(key, "x") })));
        Op::Client {
            session: self.bench.session,
            request,
            lowest_unanswered: request,
            cred: Cred::root(),
            update,
        }
    }
}

#[test]
fn each_destroyed_version_enters_the_trash_unless_it_is_written_off() {
    for (level, kept) in [(Level::VERSIONS, [0; 4]), (Level::NEWEST, [3, 7, 9, 9])] {
        let mut bucket = Bucket::at_level(level, &["d/e/a"]);
        bucket.send(Update::Space(SpaceUpdate::SetTrash { dir: ROOT_INODE, keep_ms: Some(1_000) })).unwrap();
        let buried = bucket.put("d/e/a", "by");
        let lost = bucket.put("lost", "x");
        bucket.set_suspended(true);
        bucket.put("d/e/a", "null");
        assert_eq!(bucket.trashed_bytes(), kept[0]);
        bucket.delete("d/e/a", None);
        assert_eq!(bucket.trashed_bytes(), kept[1]);
        bucket.delete("d/e/a", Some(buried));
        assert_eq!(bucket.trashed_bytes(), kept[2]);
        bucket.delete("d/e/a", Some(VersionId::Null));
        bucket.change(VersionsUpdate::WriteOff(bucket.deleting("lost", Some(lost)))).unwrap().unwrap();
        assert_eq!(bucket.trashed_bytes(), kept[3]);

        bucket.bench.now = bucket.bench.now.plus_millis(DAY_MS);
        bucket.bench.commands(&vec![Op::Space(SpaceStep::Expire { ran_ms: 1_000 }); 9]);
        assert_eq!(bucket.trashed_bytes(), 0);
        let inodes = bucket.bench.view.records.keys().filter(|key| key[0] == keys::INODE);
        assert_eq!(inodes.count(), 2, "only the root and the bucket stay");
    }
}

#[test]
fn an_old_version_follows_the_policy_above_its_key() {
    let mut bucket = Bucket::new(&["db/day/dump", "other"]);
    bucket.protect_db();
    for (key, expected) in [("db/day/dump", Some(5)), ("other", Some(1))] {
        let inode = bucket.current_inode(key);
        bucket.put(key, "rubbish");
        assert_eq!(bucket.replica_count(inode), expected);
        bucket.delete(key, None);
        assert_eq!(bucket.replica_count(inode), expected);
    }
}

#[test]
fn the_rewriter_plans_an_old_version_by_the_policy_above_its_key() {
    let mut bucket = Bucket::new(&["db/other"]);
    bucket.bench.with_groups();
    let id = BlockId { session: bucket.bench.session, index: 1 };
    let block = BlockRef { id, group: GroupId(1), len: 9000, checksum: Checksum(0) };
    let source = ExtentSource::Block { block, block_offset: 0 };
    let mut new = bucket.putting("db/day/dump", "head");
    new.put.body = Body::Extents(vec![Extent { offset: 0, len: 9000, source }]);
    bucket.change(VersionsUpdate::Put(new)).unwrap().unwrap();
    let inode = bucket.current_inode("db/day/dump");
    let class = bucket.protect_db().class();
    assert_eq!(bucket.planned_classes(inode), [class]);
    bucket.put("db/day/dump", "rubbish");
    assert_eq!(bucket.planned_classes(inode), [class]);
    bucket.delete("db/day/dump", None);
    assert_eq!(bucket.planned_classes(inode), [class]);
}

#[test]
fn a_version_in_the_trash_follows_the_policy_above_its_key() {
    let paths = ["db/replaced", "db/a/current", "db/b/marked", "other"];
    let mut bucket = Bucket::new(&paths);
    bucket.protect_db();
    bucket.send(Update::Space(SpaceUpdate::SetTrash { dir: ROOT_INODE, keep_ms: Some(1_000) })).unwrap();
    let inodes = paths.map(|key| bucket.current_inode(key));
    bucket.put("db/replaced", "rubbish");
    bucket.delete("db/b/marked", None);
    for key in paths {
        bucket.delete(key, Some(VersionId::Null));
    }
    assert_eq!(inodes.map(|inode| bucket.replica_count(inode)), [5, 5, 5, 1].map(Some));
}

#[test]
fn a_new_version_has_the_true_date_after_a_clock_was_ahead() {
    let mut bucket = Bucket::new(&[]);
    let now = bucket.bench.now;
    bucket.bench.now = now.plus_millis(30 * DAY_MS);
    let ahead = bucket.bench.now;
    bucket.put("a", "while all clocks are ahead");
    let dated = bucket.put_command("a", now.plus_millis(60_000));
    let of_next_entry = bucket.put_command("b", ahead);
    let outvoting = bucket.put_command("c", now);
    bucket.bench.commands(&[Op::Clock { now, command_count: 1 }, dated, of_next_entry, outvoting]);
    assert_eq!([bucket.date("a"), bucket.date("c")], [now; 2]);
    assert!(bucket.date("b") > ahead);
    assert!(bucket.find("a", None).trail.steps[2].mtime > ahead, "the time of a file never goes back");
}

#[test]
fn each_version_of_a_key_has_a_later_millisecond() {
    let mut bucket = Bucket::new(&["a"]);
    let first = bucket.date("a");
    bucket.delete("a", None);
    assert_eq!(bucket.date("a"), first.plus_millis(1));
    bucket.put("a", "new");
    assert_eq!(bucket.date("a"), first.plus_millis(2));
}

#[test]
fn the_years_of_a_default_follow_the_calendar_from_level_8() {
    for (level, end) in [(Level::VERSIONS, "2025-11-14"), (Level::NEWEST, "2025-11-13")] {
        let mut bucket = Bucket::at_level(level, &[]);
        bucket.bench.now = bucket.bench.now.plus_millis(365 * DAY_MS);
        let default = Some(DefaultRetention { mode: Governance, period: Years(1) });
        bucket.change(VersionsUpdate::ConfigureLock(bucket.dir, default)).unwrap().unwrap();
        bucket.put("a", "x");
        let until = bucket.find("a", None).version.unwrap().lock.retention.unwrap().until;
        assert_eq!([&rfc3339(bucket.date("a"))[..10], &rfc3339(until)[..10]], ["2024-11-13", end]);
    }
}

#[test]
fn a_keeper_only_raises_a_default() {
    let mut bucket = Bucket::new(&[]);
    for (default, is_taken) in [
        (None, true),
        (Some((Governance, Days(365))), true),
        (None, false),
        (Some((Compliance, Days(364))), false),
        (Some((Governance, Years(1))), true),
        (Some((Governance, Years(1))), true),
        (Some((Governance, Days(365))), false),
        (Some((Compliance, Days(366))), true),
        (Some((Compliance, Years(1))), false),
        (Some((Governance, Years(9))), false),
    ] {
        let default = default.map(|(mode, period)| DefaultRetention { mode, period });
        let ruling = bucket.change(VersionsUpdate::StrengthenLock(bucket.dir, default)).unwrap();
        assert_eq!(ruling.err(), (!is_taken).then_some(Refusal::WeakerDefault), "{default:?}");
    }
}

#[test]
fn a_keeper_is_read_only_to_older_gateways_also_after_a_restore() {
    let mut bench = Bucket::new(&[]).bench;
    let [name, id, secret] = ["backup", "ID", "secret"].map(String::from);
    let key =
        AccessKey { name, id, secret, uid: 0, gid: 0, path: Vec::new(), bucket: None, read_only: false };
    bench.update(Update::AccessKey(AccessKeyUpdate::AddKeepingLocks(Box::new(key)))).unwrap();
    let restored = bench.restored().view;
    assert!(access_keys::all(&restored).unwrap()[0].read_only);
    assert_eq!(object_locks::keepers(&restored).unwrap(), ["ID"]);
    bench.update(Update::AccessKey(AccessKeyUpdate::Revoke("backup".into()))).unwrap();
    assert!(object_locks::keepers(&bench.view).unwrap().is_empty());
}
