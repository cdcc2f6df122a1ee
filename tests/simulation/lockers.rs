//! Clients on two machines update the records of one file under locks, and with a lock on the whole file also
//! a counter in a second file. One machine sleeps, and the other is cut off or paused, mostly for longer than
//! a session lives.
//!
//! Each write notes the version that it has read, so the versions of a record form a chain. The rules
//! (`docs/reference/locks.md`, "Locks"):
//! - Two conflicting locks are never held at the same time.
//! - The chain has each version that was acknowledged or read. So a holder that has lost its lock publishes
//!   nothing, in either file.
//! - A lock that nobody else asks for is never lost.
//! - A holder reads the version of the holder before it.
//! - Each waiter is served: all clients end with a lock on the whole file.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pohmelfs_base::types::{InodeId, KeyRole, Lock, LockKind, LockOwner, LockRange};
use pohmelfs_client::fencing::{FileLocks, LockSet};
use pohmelfs_client::{Client, ClientError, File};
use pohmelfs_kit::judges::{Clock, keys};
use pohmelfs_transport::net::simulated::HostId;
use pohmelfs_transport::runtime;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::cluster::meta_addresses;
use super::delegation_stories::name;
use super::effects;
use super::faults::{Disturbance, Fault, Timed};
use super::features::Feature;
use super::sleepers;
use super::workload::{self, Work, until_done};

/// Mixed into the seed, so that this module has its own stream of random numbers.
const STREAM: u64 = 0x006c_6f63_6b65_7273;
pub const MACHINES: [&str; 2] = ["sleeping lockers", "cut-off lockers"];
/// The length of each record: inline, packed, and a block. A record repeats its version.
const LENS: [usize; 4] = [48, 9_000, 72_000, 48];
/// The record that lies in the second file.
const COUNTER: usize = 3;
/// The distance of two records in the file.
const STRIDE: u64 = 1 << 17;
pub const ALL: RangeInclusive<usize> = 0..=COUNTER - 1;

/// The first machine is `host`, and the second one follows it.
pub fn plan(seed: u64, host: HostId, from: Duration, to: Duration) -> Vec<Disturbance> {
    let mut dice = StdRng::seed_from_u64(seed ^ STREAM);
    let other = host + 1;
    let at = dice.random_range(from..to);
    let times = [at, at + Duration::from_millis(dice.random_range(1_000..16_000))];
    let cuts = |inward: bool| {
        let links = (0..host).map(|peer| if inward { (peer, other) } else { (other, peer) });
        Vec::from_iter(links.map(|(from, to)| [Fault::Cut(from, to), Fault::Mend(from, to)]))
    };
    let faults = match dice.random_range(0..6) {
        0 => vec![[Fault::Pause(other), Fault::Resume(other)]],
        1 => cuts(true),
        2 | 3 => [cuts(true), cuts(false)].concat(),
        _ => Vec::new(),
    };
    let timed = faults.into_iter().flat_map(|pair| times.into_iter().zip(pair));
    let outage = Vec::from_iter(timed.map(|(at, fault)| Timed { at, fault }));
    let sleeps = sleepers::plan(seed ^ STREAM, host, from, to).into_iter();
    sleeps.chain((!outage.is_empty()).then_some(outage)).collect()
}

/// A lock that was granted, and what its holder did.
#[derive(Clone, Debug)]
pub struct Hold {
    /// The id of its owner is also the version that the holder writes.
    lock: Lock,
    records: RangeInclusive<usize>,
    pub locks: FileLocks,
    /// [`File::locks_lost`] at the grant.
    losses: u64,
    from: u64,
    /// When the unlock began; `None` if the lock was lost before.
    until: Option<u64>,
    /// The version of each record that was read.
    pub read: BTreeMap<usize, u64>,
    /// True if the holder was told that its writes are durable.
    is_acknowledged: bool,
}

/// What all lockers of a file have done.
#[derive(Clone, Default)]
pub struct History(Arc<Mutex<Events>>);

#[derive(Default)]
struct Events {
    /// The directory, the locked file and that of the counter.
    inodes: Option<[InodeId; 3]>,
    broken: Vec<String>,
    request_count: u64,
    holds: Vec<Hold>,
}

/// Runs two lockers, with and without write-back, until the cluster's time is `until`.
pub async fn run(seed: u64, machine: usize, work: Work, history: History, until: Duration) {
    let locker = async |writes_back: bool| {
        let client = workload::connect_with(keys::of(KeyRole::Client), "locker", &meta_addresses()).await;
        if machine == 0 && !writes_back {
            let dir = work.make_aside(&client, "lockers").await;
            history.create(&client, dir).await;
        }
        if writes_back {
            client.start_write_back();
        }
        let locker = Locker::open(client, history.clone(), work.clock.clone()).await;
        let number = 2 * machine as u64 + u64::from(writes_back);
        // One locker claims no locks, so that claims also meet plain locks.
        if number != (seed >> 2) % 4 {
            locker.client.claim_locks_after(1);
        }
        let dice = StdRng::seed_from_u64(seed ^ STREAM ^ ((number + 1) << 56));
        // Locks of `flock` do not conflict with the others, so a run has either kind.
        let kinds = [[LockKind::Flock; 2], [LockKind::Posix, LockKind::Ofd]][usize::from(seed & 3 != 0)];
        let kind = kinds[usize::from(writes_back)];
        let unwanted = locker.lock_unwanted(number).await;
        let mut program = Program { locker, kind, dice };
        while Duration::from_nanos(work.clock.now()) < until {
            Box::pin(program.act()).await;
        }
        let last = until_done(|| program.locker.lock(kind, ALL, true, None)).await;
        Box::pin(program.work(last)).await;
        until_done(|| program.locker.client.confirm_locks()).await;
        if unwanted.is_some_and(|locks| locks.are_lost()) {
            history
                .0
                .lock()
                .broken
                .push(format!("locker {number} has lost a lock that nobody has asked for"));
        }
        program.locker.client.close().await;
    };
    futures::future::join_all([false, true].map(|writes_back| Box::pin(locker(writes_back)))).await;
}

/// Takes random locks.
struct Program {
    locker: Locker,
    kind: LockKind,
    dice: StdRng,
}

impl Program {
    async fn act(&mut self) {
        let one = self.dice.random_range(ALL);
        let other = self.dice.random_range(ALL);
        let records = if self.kind == LockKind::Flock { ALL } else { one.min(other)..=one.max(other) };
        let wait_max = match self.dice.random_range(0..5) {
            0 => Some(Duration::ZERO),
            1 => Some(Duration::from_millis(self.dice.random_range(1..500))),
            _ => None,
        };
        // The lock may be busy, or the cluster away.
        if let Ok(hold) = self.locker.lock(self.kind, records, self.dice.random_bool(0.7), wait_max).await {
            let records = hold.records.clone();
            let write = hold.lock.write;
            self.work(hold).await;
            // A claim from the first lock may grant this one.
            if self.dice.random_bool(0.3)
                && let Ok(again) = self.locker.lock(self.kind, records, write, Some(Duration::ZERO)).await
            {
                Box::pin(self.work(again)).await;
            }
        }
        self.pause().await;
    }

    async fn work(&mut self, mut hold: Hold) {
        self.locker.read(&mut hold).await;
        self.pause().await;
        if hold.lock.write && self.locker.write(&hold).await {
            self.pause().await;
            self.locker.sync(&mut hold).await;
        }
        self.locker.unlock(hold).await;
    }

    async fn pause(&mut self) {
        runtime::sleep(Duration::from_millis(self.dice.random_range(0..200))).await;
    }
}

/// A client that uses its locks as a mount does. Each request has a new owner, so that a lock which a request
/// leaves behind keeps everybody out.
#[derive(Clone)]
pub struct Locker {
    pub client: Client,
    files: [File; 2],
    history: History,
    clock: Clock,
}

impl Locker {
    /// Waits until the file of `history` exists.
    pub async fn open(client: Client, history: History, clock: Clock) -> Self {
        Self { files: history.open(&client).await, client, history, clock }
    }

    /// Locks a file of its own for good.
    pub async fn lock_unwanted(&self, number: u64) -> Option<FileLocks> {
        let [dir, ..] = self.history.0.lock().inodes.unwrap();
        let own = format!("own-{number}");
        let inode = until_done(|| self.client.create_at(dir, name(&own), 0o644, false)).await.0.inode;
        let owner = LockOwner { kind: LockKind::Flock, id: self.history.next_request() };
        let lock = Lock { inode, owner, pid: 1, range: LockRange::WHOLE, write: true, wait: false };
        until_done(|| self.client.lock(lock)).await;
        self.client.file_locks(inode, owner)
    }

    /// Waits for a lock: not at all if `wait_max` is zero, and for ever if it is `None`.
    pub async fn lock(
        &self,
        kind: LockKind,
        records: RangeInclusive<usize>,
        write: bool,
        wait_max: Option<Duration>,
    ) -> Result<Hold, ClientError> {
        let first = *records.start() as u64 * STRIDE;
        let last = (*records.end() as u64 + 1) * STRIDE - 1;
        let range = if records == ALL { LockRange::WHOLE } else { LockRange { first, last } };
        let inode = self.files[0].inode();
        let wait = wait_max != Some(Duration::ZERO);
        let owner = LockOwner { kind, id: self.history.next_request() };
        let lock = Lock { inode, owner, pid: 1, range, write, wait };
        loop {
            let wait_max = if wait { wait_max } else { None };
            match wait_max {
                Some(wait_max) => self.client.lock_unless(lock, runtime::sleep(wait_max)).await?,
                None => self.client.lock(lock).await?,
            }
            self.files[0].renew().await;
            if let Some(locks) = self.client.file_locks(inode, owner) {
                let losses = self.files[0].locks_lost();
                let from = self.clock.now();
                let read = BTreeMap::new();
                return Ok(Hold {
                    lock,
                    records,
                    locks,
                    losses,
                    from,
                    until: None,
                    read,
                    is_acknowledged: false,
                });
            }
        }
    }

    pub async fn read(&self, hold: &mut Hold) {
        for record in hold.records.clone().chain((hold.records == ALL).then_some(COUNTER)) {
            hold.read.insert(record, version(&self.files, record).await);
        }
    }

    /// Writes each record that was read. False if that is refused because the lock is lost.
    pub async fn write(&self, hold: &Hold) -> bool {
        for record in hold.read.keys().rev() {
            let bytes = hold.lock.owner.id.to_le_bytes().repeat(LENS[*record] / 8);
            // Each of the two guards alone must keep the lost holder from its file.
            let (file, locks) = match *record {
                COUNTER => (self.files[1].clone(), LockSet::from_iter([hold.locks.clone()])),
                _ => (self.files[0].on_lock(Some(hold.losses)), LockSet::default()),
            };
            let write = || async {
                let writing =
                    file.write_coherently(self.client.cred(), *record as u64 * STRIDE, bytes.clone().into());
                match locks.clone().over(writing).await {
                    Err(_) if hold.locks.are_lost() => Ok(false),
                    result => result.map(|()| true),
                }
            };
            if !until_done(write).await {
                return false;
            }
        }
        true
    }

    /// Publishes the writes. False if they may be lost.
    pub async fn sync(&self, hold: &mut Hold) -> bool {
        let mut is_synced = true;
        for file in &self.files {
            until_done(|| file.flush()).await;
            is_synced &= self.client.sync_changes(file.inode(), &self.client.sync_mark()).await.is_ok();
        }
        hold.is_acknowledged = is_synced && !hold.locks.are_lost();
        hold.is_acknowledged
    }

    pub async fn unlock(&self, mut hold: Hold) {
        let began = self.clock.now();
        until_done(|| self.client.release_owner(hold.lock.inode, hold.lock.owner)).await;
        until_done(|| self.client.confirm_locks()).await;
        hold.until = (!hold.locks.are_lost()).then_some(began);
        self.history.0.lock().holds.push(hold);
    }
}

/// The version of a record: 0 before the first write, and `u64::MAX`, which nobody writes, if it is torn.
async fn version(files: &[File; 2], record: usize) -> u64 {
    let file = &files[usize::from(record == COUNTER)];
    let mut bytes = until_done(|| file.read_at(record as u64 * STRIDE, LENS[record])).await.to_vec();
    bytes.resize(LENS[record], 0);
    let first = *bytes.first_chunk().unwrap();
    if bytes == first.repeat(LENS[record] / 8) { u64::from_le_bytes(first) } else { u64::MAX }
}

impl History {
    pub async fn create(&self, client: &Client, dir: InodeId) {
        let create =
            async |text| until_done(|| client.create_at(dir, name(text), 0o644, false)).await.0.inode;
        let inodes = [dir, create("locked").await, create("counter").await];
        self.0.lock().inodes = Some(inodes);
    }

    async fn open(&self, client: &Client) -> [File; 2] {
        let [_, locked, counter] = until_done(|| async { self.0.lock().inodes.ok_or(()) }).await;
        [until_done(|| client.share(locked)).await, until_done(|| client.share(counter)).await]
    }

    fn next_request(&self) -> u64 {
        let mut events = self.0.lock();
        events.request_count += 1;
        events.request_count
    }

    /// Reads the file after all locks have ended. Returns the rules that were broken.
    pub async fn judge(self) -> Vec<String> {
        let client = workload::connect("judge of the lockers", &meta_addresses()).await;
        let files = self.open(&client).await;
        let (holds, mut broken) = {
            let events = self.0.lock();
            (events.holds.clone(), events.broken.clone())
        };
        broken.extend(exclude_each_other(&holds).err());
        for record in 0..=COUNTER {
            let holds = Vec::from_iter(holds.iter().filter(|hold| hold.read.contains_key(&record)));
            broken.extend(form_a_chain(&holds, record, version(&files, record).await).err());
        }
        client.close().await;
        let lost = holds.iter().filter(|hold| hold.until.is_none()).count();
        effects::note_if(holds.len() > 1, Feature::Lockers);
        println!("LOCKERS {} requests, {} locks, {lost} lost", self.0.lock().request_count, holds.len());
        broken
    }
}

fn exclude_each_other(holds: &[Hold]) -> Result<(), String> {
    for (one, other) in holds.iter().flat_map(|one| holds.iter().map(move |other| (one, other))) {
        let a = one.lock;
        let b = other.lock;
        let conflict = a.owner != b.owner && (a.write || b.write) && a.range.overlaps(b.range);
        // A lock that was lost later may have been lost before its holder heard of the grant.
        let is_held = other.until.is_some() && one.until.is_some_and(|until| other.from < until);
        if conflict && one.from <= other.from && is_held {
            return Err(format!("two conflicting locks are held at the same time: {one:?} and {other:?}"));
        }
    }
    Ok(())
}

/// `holds` have read `record`, whose last version is `last`.
fn form_a_chain(holds: &[&Hold], record: usize, last: u64) -> Result<(), String> {
    // The newest version comes first.
    let mut chain = vec![last];
    let mut version = last;
    while version != 0 {
        let writer = holds.iter().find(|hold| hold.lock.owner.id == version);
        version = writer.ok_or_else(|| format!("a locked record is torn: record {record}"))?.read[&record];
        chain.push(version);
    }
    let age = |version: u64, hold: &Hold| {
        let age = chain.iter().position(|known| *known == version);
        age.ok_or_else(|| format!("an update under a lock is lost: {version} of record {record}, {hold:?}"))
    };
    for hold in holds {
        let age_of_read = age(hold.read[&record], hold)?;
        for writer in holds.iter().filter(|writer| writer.is_acknowledged) {
            let is_earlier = writer.until.is_some_and(|until| until < hold.from);
            if age(writer.lock.owner.id, writer)? < age_of_read && is_earlier {
                return Err(format!(
                    "a holder misses an earlier update: record {record}, {hold:?}, {writer:?}"
                ));
            }
        }
    }
    Ok(())
}
