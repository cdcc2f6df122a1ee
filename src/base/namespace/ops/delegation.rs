//! Delegations: a session takes inodes, and from then on only its batches change them.
//!
//! Holds: an inode is covered by at most one delegation, and the root and orphans by none. A batch, and a
//! clone that rides on it, change only inodes of its delegation. No other update of the holder changes them,
//! and none of another client.
//! Not here: asking a holder to release an inode (`meta/coherence/claims`). (Decision 0031.)

use std::ops::ControlFlow;

use bytes::Bytes;

use crate::namespace::command::Caller;
use crate::namespace::contents::extents;
use crate::namespace::contents::routes::Routes;
use crate::namespace::holders::inode_lists::{self, Right};
use crate::namespace::holders::{reserved_ids, writers};
use crate::namespace::inodes::seals::SealTree;
use crate::namespace::inodes::{access, mirror_seals};
use crate::namespace::store::keys;
use crate::namespace::store::records::{Delegation, Inode, read};
use crate::namespace::store::view::scan;
use crate::namespace::txn::{Step, Stop};
use crate::namespace::{Txn, ViewError, delegations, edits, locks};
use crate::types::{
    BLOCK_LEN_MAX, BlockRef, Claim, CloneRange, DelegationOutcome, DelegationUpdate, FileKind, FsError,
    InodeId, Level, Logged, MakeNode, ROOT_INODE, Records, SessionId, Update, UpdateReply, codec,
};

/// The most bytes of records in the answer to a clone, which its session remembers. That is room for a file
/// with an inline page, or with about a hundred blocks.
const CLONED_RECORDS_LEN_MAX: usize = 8 << 10;

/// Carries out an ordinary update.
pub(crate) type Run = fn(&mut Txn<'_>, &Caller<'_>, &Update) -> Step<UpdateReply>;

/// What becomes of a delegation after an update of its holder.
enum Sequel {
    GoesOn,
    Ends,
    /// A quota has refused the step with this index. The delegation stays, for the rest to be resent.
    LacksRoom(u16),
}

/// See [`DelegationUpdate::CHECKED_MIN`].
pub(crate) fn is_checked(txn: &Txn<'_>, number: u64) -> Result<bool, ViewError> {
    Ok(DelegationUpdate::is_checked(number) && super::level::is_reached(txn, Level::TENANTS)?)
}

/// The session and the number of the delegation that covers an inode.
pub(crate) fn standing(txn: &mut Txn<'_>, id: InodeId) -> Result<Option<(SessionId, u64)>, ViewError> {
    match txn.any_inode(id)?.map(|inode| inode.delegation) {
        None => reserved_ids::reserving(&txn.records, id),
        Some(None) => Ok(None),
        Some(Some(delegation)) => delegations::unless_ended(&txn.records, delegation),
    }
}

/// The inodes on which the result of an update depends.
fn needed(txn: &mut Txn<'_>, update: &Update) -> Result<Vec<InodeId>, ViewError> {
    let mut needed = delegations::needed_by(update);
    for (parent, name) in &needed.names {
        needed.inodes.extend(txn.child(*parent, name)?.map(|(_, entry)| entry.inode));
    }
    Ok(needed.inodes)
}

/// Refuses an update that needs a delegated inode. The refusal must not be stored as the reply to the
/// request, because the same request will be tried again.
pub(crate) fn admit(txn: &mut Txn<'_>, update: &Update) -> Step<()> {
    for id in needed(txn, update)? {
        if standing(txn, id)?.is_some() {
            return Err(FsError::TooManyInFlight.into());
        }
    }
    Ok(())
}

pub(crate) fn update(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    update: &DelegationUpdate,
    run: Run,
) -> Step<UpdateReply> {
    let number = update.delegation();
    let key = keys::delegation(caller.session);
    let stored = read::<Delegation>(&txn.records, &key)?.filter(|delegation| delegation.number == number);
    let mut delegation = stored.clone().unwrap_or(Delegation { number, ids: 0..0 });
    let sequel = match update {
        DelegationUpdate::Take { inodes, id_count, .. } => {
            if stored.is_none() && is_checked(txn, number)? {
                writers::use_up(&txn.records, caller.session, number)?;
            }
            take(txn, caller.session, &mut delegation, inodes, *id_count).map(|()| Sequel::GoesOn)
        }
        DelegationUpdate::Batch { .. } if stored.is_none() => return Err(FsError::Stale.into()),
        DelegationUpdate::Batch { block, steps, .. } => {
            batch(txn, caller, &mut delegation, *block, steps, run)
        }
    };
    match sequel {
        Ok(Sequel::GoesOn | Sequel::LacksRoom(_)) => {
            reserved_ids::set_delegation(&txn.records, caller.session, Some(&delegation))?;
        }
        _ => {
            inode_lists::delegation_ended(&txn.records, caller.session)?;
            reserved_ids::set_delegation(&txn.records, caller.session, None)?;
        }
    }
    match sequel {
        Ok(Sequel::LacksRoom(done)) => {
            Ok(UpdateReply::Resent { done, unused: InodeId(delegation.ids.start) })
        }
        Ok(_) => Ok(UpdateReply::Delegation(DelegationOutcome::Done { at: caller.at, ids: delegation.ids })),
        Err(Stop::Fs(error)) => Ok(UpdateReply::Delegation(DelegationOutcome::Stopped(error))),
        Err(unreadable) => Err(unreadable),
    }
}

/// Makes a file after a batch, and adds the file to the batch's delegation. `None` if no file was made: the
/// client then sends the create by itself, and learns the reason.
pub(crate) fn make_delegated(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    make: &MakeNode,
    number: u64,
    run: Run,
) -> Step<Option<UpdateReply>> {
    let delegation = read::<Delegation>(&txn.records, &keys::delegation(caller.session))?;
    let Some(delegation) = delegation else {
        return Ok(None);
    };
    if make.kind != FileKind::File || !make.content.is_empty() {
        return Ok(None);
    }
    let update = Update::MakeClaimed { make: make.clone(), number };
    let attr = match admit(txn, &update).and_then(|()| run(txn, caller, &update)) {
        Ok(UpdateReply::Made { attr, created: true }) => attr,
        Ok(_) | Err(Stop::Fs(_)) => return Ok(None),
        Err(unreadable) => return Err(unreadable),
    };
    delegate(txn, attr.inode, (caller.session, delegation.number))?;
    let record = txn.named(attr.inode)?.encode();
    Ok(Some(UpdateReply::MadeDelegated { attr, record, dir_version: txn.dir(make.parent)?.version }))
}

/// Clones into a file of the delegation of `batch`, which has run. `None` if nothing was cloned: the client
/// then sends the clone by itself, and waits for what is in its way or learns the reason.
pub(crate) fn clone_delegated(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    batch: &DelegationUpdate,
    clone: CloneRange,
    run: Run,
) -> Step<Option<UpdateReply>> {
    let DelegationUpdate::Batch { grant: number, .. } = batch else { return Ok(None) };
    let own = (caller.session, *number);
    if standing(txn, clone.to)? != Some(own) || standing(txn, clone.from)?.is_some_and(|held| held != own) {
        return Ok(None);
    }
    let update = Update::Clone(clone);
    let admitted = edits::admit(&txn.records, (caller.session, caller.request), &update);
    match admitted.and_then(|()| run(txn, caller, &update)) {
        Ok(UpdateReply::Cloned { attr, len, rest }) if len > 0 => {
            let records = Box::new(records_if_short(txn, clone.to)?);
            Ok(Some(UpdateReply::ClonedDelegated { attr, len, rest, records }))
        }
        Ok(_) | Err(Stop::Fs(_)) => Ok(None),
        Err(unreadable) => Err(unreadable),
    }
}

/// All records of a file, or none if they exceed [`CLONED_RECORDS_LEN_MAX`].
fn records_if_short(txn: &mut Txn<'_>, file: InodeId) -> Step<Records> {
    // The run has not stored the record of the inode yet.
    let mut single = vec![(Bytes::copy_from_slice(&keys::inode(file)), Some(txn.named(file)?.encode()))];
    let mut len = 0;
    for range in keys::of_inode(file).iter().filter(|range| !range.from.starts_with(&[keys::INODE])) {
        scan(&txn.records, range, |key, value| {
            len += key.len() + value.len();
            single.push((Bytes::copy_from_slice(key), Some(value.clone())));
            Ok(if len > CLONED_RECORDS_LEN_MAX { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
    }
    Ok(if len > CLONED_RECORDS_LEN_MAX { Records::default() } else { Records { single, ranges: Vec::new() } })
}

fn delegate(txn: &mut Txn<'_>, id: InodeId, delegation: (SessionId, u64)) -> Result<(), ViewError> {
    txn.with_inode(id, |inode| inode.delegation = Some(delegation))?;
    inode_lists::note(&txn.records, (delegation.0, Right::Delegation), id, true)
}

fn take(
    txn: &mut Txn<'_>,
    session: SessionId,
    delegation: &mut Delegation,
    ids: &[InodeId],
    id_count: u16,
) -> Step<()> {
    let can_be_delegated = |inode: &Inode| {
        let is_too_large = inode.is_dir() && inode.size > DelegationUpdate::NAMES_MAX;
        let has_range_claims = inode.standing_range_claims().next().is_some();
        inode.nlink > 0
            && !is_too_large
            && !has_range_claims
            && inode.claim.is_none_or(|(writer, _)| writer == session)
    };
    writers::enter(&txn.records, session)?;
    for id in ids {
        // No delegation covers the root directory: every client needs the root, so a dead holder of it would
        // block all clients.
        if *id != ROOT_INODE
            && txn.any_inode(*id)?.is_some_and(can_be_delegated)
            && standing(txn, *id)?.is_none()
            && !edits::is_locked(&txn.records, *id)?
            && !SealTree(txn).is_sealed(*id)?
            && mirror_seals::covering(txn, *id)?.is_none()
            // A write may have to wait for the holder of a lapsed lock, and would hold up its whole batch.
            && locks::lapsed::in_force(&txn.records, *id)?.is_empty()
        {
            delegate(txn, *id, (session, delegation.number))?;
        }
    }
    if id_count > 0 {
        let next = &mut txn.founded()?.next_inode;
        delegation.ids = next.0..next.0 + u64::from(id_count);
        *next = InodeId(delegation.ids.end);
    }
    Ok(())
}

/// Applies the steps of a batch.
fn batch(
    txn: &mut Txn<'_>,
    sender: &Caller<'_>,
    delegation: &mut Delegation,
    mut block: Option<BlockRef>,
    steps: &[Logged],
    run: Run,
) -> Step<Sequel> {
    // The batch packs several files into one block. While the steps run, the batch holds a reference of its
    // own to that block. Otherwise a step that truncates the first file could free the block before the
    // second file is published.
    if let Some(block) = &mut block {
        if !(1..=BLOCK_LEN_MAX).contains(&block.len) {
            return Err(FsError::BadExtent.into());
        }
        let group = block.group;
        block.group = Routes::new(&txn.records).tag_to_store(block)?;
        extents::admit(&txn.records, sender.session, block, group)?;
        extents::count_references(&txn.records, *block, 1, 0)?;
    }
    let sequel = replay(txn, sender, delegation, steps, run);
    if let Some(block) = block {
        extents::count_references(&txn.records, block, 0, 1)?;
    }
    sequel
}

fn replay(
    txn: &mut Txn<'_>,
    sender: &Caller<'_>,
    delegation: &mut Delegation,
    steps: &[Logged],
    run: Run,
) -> Step<Sequel> {
    let session = sender.session;
    for (index, step) in (0..).zip(steps) {
        match step {
            Logged::Change { at, cred, update } => {
                let update = codec::decode(update).map_err(|_| FsError::Invalid)?;
                let caller =
                    Caller { at: *at, cred, rights: access::rights_of(&txn.records, cred)?, ..*sender };
                match change(txn, &caller, delegation, &update, run) {
                    Err(Stop::Fs(FsError::Quota)) if is_checked(txn, delegation.number)? => {
                        return Ok(Sequel::LacksRoom(index));
                    }
                    changed => drop(changed?),
                }
            }
            Logged::EndClaim(inode, number) => {
                super::claim::end(txn, &[Claim { session, number: *number, inode: *inode }])?;
            }
            Logged::Release(id) if bears(txn, *id, (session, delegation.number))? => {
                txn.with_inode(*id, |inode| inode.delegation = None)?;
                inode_lists::note(&txn.records, (session, Right::Delegation), *id, false)?;
            }
            Logged::Release(_) => {}
            Logged::Abandon => return Ok(Sequel::Ends),
            Logged::End => {
                // No program has seen any of the unused ids, so they may be given out again.
                let next = &mut txn.founded()?.next_inode;
                if next.0 == delegation.ids.end {
                    *next = InodeId(delegation.ids.start);
                }
                return Ok(Sequel::Ends);
            }
        }
    }
    Ok(Sequel::GoesOn)
}

fn bears(txn: &mut Txn<'_>, id: InodeId, delegation: (SessionId, u64)) -> Result<bool, ViewError> {
    Ok(txn.any_inode(id)?.is_some_and(|inode| inode.delegation == Some(delegation)))
}

/// Runs one update of a holder. The holder runs the update on its own records first, and each server runs it
/// again later. Fails with [`FsError::TooManyInFlight`] if the delegation does not cover the update.
pub(crate) fn change(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    delegation: &mut Delegation,
    update: &Update,
    run: Run,
) -> Step<UpdateReply> {
    let own = (caller.session, delegation.number);
    let makes = update.describe().reach.makes;
    if !update.can_be_logged() || (makes && delegation.ids.is_empty()) {
        return Err(FsError::TooManyInFlight.into());
    }
    for id in needed(txn, update)? {
        if !bears(txn, id, own)? {
            return Err(FsError::TooManyInFlight.into());
        }
    }
    // A new inode gets the next id of the delegation.
    let new = InodeId(delegation.ids.start);
    let of_cluster = std::mem::replace(&mut txn.founded()?.next_inode, new);
    let reply = run(txn, caller, update);
    delegation.ids.start = std::mem::replace(&mut txn.founded()?.next_inode, of_cluster).0;
    if delegation.ids.start > new.0 {
        delegate(txn, new, own)?;
    }
    reply
}
