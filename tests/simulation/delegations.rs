//! Clients in write-back mode: each fills directories of its own, and now and then reads or creates files in
//! the directories of the others.
//!
//! The rules: once the close of a file has returned, every client sees its full contents; and no name is
//! created twice. Others may miss a file only if its session has ended, and only until a sync. In the end the
//! file is there, under its name or as a conflict copy, unless its client has died before a sync. In that
//! case, all later files of that session must be missing too.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use pohmelfs_base::types::{
    Cred, FileKind, FsError, InodeId, KeyRole, MakeNode, Name, ROOT_INODE, SessionId,
};
use pohmelfs_client::{Client, ClientError};
use pohmelfs_kit::judges::keys;
use pohmelfs_transport::runtime;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::cluster::{DATA, META, meta_addresses};
use super::effects;
use super::faults::{Disturbance, Fault, Timed};
use super::features::Feature;
use super::{delegation_stories, workload};

/// Number of calls that each client makes.
const CALLS: u32 = 140;
/// A multiple of the period of [`contents`], and at most half of the shortest.
const CLONED_LEN: usize = 32;

/// A file whose close has returned.
#[derive(Clone, Copy, Debug)]
struct Made {
    dir: InodeId,
    name: u32,
    inode: InodeId,
    session: SessionId,
    client: u32,
    is_synced: bool,
}

#[derive(Default)]
struct Notes {
    /// The newest directory of each client, and the next name in it.
    places: BTreeMap<u32, (InodeId, u32)>,
    files: Vec<Made>,
    /// Indexes into `files` of the files that some client found missing or with wrong contents.
    missed: BTreeSet<usize>,
    /// Sessions that lived until their client had synced everything.
    lasting: BTreeSet<SessionId>,
    /// Clients that lived until their logs were empty.
    survivors: BTreeSet<u32>,
    broken: Vec<String>,
    /// How many changes the clients logged, and how many of them were lost.
    counts: (u64, u64),
}

/// Shared by all clients of a run.
#[derive(Clone, Default)]
pub struct Delegations(Arc<Mutex<Notes>>);

/// Pauses the first client, in some runs for longer than the ttl of its session.
pub fn stop_one(seed: u64, from: Duration, to: Duration) -> Disturbance {
    let mut dice = StdRng::seed_from_u64(!seed);
    let at = dice.random_range(from..to);
    let host = META + DATA;
    let end = at + Duration::from_secs(dice.random_range(1..25));
    vec![Timed { at, fault: Fault::Pause(host) }, Timed { at: end, fault: Fault::Resume(host) }]
}

fn name_of(number: u32) -> Name {
    Name::new(format!("o{number}").as_bytes()).unwrap()
}

fn contents(inode: InodeId) -> Bytes {
    inode.0.to_le_bytes().repeat(if inode.0.is_multiple_of(3) { 700 } else { 9 }).into()
}

impl Delegations {
    /// Makes the calls of client `number`, spread over about `time`. The first two clients also run the
    /// stories of `delegation_stories`.
    pub async fn run(&self, number: u32, seed: u64, time: Duration) {
        let stories = async {
            if number < 2 {
                let broken = Box::pin(delegation_stories::run(number, seed, time)).await;
                self.0.lock().broken.extend(broken);
            }
        };
        futures::join!(self.call(number, seed, time), stories);
    }

    async fn call(&self, number: u32, seed: u64, time: Duration) {
        let mut dice = StdRng::seed_from_u64(seed ^ (u64::from(number) << 32));
        let key = keys::of(KeyRole::Client);
        let client = workload::connect_with(key, &format!("holder-{number}"), &meta_addresses()).await;
        client.start_write_back();
        let first_session = client.session_id();
        let mut unsynced = Vec::new();
        for call in 0..CALLS {
            let (places, count) = {
                let notes = self.0.lock();
                (notes.places.clone(), notes.files.len())
            };
            match dice.random_range(0..20) {
                draw if draw < 2 || !places.contains_key(&number) => {
                    let place = if draw == 0 { places.get(&number) } else { None };
                    let parent = place.map_or(ROOT_INODE, |place| place.0);
                    if let Ok(dir) =
                        client.mkdir_at(parent, name_of((number + 1) * 10_000 + call), 0o755).await
                    {
                        self.0.lock().places.insert(number, (dir.inode, 0));
                    }
                }
                2 => {
                    self.sync(&client, &mut unsynced).await;
                }
                draw @ (3 | 4) if count > 0 => {
                    let index = dice.random_range(count.saturating_sub(6)..count);
                    self.look(&client, index).await;
                    if draw == 4 {
                        let made = self.0.lock().files[index];
                        drop(workload::report_read(&client, made.dir, &name_of(made.name)).await);
                    }
                }
                // Compete for a name: pick a random client, and try to create its latest file or its next
                // file.
                5 => {
                    let (dir, next) = *places.values().nth(dice.random_range(0..places.len())).unwrap();
                    unsynced.extend(
                        self.make(&client, number, dir, next.saturating_sub(dice.random_range(0..2))).await,
                    );
                }
                _ => {
                    let (dir, next) = places[&number];
                    self.0.lock().places.insert(number, (dir, next + 1));
                    unsynced.extend(self.make(&client, number, dir, next).await);
                }
            }
            runtime::sleep(dice.random_range(Duration::ZERO..time * 2 / CALLS)).await;
        }
        while !self.sync(&client, &mut unsynced).await {}
        {
            let mut notes = self.0.lock();
            let usage = client.write_back_use();
            notes.survivors.insert(number);
            notes.lasting.extend(client.session_id());
            notes.counts = (notes.counts.0 + usage.changes, notes.counts.1 + usage.lost);
            if usage.lost > 0 && client.session_id() == first_session {
                notes.broken.push(format!("holder {number} has lost changes although its session lives"));
            }
        }
        client.close().await;
    }

    /// Creates, writes and closes a file. Returns its index in `Notes::files`, or `None` if a call fails or
    /// the session changes.
    async fn make(&self, client: &Client, number: u32, dir: InodeId, name: u32) -> Option<usize> {
        let session = client.session_id();
        let make = MakeNode {
            parent: dir,
            name: name_of(name),
            kind: FileKind::File,
            mode: 0o644,
            umask: 0,
            rdev: 0,
            content: Bytes::new(),
            exclusive: true,
        };
        let file = client.make_claimed(make).await.ok()?.1?;
        let inode = file.inode();
        let mut written = contents(inode);
        // The contents repeat, so some files clone their end from their start.
        let cloned_len = if inode.0.is_multiple_of(7) { CLONED_LEN } else { 0 };
        written.truncate(written.len() - cloned_len);
        let end = written.len() as u64;
        file.write_coherently(&Cred::root(), 0, written).await.ok()?;
        if cloned_len > 0 {
            file.clone_range(end, &file, 0, cloned_len as u64).await.ok()?;
        }
        file.close().await.ok()?;
        if session != client.session_id() {
            return None;
        }
        let session = session?;
        let files = &mut self.0.lock().files;
        files.push(Made { dir, name, inode, session, client: number, is_synced: false });
        Some(files.len() - 1)
    }

    /// Syncs the client's changes. If the sync reports no loss, the files in `unsynced` are marked as synced.
    /// Returns false if the sync gets no answer.
    async fn sync(&self, client: &Client, unsynced: &mut Vec<usize>) -> bool {
        match client.sync_changes(ROOT_INODE, &client.sync_mark()).await {
            Ok(()) => unsynced.drain(..).for_each(|index| self.0.lock().files[index].is_synced = true),
            Err(ClientError::Io(_)) => unsynced.clear(),
            Err(_) => return false,
        }
        true
    }

    async fn look(&self, client: &Client, index: usize) {
        let made = self.0.lock().files[index];
        let mut bytes = Vec::new();
        let read = async {
            client.get_inode(client.lookup(made.dir, &name_of(made.name)).await?.attr.inode, &mut bytes).await
        };
        let is_missed = match read.await {
            Ok(_) => bytes != contents(made.inode),
            Err(error) => matches!(error.fs(), Some(FsError::NotFound | FsError::Stale)),
        };
        let mut notes = self.0.lock();
        notes.missed.extend(is_missed.then_some(index));
        if is_missed && made.is_synced {
            notes.broken.push(format!("a synced file of a holder was not seen whole: {made:?}"));
        }
    }

    /// Reads all files once more, and returns the rules that were broken.
    pub async fn judge(self) -> Vec<String> {
        let client = workload::connect("judge of the holders", &meta_addresses()).await;
        let count = self.0.lock().files.len();
        let mut gone = BTreeSet::new();
        for index in 0..count {
            self.look(&client, index).await;
            // A file whose name another client has taken keeps its inode.
            let inode = self.0.lock().files[index].inode;
            let mut bytes = Vec::new();
            let is_gone = match client.get_inode(inode, &mut bytes).await {
                Ok(_) => bytes != contents(inode),
                Err(error) => error.fs() == Some(FsError::Stale),
            };
            gone.extend(is_gone.then_some(index));
        }
        client.close().await;
        let Notes { files, missed, lasting, survivors, mut broken, counts, .. } =
            std::mem::take(&mut *self.0.lock());
        effects::note_if(counts.0 > 0, Feature::Delegations);
        println!(
            "HOLDERS {count} files, {} missed; {} changes logged, {} lost",
            missed.len(),
            counts.0,
            counts.1
        );
        let mut cut = BTreeSet::new();
        for (index, made) in files.iter().enumerate() {
            if missed.contains(&index) && lasting.contains(&made.session) {
                broken.push(format!("a closed file of a holder was not seen whole: {made:?}"));
            }
            if gone.contains(&index) {
                cut.insert(made.session);
                if survivors.contains(&made.client) {
                    broken.push(format!("a holder that lives has lost a closed file: {made:?}"));
                }
            } else if cut.remove(&made.session) {
                broken.push(format!("a holder has left no prefix: a file before {made:?} is missing"));
            }
        }
        broken
    }
}
