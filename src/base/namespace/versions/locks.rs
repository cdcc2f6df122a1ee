//! Object lock: retentions, legal holds, the default of a bucket, and the operator's rules for them.
//!
//! The time of commands follows a clock that has jumped ahead, and never comes back. So *now* is the earlier
//! of that time and the sender's, and a retention also lasts for its period of running time.
//! Holds: clocks that jump ahead shorten a retention by at most twice [`LAG_MS_MAX`].
//! Not here: the redundancy of locked versions (`rewrite/rules`, `meta/jobs/recovery/locked_data`).

use crate::namespace::command::Caller;
use crate::namespace::halt::Ruled;
use crate::namespace::inodes::access;
use crate::namespace::objects::access_keys;
pub(super) use crate::namespace::store::object_locks::ran_ms;
use crate::namespace::store::object_locks::{self, Bypass, Clock, ComplianceLimit, LAG_MS_MAX, LockCount};
use crate::namespace::store::records::read;
use crate::namespace::store::version_records::{self, BUCKET, StoredLock, VERSIONED, Versioned};
use crate::namespace::{Txn, View, ViewError, ops};
use crate::types::object_versions::{
    BucketState, DefaultRetention, LockChange, LockMode, LockRules, ObjectLock, Refusal, Retention,
    Versioning,
};
use crate::types::{Access, FsError, InodeId, Level, Timestamp};

const DAY_MS: u64 = 24 * 3_600_000;

/// From now on, leaders count the running time.
pub(super) fn start_clock(txn: &Txn<'_>) -> Result<(), ViewError> {
    if txn.records.get(object_locks::CLOCK)?.is_none() {
        txn.records.put(object_locks::CLOCK, &Clock::default())?;
    }
    Ok(())
}

/// Begins the lock of a new version. Its date may have passed during the upload.
pub(super) fn of_new(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    bucket: &Versioning,
    asked: ObjectLock,
    now: Timestamp,
) -> Ruled<StoredLock> {
    if !bucket.has_lock && asked != ObjectLock::default() {
        return Err(Refusal::NoObjectLock.into());
    }
    let now = now.min(caller.at);
    let has_calendar = ops::level::is_reached(txn, Level::VERSION_SAFEGUARDS)?;
    let by_default = |DefaultRetention { mode, period }| {
        let days = if has_calendar { period.days_from(now) } else { u64::from(period.days()) };
        // Clients put back the date that they have read, without its fraction.
        let end = now.plus_millis(days * DAY_MS + 1_000);
        Retention { mode, until: Timestamp::from_parts(end.secs(), 0) }
    };
    let retention = asked.retention.or(bucket.default_retention.map(by_default));
    let lock = StoredLock {
        shown: ObjectLock { retention, ..asked },
        due_ms: due_ms(txn, retention, caller.at, now)?,
    };
    count(txn, &lock, 1)?;
    Ok(lock)
}

/// Ends the lock of a version that is being deleted, unless it forbids that.
pub(super) fn require_removable(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    lock: &StoredLock,
    bypass: Option<&str>,
    now: Timestamp,
) -> Ruled<()> {
    if forbids_removal(txn, lock, bypass, now.min(caller.at))? {
        return Err(Refusal::Locked.into());
    }
    Ok(count(txn, lock, -1)?)
}

pub(super) fn forbids_removal(
    txn: &Txn<'_>,
    lock: &StoredLock,
    bypass: Option<&str>,
    now: Timestamp,
) -> Result<bool, ViewError> {
    Ok(lock.shown.hold == Some(true) || binding(txn, lock, bypass, now)?.is_some())
}

/// Changes the lock of a version that the caller owns or may write.
pub(super) fn change(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    bucket: &Versioning,
    (id, mut version): (InodeId, Versioned),
    change: &LockChange,
    now: Timestamp,
) -> Ruled<()> {
    if !bucket.has_lock {
        return Err(Refusal::NoObjectLock.into());
    }
    let inode = txn.named(id)?;
    if !access::owns(&inode, caller.rights) {
        access::require(&inode, caller.rights, Access::WRITE)?;
    }
    let lock = &mut version.lock;
    let now = now.min(caller.at);
    count(txn, lock, -1)?;
    match change {
        LockChange::Hold(is_on) => lock.shown.hold = Some(*is_on),
        LockChange::Retention { retention, .. } if *retention == lock.shown.retention => {}
        LockChange::Retention { retention, bypass } => {
            if retention.is_some_and(|new| new.until <= now) {
                return Err(Refusal::PastDate.into());
            }
            let least_ms = match (binding(txn, lock, bypass.as_deref(), now)?, retention) {
                (None, _) => 0,
                (Some(old), Some(new)) if new.mode == old.mode && new.until >= old.until => lock.due_ms,
                (Some(_), _) => return Err(Refusal::Locked.into()),
            };
            lock.due_ms = due_ms(txn, *retention, caller.at, now)?.max(least_ms);
            lock.shown.retention = *retention;
        }
    }
    count(txn, lock, 1)?;
    Ok(txn.records.put(&version_records::key(VERSIONED, id), &version)?)
}

/// Ends the retention of a version that is being written off. Its legal hold stays.
pub(super) fn end_retention(txn: &Txn<'_>, id: InodeId, mut version: Versioned) -> Result<(), ViewError> {
    count(txn, &version.lock, -1)?;
    version.lock.shown.retention = None;
    version.lock.due_ms = 0;
    count(txn, &version.lock, 1)?;
    txn.records.put(&version_records::key(VERSIONED, id), &version)
}

/// Enables object lock in a bucket of the caller, and sets its default.
pub(super) fn configure(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    dir: InodeId,
    default_retention: Option<DefaultRetention>,
) -> Ruled<()> {
    access::require_owner(&txn.dir(dir)?, caller.rights)?;
    let bucket = version_records::bucket(&txn.records, dir)?;
    let bucket = bucket.filter(|of| of.state == BucketState::Enabled).ok_or(Refusal::LockNeedsVersioning)?;
    if let Some(DefaultRetention { mode, period }) = default_retention {
        require_period(period.days())?;
        require_within_limit(txn, mode, u64::from(period.days()) * DAY_MS)?;
    }
    let bucket = Versioning { has_lock: true, default_retention, ..bucket };
    Ok(txn.records.put(&version_records::key(BUCKET, dir), &bucket)?)
}

/// As [`configure`], unless new versions would get less protection than now.
pub(super) fn strengthen(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    dir: InodeId,
    new: Option<DefaultRetention>,
) -> Ruled<()> {
    let old = version_records::bucket(&txn.records, dir)?.and_then(|bucket| bucket.default_retention);
    if old.is_some_and(|old| !new.is_some_and(|new| new.covers(old))) {
        return Err(Refusal::WeakerDefault.into());
    }
    configure(txn, caller, dir, new)
}

pub(super) fn limit_compliance(txn: &Txn<'_>, days: u32) -> Ruled<()> {
    require_period(days)?;
    Ok(txn.records.put(object_locks::LIMIT, &ComplianceLimit(days))?)
}

pub(super) fn allow_bypass(txn: &Txn<'_>, id: &str) -> Ruled<()> {
    access_keys::all(&txn.records)?.iter().find(|key| key.id == id).ok_or(FsError::NotFound)?;
    Ok(txn.records.put(&object_locks::bypass_key(id), &Bypass)?)
}

/// The retention of `lock`, unless it has ended or yields to the access key `bypass`.
fn binding(
    txn: &Txn<'_>,
    lock: &StoredLock,
    bypass: Option<&str>,
    now: Timestamp,
) -> Result<Option<Retention>, ViewError> {
    let Some(retention) = lock.shown.retention else { return Ok(None) };
    if let (LockMode::Governance, Some(id)) = (retention.mode, bypass)
        && txn.records.get(&object_locks::bypass_key(id))?.is_some()
    {
        return Ok(None);
    }
    Ok((now < retention.until || ran_ms(&txn.records)? < lock.due_ms).then_some(retention))
}

/// The running time at which a new retention may end. It allows for the lag of that time, so that the date
/// decides in a cluster that has run throughout: clients delete as soon as it has come.
fn due_ms(txn: &Txn<'_>, retention: Option<Retention>, at: Timestamp, now: Timestamp) -> Ruled<u64> {
    let Some(Retention { mode, until }) = retention else { return Ok(0) };
    let period_ms = until.max(now).0.abs_diff(now.0) / 1_000_000;
    require_within_limit(txn, mode, period_ms)?;
    Ok(object_locks::present_ms(&txn.records, at, now)?.saturating_add(period_ms.saturating_sub(LAG_MS_MAX)))
}

fn require_period(days: u32) -> Result<(), Refusal> {
    if (1..=LockRules::DAYS_MAX).contains(&days) { Ok(()) } else { Err(Refusal::BadPeriod) }
}

fn require_within_limit(txn: &Txn<'_>, mode: LockMode, period_ms: u64) -> Ruled<()> {
    let days = object_locks::compliance_days_max(&txn.records)?;
    if mode == LockMode::Compliance && period_ms > u64::from(days) * DAY_MS + LockRules::SKEW_MS_MAX {
        return Err(Refusal::OverLimit(days).into());
    }
    Ok(())
}

/// Adds `lock` to the counts of the cluster's locks, or takes it out.
fn count(txn: &Txn<'_>, lock: &StoredLock, by: i64) -> Result<(), ViewError> {
    let hold = (lock.shown.hold == Some(true)).then(|| object_locks::HOLDS.to_vec());
    let retention = (ran_ms(&txn.records)? < lock.due_ms).then(|| object_locks::retention_key(lock.due_ms));
    for key in hold.into_iter().chain(retention) {
        match read::<LockCount>(&txn.records, &key)?.unwrap_or_default().0.saturating_add_signed(by) {
            0 => txn.records.delete(&key)?,
            count => txn.records.put(&key, &LockCount(count))?,
        }
    }
    Ok(())
}
