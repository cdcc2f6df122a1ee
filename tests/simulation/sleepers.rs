//! A machine is suspended while its programs save files. Its monotonic clock and its kernel stand still, so
//! it wakes with sessions, leases and connections that seem to be alive.
//!
//! The rule: nobody else touches its files, so in the end they have every byte that a write has accepted, and
//! no loss is reported. Not judged: what it reads just after it wakes (`docs/reference/consistency.md`,
//! "Clocks").

use std::time::Duration;

use bytes::Bytes;
use pohmelfs_base::types::{FileKind, InodeId, KeyRole, MakeNode, Rename, RenameMode};
use pohmelfs_client::{Client, ClientError, ClientOptions, File};
use pohmelfs_kit::judges::keys;
use pohmelfs_transport::net::simulated::HostId;
use pohmelfs_transport::runtime;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::cluster::{DATA, META, meta_addresses};
use super::delegation_stories::name;
use super::effects;
use super::faults::{Disturbance, Fault, Timed};
use super::features::Feature;
use super::workload::{self, Work, until_done};

/// Mixed into the seed, so that this module has its own stream of random numbers.
const STREAM: u64 = 0x736c_6565_7065_7273;
/// Lengths of writes: inline, packed, and a block that is uploaded before the flush.
const LENS: [usize; 4] = [50, 3_000, 9_000, DIRTY_MAX + 1];
const DIRTY_MAX: usize = 64 << 10;

/// One or two sleeps, mostly for longer than a session lives. The network may come back later than the
/// programs.
pub fn plan(seed: u64, host: HostId, from: Duration, to: Duration) -> Vec<Disturbance> {
    let mut dice = StdRng::seed_from_u64(seed ^ STREAM);
    let mut at = dice.random_range(from..to);
    let count = if dice.random_bool(0.2) { 2 } else { 1 };
    let sleep = |_| {
        let span_ms = if dice.random_bool(0.3) { 20..10_000 } else { 10_000..20_000 };
        let end = at + Duration::from_millis(dice.random_range(span_ms));
        let mut events = vec![(at, Fault::Sleep(host)), (end, Fault::Wake(host))];
        at = end;
        if dice.random() {
            at += Duration::from_millis(dice.random_range(1..3_000));
            for (one, other) in (0..META + DATA).flat_map(|server| [(host, server), (server, host)]) {
                events.extend([(end, Fault::Cut(one, other)), (at, Fault::Mend(one, other))]);
            }
        }
        at += Duration::from_millis(dice.random_range(1..2_000));
        events.into_iter().map(|(at, fault)| Timed { at, fault }).collect()
    };
    (0..count).map(sleep).collect()
}

/// Writes as two mounts do, with and without write-back, until the cluster's time is `until`. Returns the
/// rules that were broken.
pub async fn run(seed: u64, work: Work, until: Duration) -> Vec<String> {
    let mounts = [false, true].map(|writes_back| Box::pin(mount(seed, &work, until, writes_back)));
    futures::future::join_all(mounts).await.concat()
}

async fn mount(seed: u64, work: &Work, until: Duration, writes_back: bool) -> Vec<String> {
    let label = if writes_back { "sleeping-holder" } else { "sleeper" };
    let options = ClientOptions { dirty_max: DIRTY_MAX, ..workload::options(label) };
    let client = workload::connect_as(keys::of(KeyRole::Client), options, &meta_addresses()).await;
    let dir = work.make_aside(&client, label).await;
    let session = client.session_id();
    if writes_back {
        client.start_write_back();
    }
    let dice = StdRng::seed_from_u64(!seed ^ STREAM ^ u64::from(writes_back));
    let mut writer = Writer { client, dir, dice, files: Vec::new() };
    for round in 0.. {
        // One more round begins after a long sleep.
        let is_last = Duration::from_nanos(work.clock.now()) > until;
        if let Err(error) = Box::pin(writer.save(round)).await {
            println!("SLEEP {label} cannot open or rename a file: {error}");
            writer.pause().await;
        }
        if is_last {
            break;
        }
    }
    let Writer { client, files, .. } = writer;
    until_done(|| async { client.sync_changes(dir, &client.sync_mark()).await }).await;
    effects::note_if(!files.is_empty() && client.session_id() != session, Feature::Sleepers);
    println!("SLEEP {label}: {} files, sessions {session:?} and {:?}", files.len(), client.session_id());
    let lost = client.lost_count() + client.write_back_use().lost;
    client.close().await;
    let mut broken = Vec::from_iter((lost > 0).then(|| format!("the {label} reports {lost} losses")));
    let damaged = damaged(dir, &files).await.into_iter();
    broken.extend(damaged.map(|inode| format!("file {inode:?} lacks bytes that the {label} has accepted")));
    broken
}

/// The files that another client does not find in `dir` with these contents.
async fn damaged(dir: InodeId, files: &[(InodeId, Vec<u8>)]) -> Vec<InodeId> {
    let client = workload::connect("judge of the sleepers", &meta_addresses()).await;
    let entries = until_done(|| client.readdir_at(dir, false).all()).await;
    let mut damaged = Vec::new();
    for (inode, accepted) in files {
        let read = || async {
            let mut bytes = Vec::new();
            client.get_inode(*inode, &mut bytes).await.map(|_| bytes)
        };
        if !entries.iter().any(|entry| entry.inode == *inode) || until_done(read).await != *accepted {
            damaged.push(*inode);
        }
    }
    client.close().await;
    damaged
}

struct Writer {
    client: Client,
    dir: InodeId,
    dice: StdRng,
    /// The accepted bytes of each file.
    files: Vec<(InodeId, Vec<u8>)>,
}

impl Writer {
    /// Writes a new file and may rename it, or writes into the last one again.
    async fn save(&mut self, round: u32) -> Result<(), ClientError> {
        if let Some((inode, _)) = self.files.last()
            && self.dice.random_bool(0.3)
        {
            let file = self.client.share(*inode).await?;
            file.saw(&self.client.getattr(*inode).await?);
            self.write(file).await;
            return Ok(());
        }
        let dir = self.dir;
        let from_name = name(&format!("{round}.new"));
        let to_name = name(&round.to_string());
        let make = MakeNode {
            parent: dir,
            name: from_name.clone(),
            kind: FileKind::File,
            mode: 0o644,
            umask: 0,
            rdev: 0,
            content: Bytes::new(),
            exclusive: true,
        };
        let file = self.client.make_claimed(make).await?.1.unwrap();
        self.files.push((file.inode(), Vec::new()));
        self.write(file).await;
        if self.dice.random() {
            let mode = RenameMode::Replace;
            self.client
                .rename_at(Rename { from_parent: dir, from_name, to_parent: dir, to_name, mode })
                .await?;
        }
        Ok(())
    }

    /// Writes the last of `files`, and closes it. A mount too repeats the flush of a closed file.
    async fn write(&mut self, file: File) {
        for _ in 0..self.dice.random_range(1..=3) {
            let accepted = &mut self.files.last_mut().unwrap().1;
            let dice = &mut self.dice;
            let offset = if dice.random() { accepted.len() } else { dice.random_range(0..=accepted.len()) };
            let bytes =
                Bytes::from(vec![dice.random_range(1..=u8::MAX); LENS[dice.random_range(0..LENS.len())]]);
            let behind = accepted.get(offset + bytes.len()..).unwrap_or_default();
            *accepted = [&accepted[..offset], &bytes, behind].concat();
            until_done(|| file.write_coherently(self.client.cred(), offset as u64, bytes.clone())).await;
            self.pause().await;
        }
        if file.flush_and_remind(&file.told()).await.is_err() {
            until_done(|| file.flush()).await;
        }
    }

    async fn pause(&mut self) {
        runtime::sleep(Duration::from_millis(self.dice.random_range(0..600))).await;
    }
}
