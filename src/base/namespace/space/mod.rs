//! Recursive space accounting, quotas and the trash (decision 0049).
//!
//! The usage of each directory tree, user and group is kept as running *sums*, so checking a quota needs no
//! scan. Operations do not know of this. `apply` runs each change through `accounted`, which looks at what
//! was written. It updates the sums, rolls the change back if it exceeds a quota, and keeps removed names in
//! the trash.
//! Holds: a cluster without quotas and trash pays one cached read for each change.
//!
//! Reading order: `records`, `attributes`, `charges`, `cross_quota_links`, `sums`, `quotas`, `markers`,
//! `trash`, `answers`, `buckets`, `verify`.

mod answers;
mod attributes;
mod buckets;
mod charges;
mod cross_quota_links;
mod markers;
#[cfg(test)]
mod model;
mod quotas;
mod records;
#[cfg(test)]
mod stories;
mod sums;
#[cfg(test)]
mod tests;
mod trash;
mod verify;

pub use answers::{Outlook, answer, outlook};
pub use buckets::noncurrent_bytes;
pub(super) use buckets::versioned_buckets;
pub use quotas::is_crowded_by;
pub(super) use quotas::session_ended;
pub(super) use records::{TAGS, is_governed, is_in_trash, survives_restore};
pub(super) use trash::{Candidate, candidates, closed_in_trash, keep_version};
pub(super) use verify::verify;

use self::records::SpaceState;
use super::Txn;
use super::command::Caller;
use super::txn::{Step, Stop};
use crate::types::space::{SpaceStep, SpaceUpdate};
use crate::types::{FsError, Timestamp, Update, UpdateReply};

/// Who makes a change.
#[derive(Clone, Copy)]
pub(super) enum Author<'a> {
    Leader,
    /// A caller that waits for the answer, so that a quota may refuse the update.
    Waiting(&'a Caller<'a>, &'a Update),
    /// A caller whose call has returned: the update comes from a holder's log.
    Returned(&'a Caller<'a>, &'a Update),
    /// The same for a checked delegation: a quota refuses what the caller cannot have reserved room for.
    Checked(&'a Caller<'a>, &'a Update),
}

/// Calls `run`, which makes one change, and does the accounting for it.
pub(super) fn accounted(
    txn: &mut Txn<'_>,
    author: Author<'_>,
    run: &mut dyn FnMut(&mut Txn<'_>) -> Step<UpdateReply>,
) -> Step<UpdateReply> {
    let state = SpaceState::of(&txn.records)?;
    if !state.has_sums() && !state.has_trash() {
        return run(txn);
    }
    let superblock = txn.founded()?.clone();
    let (reply, before) = txn.noting_writes(run);
    if let Err(Stop::View(_)) = reply {
        return reply;
    }
    if state.has_sums() {
        let (moves, followed) = txn.noting_writes(|txn| sums::Moves::of(txn, &before, &state));
        let moves = moves?;
        let refusal = match author {
            Author::Waiting(caller, update)
                if state.has_limits() && !quotas::is_exempt(txn, &before, caller, update)? =>
            {
                quotas::refusal(&txn.records, &moves, caller, update)?
            }
            Author::Checked(caller, _) if state.has_limits() => {
                let fits = quotas::admit_step(&txn.records, &moves, caller.session, superblock.newest)?;
                (!fits).then_some(Err(FsError::Quota))
            }
            _ => None,
        };
        if let Some(refusal) = refusal {
            txn.take_back(followed, superblock.clone())?;
            txn.take_back(before, superblock)?;
            return Ok(refusal?);
        }
        for account in &moves.entered {
            quotas::allow_overdraft(txn, *account)?;
        }
        moves.store(&txn.records)?;
    }
    if let Author::Waiting(caller, update)
    | Author::Returned(caller, update)
    | Author::Checked(caller, update) = author
        && state.has_trash()
    {
        trash::follow(txn, &before, caller, update)?;
    }
    for (id, old) in &before.inodes {
        if old.as_ref().is_some_and(|old| old.is_dir()) && txn.any_inode(*id)?.is_none() {
            records::forget_dir(&txn.records, *id)?;
        }
    }
    reply
}

pub(super) fn update(txn: &mut Txn<'_>, caller: &Caller<'_>, update: &SpaceUpdate) -> Step<UpdateReply> {
    let bounded = |len| if len > SpaceUpdate::LIST_MAX { Err(FsError::Invalid) } else { Ok(()) };
    match update {
        SpaceUpdate::SetLimit { account, limit, force } => quotas::set(txn, *account, *limit, *force)?,
        SpaceUpdate::Reserve { number, payer, need } => {
            return quotas::reserve(txn, caller, *number, *payer, *need).map(UpdateReply::Reserved);
        }
        SpaceUpdate::Release(numbers) => {
            bounded(numbers.len())?;
            numbers.iter().try_for_each(|number| quotas::release(&txn.records, caller.session, *number))?;
        }
        SpaceUpdate::SetTrash { dir, keep_ms } => trash::set(txn, *dir, *keep_ms)?,
        SpaceUpdate::Restore { below, item, inode, parent, name } => {
            return trash::restore(txn, caller, *below, (*item, *inode), *parent, name)
                .map(UpdateReply::Attr);
        }
        SpaceUpdate::Empty(items) => {
            bounded(items.len())?;
            items.iter().try_for_each(|item| trash::take(txn, *item, caller.at))?;
        }
        SpaceUpdate::RestoreMarker { below, item, dir } => {
            trash::restore_marker(txn, caller, *below, *item, *dir)?
        }
        // `apply` runs it as the publish that it is.
        SpaceUpdate::PublishAccepted(_) => return Err(FsError::Invalid.into()),
    }
    Ok(UpdateReply::Done)
}

pub(super) fn step(txn: &mut Txn<'_>, at: Timestamp, step: &SpaceStep) -> Step<UpdateReply> {
    match *step {
        SpaceStep::Count => sums::count_more(txn)?,
        SpaceStep::Expire { ran_ms } => trash::expire(txn, at, ran_ms)?,
        SpaceStep::GiveWay(rest) => trash::give_way(txn, at, rest)?,
        SpaceStep::Bypass(is_on) => {
            SpaceState::change(&txn.records, |state| state.trash.is_bypassed = is_on)?
        }
        SpaceStep::FirstTrash { .. } if SpaceState::of(&txn.records)?.had_rule => {}
        SpaceStep::FirstTrash { keep_ms } => trash::set(txn, crate::types::ROOT_INODE, Some(keep_ms))?,
        SpaceStep::GiveUp(ref items) => items.iter().try_for_each(|item| trash::give_up(txn, *item, at))?,
        SpaceStep::Recount => cross_quota_links::recount_more(txn)?,
    }
    Ok(UpdateReply::Done)
}

/// The limit of a directory, and for how long its own rule of the trash keeps things.
pub(super) fn settings_of(
    view: &dyn super::View,
    dir: crate::types::InodeId,
) -> Result<(crate::types::space::Limit, Option<u64>), super::ViewError> {
    let limit = records::of(view, records::LIMIT, crate::types::space::Account::Dir(dir))?;
    let rule =
        super::store::records::read::<records::TrashRuleRecord>(view, &records::key(records::RULE, dir.0))?;
    Ok((limit, rule.map(|rule| rule.keep_ms)))
}
