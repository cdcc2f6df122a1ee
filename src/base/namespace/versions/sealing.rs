//! Seals a bucket, and makes it ordinary again.
//!
//! ```text
//! ordinary ──> mounts are asked ──────────> the tree is walked ────────────> sealed
//!              no new writer opens a file   claims and delegations end
//! ```
//!
//! A file that is open for writing may be mapped, and only its mount knows of it. Mounts hear of a sealing by
//! a new epoch. An empty bucket is sealed at once; the others take turns.
//! Holds: no sealed inode has a claim, a delegation or a second name, and no seal covers another one.
//! Not here: the recalls, and how long to wait for mounts (`client/calls/seals`).

use bytes::Bytes;

use super::{history, locks};
use crate::namespace::command::Caller;
use crate::namespace::halt::Ruled;
use crate::namespace::inodes::seals::{SealTree, is_uploads};
use crate::namespace::inodes::{access, backrefs, lookup};
use crate::namespace::ops::yielded_claims::yielded_claims;
use crate::namespace::store::keys;
use crate::namespace::store::records::read;
use crate::namespace::store::seal_records::{ALLOWANCES, Allowances, SEALS, SealWalk, Sealing, Seals, WALK};
use crate::namespace::store::session_kinds::sessions_of_kind;
use crate::namespace::store::version_records::{self, BUCKET, key};
use crate::namespace::store::view::corrupt;
use crate::namespace::{Txn, View, ViewError, ops, snapshots};
use crate::types::object_versions::{BucketState, Versioning};
use crate::types::objects::DEPTH_MAX;
use crate::types::seals::{Obstacle, SealProgress, SealUpdate};
use crate::types::sessions::SessionKind;
use crate::types::{
    Claim, Cookie, DirEntry, Epoch, FileKind, FsError, InodeId, ROOT_INODE, SessionId, Timestamp,
};

/// Most sealed buckets: the start of a rollback climbs from each.
const BUCKETS_MAX: u32 = 10_000;
/// Most allowances. They share one record.
const ALLOWANCES_MAX: usize = 1024;
/// The names or versions that one command visits: a few milliseconds.
const STEP: usize = if cfg!(test) { 3 } else { 1024 };
/// The names that are read at a time. Those behind a subdirectory are read again after it.
const PAGE: u32 = 16;
/// A sealing is void after this time without a step. A recall may have to wait for the end of a session.
const PAUSE_MS_MAX: u64 = 120_000;
/// A refusal names so many paths, each with at most so many of its last bytes.
const OBSTACLES_MAX: usize = 8;
const PATH_LEN_MAX: usize = 1024;

pub(super) fn update(txn: &mut Txn<'_>, caller: &Caller<'_>, update: &SealUpdate) -> Ruled<SealProgress> {
    let seals = SealTree(txn).seals()?;
    match *update {
        SealUpdate::Allow(dir, is_allowed) => return allow(txn, dir, is_allowed),
        SealUpdate::Step { dir, is_suspended, waits_for_mounts } => {
            access::require_owner(&txn.dir(dir)?, caller.rights)?;
            let state = if is_suspended { BucketState::Suspended } else { BucketState::Enabled };
            match version_records::bucket(&txn.records, dir)? {
                Some(bucket) if bucket.has_lock && is_suspended => return Ok(hindered(Obstacle::HasLock)),
                Some(bucket) => txn.records.put(&key(BUCKET, dir), &Versioning { state, ..bucket })?,
                None => return step(txn, caller, seals, (dir, state), waits_for_mounts),
            }
        }
        SealUpdate::Heard { epoch, open } => heard(txn, caller.session, &seals, epoch, open)?,
        SealUpdate::Abort(dir) => {
            if seals.sealing.is_some_and(|sealing| (sealing.dir, sealing.session) == (dir, caller.session)) {
                announce(txn, Seals { sealing: None, ..seals })?;
            }
        }
        SealUpdate::End { dir, is_trial, .. } if seals.is_sealing(dir) => {
            if !is_trial {
                announce(txn, Seals { sealing: None, ..seals })?;
            }
        }
        SealUpdate::End { dir, ref from, is_trial, now } => {
            return end(txn, caller, (dir, from), is_trial, now);
        }
    }
    Ok(SealProgress::Done)
}

fn hindered(obstacle: Obstacle) -> SealProgress {
    SealProgress::Hindered(vec![(Bytes::new(), obstacle)])
}

fn allow(txn: &mut Txn<'_>, dir: InodeId, is_allowed: bool) -> Ruled<SealProgress> {
    txn.dir(dir)?;
    let mut all = SealTree(txn).allowances()?;
    if is_allowed && all.insert(dir) && all.len() > ALLOWANCES_MAX {
        return Ok(hindered(Obstacle::TooMany));
    }
    if !is_allowed && !all.remove(&dir) {
        return Ok(hindered(Obstacle::NoAllowance));
    }
    txn.records.put(ALLOWANCES, &Allowances(all))?;
    Ok(SealProgress::Done)
}

/// Stores `seals` under a new epoch, at which clients forget what they know of seals.
fn announce(txn: &mut Txn<'_>, seals: Seals) -> Result<(), ViewError> {
    let superblock = txn.founded()?;
    superblock.epoch = superblock.epoch.next();
    if seals.sealing.is_none() {
        txn.records.delete(WALK)?;
    }
    txn.records.put(SEALS, &seals)
}

fn step(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    mut seals: Seals,
    (dir, state): (InodeId, BucketState),
    waits_for_mounts: bool,
) -> Ruled<SealProgress> {
    if let Some(sealing) = seals.sealing.take_if(|sealing| sealing.dir == dir) {
        let mut walk = stored_walk(txn)?;
        let mut progress = SealProgress::Asking;
        if !waits_for_mounts {
            walk.silent.clear();
        }
        for session in std::mem::take(&mut walk.silent) {
            walk.silent.extend(txn.records.get(&keys::session(session))?.map(|_| session));
        }
        // An open file ends the attempt before its writer is refused a claim.
        let is_walking = sealing.is_walking || (walk.silent.is_empty() && walk.obstacles.is_empty());
        if is_walking {
            progress = SealProgress::Walking(advance(txn, dir, &mut walk)?);
        }
        if !walk.obstacles.is_empty() {
            announce(txn, seals)?;
            return Ok(SealProgress::Hindered(walk.obstacles));
        }
        if !walk.way.is_empty() {
            let session = caller.session;
            let until = caller.at.plus_millis(PAUSE_MS_MAX);
            seals.sealing = Some(Sealing { session, until, is_walking, ..sealing });
            txn.records.put(SEALS, &seals)?;
            txn.records.put(WALK, &walk)?;
            return Ok(progress);
        }
    } else if let Some(obstacle) = obstacle_to_begin(txn, &seals, dir)? {
        return Ok(hindered(obstacle));
    } else if txn.dir(dir)?.size > 0 {
        return begin(txn, caller, seals, dir);
    }
    let bucket = Versioning { last_number: seals.last_number, ..Versioning::new(state) };
    txn.records.put(&key(BUCKET, dir), &bucket)?;
    announce(txn, Seals { bucket_count: seals.bucket_count + 1, ..seals })?;
    Ok(SealProgress::Done)
}

fn stored_walk(txn: &Txn<'_>) -> Result<SealWalk, ViewError> {
    read(&txn.records, WALK)?.ok_or_else(|| corrupt("a sealing has no walk".into()))
}

fn obstacle_to_begin(txn: &mut Txn<'_>, seals: &Seals, dir: InodeId) -> Ruled<Option<Obstacle>> {
    if dir == ROOT_INODE {
        return Err(FsError::Invalid.into());
    }
    let mut tree = SealTree(txn);
    Ok(if tree.allowances()?.is_disjoint(&tree.with_all_above(vec![dir])?) {
        Some(Obstacle::NotAllowed)
    } else if tree.is_sealed(dir)? {
        Some(Obstacle::Nested)
    } else if !backrefs::are_known(&txn.records)? {
        Some(Obstacle::Upgrade)
    } else if snapshots::meets_rebuild(txn, dir)? {
        Some(Obstacle::Rebuild)
    } else {
        (seals.bucket_count >= BUCKETS_MAX).then_some(Obstacle::TooMany)
    })
}

fn begin(txn: &mut Txn<'_>, caller: &Caller<'_>, seals: Seals, dir: InodeId) -> Ruled<SealProgress> {
    if seals.sealing.is_some() {
        return Ok(SealProgress::Queued);
    }
    let mut walk = SealWalk { way: vec![(dir, Cookie(0))], ..SealWalk::default() };
    walk.silent.extend(sessions_of_kind(&txn.records, SessionKind::Mount)?.into_keys());
    let epoch = txn.founded()?.epoch.next();
    let until = caller.at.plus_millis(PAUSE_MS_MAX);
    let sealing = Some(Sealing { dir, epoch, session: caller.session, until, is_walking: false });
    txn.records.put(WALK, &walk)?;
    announce(txn, Seals { sealing, ..seals })?;
    Ok(SealProgress::Asking)
}

fn heard(
    txn: &mut Txn<'_>,
    mount: SessionId,
    seals: &Seals,
    epoch: Epoch,
    open: Option<InodeId>,
) -> Ruled<()> {
    let Some(sealing) = seals.sealing.filter(|sealing| sealing.epoch == epoch) else { return Ok(()) };
    let mut walk = stored_walk(txn)?;
    let mut tree = SealTree(txn);
    match open {
        None => _ = walk.silent.remove(&mount),
        Some(file) if tree.bucket_of(seals, file)? == Some(sealing.dir) => {
            note(&mut walk, &tree.path(sealing.dir, file)?, Obstacle::Written);
        }
        Some(_) => {}
    }
    Ok(txn.records.put(WALK, &walk)?)
}

fn note(walk: &mut SealWalk, path: &[u8], obstacle: Obstacle) {
    let end = &path[path.len().saturating_sub(PATH_LEN_MAX)..];
    walk.obstacles.push((Bytes::copy_from_slice(end), obstacle));
    walk.obstacles.truncate(OBSTACLES_MAX);
}

/// Visits the next names, each directory before its contents. Returns the claims at which it has to stop.
fn advance(txn: &mut Txn<'_>, bucket: InodeId, walk: &mut SealWalk) -> Ruled<Vec<Claim>> {
    let mut count = 0;
    while count < STEP
        && walk.obstacles.len() < OBSTACLES_MAX
        && let Some((dir, mut after)) = walk.way.pop()
    {
        let (entries, is_last) = lookup::dentries(&txn.records, dir, after, PAGE)?;
        let mut claims = Vec::new();
        let mut below = None;
        count += entries.len().max(1);
        for entry in entries.iter().filter(|entry| dir != bucket || !is_uploads(&entry.name)) {
            let id = entry.inode;
            let holder = ops::delegation::standing(txn, entry.inode)?;
            claims.extend(holder.map(|(session, number)| Claim::of_delegation(session, number, id)));
            claims.extend(txn.named(id)?.shown_claim(id));
            if !claims.is_empty() {
                continue;
            }
            after = entry.cookie;
            if let Some(obstacle) = obstacle_at(txn, entry, walk.way.len() + 1)? {
                let mut path = SealTree(txn).path(bucket, dir)?.to_vec();
                path.extend((dir != bucket).then_some(b'/'));
                path.extend(entry.name.as_bytes());
                note(walk, &path, obstacle);
            } else if entry.kind == FileKind::Dir {
                below = Some((id, Cookie(0)));
                break;
            }
        }
        if !is_last || below.is_some() || !claims.is_empty() {
            walk.way.extend([(dir, after)].into_iter().chain(below));
        }
        if !claims.is_empty() {
            return Ok(claims);
        }
    }
    Ok(Vec::new())
}

fn obstacle_at(txn: &mut Txn<'_>, entry: &DirEntry, depth: usize) -> Result<Option<Obstacle>, ViewError> {
    Ok(if depth >= DEPTH_MAX {
        Some(Obstacle::TooDeep)
    } else if entry.kind == FileKind::Dir {
        version_records::bucket(&txn.records, entry.inode)?.map(|_| Obstacle::Nested)
    } else if txn.named(entry.inode)?.nlink > 1 {
        Some(Obstacle::HardLink)
    } else {
        yielded_claims(&txn.records, entry.inode)?.first().map(|_| Obstacle::Written)
    })
}

/// Takes the next current versions out of the history, and lifts the seal after the last.
fn end(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    (dir, from): (InodeId, &Bytes),
    is_trial: bool,
    now: Timestamp,
) -> Ruled<SealProgress> {
    let Some(bucket) = version_records::bucket(&txn.records, dir)? else {
        return Ok(hindered(Obstacle::Ordinary));
    };
    if bucket.totals.noncurrent > 0 || bucket.totals.markers > 0 {
        return Ok(hindered(Obstacle::History));
    }
    let range = version_records::history(dir, b"").starting(&version_records::history(dir, from).from);
    let mut entries = version_records::entries(&txn.records, &range, |_, count| count > STEP)?;
    let next = if entries.len() > STEP { entries.pop().map(|(of, _)| of.key) } else { None };
    for (of, entry) in &entries {
        let lock = version_records::of_entry(&txn.records, entry)?.lock;
        if locks::forbids_removal(txn, &lock, None, now.min(caller.at))? {
            return Ok(SealProgress::Hindered(vec![(of.key.clone(), Obstacle::Locked)]));
        }
        if !is_trial {
            locks::require_removable(txn, caller, &lock, None, now)?;
            history::forget(txn, of, entry)?;
        }
    }
    if is_trial {
        return Ok(next.map_or(SealProgress::Done, SealProgress::From));
    }
    // A put may have added a key in front of `from`.
    if bucket.totals.current > entries.len() as u64 {
        return Ok(SealProgress::From(next.unwrap_or_default()));
    }
    lift(txn, dir, &bucket)?;
    Ok(SealProgress::Done)
}

/// Lifts the seal of a bucket without history. Clients remember only where no seal is, so the epoch stays.
pub(super) fn lift(txn: &mut Txn<'_>, dir: InodeId, bucket: &Versioning) -> Result<(), ViewError> {
    let mut seals = SealTree(txn).seals()?;
    seals.bucket_count = seals.bucket_count.saturating_sub(1);
    seals.last_number = seals.last_number.max(bucket.last_number);
    txn.records.delete(&key(BUCKET, dir))?;
    txn.records.put(SEALS, &seals)
}
