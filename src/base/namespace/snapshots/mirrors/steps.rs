//! Applies the steps of a mirror to one end.
//!
//! Holds: a step decides on a copy of the end, and writes only after its last refusal.

use std::collections::BTreeSet;

use super::ends;
use super::meeting::{bounded, every_round, meet};
use crate::namespace::command::Caller;
use crate::namespace::inodes::mirror_seals::{self, with_all_above};
use crate::namespace::inodes::seals::SealTree;
use crate::namespace::snapshots::records::{COMMON, ENTRY, List, of_dir, snapshot_key};
use crate::namespace::snapshots::{mirror_ends, rebuilds, updates};
use crate::namespace::store::keys::{self, Range};
use crate::namespace::store::view::page;
use crate::namespace::txn::Step;
use crate::namespace::{Txn, View, ViewError, halt};
use crate::types::mirrors::{MirrorEnd, MirrorRefusal, MirrorRole, MirrorRound, MirrorStep, NewRound};
use crate::types::snapshots::{NewSnapshot, Snapshot};
use crate::types::{InodeId, UpdateReply};

type Halt = halt::Halt<MirrorRefusal>;

fn require(holds: bool, refusal: MirrorRefusal) -> Result<(), Halt> {
    if holds { Ok(()) } else { Err(refusal.into()) }
}

pub(super) fn step(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    dir: InodeId,
    step: &MirrorStep,
) -> Step<UpdateReply> {
    let ruling = halt::ruling(decide(txn, caller, dir, step))?;
    Ok(UpdateReply::Mirror(Box::new(ruling)))
}

fn decide(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    dir: InodeId,
    step: &MirrorStep,
) -> Result<MirrorEnd, Halt> {
    require(caller.rights.is_root(), MirrorRefusal::NotRoot)?;
    let mut end = match (mirror_ends::of(&txn.records, dir)?, step) {
        (Some(end), _) => end,
        (None, MirrorStep::SetUp { id, peer, is_target }) => {
            let role = if *is_target { MirrorRole::Target } else { MirrorRole::Source };
            require_free(txn, dir, *is_target)?;
            MirrorEnd { dir, id: *id, role, peer: bounded(peer), as_of: caller.at, ..MirrorEnd::default() }
        }
        (None, _) => return Err(MirrorRefusal::Unknown.into()),
    };
    if matches!(step, MirrorStep::Withdraw | MirrorStep::End) {
        let is_unused = end.role == MirrorRole::Source && end.rounds.is_empty();
        require(is_unused || *step == MirrorStep::End, MirrorRefusal::Overtaken)?;
        require(end.role == MirrorRole::Source || end.complete_id.is_none(), MirrorRefusal::Sealed)?;
        ends::remove(txn, &end)?;
        return Ok(end);
    }
    ends::follow_path(txn, &mut end)?;
    let needed = change(txn, caller, &mut end, step)?;
    let needed = needed.unwrap_or_else(|| every_round(&end));
    ends::store(txn, &mut end, &needed)?;
    if matches!(step, MirrorStep::Admit(..) | MirrorStep::Promote) && end.role != MirrorRole::Source {
        mirror_seals::admit_writer(&txn.records, dir, caller.session)?;
        rebuilds::displace(&txn.records, dir)?;
    }
    Ok(end)
}

/// Returns the rounds that the end needs afterwards, unless these may be all.
fn change(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    end: &mut MirrorEnd,
    step: &MirrorStep,
) -> Result<Option<BTreeSet<u32>>, Halt> {
    match step {
        MirrorStep::SetUp { id, .. } => require_same(end, *id)?,
        MirrorStep::Meet(peer) => {
            require_same(end, peer.id)?;
            return Ok(Some(meet(end, peer, caller.at)));
        }
        MirrorStep::Report { interval_secs, trouble } => {
            require(end.role.sends(), MirrorRefusal::NotSource)?;
            end.interval_secs = *interval_secs;
            end.trouble = trouble.as_deref().map(bounded);
        }
        MirrorStep::Take(new) => {
            require_source(end)?;
            take(txn, caller, end, new)?;
        }
        MirrorStep::Admit(source, number) => {
            require_same(end, source.id)?;
            meet(end, source, caller.at);
            require(end.role == MirrorRole::Target, MirrorRefusal::NotTarget)?;
            let is_newest = source.role.sends() && source.term == end.term && *number >= end.admitted;
            require(is_newest, MirrorRefusal::Overtaken)?;
            end.admitted = *number;
        }
        MirrorStep::Leave => require_source(end).and_then(|()| leave(txn, caller, end))?,
        MirrorStep::Retire => leave(txn, caller, end)?,
        MirrorStep::Reopen(sealed) => {
            require_source(end)?;
            require(end.role == MirrorRole::Leaving(*sealed), MirrorRefusal::Overtaken)?;
            end.role = MirrorRole::Source;
        }
        MirrorStep::HandOver { sealed, last_id } => {
            require_source(end)?;
            let is_last = end.complete_id == Some(*last_id) && end.rounds.last() == end.complete();
            require(is_last && end.role == MirrorRole::Leaving(*sealed), MirrorRefusal::Overtaken)?;
            end.term = end.term.saturating_add(1);
            stop_sending(end, MirrorRole::Handed);
        }
        MirrorStep::Demote(new) => demote(txn, caller, end, new)?,
        MirrorStep::Promote => promote(end)?,
        MirrorStep::Open => {
            let is_own = mirror_seals::is_writer(&txn.records, end.dir, caller.session)?;
            require(is_own && end.role == MirrorRole::Promoting, MirrorRefusal::Overtaken)?;
            end.role = MirrorRole::Source;
            let whole = end.rounds.iter().filter(|round| !round.lacks_files());
            return Ok(Some(whole.map(|round| round.number).collect()));
        }
        MirrorStep::Withdraw | MirrorStep::End => {}
    }
    Ok(None)
}

fn require_same(end: &MirrorEnd, id: u128) -> Result<(), Halt> {
    let other = if end.role.sends() { MirrorRefusal::OtherSource } else { MirrorRefusal::OtherTarget };
    require(end.id == id, other(end.peer.clone()))
}

fn require_source(end: &MirrorEnd) -> Result<(), Halt> {
    require(end.role.sends(), MirrorRefusal::NotSource)?;
    require(end.superseded_by.is_none(), MirrorRefusal::Superseded)
}

/// Fails unless `dir` may become an end.
fn require_free(txn: &mut Txn<'_>, dir: InodeId, is_target: bool) -> Result<(), Halt> {
    let is_empty = txn.dir(dir)?.size == 0;
    require(mirror_ends::all(&txn.records)?.len() < MirrorEnd::COUNT_MAX, MirrorRefusal::TooMany)?;
    require_not_nested(txn, dir)?;
    let is_taken = of_dir(&txn.records, dir)?.iter().any(|snapshot| snapshot.name == MirrorEnd::LATEST);
    require(!is_taken, MirrorRefusal::NameTaken)?;
    if is_target {
        require(is_empty, MirrorRefusal::NotEmpty)?;
        require_no_versions(txn, dir)?;
    }
    Ok(())
}

fn require_not_nested(txn: &mut Txn<'_>, dir: InodeId) -> Result<(), Halt> {
    let above = with_all_above(txn, vec![dir])?;
    for other in mirror_ends::all(&txn.records)?.into_iter().filter(|other| other.dir != dir) {
        let is_nested = above.contains(&other.dir) || with_all_above(txn, vec![other.dir])?.contains(&dir);
        require(!is_nested, MirrorRefusal::Nested(other.path))?;
    }
    Ok(())
}

/// No receive could change such a tree.
fn require_no_versions(txn: &mut Txn<'_>, dir: InodeId) -> Result<(), Halt> {
    let seals = SealTree(txn).seals()?;
    let has_versions = SealTree(txn).is_sealed(dir)? || SealTree(txn).has_below(&seals, dir)?;
    require(!has_versions, MirrorRefusal::HasVersions)
}

fn take(txn: &mut Txn<'_>, caller: &Caller<'_>, end: &mut MirrorEnd, new: &NewRound) -> Step<()> {
    txn.dir(end.dir)?;
    if let Some(newest) = end.rounds.last_mut().filter(|round| Some(round.id) == end.complete_id)
        && !new.is_forced
        && is_unchanged(&txn.records, end.dir, newest.number)?
    {
        newest.at = caller.at;
        return Ok(());
    }
    add_round(txn, caller, end, new, false)
}

fn add_round(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    end: &mut MirrorEnd,
    new: &NewRound,
    is_kept: bool,
) -> Step<()> {
    let NewRound { name, id, silent, .. } = new.clone();
    let new = NewSnapshot { dir: end.dir, name, id, received: None, silent };
    let Snapshot { number, id, taken: at, .. } = updates::create_for(txn, caller, &new)?;
    end.rounds.push(MirrorRound { number, id, at, is_kept });
    Ok(())
}

/// True if nothing below `dir` has changed since its snapshot `number`. A change is an entry in the lists of
/// that snapshot or of a later one.
fn is_unchanged(view: &dyn View, dir: InodeId, number: u32) -> Result<bool, ViewError> {
    for dir in [dir, COMMON] {
        let older = List { dir, number: number.saturating_sub(1) };
        let since = Range { from: keys::one(ENTRY, dir.0).to_vec(), to: older.key(ENTRY) };
        if !page(view, &since, 1)?.is_empty() {
            return Ok(false);
        }
    }
    Ok(true)
}

fn leave(txn: &mut Txn<'_>, caller: &Caller<'_>, end: &mut MirrorEnd) -> Result<(), Halt> {
    require(end.role.sends(), MirrorRefusal::NotSource)?;
    txn.dir(end.dir)?;
    require_no_versions(txn, end.dir)?;
    // A rename may have put one end into another since their set-up.
    require_not_nested(txn, end.dir)?;
    if end.role == MirrorRole::Source {
        end.role = MirrorRole::Leaving(caller.at);
    }
    Ok(())
}

fn stop_sending(end: &mut MirrorEnd, role: MirrorRole) {
    end.role = role;
    end.admitted = 0;
    end.superseded_by = None;
    end.trouble = None;
}

/// The round that the other end has is kept too, so that the two can be compared at any later time. All
/// rounds stay until the first one arrives, because any of them may be its base.
fn demote(txn: &mut Txn<'_>, caller: &Caller<'_>, end: &mut MirrorEnd, new: &NewRound) -> Result<(), Halt> {
    require(matches!(end.role, MirrorRole::Leaving(_)), MirrorRefusal::Overtaken)?;
    let sent = end.complete().map(|round| round.number);
    if sent.map(|number| is_unchanged(&txn.records, end.dir, number)).transpose()? != Some(true) {
        add_round(txn, caller, end, new, true)?;
        for round in &mut end.rounds {
            round.is_kept |= Some(round.number) == sent;
        }
        end.complete_id = Some(new.id);
    }
    end.term = end.term.max(end.superseded_by.unwrap_or(0));
    stop_sending(end, MirrorRole::Target);
    Ok(())
}

fn promote(end: &mut MirrorEnd) -> Result<(), Halt> {
    if end.role.sends() {
        end.role = MirrorRole::Source;
    } else if end.role.receives() {
        require(end.complete_id.is_some(), MirrorRefusal::NoCompleteRound)?;
        end.role = MirrorRole::Promoting;
        end.term = end.term.saturating_add(1);
        end.trouble = None;
    }
    Ok(())
}

/// Call this with the snapshot that ends a rebuild. At a target, it is a round, which takes the place of the
/// earlier ones. It is no backup, which somebody would expect anew each night.
pub(super) fn arrived(txn: &mut Txn<'_>, caller: &Caller<'_>, snapshot: &mut Snapshot) -> Step<()> {
    let end = mirror_ends::of(&txn.records, snapshot.dir)?;
    let Some(mut end) = end.filter(|end| end.role == MirrorRole::Target) else { return Ok(()) };
    if !mirror_seals::is_writer(&txn.records, end.dir, caller.session)? {
        return Ok(());
    }
    snapshot.is_backup = false;
    txn.records.put(&snapshot_key(snapshot.number), &*snapshot)?;
    let round = MirrorRound { number: snapshot.number, id: snapshot.id, at: snapshot.taken, is_kept: false };
    end.rounds.push(round);
    if !round.lacks_files() {
        end.complete_id = Some(round.id);
        end.as_of = round.at;
        end.trouble = None;
    }
    let needed = end.complete().into_iter().chain([&round]).map(|round| round.number).collect();
    ends::store(txn, &mut end, &needed)
}
