//! Takes, holds and removes snapshots, for clients and for schedules.
//!
//! Holds: a schedule removes snapshots by their count and by the running time, never by a wall clock.

use std::collections::BTreeSet;

use super::records::{
    DirSettings, Era, HEAD, HISTORIES, List, ListHead, REMOVED, SCHEDULE, STATE, SnapshotsState,
    keeps_histories, of_dir, snapshot_key,
};
use super::{mirror_ends, old_extents, old_records, rebuilds, settings, walk};
use crate::namespace::command::Caller;
use crate::namespace::contents::dump_history::Backups;
use crate::namespace::inodes::seals::SealTree;
use crate::namespace::inodes::{access, backrefs};
use crate::namespace::locks::LockTable;
use crate::namespace::ops::{level, rewrite};
use crate::namespace::store::keys;
use crate::namespace::store::records::read;
use crate::namespace::txn::{Overlay, Step};
use crate::namespace::{Txn, ViewError, edits, sites, space};
use crate::types::mirrors::MirrorEnd;
use crate::types::snapshots::{Flush, NewSnapshot, Period, Schedule, Snapshot, SnapshotStep, SnapshotUpdate};
use crate::types::space::{Account, SpaceUpdate};
use crate::types::{
    FilesOrder, FsError, InodeId, Level, LockKind, LockRange, Policy, RewriteStep, TierStep, Timestamp,
    UpdateReply,
};

/// Leaders commit the running time once a minute, so it is behind by less than this.
const RAN_LAG_MS: u64 = 120_000;
/// Most snapshots of a period that stay because they are in use. Readers must not fill the cluster.
const IN_USE_MAX: usize = 64;
/// Most chains of streams whose bases stay, and most full streams. Nobody says when a receiver is given up.
const CHAINS_MAX: usize = 8;

pub(super) fn update(txn: &mut Txn<'_>, caller: &Caller<'_>, update: &SnapshotUpdate) -> Step<UpdateReply> {
    let reply = |snapshot| UpdateReply::Snapshot(Box::new(snapshot));
    match *update {
        SnapshotUpdate::Create(ref new) => return create_for(txn, caller, new).map(reply),
        SnapshotUpdate::BeginRebuild(ref new) => {
            return rebuilds::begin(txn, caller, new.dir, |txn| create_for(txn, caller, new)).map(reply);
        }
        SnapshotUpdate::FinishRebuild(ref new) => {
            return rebuilds::finish(txn, caller, new.dir, |txn| create_for(txn, caller, new)).map(reply);
        }
        // `mirrors` applies these before it comes here.
        SnapshotUpdate::Mirror(..) => return Err(FsError::Invalid.into()),
        SnapshotUpdate::Inherit { dir, number, removed } => {
            access::require_owner(&txn.dir(dir)?, caller.rights)?;
            let snapshot = find(txn, number, Some(dir))?;
            let (heir, settings) = settings::heir(txn, &snapshot, removed)?;
            inherit(txn, caller, heir, &settings)?;
        }
        SnapshotUpdate::Remove { dir, number } => {
            let snapshot = find(txn, number, Some(dir))?;
            if snapshot.period_secs.is_some() || !(caller.rights.is_root() || caller.cred.uid == snapshot.uid)
            {
                return Err(FsError::NotOwner.into());
            }
            remove(&txn.records, &snapshot)?;
        }
        SnapshotUpdate::MarkSent { dir, number, since } => {
            let snapshot = find(txn, number, Some(dir))?;
            if !caller.rights.is_root() && caller.cred.uid != snapshot.uid {
                access::require_owner(&txn.dir(dir)?, caller.rights)?;
            }
            let since =
                if level::is_reached(txn, Level::REBUILDS)? { since.or(snapshot.sent_since) } else { since };
            txn.records
                .put(&snapshot_key(number), &Snapshot { is_backup: true, sent_since: since, ..snapshot })?;
        }
        SnapshotUpdate::ForceRemove(number) => remove(&txn.records, &find(txn, number, None)?)?,
        SnapshotUpdate::Hold(number, is_held) => {
            txn.records.put(&snapshot_key(number), &Snapshot { is_held, ..find(txn, number, None)? })?;
        }
        SnapshotUpdate::Schedule(dir, ref periods) => schedule(txn, caller.at, dir, periods)?,
    }
    Ok(UpdateReply::Done)
}

pub(crate) fn step(txn: &mut Txn<'_>, at: Timestamp, step: &SnapshotStep) -> Step<UpdateReply> {
    match step {
        SnapshotStep::Name => backrefs::crawl(txn)?,
        SnapshotStep::Sweep => old_records::sweep(&txn.records)?,
        SnapshotStep::ListStaged(places) => old_extents::list_staged(&txn.records, places)?,
        SnapshotStep::Swap { block, pieces } => old_extents::swap(txn, at, *block, pieces)?,
        SnapshotStep::Take { new, period_secs, due, next } => {
            take(txn, at, NewSnapshot::clone(new), *period_secs, [*due, *next])?
        }
    }
    Ok(UpdateReply::Done)
}

/// A confined key was checked against `dir`, so the snapshot must be of that directory.
fn find(txn: &Txn<'_>, number: u32, dir: Option<InodeId>) -> Step<Snapshot> {
    let found = read::<Snapshot>(&txn.records, &snapshot_key(number))?;
    Ok(found.filter(|found| dir.is_none_or(|dir| dir == found.dir)).ok_or(FsError::NotFound)?)
}

pub(super) fn create_for(txn: &mut Txn<'_>, caller: &Caller<'_>, new: &NewSnapshot) -> Step<Snapshot> {
    access::require_owner(&txn.dir(new.dir)?, caller.rights)?;
    let others = of_dir(&txn.records, new.dir)?;
    let is_reserved = new.name == MirrorEnd::LATEST && mirror_ends::of(&txn.records, new.dir)?.is_some();
    if is_reserved || others.iter().any(|other| other.name == new.name) {
        return Err(FsError::Exists.into());
    }
    let manual = others.iter().filter(|other| other.period_secs.is_none()).count();
    if manual >= Snapshot::OF_DIR_MAX || SnapshotsState::of(&txn.records)?.count >= Snapshot::OF_CLUSTER_MAX {
        return Err(FsError::TooManyLinks.into());
    }
    create(txn, new.clone(), caller.at, caller.cred.uid, None)
}

fn create(
    txn: &mut Txn<'_>,
    new: NewSnapshot,
    at: Timestamp,
    uid: u32,
    period_secs: Option<u32>,
) -> Step<Snapshot> {
    let NewSnapshot { dir, name, id, received, silent } = new;
    let state = SnapshotsState::of(&txn.records)?;
    let is_too_long =
        silent.len() > Flush::SILENT_MAX || silent.iter().any(|label| label.len() > Flush::LABEL_LEN_MAX);
    if is_too_long || Snapshot::flaw_of_name(&name).is_some() {
        return Err(FsError::Invalid.into());
    }
    if !backrefs::are_known(&txn.records)? {
        return Err(FsError::Busy.into());
    }
    if state.era >= u32::MAX - 1 || state.count >= 2 * Snapshot::OF_CLUSTER_MAX {
        return Err(FsError::TooManyLinks.into());
    }
    edits::admit_snapshot(txn, dir)?;
    let number = state.era + 1;
    let next_inode = txn.founded()?.next_inode;
    let path = path_of(txn, dir)?;
    let is_received = received.is_some() && level::is_reached(txn, Level::REBUILDS)?;
    let snapshot = Snapshot {
        number,
        id,
        dir,
        path,
        name,
        taken: received.unwrap_or(at).min(at),
        uid,
        period_secs,
        is_backup: received.is_some(),
        ran_ms: if is_received { Snapshot::ELSEWHERE } else { ran_ms(&txn.records)? },
        silent,
        ..Snapshot::default()
    };
    txn.records.put(&[STATE], &SnapshotsState { era: number, count: state.count + 1, next_inode })?;
    txn.records.put(&snapshot_key(number), &snapshot)?;
    if level::is_reached(txn, Level::SHELVES)?
        && SealTree(txn).seals()?.bucket_count > 0
        && !keeps_histories(&txn.records, number)?
    {
        txn.records.put(HISTORIES, &Era(number))?;
    }
    for list in List::both(&snapshot) {
        txn.records.put(&list.key(HEAD), &ListHead { next_inode, ..ListHead::default() })?;
    }
    walk::tie(&txn.records, dir, &[List { dir, number }])?;
    Ok(snapshot)
}

fn ran_ms(records: &Overlay<'_>) -> Result<u64, ViewError> {
    Ok(Backups::read(records)?.map_or(0, |backups| backups.ran_ms))
}

pub(super) fn path_of(txn: &mut Txn<'_>, mut id: InodeId) -> Result<String, ViewError> {
    let mut way = Vec::new();
    let mut dir = txn.named(id)?;
    while let Some(name) = backrefs::name_of(&txn.records, id, &dir)? {
        way.push(name.to_string());
        id = dir.parent;
        dir = txn.named(id)?;
    }
    way.reverse();
    let mut path = format!("/{}", way.join("/"));
    path.truncate(path.floor_char_boundary(Snapshot::PATH_LEN_MAX));
    Ok(path)
}

/// Hides a snapshot, and leaves its lists to the sweep.
pub(super) fn remove(records: &Overlay<'_>, snapshot: &Snapshot) -> Step<()> {
    if snapshot.is_held || mirror_ends::needs(records, snapshot)? {
        return Err(FsError::Busy.into());
    }
    records.delete(&snapshot_key(snapshot.number))?;
    for list in List::both(snapshot) {
        records.delete(&list.key(HEAD))?;
        records.put(&list.key(REMOVED), &list)?;
    }
    let state = SnapshotsState::of(records)?;
    records.put(&[STATE], &SnapshotsState { count: state.count.saturating_sub(1), ..state })?;
    Ok(walk::tie(records, snapshot.dir, &[])?)
}

fn schedule(txn: &mut Txn<'_>, at: Timestamp, dir: InodeId, periods: &[Period]) -> Step<()> {
    let key = keys::one(SCHEDULE, dir.0);
    txn.dir(dir)?;
    if Period::flaw_of_schedule(periods).is_some() {
        return Err(FsError::Invalid.into());
    }
    if periods.is_empty() {
        return Ok(txn.records.delete(&key)?);
    }
    if Backups::read(&txn.records)?.is_none() {
        txn.records.put(keys::BACKUPS, &Backups::begin(at))?;
    }
    let old = read::<Schedule>(&txn.records, &key)?.map(|old| old.periods).unwrap_or_default();
    let due = |new: &Period| old.iter().find(|(old, _)| old.secs == new.secs).map_or(at, |(_, due)| *due);
    let schedule = Schedule {
        dir,
        path: path_of(txn, dir)?,
        periods: periods.iter().map(|new| (*new, due(new))).collect(),
    };
    Ok(txn.records.put(&key, &schedule)?)
}

/// `policy` without the values that would not survive a site. It may be older than the sites.
fn for_two_sites(mut policy: Policy) -> Policy {
    if policy.replica_count == Some(1) {
        policy.replica_count = None;
        policy.durable_min = None;
    }
    if let Some((class, _)) = policy.coding()
        && class.width().is_some_and(|width| usize::from(width / 2) < class.needed())
    {
        policy.erasure = None;
    }
    policy
}

/// Gives `dir` each of the `old` settings for which it has none of its own.
fn inherit(txn: &mut Txn<'_>, caller: &Caller<'_>, dir: InodeId, old: &DirSettings) -> Step<()> {
    let own = settings::of(&txn.records, dir)?;
    let unset = DirSettings::default();
    if own.limit == unset.limit && old.limit != unset.limit {
        let set = SpaceUpdate::SetLimit { account: Account::Dir(dir), limit: old.limit, force: true };
        space::update(txn, caller, &set)?;
    }
    if own.keep_ms.is_none() && old.keep_ms.is_some() {
        space::update(txn, caller, &SpaceUpdate::SetTrash { dir, keep_ms: old.keep_ms })?;
    }
    let policy = if sites::sites(&txn.records)?.is_some() { for_two_sites(old.policy) } else { old.policy };
    if own.policy == unset.policy && policy != unset.policy {
        let order = FilesOrder::Policy { dir, old: own.policy, new: policy };
        rewrite::rewrite(txn, caller.at, &RewriteStep::Order(order))?;
    }
    if own.tier.is_none() && old.tier.is_some() {
        crate::namespace::servers::tiers::step(txn, TierStep::Directory(dir, old.tier))?;
    }
    // Only an admin may remove the snapshots that an ended schedule has left, and a new one would prune them.
    if own.periods.is_empty()
        && !old.periods.is_empty()
        && of_dir(&txn.records, dir)?.iter().all(|one| one.period_secs.is_none())
    {
        schedule(txn, caller.at, dir, &old.periods)?;
    }
    Ok(())
}

fn take(
    txn: &mut Txn<'_>,
    at: Timestamp,
    mut new: NewSnapshot,
    secs: u32,
    [due, next]: [Timestamp; 2],
) -> Step<()> {
    let dir = new.dir;
    let key = keys::one(SCHEDULE, new.dir.0);
    let Some(mut schedule) = read::<Schedule>(&txn.records, &key)? else { return Ok(()) };
    // Another leader may have taken it.
    let Some(rule) = schedule.periods.iter_mut().find(|rule| (rule.0.secs, rule.1) == (secs, due)) else {
        return Ok(());
    };
    let Some(nlink) = txn.any_inode(dir)?.map(|dir| dir.nlink) else { return Ok(txn.records.delete(&key)?) };
    if rebuilds::delays(txn, dir, due, at)? {
        return Ok(());
    }
    rule.1 = next;
    // The schedule of a removed directory rests, because the directory may come back from the trash.
    if nlink > 0 {
        edits::admit_snapshot(txn, dir)?;
        let others = of_dir(&txn.records, dir)?;
        // A user must not be able to stop a schedule by taking its names.
        if others.iter().any(|other| other.name == new.name) {
            new.name = format!("{}-{:08x}", new.name, new.id >> 96);
        }
        let bases = bases(&others, level::is_reached(txn, Level::REBUILDS)?);
        let own = others.iter().filter(|other| other.period_secs == Some(secs));
        let now_ms = ran_ms(&txn.records)?;
        let (mut expired, young): (Vec<_>, Vec<_>) = own
            .skip(usize::from(rule.0.keep).saturating_sub(1))
            .filter(|old| !old.is_held && !bases.contains(&old.number))
            .partition(|old| has_served(old, rule.0, now_ms));
        spare_those_in_use(txn, dir, &mut expired)?;
        // A clock that never stops jumping must not use up the snapshots of the cluster.
        if young.len() < Snapshot::OF_DIR_MAX {
            schedule.path = create(txn, new, at, 0, Some(secs))?.path;
        }
        expired.into_iter().try_for_each(|old| remove(&txn.records, old))?;
    }
    Ok(txn.records.put(&key, &schedule)?)
}

/// The next stream of a chain needs the snapshot that was sent last, or the base of that stream if the
/// receiver has failed. A sender into a pipe does not learn of such a failure.
fn bases(newest_first: &[Snapshot], of_each_chain: bool) -> Vec<u32> {
    let mut bases = Vec::new();
    let mut continued = BTreeSet::new();
    let mut counts = [0; 2];
    let sent = newest_first.iter().filter(|one| one.is_backup);
    for one in sent.take(if of_each_chain { usize::MAX } else { 1 }) {
        let count = &mut counts[usize::from(one.sent_since.is_some())];
        let is_sent_here = !one.is_received() || one.sent_since.is_some();
        if is_sent_here && !continued.contains(&one.number) && *count < CHAINS_MAX {
            *count += 1;
            bases.extend(one.sent_since.into_iter().chain([one.number]));
        }
        continued.extend(one.sent_since);
    }
    bases
}

/// Whoever reads a snapshot for long holds a lock on its directory, at the offset of its number. `expired`
/// has the newest first.
pub(super) fn spare_those_in_use(
    txn: &Txn<'_>,
    dir: InodeId,
    expired: &mut Vec<&Snapshot>,
) -> Result<(), ViewError> {
    if level::is_reached(txn, Level::REBUILDS)? {
        let locks = LockTable::load(&txn.records, dir)?;
        let is_used = |number: u32| {
            let range = LockRange { first: number.into(), last: number.into() };
            locks.holders().any(|lock| lock.owner.kind != LockKind::Flock && lock.range == range)
        };
        let numbers = expired.iter().rev().map(|old| old.number);
        let spared = Vec::from_iter(numbers.filter(|number| is_used(*number)).take(IN_USE_MAX));
        expired.retain(|old| !spared.contains(&old.number));
    }
    Ok(())
}

/// True if the cluster has run for as long as the period's snapshots should reach back. Their count does not
/// say that: each jump of a clock, and each change to or from a leader with a wrong one, adds a snapshot.
fn has_served(snapshot: &Snapshot, period: Period, now_ms: u64) -> bool {
    // A restore sets the running time to 0.
    let age_ms = now_ms.checked_sub(snapshot.ran_ms).unwrap_or(now_ms);
    age_ms.saturating_add(RAN_LAG_MS)
        >= u64::from(period.keep.saturating_sub(1)) * u64::from(period.secs) * 1000
}
