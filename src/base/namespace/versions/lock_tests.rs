//! The rules of object lock, on one version.

use super::locks;
use crate::namespace::command::Caller;
use crate::namespace::halt::{Halt, Ruled};
use crate::namespace::ops::fixture::{Bench, T0};
use crate::namespace::store::version_records::{self, VERSIONED, Versioned};
use crate::namespace::{BackupStep, Op, Txn, has_locked_versions, versions_piece_ms};
use crate::types::object_versions::LockMode::{Compliance, Governance};
use crate::types::object_versions::{
    BucketState, DefaultRetention, LockChange, LockMode, ObjectKey, ObjectLock, Period, Refusal, Retention,
    Versioning,
};
use crate::types::objects::{AccessKey, AccessKeyUpdate};
use crate::types::{Cred, InodeId, Level, ROOT_INODE, Timestamp, Update};

const DAY: u64 = 86_400;
const LOCKED: Result<(), Refusal> = Err(Refusal::Locked);

fn time(secs: u64) -> Timestamp {
    Timestamp(T0).plus_millis(secs * 1000)
}

fn until(mode: LockMode, secs: u64) -> Option<Retention> {
    Some(Retention { mode, until: time(secs) })
}

struct Vault {
    bench: Bench,
    file: InodeId,
    bucket: Versioning,
    /// The clocks of the leader and of the gateway.
    at: Timestamp,
    now: Timestamp,
}

impl Vault {
    fn new() -> Self {
        let mut bench = Bench::new();
        bench.command(Op::RaiseLevel(Level::VERSIONS)).unwrap();
        let bucket = Versioning { has_lock: true, ..Versioning::new(BucketState::Enabled) };
        Self { file: bench.make_file("a"), bench, bucket, at: time(0), now: time(0) }
    }

    fn step(
        &mut self,
        run: impl FnOnce(&Self, &mut Txn<'_>, &Caller<'_>) -> Ruled<()>,
    ) -> Result<(), Refusal> {
        let mut txn = Txn::new(&self.bench.view);
        let cred = &Cred::root();
        let session = self.bench.session;
        let request = self.bench.request;
        locks::start_clock(&txn).unwrap();
        match run(
            self,
            &mut txn,
            &Caller { at: self.at, session, request, cred, rights: cred, is_confined: false },
        ) {
            Err(Halt::Refused(refusal)) => return Err(refusal),
            other => other.unwrap(),
        }
        let changes = txn.finish();
        self.bench.view.store(&changes);
        Ok(())
    }

    fn version(&self) -> Versioned {
        version_records::versioned(&self.bench.view, self.file).unwrap().unwrap()
    }

    fn put(&mut self, retention: Option<Retention>) -> Result<(), Refusal> {
        self.step(|of, txn, caller| {
            let lock = locks::of_new(txn, caller, &of.bucket, ObjectLock { retention, hold: None }, of.now)?;
            let version =
                Versioned { key: ObjectKey { bucket: ROOT_INODE, key: "a".into() }, number: 1, lock };
            Ok(txn.records.put(&version_records::key(VERSIONED, of.file), &version)?)
        })
    }

    fn change(&mut self, to: &LockChange) -> Result<(), Refusal> {
        self.step(|of, txn, caller| {
            locks::change(txn, caller, &of.bucket, (of.file, of.version()), to, of.now)
        })
    }

    fn retain(&mut self, retention: Option<Retention>) -> Result<(), Refusal> {
        self.change(&LockChange::Retention { retention, bypass: Some("ID".into()) })
    }

    fn delete(&mut self, bypass: Option<&str>) -> Result<(), Refusal> {
        self.step(|of, txn, caller| locks::require_removable(txn, caller, &of.version().lock, bypass, of.now))
    }

    fn run(&mut self, count: usize, ms: u64) {
        let replies = self.bench.commands(&vec![Op::Backup(BackupStep::Ran { ms }); count]);
        assert!(replies.iter().all(Result::is_ok));
    }

    fn add_bypasser(&mut self) {
        let [name, id, secret] = ["boss", "ID", "secret"].map(String::from);
        let key =
            AccessKey { name, id, secret, uid: 0, gid: 0, path: Vec::new(), bucket: None, read_only: false };
        self.bench.update(Update::AccessKey(AccessKeyUpdate::Add(Box::new(key)))).unwrap();
        self.step(|_, txn, _| locks::allow_bypass(txn, "ID")).unwrap();
    }

    fn has_locks(&self) -> bool {
        has_locked_versions(&self.bench.view).unwrap()
    }
}

#[test]
fn a_retention_needs_both_its_running_time_and_its_date() {
    let mut vault = Vault::new();
    vault.put(until(Compliance, 20)).unwrap();
    vault.at = time(365 * DAY);
    vault.now = time(365 * DAY);
    vault.bench.now = vault.at;
    // Neither a piece from before the lock nor an extension under the wrong clock ends it.
    vault.run(1, 60_000);
    vault.retain(until(Compliance, 365 * DAY + 1)).unwrap();
    vault.run(15, 1_000);
    vault.at = time(366 * DAY);
    vault.now = time(366 * DAY);
    assert_eq!((vault.delete(None), vault.has_locks()), (LOCKED, true));
    vault.run(1, 1_000);
    vault.now = time(365 * DAY);
    assert_eq!(vault.delete(None), LOCKED);
    vault.now = vault.at;
    assert_eq!((vault.delete(None), vault.has_locks()), (Ok(()), false));
}

#[test]
fn a_default_has_its_date_and_its_length_after_the_leaders_clock_was_ahead() {
    let mut vault = Vault::new();
    vault.at = time(365 * DAY);
    vault.bucket.default_retention = Some(DefaultRetention { mode: Compliance, period: Period::Days(1) });
    vault.put(None).unwrap();
    let lock = vault.version().lock;
    assert_eq!((lock.shown.retention, lock.due_ms), (until(Compliance, DAY + 1), (DAY - 2) * 1000));
}

#[test]
fn compliance_only_grows_and_keeps_to_the_limit() {
    let mut vault = Vault::new();
    vault.add_bypasser();
    assert_eq!(vault.put(until(Compliance, 3654 * DAY)), Err(Refusal::OverLimit(3653)));
    vault.put(until(Compliance, DAY)).unwrap();
    for weaker in [None, until(Compliance, DAY - 1), until(Governance, 2 * DAY)] {
        assert_eq!(vault.retain(weaker), LOCKED);
    }
    assert_eq!(vault.delete(Some("ID")), LOCKED);
    assert_eq!(vault.retain(until(Compliance, 0)), Err(Refusal::PastDate));
    assert_eq!(vault.step(|_, txn, _| locks::limit_compliance(txn, 0)), Err(Refusal::BadPeriod));
    vault.step(|_, txn, _| locks::limit_compliance(txn, 2)).unwrap();
    assert_eq!(vault.retain(until(Compliance, 3 * DAY)), Err(Refusal::OverLimit(2)));
    vault.retain(until(Compliance, 2 * DAY)).unwrap();
}

#[test]
fn governance_yields_to_the_flag_and_a_hold_does_not() {
    let mut vault = Vault::new();
    vault.put(until(Governance, 40_000 * DAY)).unwrap();
    assert_eq!(vault.delete(Some("ID")), LOCKED);
    vault.add_bypasser();
    assert_eq!(vault.delete(None), LOCKED);
    vault.change(&LockChange::Hold(true)).unwrap();
    vault.retain(None).unwrap();
    assert_eq!((vault.delete(Some("ID")), vault.has_locks()), (LOCKED, true));
    vault.change(&LockChange::Hold(false)).unwrap();
    vault.retain(until(Governance, DAY)).unwrap();
    assert_eq!((vault.delete(Some("ID")), vault.has_locks()), (Ok(()), false));

    vault.put(until(Governance, DAY)).unwrap();
    vault.bench.update(Update::AccessKey(AccessKeyUpdate::Revoke("boss".into()))).unwrap();
    assert_eq!(vault.delete(Some("ID")), LOCKED);
    vault.bucket.has_lock = false;
    assert_eq!(vault.put(until(Governance, DAY)), Err(Refusal::NoObjectLock));
}

#[test]
fn pieces_are_long_until_a_retention_ends_and_count_only_from_its_start() {
    // The second leader's clock was ahead, so the time of its commands stands still.
    for (last, at, rest_ms) in [(0, 50, 17_000), (DAY, DAY, 32_000)] {
        let mut vault = Vault::new();
        let piece = |vault: &Vault, is_first| versions_piece_ms(&vault.bench.view, 60_000, is_first).unwrap();
        assert_eq!(piece(&vault, true), None);
        vault.put(until(Compliance, 9 * DAY)).unwrap();
        vault.bench.now = time(last + 1);
        vault.run(1, 1_000);
        assert_eq!([piece(&vault, true), piece(&vault, false)], [Some(1_000), Some(60_000)]);
        vault.at = time(at + 1);
        vault.now = time(51);
        vault.put(until(Compliance, 81)).unwrap();
        vault.at = time(365 * DAY);
        vault.now = time(365 * DAY);
        vault.run(1, 60_000);
        assert_eq!((vault.delete(None), piece(&vault, false)), (LOCKED, Some(rest_ms)));
        vault.run(1, rest_ms);
        assert_eq!((vault.delete(None), piece(&vault, false)), (Ok(()), Some(60_000)));
    }
}
