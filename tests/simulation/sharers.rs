//! Three clients write one file at the same time, and create files in one directory (decision 0057).
//!
//! Each has a segment of its own, and all take turns at one more. The rules: a read shows the last write
//! that has returned, unless a session has ended or bytes could not be stored; nothing is lost while the
//! sessions live; and what is not reported as lost is there in the end.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use pohmelfs_base::types::{FileKind, InodeId, KeyRole, MakeNode, RangeClaim, SessionId, SetAttr};
use pohmelfs_client::{Client, ClientError, File};
use pohmelfs_kit::judges::keys;
use pohmelfs_transport::net::simulated::HostId;
use pohmelfs_transport::runtime;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::Mutex;

use super::cluster::meta_addresses;
use super::delegation_stories::name;
use super::effects;
use super::faults::{Disturbance, Fault, Timed};
use super::features::Feature;
use super::workload::{self, Work, until_done};

/// Mixed into the seed, so that this module has its own stream of random numbers.
const STREAM: u64 = 0x0073_6861_7265_7273;
const WRITERS: usize = 3;
/// The length of a write that makes its client share the file.
pub const LONG: usize = 128 << 10;
const _: () = assert!(LONG as u64 == RangeClaim::WORTH_LEN_MIN);
/// A claim that doubles reaches into the next segment.
const SEGMENT_LEN: usize = LONG * 3 / 2;

/// In some runs all three are paused, mostly for longer than their sessions live.
pub fn plan(seed: u64, host: HostId, from: Duration, to: Duration) -> Option<Disturbance> {
    let mut dice = StdRng::seed_from_u64(seed ^ STREAM);
    let at = dice.random_range(from..to);
    let end = at + Duration::from_secs(dice.random_range(7..16));
    dice.random_bool(0.25)
        .then(|| vec![Timed { at, fault: Fault::Pause(host) }, Timed { at: end, fault: Fault::Resume(host) }])
}

/// Creates, writes and closes a file as a mount does. Its name is its contents.
pub async fn create(client: &Client, parent: InodeId, text: &str) -> Result<InodeId, ClientError> {
    create_with(client, parent, text, text.to_owned().into()).await
}

pub async fn create_with(
    client: &Client,
    parent: InodeId,
    text: &str,
    bytes: Bytes,
) -> Result<InodeId, ClientError> {
    let kind = FileKind::File;
    let content = Bytes::new();
    let make =
        MakeNode { parent, name: name(text), kind, mode: 0o644, umask: 0, rdev: 0, content, exclusive: true };
    let file = client.make_claimed(make).await?.1.unwrap();
    until_done(|| file.write_coherently(client.cred(), 0, bytes.clone())).await;
    until_done(|| file.flush()).await;
    Ok(file.inode())
}

/// Writes as a mount does for `O_DIRECT`.
async fn write_directly(file: &File, offset: u64, bytes: Bytes) {
    until_done(|| file.write_at(offset, bytes.clone())).await;
    until_done(|| file.flush_promptly()).await;
}

struct Sharers {
    dir: InodeId,
    /// Each client with its first session.
    writers: Vec<(Client, Option<SessionId>, File)>,
    /// The accepted bytes of each segment. The lock orders the calls, as a barrier of a job would.
    segments: [Mutex<Vec<u8>>; WRITERS + 1],
    made: Mutex<Vec<(InodeId, String)>>,
    /// The group of `dir`; `None` after a change that may still take effect.
    group: Mutex<Option<u32>>,
    broken: Mutex<Vec<String>>,
}

/// Works until the cluster's time is `until`. Returns the rules that were broken.
pub async fn run(seed: u64, work: Work, until: Duration) -> Vec<String> {
    let all = Box::pin(Sharers::connect(&work)).await;
    let act = async |number: usize| {
        let mut dice = StdRng::seed_from_u64(seed ^ STREAM ^ ((number as u64 + 1) << 56));
        while Duration::from_nanos(work.clock.now()) < until {
            Box::pin(all.act(number, &mut dice)).await;
            runtime::sleep(Duration::from_millis(dice.random_range(0..200))).await;
        }
        let (client, _, file) = &all.writers[number];
        until_done(|| file.flush()).await;
        client.store_changes().await;
    };
    join_all((0..WRITERS).map(act)).await;
    Box::pin(all.judge()).await
}

impl Sharers {
    async fn connect(work: &Work) -> Self {
        let mut clients = Vec::new();
        for _ in 0..WRITERS {
            clients
                .push(workload::connect_with(keys::of(KeyRole::Client), "sharer", &meta_addresses()).await);
        }
        let dir = work.make_aside(&clients[0], "sharers").await;
        let inode = until_done(|| clients[0].create_at(dir, name("file"), 0o644, false)).await.0.inode;
        clients[1..].iter().for_each(|client| assert!(client.start_write_back()));
        let mut writers = Vec::new();
        for client in clients {
            let file = until_done(|| client.share(inode)).await;
            writers.push((client.clone(), client.session_id(), file));
        }
        let (segments, made, broken) = Default::default();
        Self { dir, writers, segments, made, group: Mutex::new(Some(0)), broken }
    }

    async fn act(&self, number: usize, dice: &mut StdRng) {
        let (client, _, file) = &self.writers[number];
        match dice.random_range(0..20) {
            0 | 1 => self.read(number, dice.random_range(0..=WRITERS)).await,
            // These calls may fail in an outage, and change no byte.
            2 => drop(file.set_attr(SetAttr { mode: Some(0o600), ..SetAttr::default() }).await),
            3 => {
                // The first read caches the extents that the flush replaces.
                self.read(number, number).await;
                drop(file.flush_promptly().await);
                self.read(number, number).await;
            }
            4 | 5 => {
                for (client, ..) in self.writers[1..].iter().cycle().take(12) {
                    let text = dice.random::<u64>().to_string();
                    let Ok(inode) = create(client, self.dir, &text).await else { return };
                    self.made.lock().await.push((inode, text));
                }
                let newest = self.made.lock().await.last().cloned().unwrap();
                if dice.random() && !self.is_whole(&newest).await && self.is_exact().await {
                    self.broken.lock().await.push(format!("a sharer misses the bytes of {newest:?}"));
                }
            }
            6 if dice.random() => self.change_group(number, dice.random_range(0..WRITERS)).await,
            draw => {
                let segment = if draw < 9 { WRITERS } else { number };
                let mut accepted = self.segments[segment].lock().await;
                let is_long = dice.random_bool(if file.has_other_writers() { 0.1 } else { 0.5 });
                let len = if is_long { LONG } else { [50, 3000, 9000][dice.random_range(0..3)] };
                let at = dice.random_range(0..=2 * accepted.len()).min(accepted.len()).min(SEGMENT_LEN - len);
                let bytes = Bytes::from(vec![dice.random_range(1..=u8::MAX); len]);
                *accepted = [&accepted[..at], &bytes, accepted.get(at + len..).unwrap_or_default()].concat();
                let offset = (segment * SEGMENT_LEN + at) as u64;
                if dice.random_bool(0.1) {
                    let halves =
                        [(offset, bytes.slice(..len / 2)), (offset + len as u64 / 2, bytes.slice(len / 2..))];
                    join_all(halves.map(|(offset, half)| write_directly(file, offset, half))).await;
                } else {
                    until_done(|| file.write_coherently(client.cred(), offset, bytes.clone())).await;
                }
            }
        }
    }

    /// A lease on the directory's permissions outlives the creates, but not a new group.
    async fn change_group(&self, number: usize, reader: usize) {
        let Ok(mut group) = self.group.try_lock() else { return };
        let Some(old) = group.take() else { return };
        let (changer, ..) = &self.writers[number];
        let (reader, ..) = &self.writers[reader];
        reader.permissions_of(self.dir).await;
        let set = SetAttr { gid: Some(old + 1), ..SetAttr::default() };
        *group = changer.setattr_at(self.dir, set, false).await.ok().map(|attr| attr.gid);
        let seen = reader.permissions_of(self.dir).await;
        if seen.zip(*group).is_some_and(|(seen, new)| seen.gid != new) && self.is_exact().await {
            self.broken.lock().await.push("a sharer sees old permissions of the directory".into());
        }
    }

    async fn read(&self, number: usize, segment: usize) {
        if !self.shows(number, segment).await && self.is_exact().await {
            self.broken.lock().await.push(format!("sharer {number} misses a write to segment {segment}"));
        }
    }

    async fn shows(&self, number: usize, segment: usize) -> bool {
        let file = &self.writers[number].2;
        let accepted = self.segments[segment].lock().await;
        until_done(|| file.read_at((segment * SEGMENT_LEN) as u64, accepted.len())).await == *accepted
    }

    async fn is_whole(&self, (inode, text): &(InodeId, String)) -> bool {
        until_done(|| async { self.writers[0].0.share(*inode).await?.read_at(0, 99).await }).await == *text
    }

    async fn sessions_live(&self) -> bool {
        for (client, ..) in &self.writers {
            // An update finds out that its session has ended.
            until_done(|| client.setattr_at(pohmelfs_base::types::ROOT_INODE, SetAttr::default(), false))
                .await;
        }
        self.writers.iter().all(|(client, first, _)| client.session_id() == *first)
    }

    async fn is_exact(&self) -> bool {
        self.sessions_live().await && self.sum(|client| client.claim_use().unstored) == 0
    }

    fn sum(&self, count: fn(&Client) -> u64) -> u64 {
        self.writers.iter().map(|(client, ..)| count(client)).sum()
    }

    async fn judge(&self) -> Vec<String> {
        self.read(0, WRITERS).await;
        let mut broken = self.broken.lock().await.clone();
        let lost = self.sum(Client::lost_count);
        if lost > 0 && self.sessions_live().await {
            broken.push("a sharer has lost bytes although its session lives".into());
        }
        for (number, (client, ..)) in self.writers.iter().enumerate() {
            if client.lost_count() == 0 && !self.shows((number + 1) % WRITERS, number).await {
                broken.push(format!("the file lacks bytes that sharer {number} has accepted"));
            }
        }
        for made in self.made.lock().await.iter() {
            if !self.is_whole(made).await {
                broken.push(format!("{made:?} lacks bytes that a sharer has accepted"));
            }
        }
        let ranges = self.sum(|c| c.claim_use().ranges);
        let piggybacked = self.sum(|c| c.write_back_use().piggybacked);
        let is_exact = self.is_exact().await;
        effects::note_if(ranges > 0, Feature::Sharers);
        println!("SHARERS {ranges} ranges, {piggybacked} piggybacked, {lost} losses, exact: {is_exact}");
        for (client, ..) in &self.writers {
            client.clone().close().await;
        }
        broken
    }
}
