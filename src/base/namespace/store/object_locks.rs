//! The records that object lock needs beside those of the versions. A restore keeps them.
//!
//! ```text
//! 58 40            the running time
//! 58 41            the longest period of compliance
//! 58 42 due_ms:8   the number of retentions that end at this running time, until it has come
//! 58 43            the number of legal holds
//! 58 44 id         an access key that may bypass governance
//! 58 45 id         an access key that keeps locks
//! ```
//!
//! Holds: the running time is never more than the time that has really passed.
//! Not here: what a lock forbids (`versions/locks`).

use serde::{Deserialize, Serialize};

use super::keys::{Range, VERSIONS};
use super::records::{Record, read, records};
use super::view::{View, ViewError, corrupt, page};
use crate::types::Timestamp;
use crate::types::object_versions::LockRules;
use crate::types::objects::AccessKey;

pub(in crate::namespace) const CLOCK: &[u8] = &[VERSIONS, 0x40];
pub(in crate::namespace) const LIMIT: &[u8] = &[VERSIONS, 0x41];
const RETENTIONS: &[u8] = &[VERSIONS, 0x42];
pub(in crate::namespace) const HOLDS: &[u8] = &[VERSIONS, 0x43];
const BYPASSERS: &[u8] = &[VERSIONS, 0x44];
const KEEPERS: &[u8] = &[VERSIONS, 0x45];

/// The shortest piece in which versions need the running time.
const PIECE_MS_MIN: u64 = 1_000;
/// No piece counts for more: a leader commits one each minute, and may look five seconds late.
const PIECE_MS_MAX: u64 = 65_000;
/// In a healthy cluster, a piece is committed at most this late.
pub(in crate::namespace) const LAG_MS_MAX: u64 = 3 * PIECE_MS_MIN;

/// The running time in milliseconds. That of dumps will not do, because a restore begins it anew.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Clock {
    pub(in crate::namespace) ran_ms: u64,
    /// The time of the command with the last piece.
    pub(in crate::namespace) at: Timestamp,
}

/// The longest period of compliance, in days.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct ComplianceLimit(pub(in crate::namespace) u32);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct LockCount(pub(in crate::namespace) u64);

/// The flag of an access key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Bypass;

/// Lets an access key write, as long as it weakens no lock. The key's own record says that it only reads, so
/// a program that does not know this flag gives it fewer rights, and never more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Keeper;

records! {
    Clock = "clock of versions";
    ComplianceLimit = "limit of compliance";
    LockCount = "count of object locks";
    Bypass = "bypass of governance";
    Keeper = "keeper of locks";
}

pub(in crate::namespace) fn retention_key(due_ms: u64) -> Vec<u8> {
    [RETENTIONS, &due_ms.to_be_bytes()].concat()
}

/// The retentions that last beyond `ran_ms`.
fn running(ran_ms: u64) -> Range {
    Range::prefix(RETENTIONS).behind(&retention_key(ran_ms))
}

pub(in crate::namespace) fn bypass_key(id: &str) -> Vec<u8> {
    [BYPASSERS, id.as_bytes()].concat()
}

pub(in crate::namespace) fn keeper_key(id: &str) -> Vec<u8> {
    [KEEPERS, id.as_bytes()].concat()
}

pub(in crate::namespace) fn ran_ms(view: &dyn View) -> Result<u64, ViewError> {
    Ok(read::<Clock>(view, CLOCK)?.unwrap_or_default().ran_ms)
}

/// The running time with the part that the leader has not committed yet. `at` is the time of the command. It
/// may stand still while it is ahead of the sender's `now`, so that lead counts too.
pub(in crate::namespace) fn present_ms(
    view: &dyn View,
    at: Timestamp,
    now: Timestamp,
) -> Result<u64, ViewError> {
    let Some(clock) = read::<Clock>(view, CLOCK)?.filter(|clock| clock.ran_ms > 0) else { return Ok(0) };
    let since = |then: Timestamp| at.0.abs_diff(then.min(at).0) / 1_000_000;
    Ok(clock.ran_ms.saturating_add((since(clock.at) + since(now)).min(PIECE_MS_MAX)))
}

/// The clock after a piece of `ms`, if it runs, and the counts that end in that piece.
pub(in crate::namespace) fn advanced(
    view: &dyn View,
    at: Timestamp,
    ms: u64,
) -> Result<Option<(Clock, Range)>, ViewError> {
    let Some(Clock { ran_ms, .. }) = read(view, CLOCK)? else { return Ok(None) };
    // Most of the first piece may have passed before the clock began.
    let end_ms = ran_ms.saturating_add(ms.min(if ran_ms == 0 { PIECE_MS_MIN } else { PIECE_MS_MAX }));
    Ok((end_ms > ran_ms)
        .then(|| (Clock { ran_ms: end_ms, at }, running(ran_ms).until(&running(end_ms).from))))
}

/// The next piece of running time, if versions need it: `usual_ms`, or less if a retention ends before. A
/// leader's first piece is short, because new retentions take the time since the last one for running time.
pub fn versions_piece_ms(view: &dyn View, usual_ms: u64, is_first: bool) -> Result<Option<u64>, ViewError> {
    let Some(Clock { ran_ms, .. }) = read(view, CLOCK)? else { return Ok(None) };
    let due_ms = if is_first || ran_ms == 0 { ran_ms } else { next_due_ms(view)?.unwrap_or(u64::MAX) };
    Ok(Some(usual_ms.min(PIECE_MS_MIN.max(due_ms - ran_ms))))
}

/// When the first of the running retentions ends.
fn next_due_ms(view: &dyn View) -> Result<Option<u64>, ViewError> {
    let first = page(view, &running(ran_ms(view)?), 1)?;
    Ok(first.first().and_then(|(key, _)| key.last_chunk().copied()).map(u64::from_be_bytes))
}

/// True if any version has a legal hold, or a retention whose running time has not passed.
pub fn has_locked_versions(view: &dyn View) -> Result<bool, ViewError> {
    Ok(next_due_ms(view)?.is_some() || view.get(HOLDS)?.is_some())
}

pub(in crate::namespace) fn compliance_days_max(view: &dyn View) -> Result<u32, ViewError> {
    Ok(read(view, LIMIT)?.map_or(LockRules::DEFAULT_DAYS, |ComplianceLimit(days)| days))
}

pub(in crate::namespace) fn rules(view: &dyn View) -> Result<LockRules, ViewError> {
    Ok(LockRules { compliance_days_max: compliance_days_max(view)?, bypassers: ids_in(view, BYPASSERS)? })
}

pub(in crate::namespace) fn keepers(view: &dyn View) -> Result<Vec<String>, ViewError> {
    ids_in(view, KEEPERS)
}

/// The ids of the access keys that have a flag.
fn ids_in(view: &dyn View, table: &[u8]) -> Result<Vec<String>, ViewError> {
    let marks = page(view, &Range::prefix(table), AccessKey::COUNT_MAX)?;
    Ok(marks.iter().map(|(key, _)| String::from_utf8_lossy(&key[table.len()..]).into_owned()).collect())
}

/// Checks a record of a dump.
pub(super) fn validate(key: &[u8], value: &[u8]) -> Result<(), ViewError> {
    match (key.get(..2), key.len()) {
        (Some(CLOCK), 2) => Clock::decode(value).map(drop),
        (Some(LIMIT), 2) => ComplianceLimit::decode(value).map(drop),
        (Some(RETENTIONS), 10) | (Some(HOLDS), 2) => LockCount::decode(value).map(drop),
        (Some(BYPASSERS), _) => Bypass::decode(value).map(drop),
        (Some(KEEPERS), _) => Keeper::decode(value).map(drop),
        _ => Err(corrupt(format!("key {key:02x?} is of no table that this program knows"))),
    }
}
