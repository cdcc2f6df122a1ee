//! A bucket is sealed beside a writer in write-back mode. Then a gateway puts, copies, locks and deletes
//! versions in it, while faults strike.
//!
//! The rules: each acknowledged version that was not deleted is listed, and reads back whole in the end. A
//! locked version is never deleted, and a deleted one never returns. Each write that was acknowledged before
//! the seal is a version `null`, unless the writer's session has ended before a sync.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use pohmelfs_base::types::object_versions::{
    Delete, FindKey, FoundKey, LockChange, LockMode, ObjectKey, ObjectLock, ObjectVersion, Outcome,
    PutVersion, Refusal, Retention, Ruling, SeenPath, VersionId, VersionListing, VersionsUpdate,
};
use pohmelfs_base::types::objects::{Expect, Put};
use pohmelfs_base::types::{Cred, FileKind, FsError, InodeId, KeyRole, MakeNode, ROOT_INODE, SessionId};
use pohmelfs_client::{Client, ClientError};
use pohmelfs_kit::content_of;
use pohmelfs_kit::judges::keys;
use pohmelfs_transport::runtime::{self, random_below};

use super::cluster::{META, meta_addresses};
use super::delegation_stories::name;
use super::effects;
use super::features::Feature;
use super::stage::{SHORT, Stage};
use super::workload::{self, until_done};

const BUCKET: &str = "versions";
const PAUSE: Duration = Duration::from_millis(150);
/// The gateway takes so many steps even if the faults have delayed the sealing.
const STEPS_MIN: u32 = 24;
/// No retention ends within a run.
const RETENTION_MS: u64 = 24 * 3_600_000;
/// The judge waits so long for deleted versions to be freed, and as long for a version to be readable.
const PATIENCE: Duration = Duration::from_secs(20);

/// What the cluster has promised about a version.
#[derive(Clone)]
struct Version {
    key: ObjectKey,
    id: VersionId,
    /// `None` for a delete marker.
    bytes: Option<Bytes>,
    is_retained: bool,
    /// `None` after a change whose outcome is unknown, because that may still take effect.
    is_held: Option<bool>,
}

impl Version {
    fn unlocked(key: ObjectKey, id: VersionId, bytes: Option<Bytes>) -> Self {
        Self { key, id, bytes, is_retained: false, is_held: Some(false) }
    }

    fn is_locked(&self) -> bool {
        self.is_retained || self.is_held == Some(true)
    }

    fn breach(&self, what: &str) -> String {
        format!("version {} of {:?} {what}", self.id, self.key.key)
    }
}

#[derive(Default)]
struct Ledger {
    kept: Vec<Version>,
    deleted: Vec<(Version, InodeId)>,
    /// The deletions that a lock has refused.
    refused_count: u32,
    broken: Vec<String>,
}

/// Shared by the program and its judge.
#[derive(Clone, Default)]
pub struct Versions(Arc<Mutex<Ledger>>);

impl Versions {
    /// Works for about `span`, and returns the rules that were broken. Locks forbid the removal of a voter,
    /// so unless `locks_stay`, there are only legal holds, and they are lifted in the end.
    pub async fn run(self, span: Duration, locks_stay: bool) -> Vec<String> {
        let until = runtime::now() + span;
        let client = workload::connect("gateway", &meta_addresses()).await;
        let bucket = until_done(|| client.mkdir_all(format!("/{BUCKET}"), 0o755)).await.inode;
        until_done(|| client.allow_versioning(bucket, true)).await.unwrap();
        let is_sealed = AtomicBool::new(false);
        let sealing = async {
            runtime::sleep(Duration::from_millis(1000 + random_below(2000))).await;
            while let Err(obstacle) = until_done(|| client.seal_bucket(bucket, true)).await {
                println!("VERSIONS: {obstacle}");
                runtime::sleep(4 * PAUSE).await;
            }
            is_sealed.store(true, Ordering::Relaxed);
        };
        let (ledger, ()) = futures::join!(Box::pin(write_until(bucket, &is_sealed)), sealing);
        let mut gateway = Gateway { client, bucket, locks_stay, ledger };
        let mut step = 0;
        while step < STEPS_MIN || runtime::now() < until {
            // A failed call leaves in the ledger only what holds whatever its outcome is.
            drop(Box::pin(gateway.step(step)).await);
            runtime::sleep(PAUSE).await;
            step += 1;
        }
        let Gateway { client, mut ledger, .. } = gateway;
        if !locks_stay {
            for (key, version) in until_done(|| list(&client, bucket)).await {
                if version.lock.hold == Some(true) {
                    // A late deletion may have taken it.
                    _ = until_done(|| set_hold(&client, &key, version.id, false)).await;
                }
            }
            ledger.kept.iter_mut().for_each(|version| version.is_held = None);
        }
        client.close().await;
        let broken = std::mem::take(&mut ledger.broken);
        *self.0.lock() = ledger;
        broken
    }

    /// Reads all versions after the faults, and returns the rules that were broken.
    pub async fn judge(self) -> Vec<String> {
        let Ledger { kept, deleted, refused_count, mut broken } = std::mem::take(&mut *self.0.lock());
        let client = workload::connect("judge of the versions", &meta_addresses()).await;
        let bucket = until_done(|| client.stat(format!("/{BUCKET}"))).await.inode;
        let listed = until_done(|| list(&client, bucket)).await;
        let is_listed = |one: &Version| listed.iter().any(|(key, of)| *key == one.key && of.id == one.id);
        // Deleted versions share blocks with kept ones, so the reads come after they are freed.
        let until = runtime::now() + PATIENCE;
        for (version, inode) in &deleted {
            broken.extend(is_listed(version).then(|| version.breach("is back after its deletion")));
            while runtime::now() < until && client.getattr(*inode).await.is_ok() {
                runtime::sleep(4 * PAUSE).await;
            }
        }
        for version in &kept {
            // A version `null` enters the history only when its key changes.
            if version.id != VersionId::Null && !is_listed(version) {
                broken.push(version.breach("is not listed"));
            }
            match runtime::timeout(PATIENCE, until_done(|| flaw_of(&client, version))).await {
                Ok(flaw) => broken.extend(flaw.map(|what| version.breach(what))),
                Err(_) => {
                    broken.push(version.breach("cannot be read"));
                    break;
                }
            }
        }
        effects::note_if(!kept.is_empty(), Feature::Versions);
        println!(
            "VERSIONS {} kept, {} deleted, {refused_count} deletions refused",
            kept.len(),
            deleted.len()
        );
        client.close().await;
        broken
    }
}

fn below(count: usize) -> usize {
    usize::try_from(random_below(count as u64)).unwrap()
}

/// Bytes that are inline, or in a block, or long enough to be coded.
fn contents() -> Bytes {
    content_of(&runtime::random_u64().to_string(), [100, 100, 6_000, 6_000, 70_000][below(5)]).into()
}

/// Writes files until the bucket is sealed, and tries one more.
async fn write_until(bucket: InodeId, is_sealed: &AtomicBool) -> Ledger {
    let client = workload::connect_with(keys::of(KeyRole::Client), "writer", &meta_addresses()).await;
    client.start_write_back();
    let mut ledger = Ledger::default();
    let mut unsynced = Vec::<(SessionId, Version, bool)>::new();
    for number in 0_u32.. {
        let is_late = is_sealed.load(Ordering::Relaxed);
        let session = client.session_id();
        match Box::pin(write(&client, bucket, number)).await {
            Some(version) => unsynced.extend(session.map(|session| (session, version, is_late))),
            None => runtime::sleep(PAUSE).await,
        }
        if is_late || below(10) == 0 {
            until_done(|| async { client.sync_changes(ROOT_INODE, &client.sync_mark()).await }).await;
            for (_, version, is_late) in unsynced.drain(..).filter(|of| Some(of.0) == client.session_id()) {
                ledger.broken.extend(is_late.then(|| version.breach("was written through the seal")));
                ledger.kept.push(version);
            }
        }
        if is_late {
            break;
        }
    }
    client.close().await;
    ledger
}

/// Writes a file, and keeps it open for a moment. The seal is no excuse for a close that fails.
async fn write(client: &Client, bucket: InodeId, number: u32) -> Option<Version> {
    let dir = format!("d{}", number / 12);
    let file_name = name(&format!("f{number}"));
    let bytes = contents();
    let key = ObjectKey::new(bucket, &[name(&dir), file_name.clone()], false);
    let parent = client.mkdir_all(format!("/{BUCKET}/{dir}"), 0o755).await.ok()?.inode;
    let kind = FileKind::File;
    let content = Bytes::new();
    let make =
        MakeNode { parent, name: file_name, kind, mode: 0o644, umask: 0, rdev: 0, content, exclusive: true };
    let file = client.make_claimed(make).await.ok()?.1?;
    file.write_coherently(&Cred::root(), 0, bytes.clone()).await.ok()?;
    runtime::sleep(Duration::from_millis(random_below(200))).await;
    let counts = file.close().await.err().is_none_or(|error| error.is_sealed());
    counts.then(|| Version::unlocked(key, VersionId::Null, Some(bytes)))
}

struct Gateway {
    client: Client,
    bucket: InodeId,
    locks_stay: bool,
    ledger: Ledger,
}

impl Gateway {
    async fn step(&mut self, step: u32) -> Result<(), ClientError> {
        // Recent versions are preferred, so that keys get long histories.
        let count = self.ledger.kept.len();
        let Some(at) = count.checked_sub(1 + below(8)) else {
            return Box::pin(self.put(ObjectKey { bucket: self.bucket, key: "a/b".into() }, None)).await;
        };
        let old = self.ledger.kept[at].clone();
        match step % 8 {
            0 | 4 => Box::pin(self.put(old.key, None)).await,
            1 => Box::pin(self.put(old.key.clone(), Some(old))).await,
            2 if old.bytes.is_some() => {
                let Some(was) = self.ledger.kept[at].is_held.take() else { return Ok(()) };
                set_hold(&self.client, &old.key, old.id, !was).await?.unwrap();
                self.ledger.kept[at].is_held = Some(!was);
                Ok(())
            }
            3 => self.delete(self.ledger.kept.iter().rposition(Version::is_locked).unwrap_or(at)).await,
            5 => {
                let found = find(&self.client, &old.key, None).await?;
                let ruling = send_delete(&self.client, &old.key, None, &found).await?;
                let Ok(Outcome::Deleted { version, is_marker: true }) = ruling else { panic!("{ruling:?}") };
                self.ledger.kept.push(Version::unlocked(old.key, version, None));
                Ok(())
            }
            _ => self.delete(at).await,
        }
    }

    /// Puts new bytes, or a copy that shares the blocks of `source`.
    async fn put(&mut self, key: ObjectKey, source: Option<Version>) -> Result<(), ClientError> {
        let client = &self.client;
        let (mut draft, bytes) = if let Some(Version { key, id, bytes: Some(bytes), .. }) = source {
            let attr = find(client, &key, Some(id)).await?.version.ok_or(FsError::NotFound)?.attr;
            (client.draft_of(vec![(attr, 0..bytes.len() as u64)], &[self.bucket]).await?, bytes)
        } else {
            let bytes = contents();
            let draft = client.draft_from(&bytes[..], self.bucket).await?;
            (draft, bytes)
        };
        let is_retained = self.locks_stay && below(4) == 0;
        let is_held = below(4) == 0;
        let now = runtime::wall_clock();
        let mode = [LockMode::Governance, LockMode::Compliance][below(2)];
        let retention = is_retained.then(|| Retention { mode, until: now.plus_millis(RETENTION_MS) });
        let lock = ObjectLock { retention, hold: is_held.then_some(true) };
        let path = seen(&key, &find(client, &key, None).await?);
        let parent = path.names[0].parent;
        let name = path.names[0].name.clone();
        let body = draft.body();
        let put = Put { parent, name, below: path.below, expect: Expect::Any, body, umask: 0, notes: vec![] };
        let put = PutVersion { key: key.clone(), put, sources: Vec::new(), lock, now };
        let (_, id) = draft.put_version(client, put).await?.unwrap();
        self.ledger.kept.push(Version { key, id, bytes: Some(bytes), is_retained, is_held: Some(is_held) });
        Ok(())
    }

    async fn delete(&mut self, at: usize) -> Result<(), ClientError> {
        let ledger = &mut self.ledger;
        let version = ledger.kept[at].clone();
        let found = find(&self.client, &version.key, Some(version.id)).await?;
        // The judge reports a version that is missing.
        let inode = found.version.as_ref().ok_or(FsError::NotFound)?.attr.inode;
        match send_delete(&self.client, &version.key, Some(version.id), &found).await {
            Ok(Ok(_)) => {
                ledger
                    .broken
                    .extend(version.is_locked().then(|| version.breach("was locked, and is deleted")));
                ledger.deleted.push((ledger.kept.remove(at), inode));
            }
            Ok(Err(Refusal::Locked)) if version.is_retained || version.is_held != Some(false) => {
                ledger.refused_count += 1;
            }
            Ok(Err(refusal)) => ledger.broken.push(version.breach(&format!("stays: {refusal}"))),
            Err(_) if version.is_retained => {}
            // The deletion may still take effect, also after the end of a hold.
            Err(_) => drop(ledger.kept.remove(at)),
        }
        Ok(())
    }
}

async fn find(client: &Client, key: &ObjectKey, version: Option<VersionId>) -> Result<FoundKey, ClientError> {
    let bucket = vec![name(BUCKET)];
    let names = key.names().unwrap();
    client.find_key(FindKey { bucket, names, version, ..FindKey::default() }).await
}

fn seen(key: &ObjectKey, found: &FoundKey) -> SeenPath {
    SeenPath::new(&found.trail.steps[1..], &key.names().unwrap(), found.heir, false)
}

async fn send_delete(
    client: &Client,
    key: &ObjectKey,
    version: Option<VersionId>,
    found: &FoundKey,
) -> Result<Ruling, ClientError> {
    let seen = seen(key, found);
    let now = runtime::wall_clock();
    let delete = Delete { key: key.clone(), version, expect: Expect::Any, bypass: None, now, seen };
    client.change_versions(VersionsUpdate::Delete(delete)).await
}

async fn set_hold(client: &Client, key: &ObjectKey, id: VersionId, to: bool) -> Result<Ruling, ClientError> {
    let change = LockChange::Hold(to);
    let now = runtime::wall_clock();
    client.change_versions(VersionsUpdate::Lock { key: key.clone(), version: Some(id), change, now }).await
}

/// The history of a run fits into one page.
async fn list(client: &Client, bucket: InodeId) -> Result<Vec<(ObjectKey, ObjectVersion)>, ClientError> {
    let page = client.list_versions(bucket, VersionListing::all()).await?;
    assert!(page.end);
    Ok(page.entries.into_iter().map(|of| (ObjectKey { bucket, key: of.key }, of.version.unwrap())).collect())
}

async fn flaw_of(client: &Client, version: &Version) -> Result<Option<&'static str>, ClientError> {
    let Some(found) = find(client, &version.key, Some(version.id)).await?.version else {
        return Ok(Some("is lost"));
    };
    if found.lock.retention.is_some() != version.is_retained
        || version.is_held.is_some_and(|is_held| is_held != (found.lock.hold == Some(true)))
    {
        return Ok(Some("has another lock"));
    }
    let size = found.attr.size;
    let mut bytes = Vec::<u8>::new();
    if size > 0 {
        client.survey_range(&found.attr, None, 0..size).await?.get(0..size, &mut bytes).await?;
    }
    let read = (!found.is_marker).then_some(&bytes[..]);
    Ok((read != version.bytes.as_deref()).then_some("has other bytes"))
}

#[test]
fn versions_and_locks_outlive_their_leader() {
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.start_data_servers();
    let versions = Versions::default();
    assert_eq!(stage.run(Box::pin(versions.clone().run(Duration::ZERO, true))), Vec::<String>::new());
    {
        let ledger = versions.0.lock();
        assert!(ledger.kept.iter().any(|version| version.id == VersionId::Null), "the writer has no file");
        assert!(ledger.refused_count > 0 && !ledger.deleted.is_empty());
    }
    stage.hosts[0].power_off(1);
    assert_eq!(stage.run(Box::pin(versions.judge())), Vec::<String>::new());
}
