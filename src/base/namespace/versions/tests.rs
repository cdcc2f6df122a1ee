//! Versions in a namespace in memory.

mod safeguards;
mod tools;

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::namespace::ops::fixture::{Bench, name};
use crate::namespace::store::version_records;
use crate::namespace::{Op, Recorder, Reply, check, is_orphan, orphans, query};
use crate::types::object_versions::*;
use crate::types::objects::{Answer, Body, Expect, Note, ObjectUpdate, Put};
use crate::types::seals::{SealProgress, SealUpdate};
use crate::types::{
    Cred, Extent, ExtentSource, FileKind, FsError, InodeId, Level, MakeNode, Need, Query, ROOT_INODE, Update,
    UpdateReply,
};

/// The bucket `b`, which is open to all, and a gateway's calls.
struct Bucket {
    bench: Bench,
    dir: InodeId,
    user: Cred,
}

impl Bucket {
    /// The `older` keys are put before versioning begins.
    fn new(older: &[&str]) -> Self {
        Self::at_level(Level::NEWEST, older)
    }

    fn at_level(level: Level, older: &[&str]) -> Self {
        let mut bench = Bench::new();
        bench.command(Op::RaiseLevel(level)).unwrap();
        let dir = bench.made(MakeNode { kind: FileKind::Dir, mode: 0o777, ..bench.file("b") });
        let mut bucket = Self { bench, dir, user: Cred::root() };
        for key in older {
            bucket.send(Update::Object(Box::new(ObjectUpdate::Put(bucket.putting(key, "old").put)))).unwrap();
        }
        bucket.change(VersionsUpdate::Seal(SealUpdate::Allow(ROOT_INODE, true))).unwrap().unwrap();
        bucket.set_suspended(false);
        bucket
    }

    fn set_suspended(&mut self, is_suspended: bool) {
        let step =
            VersionsUpdate::Seal(SealUpdate::Step { dir: self.dir, is_suspended, waits_for_mounts: false });
        let done = Ok(UpdateReply::Versions(Box::new(Ok(Outcome::Seal(SealProgress::Done)))));
        assert!((0..2000).any(|_| self.send(Update::Versions(Box::new(step.clone()))) == done));
    }

    fn send(&mut self, update: Update) -> Reply {
        self.bench.request = self.bench.request.next();
        let session = self.bench.session;
        let request = self.bench.request;
        let cred = self.user.clone();
        self.bench.command(Op::Client { session, request, lowest_unanswered: request, cred, update })
    }

    /// Also checks that an update without an outcome has changed nothing.
    fn change(&mut self, update: VersionsUpdate) -> Result<Ruling, FsError> {
        let before = self.bench.without_replies();
        let result = self.send(Update::Versions(Box::new(update))).map(|reply| match reply {
            UpdateReply::Versions(ruling) => *ruling,
            other => panic!("{other:?}"),
        });
        assert!(matches!(result, Ok(Ok(_))) || before == self.bench.without_replies(), "{result:?}");
        result
    }

    fn key(&self, key: &str) -> ObjectKey {
        ObjectKey { bucket: self.dir, key: key.to_owned().into() }
    }

    /// The answer, and the number of records that it took.
    fn ask<T: serde::de::DeserializeOwned>(
        &self,
        dir: InodeId,
        asked: VersionsQuery,
    ) -> Result<(T, usize), FsError> {
        let recorder = Recorder::new(&self.bench.view);
        let reply = query(&recorder, &self.user, &Query::Versions(dir, Box::new(asked))).unwrap()?;
        let read = recorder.finish();
        let count = read.single.len() + read.ranges.iter().map(|range| range.records.len()).sum::<usize>();
        Ok((reply.objects::<Answer<T>>().unwrap().0, count))
    }

    fn find(&self, key: &str, version: Option<VersionId>) -> FoundKey {
        let names = self.key(key).names().unwrap();
        let is_dir = key.ends_with('/');
        let notes = vec![Note::Head];
        let find = FindKey { bucket: vec![name("b")], names, is_dir, version, notes, extents: true };
        self.ask(ROOT_INODE, VersionsQuery::Find(find)).unwrap().0
    }

    /// The head of a version. That of a marker is empty.
    fn head(&self, key: &str, version: Option<VersionId>) -> Option<Bytes> {
        let found = self.find(key, version);
        Some(if found.version?.is_marker { Bytes::new() } else { found.trail.notes[0].1.clone() })
    }

    fn seen(&self, key: &str, version: Option<VersionId>) -> SeenPath {
        let found = self.find(key, version);
        SeenPath::new(&found.trail.steps[1..], &self.key(key).names().unwrap(), found.heir, false)
    }

    fn putting(&self, key: &str, text: &str) -> PutVersion {
        let SeenPath { names, below, .. } = self.seen(key, None);
        let text = Bytes::from(text.to_owned());
        let extent = Extent { offset: 0, len: text.len() as u64, source: ExtentSource::Inline(text.clone()) };
        let body = if key.ends_with('/') { Body::Dir } else { Body::Extents(vec![extent]) };
        let parent = names[0].parent;
        let name = names[0].name.clone();
        let notes = vec![(Note::Head, text)];
        let put = Put { parent, name, below, expect: Expect::Any, body, umask: 0o22, notes };
        PutVersion {
            key: self.key(key),
            put,
            sources: Vec::new(),
            lock: ObjectLock::default(),
            now: self.bench.now,
        }
    }

    fn put(&mut self, key: &str, text: &str) -> VersionId {
        match self.change(VersionsUpdate::Put(self.putting(key, text))) {
            Ok(Ok(Outcome::Put(_, version))) => version,
            other => panic!("{key}: {other:?}"),
        }
    }

    fn deleting(&self, key: &str, version: Option<VersionId>) -> Delete {
        let seen = self.seen(key, version);
        let now = self.bench.now;
        Delete { key: self.key(key), version, expect: Expect::Any, bypass: None, now, seen }
    }

    fn delete(&mut self, key: &str, version: Option<VersionId>) -> VersionId {
        match self.change(VersionsUpdate::Delete(self.deleting(key, version))) {
            Ok(Ok(Outcome::Deleted { version, .. })) => version,
            other => panic!("{key}: {other:?}"),
        }
    }

    fn page(&self, listing: VersionListing) -> Result<(VersionPage, usize), FsError> {
        self.ask(self.dir, VersionsQuery::List(listing))
    }

    fn keys(
        &self,
        prefix: &'static str,
        delimiter: &'static str,
        from: &'static str,
    ) -> Result<Vec<Bytes>, FsError> {
        let [prefix, delimiter, from] = [prefix, delimiter, from].map(Bytes::from);
        let (page, _) = self.page(VersionListing { prefix, delimiter, from, after: None, limit: 99 })?;
        Ok(page.entries.into_iter().map(|entry| entry.key).collect())
    }

    /// The whole history, read in short pages.
    fn history(&self) -> Vec<(Bytes, VersionId, Bytes)> {
        let mut all: Vec<(Bytes, VersionId, Bytes)> = Vec::new();
        loop {
            let (from, after) = all.last().map(|(key, id, _)| (key.clone(), Some(*id))).unwrap_or_default();
            let (page, _) =
                self.page(VersionListing { from, after, limit: 3, ..VersionListing::default() }).unwrap();
            all.extend(
                page.entries.into_iter().map(|entry| (entry.key, entry.version.unwrap().id, entry.head)),
            );
            if page.end {
                return all;
            }
        }
    }

    fn free_orphans_and_check(&mut self) {
        let all = orphans(&self.bench.view, None, 999).unwrap();
        self.bench.command(Op::FreeOrphans(all.iter().map(|orphan| orphan.inode).collect())).unwrap();
        assert_eq!(check(&self.bench.view).unwrap(), Vec::<String>::new());
    }
}

#[test]
fn random_calls_leave_the_history_of_s3() {
    const KEYS: [&str; 6] = ["a", "d-", "d/", "d/e/", "d/e/f", "d/g"];
    let mut bucket = Bucket::new(&[]);
    let mut is_suspended = false;
    let mut seed = 1u32;
    let mut draw = |bound: usize| {
        seed = seed.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (seed >> 16) as usize % bound
    };
    // The newest version comes first.
    let mut model = BTreeMap::<&str, Vec<(VersionId, Bytes)>>::new();
    for step in 0..600 {
        if step % 75 == 74 {
            is_suspended = !is_suspended;
            bucket.set_suspended(is_suspended);
            bucket.free_orphans_and_check();
        }
        let key = KEYS[draw(KEYS.len())];
        let versions = model.entry(key).or_default();
        if !versions.is_empty() && draw(2) == 0 {
            let (id, _) = versions.remove(draw(versions.len()));
            bucket.delete(key, Some(id));
            assert_eq!(bucket.head(key, Some(id)), None);
        } else {
            let text = if draw(3) == 0 { String::new() } else { step.to_string() };
            let id = if text.is_empty() { bucket.delete(key, None) } else { bucket.put(key, &text) };
            assert_eq!(id == VersionId::Null, is_suspended);
            versions.retain(|(old, _)| !is_suspended || *old != id);
            versions.insert(0, (id, text.into()));
        }
        let mut expected = Vec::new();
        for (key, versions) in &model {
            assert_eq!(
                bucket.head(key, None),
                versions.first().map(|(_, head)| head.clone()),
                "{step} {key}"
            );
            expected.extend(versions.iter().map(|(id, head)| (Bytes::from(*key), *id, head.clone())));
        }
        assert_eq!(bucket.history(), expected, "{step}");
    }
    for (key, versions) in model {
        for (id, head) in versions {
            assert_eq!(bucket.head(key, Some(id)), Some(head));
            bucket.delete(key, Some(id));
        }
    }
    bucket.free_orphans_and_check();
    assert_eq!(bucket.find("a", None).versioning.unwrap().totals, HistoryTotals::default());
    assert_eq!(bucket.bench.attr(bucket.dir).size, 0);
}

#[test]
fn an_older_object_is_the_null_version_and_comes_back_as_it_was() {
    let longest = "d/".repeat(511) + "ab";
    for key in ["d/e/a", "d/e/", &longest] {
        let mut bucket = Bucket::new(&[key]);
        let old = bucket.find(key, Some(VersionId::Null)).version.unwrap().attr;
        let new = bucket.put(key, "new");
        let marker = bucket.delete(key, None);
        assert_eq!(bucket.bench.attr(bucket.dir).size, 0, "the directories go with the last key");
        assert_eq!(bucket.head("other", Some(new)), None);
        let inode = bucket.find(key, Some(new)).version.unwrap().attr.inode;
        bucket.free_orphans_and_check();
        bucket.delete(key, Some(new));
        assert!(is_orphan(&bucket.bench.view, inode).unwrap());
        bucket.delete(key, Some(marker));
        assert_eq!(bucket.head(key, None).unwrap(), "old");
        assert_eq!(bucket.find(key, None).version.unwrap().attr.mtime, old.mtime);
        bucket.free_orphans_and_check();
    }
}

#[test]
fn a_version_does_not_come_back_over_another_key() {
    for (key, other) in [("a", "a/b"), ("a/b", "a"), ("a/", "a")] {
        let mut bucket = Bucket::new(&[key]);
        let marker = Some(bucket.delete(key, None));
        bucket.put(other, "other");
        let undelete = VersionsUpdate::Delete(bucket.deleting(key, marker));
        assert_eq!(bucket.change(undelete), Ok(Err(Refusal::Collision)));
        bucket.delete(other, None);
        bucket.delete(key, marker);
        assert_eq!(bucket.head(key, None).unwrap(), "old");
    }
}

#[test]
fn an_update_that_has_seen_another_state_is_busy() {
    let mut bucket = Bucket::new(&["d/a", "e"]);
    let second = bucket.put("d/a", "2");
    let third = bucket.put("d/a", "3");
    let outdated = bucket.deleting("d/a", Some(third));
    bucket.delete("d/a", Some(second));
    let mut short = bucket.deleting("d/a", None);
    short.seen.names.truncate(1);
    for update in [
        VersionsUpdate::Delete(outdated),
        VersionsUpdate::Delete(short),
        VersionsUpdate::Delete(Delete { key: bucket.key("e"), ..bucket.deleting("d/a", None) }),
        VersionsUpdate::Delete(Delete { expect: Expect::Absent, ..bucket.deleting("e", None) }),
        VersionsUpdate::Put(PutVersion { key: bucket.key("e"), ..bucket.putting("d/a", "4") }),
    ] {
        assert_eq!(bucket.change(update), Err(FsError::Busy));
    }
    for bad in ["", "/", "a//b", "a\0", "../a", ".s3-uploads/a"] {
        let delete = Delete { key: bucket.key(bad), ..bucket.deleting("e", None) };
        assert_eq!(bucket.change(VersionsUpdate::Delete(delete)), Err(FsError::Invalid), "{bad}");
    }
}

#[test]
fn history_is_guarded_by_the_rights_of_its_path_and_its_inode() {
    let mut bucket = Bucket::new(&["open/a"]);
    let mut secret = bucket.putting("private/a", "secret");
    secret.put.umask = 0o77;
    bucket.change(VersionsUpdate::Put(secret)).unwrap().unwrap();
    let [_, marker] = ["open/a", "private/a"].map(|key| bucket.delete(key, None));
    let deletions =
        [bucket.deleting("open/a", Some(VersionId::Null)), bucket.deleting("private/a", Some(marker))];
    bucket.user = user(5);
    for delete in deletions {
        assert_eq!(bucket.change(VersionsUpdate::Delete(delete)), Err(FsError::Denied));
    }
    assert_eq!(bucket.keys("", "/", "").unwrap(), ["open/", "private/"]);
    assert_eq!(bucket.keys("o", "", "").unwrap(), ["open/a", "open/a"]);
    for prefix in ["", "private/", "private/none"] {
        assert_eq!(bucket.keys(prefix, "", ""), Err(FsError::Denied));
    }
}

fn user(uid: u32) -> Cred {
    Cred { uid, gid: uid, groups: Vec::new() }
}

#[test]
fn directories_come_back_to_a_user_who_could_make_them() {
    for (author, restorer, mode, owner) in
        [(5, 0, 0o777, 5), (5, 6, 0o777, 5), (0, 6, 0o777, 6), (5, 0, 0o755, 0)]
    {
        let mut bucket = Bucket::new(&[]);
        bucket.user = user(author);
        bucket.put("d/e/a", "x");
        let marker = bucket.delete("d/e/a", None);
        bucket.user = Cred::root();
        bucket.change(VersionsUpdate::Amend(Amendment::Mode(bucket.dir, mode))).unwrap().unwrap();
        bucket.user = user(restorer);
        bucket.delete("d/e/a", Some(marker));
        let steps = bucket.find("d/e/a", None).trail.steps;
        assert_eq!([2, 3, 4].map(|depth| steps[depth].uid), [owner, owner, author]);
    }
}

#[test]
fn a_directory_that_is_made_anew_gives_no_right_to_destroy_a_version() {
    let mut bucket = Bucket::new(&[]);
    let version = bucket.put("d/a", "x");
    let marker = bucket.delete("d/a", None);
    bucket.user = user(5);
    bucket.put("d/mine", "x");
    bucket.delete("d/a", Some(marker));
    let delete = VersionsUpdate::Delete(bucket.deleting("d/a", Some(version)));
    assert_eq!(bucket.change(delete), Err(FsError::Denied));
}

#[test]
fn a_version_of_a_directory_keeps_its_time_and_the_directory_never_goes_back() {
    let mut bucket = Bucket::new(&[]);
    let first = Some(bucket.put("d/", "1"));
    let time = |bucket: &Bucket| bucket.find("d/", first).version.unwrap().attr.mtime;
    let made = time(&bucket);
    bucket.put("d/a", "x");
    assert_eq!(time(&bucket), made);
    let second = Some(bucket.put("d/", "2"));
    assert_eq!(time(&bucket), made);
    let of_dir = bucket.find("d/", None).trail.steps[2].mtime;
    bucket.delete("d/", second);
    assert_eq!(time(&bucket), made);
    assert!(bucket.find("d/", None).trail.steps[2].mtime > of_dir);
}

#[test]
fn a_first_page_begins_behind_the_deleted_versions() {
    let mut bucket = Bucket::new(&[]);
    let [VersionId::Number(older), newer, _] = ["b", "b", "c"].map(|key| bucket.put(key, "x")) else {
        panic!()
    };
    bucket.delete("b", Some(newer));
    let range = version_records::history_from(&bucket.bench.view, &bucket.key(""), b"").unwrap();
    assert_eq!(range.from, version_records::entry_key(&bucket.key("b"), older));
    for (prefix, from, keys) in
        [("", "b", "bc"), ("", "bb", "c"), ("c", "a", "c"), ("b", "c", ""), ("a", "", "")]
    {
        assert_eq!(bucket.keys(prefix, "", from).unwrap().concat(), keys.as_bytes());
    }
}

#[test]
fn a_page_reads_only_its_own_entries_and_goes_on_behind_a_deleted_one() {
    let mut bucket = Bucket::new(&[]);
    let ids = Vec::from_iter((0..200).map(|_| bucket.put("d/a", "x")));
    bucket.put("e", "x");
    bucket.delete("d/a", Some(ids[100]));
    let short = VersionListing { limit: 2, ..VersionListing::default() };
    let (page, read) =
        bucket.page(VersionListing { from: "d/a".into(), after: Some(ids[100]), ..short.clone() }).unwrap();
    assert_eq!(page.entries[0].version.as_ref().unwrap().id, ids[99]);
    assert!(!page.end && read < 30, "{read}");
    let (page, read) = bucket.page(VersionListing { delimiter: "/".into(), ..short }).unwrap();
    assert!(page.end && read < 30, "{read}");
    assert_eq!(bucket.keys("", "", "d/a\0").unwrap(), ["e"]);
}

#[test]
fn a_write_off_needs_a_servers_key_and_passes_a_retention_but_no_hold() {
    let mut bucket = Bucket::new(&[]);
    bucket.change(VersionsUpdate::ConfigureLock(bucket.dir, None)).unwrap().unwrap();
    bucket.put("d/a", "older");
    let version = Some(bucket.put("d/a", "lost"));
    let key = bucket.key("d/a");
    let now = bucket.bench.now;
    let lock = |change| VersionsUpdate::Lock { key: key.clone(), version, change, now };
    let retention = Some(Retention { mode: LockMode::Compliance, until: now.plus_millis(3_600_000) });
    bucket.change(lock(LockChange::Retention { retention, bypass: None })).unwrap().unwrap();
    bucket.change(lock(LockChange::Hold(true))).unwrap().unwrap();
    let order = VersionsUpdate::WriteOff(bucket.deleting("d/a", version));
    std::assert_matches!(Update::Versions(Box::new(order.clone())).describe().need, Need::Server);
    assert_eq!(bucket.change(order.clone()), Ok(Err(Refusal::Locked)));
    bucket.change(lock(LockChange::Hold(false))).unwrap().unwrap();
    let unnamed = VersionsUpdate::WriteOff(bucket.deleting("d/a", None));
    assert_eq!(bucket.change(unnamed), Ok(Err(Refusal::NoSuchVersion)));
    let of_gateway = VersionsUpdate::Delete(bucket.deleting("d/a", version));
    assert_eq!(bucket.change(of_gateway), Ok(Err(Refusal::Locked)));
    bucket.change(order).unwrap().unwrap();
    assert_eq!(bucket.head("d/a", None), Some(Bytes::from("older")));
    assert!(!crate::namespace::has_locked_versions(&bucket.bench.view).unwrap());
}
