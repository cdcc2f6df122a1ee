//! Streams carry the versions and locks of buckets, and a restore brings them back.

use std::io::Cursor;
use std::path::Path;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::join_all;

use super::tests::{cluster, receive};
use super::{Lacks, Position, Progress, Resumption, inventory_of_streams};
use crate::namespace::{self, Op};
use crate::testing::Fake;
use crate::types::object_versions::*;
use crate::types::objects::{Body, Expect, Listing, Note, Put};
use crate::types::snapshots::Snapshot;
use crate::types::*;
use crate::{Client, runtime};

const KEYS: [&str; 5] = ["a", "d/", "d/e/f", "d/g", ".pohmelfs-versions"];

/// A bucket, and the calls of a gateway.
struct Bucket<'a> {
    client: &'a Client,
    path: String,
    dir: InodeId,
}

/// What S3 shows of a version: key, id, date, lock, whether it is a marker, and its head.
type Shown = (Bytes, VersionId, Timestamp, ObjectLock, bool, Bytes);

impl<'a> Bucket<'a> {
    async fn at(client: &'a Client, top: &str) -> Self {
        let path = format!("{top}/b");
        Self { client, dir: client.stat(&path).await.unwrap().inode, path }
    }

    /// The bucket `/home/b` with object lock, and the object `old` from before its versioning.
    async fn new(client: &'a Client) -> Self {
        client.mkdir("/home/b", 0o755).await.unwrap();
        client.write("/home/b/old", "old").boxed().await.unwrap();
        let bucket = Self::at(client, "/home").await;
        client.allow_versioning(ROOT_INODE, true).await.unwrap().unwrap();
        client.seal_bucket(bucket.dir, true).await.unwrap().unwrap();
        bucket
    }

    fn key(&self, key: &str) -> ObjectKey {
        ObjectKey { bucket: self.dir, key: key.to_owned().into() }
    }

    async fn seen(&self, key: &ObjectKey, version: Option<VersionId>) -> SeenPath {
        let bucket = Vec::from_iter(self.path.split('/').skip(1).map(|name| Name::new(name).unwrap()));
        let names = key.names().unwrap();
        let depth = bucket.len();
        let find =
            FindKey { bucket, names: names.clone(), is_dir: key.is_dir(), version, ..FindKey::default() };
        let found = self.client.find_key(find).await.unwrap();
        SeenPath::new(&found.trail.steps[depth..], &names, found.heir, false)
    }

    async fn put(&self, key: &str, text: &str, lock: ObjectLock) {
        let key = self.key(key);
        let SeenPath { mut names, below, .. } = self.seen(&key, None).await;
        let Unlink { parent, name, .. } = names.remove(0);
        let text = Bytes::from(text.to_owned());
        let extent = Extent { offset: 0, len: text.len() as u64, source: ExtentSource::Inline(text.clone()) };
        let body = if key.is_dir() { Body::Dir } else { Body::Extents(vec![extent]) };
        let put = Put {
            parent,
            name,
            below,
            expect: Expect::Any,
            body,
            umask: 0o22,
            notes: vec![(Note::Head, text)],
        };
        let put = PutVersion { key, put, sources: Vec::new(), lock, now: runtime::wall_clock() };
        self.client.change_versions(VersionsUpdate::Put(put)).await.unwrap().unwrap();
    }

    async fn delete(&self, key: &str, version: Option<VersionId>) -> Ruling {
        let key = self.key(key);
        let seen = self.seen(&key, version).await;
        let delete =
            Delete { key, version, expect: Expect::Any, bypass: None, now: runtime::wall_clock(), seen };
        self.client.change_versions(VersionsUpdate::Delete(delete)).await.unwrap()
    }

    async fn history(&self) -> Vec<Shown> {
        let page = self.client.list_versions(self.dir, VersionListing::all()).await.unwrap();
        let shown = |ListedVersion { key, version, head }| {
            let ObjectVersion { id, attr, is_marker, lock, .. } = version.unwrap();
            (key, id, attr.mtime, lock, is_marker, head)
        };
        page.entries.into_iter().map(shown).collect()
    }

    /// One call, which `draw` chooses.
    async fn change(&self, draw: &mut impl FnMut(usize) -> usize) {
        let history = self.history().await;
        let old = history.get(draw(history.len() + 1));
        let old = old.map(|(key, id, ..)| (str::from_utf8(key).unwrap(), Some(*id)));
        match (draw(8), old) {
            (0, _) => drop(self.delete(KEYS[draw(KEYS.len())], None).await),
            (1 | 2, Some((key, version))) => drop(self.delete(key, version).await),
            (3, Some((key, version))) => {
                let change = LockChange::Hold(draw(2) == 0);
                let lock =
                    VersionsUpdate::Lock { key: self.key(key), version, change, now: runtime::wall_clock() };
                drop(self.client.change_versions(lock).await.unwrap());
            }
            (kind, _) => {
                let key = if kind == 4 { "old" } else { KEYS[draw(KEYS.len())] };
                self.put(key, &format!("text {}", draw(9999)), ObjectLock::default()).await;
            }
        }
    }
}

async fn stream(client: &Client, of: &Snapshot, since: Option<&Snapshot>) -> Vec<u8> {
    let mut stream = Vec::new();
    let sending = client.send_snapshot(of, since, Position::default()).boxed().await.unwrap();
    sending.write(&mut stream, &Progress::default()).boxed().await.unwrap();
    stream
}

/// Receives the streams into a new directory, and restores the history of its bucket.
async fn restore<'a>(client: &'a Client, top: &str, streams: &[Vec<u8>]) -> (Bucket<'a>, Snapshot) {
    let mut last = None;
    for stream in streams {
        last = Some(receive(client, top, stream).await.unwrap());
    }
    for bucket in client.shelved_buckets(Path::new(top), last.as_ref()).await.unwrap() {
        client.unshelve(&bucket).await.unwrap();
    }
    (Bucket::at(client, top).await, last.unwrap())
}

/// Compares every byte and label of a snapshot with what the streams make.
async fn assert_streams_make(client: &Client, snapshot: &Snapshot, streams: &[Vec<u8>]) {
    let mut streams = Vec::from_iter(streams.iter().cloned().map(Cursor::new));
    let theirs = Box::pin(inventory_of_streams(&mut streams)).await.unwrap();
    let ours = Box::pin(client.inventory(snapshot, &Lacks::default(), || {})).await.unwrap();
    assert_eq!(ours.differences(theirs).await.unwrap().next().transpose().unwrap(), None);
}

fn free_orphans_and_check(fake: &Fake) {
    let orphans = namespace::orphans(&fake.world.view(), None, 999).unwrap();
    fake.world.apply(Op::FreeOrphans(orphans.iter().map(|orphan| orphan.inode).collect())).unwrap();
    assert_eq!(namespace::check(&fake.world.view()).unwrap(), Vec::<String>::new());
}

/// A backup had only the current versions. Here each stream is sent after the bucket has changed again.
#[tokio::test]
async fn each_night_of_a_changing_bucket_restores_its_whole_history() {
    let (fake, client) = cluster().await;
    let bucket = Bucket::new(&client).await;
    let mut seed = 1_u32;
    let mut draw = |bound: usize| {
        seed = seed.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (seed >> 16) as usize % bound
    };
    let mut streams = Vec::new();
    let mut base = None;
    for night in 0..4 {
        let snapshot = client.create_snapshot("/home", &night.to_string()).await.unwrap();
        let history = bucket.history().await;
        for _ in 0..12 {
            bucket.change(&mut draw).boxed_local().await;
        }
        free_orphans_and_check(&fake);
        streams.push(stream(&client, &snapshot, base.as_ref()).await);
        assert_streams_make(&client, &snapshot, &streams).await;
        if night % 2 == 1 {
            let (restored, _) = restore(&client, &format!("/{night}"), &streams).boxed_local().await;
            assert_eq!(restored.history().await, history, "night {night}");
        }
        if let Some(old) = base.replace(snapshot) {
            client.remove_snapshot(&old).await.unwrap();
        }
    }
    free_orphans_and_check(&fake);
}

#[tokio::test]
async fn restored_locks_bind_and_the_restored_bucket_goes_on_to_its_target() {
    let (fake, client) = cluster().await;
    let bucket = Bucket::new(&client).await;
    let until = runtime::wall_clock().plus_millis(3_600_000);
    let retention = Some(Retention { mode: LockMode::Compliance, until });
    bucket.put("a", "the good version", ObjectLock { retention, hold: None }).await;
    bucket.put("a", "rubbish", ObjectLock::default()).await;
    let default = Some(DefaultRetention { mode: LockMode::Governance, period: Period::Days(2) });
    client.change_versions(VersionsUpdate::ConfigureLock(bucket.dir, default)).await.unwrap().unwrap();
    let night = client.create_snapshot("/home", "mon").await.unwrap();
    let mut streams = vec![stream(&client, &night, None).await];

    receive(&client, "/far", &streams[0]).await.unwrap();
    let copy = Bucket::at(&client, "/far").await;
    let listing = Listing { prefix: Bytes::new(), from: Bytes::new(), deep: true, limit: 9 };
    assert_eq!(client.list_objects(copy.dir, listing).await.unwrap().keys.len(), 2, "a shelf is no prefix");

    let part = client.snapshot_part("/far/b", "mon").await.unwrap();
    let mut alone = Vec::new();
    let sending = client.send_part(&part, None, Position::default()).await.unwrap();
    sending.write(&mut alone, &Progress::default()).boxed().await.unwrap();
    let alone = receive(&client, "/alone", &alone).await.unwrap();
    assert_eq!(client.shelved_buckets(Path::new("/alone"), Some(&alone)).await.unwrap().len(), 1);
    assert!(client.shelved_buckets(Path::new("/"), Some(&Snapshot::default())).await.unwrap().is_empty());

    let (restored, received) = restore(&client, "/back", &streams).boxed_local().await;
    let history = restored.history().await;
    assert_eq!(history, bucket.history().await);
    assert_eq!(restored.delete("a", Some(history[1].1)).await, Err(Refusal::Locked));
    let settings = client.versioned_buckets(restored.dir).await.unwrap().buckets[0].versioning;
    assert_eq!(settings.default_retention, default);

    let next = client.create_snapshot("/back", "tue").await.unwrap();
    streams.push(stream(&client, &next, Some(&received)).await);
    let progress = Progress::default();
    super::verify(&mut &streams[1][..], &progress).await.unwrap();
    assert_eq!(progress.totals().bytes, 0, "the target has the bytes of all versions");
    assert_streams_make(&client, &next, &streams).await;
    receive(&client, "/far", &streams[1]).await.unwrap();
    free_orphans_and_check(&fake);
}

#[tokio::test]
async fn a_history_of_several_pages_is_sent_whole() {
    let (_fake, client) = cluster().await;
    let bucket = Bucket::new(&client).await;
    join_all((0..260).map(|_| bucket.put("a", "x", ObjectLock::default()))).await;
    let night = client.create_snapshot("/home", "mon").await.unwrap();
    let progress = Progress::default();
    super::verify(&mut &stream(&client, &night, None).await[..], &progress).await.unwrap();
    assert_eq!(progress.totals().bytes, 260 + "old".len() as u64);
}

/// The base has gone to its target with a program that knows no shelves.
#[tokio::test]
async fn a_chain_without_histories_gains_them() {
    let (_fake, client) = cluster().await;
    let bucket = Bucket::new(&client).await;
    for text in ["one", "two"] {
        bucket.put("a", text, ObjectLock { retention: None, hold: Some(true) }).await;
    }
    let progress = Progress::default();
    let resume = Resumption::default();
    let mut streams = vec![Vec::new(), Vec::new()];
    let before = client.create_snapshot("/home", "before").await.unwrap();
    let sending = client.send_differences(&before, None, &[], &resume).await.unwrap();
    assert_eq!(sending.header().snapshot.has_shelves_of(&before), Some(false));
    sending.write(&mut streams[0], &progress).boxed().await.unwrap();

    let after = client.create_snapshot("/home", "after").await.unwrap();
    let lacks = Lacks { shelves: true, ..Lacks::default() };
    let sending = client.send_readable(&after, Some(&before), &lacks, &resume).await.unwrap();
    sending.write(&mut streams[1], &progress).boxed().await.unwrap();
    let (restored, _) = restore(&client, "/back", &streams).boxed_local().await;
    assert_eq!(restored.history().await, bucket.history().await);
}

#[tokio::test]
async fn below_level_9_a_stream_says_that_it_lacks_versions() {
    let fake = Fake::at_level(Level::SERVED, 1, 1).await;
    let client = fake.client().await;
    client.mkdir("/home", 0o755).await.unwrap();
    Bucket::new(&client).await;
    let night = client.create_snapshot("/home", "mon").await.unwrap();
    let progress = Progress::default();
    let sending = client.send_snapshot(&night, None, Position::default()).boxed().await.unwrap();
    sending.write(&mut Vec::new(), &progress).boxed().await.unwrap();
    assert!(progress.lacks_versions());
}
