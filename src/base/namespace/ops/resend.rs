//! Runs the changes that a holder sends again after its session has ended.
//!
//! Holds: such a change overwrites or removes only what the holder had seen. A new inode gets the id that the
//! holder's programs know, and no id is used twice.
//! Not here: what becomes of a change that conflicts (`client/coherence/delegations/resend`). (Decision
//! 0031.)

use std::ops::ControlFlow;

use super::delegation::{Run, is_checked};
use crate::namespace::command::Caller;
use crate::namespace::inodes::access;
use crate::namespace::store::keys;
use crate::namespace::store::records::{Delegation, read};
use crate::namespace::store::view::scan;
use crate::namespace::txn::{Step, Stop};
use crate::namespace::{Touched, Txn, View, ViewError, locks};
use crate::types::{FsError, InodeId, Level, Resend, Resent, SessionId, UpdateReply};

/// How many ended delegations are kept. A killed holder never comes back, so those of the oldest sessions go.
const ENDED_MAX: usize = 1024;

/// Keeps the delegation of a session that ends. Its unused ids tell the holder which new inodes have arrived.
pub(super) fn keep_delegation(txn: &Txn<'_>, session: SessionId) -> Result<(), ViewError> {
    let Some(delegation) = txn.records.get(&keys::delegation(session))? else { return Ok(()) };
    if !super::level::is_reached(txn, Level::SAFEGUARDS)? {
        return Ok(());
    }
    let mut count = 1_usize;
    scan(&txn.records, &keys::all_ended_delegations(), |_, _| {
        count += 1;
        Ok(ControlFlow::Continue(()))
    })?;
    txn.records.delete_range(&keys::all_ended_delegations(), count.saturating_sub(ENDED_MAX))?;
    txn.records.put_bytes(&keys::ended_delegation(session), delegation)
}

/// Fails with [`FsError::Stale`] if the delegation is not kept, and with [`FsError::Quota`] if the first
/// change of a checked delegation lacks room.
pub(crate) fn resend(txn: &mut Txn<'_>, sender: &Caller<'_>, resend: &Resend, run: Run) -> Step<UpdateReply> {
    let key = keys::ended_delegation(resend.session);
    let kept =
        read::<Delegation>(&txn.records, &key)?.filter(|delegation| delegation.number == resend.delegation);
    let mut delegation = kept.ok_or(FsError::Stale)?;
    let mut done = 0;
    for resent in &resend.changes {
        match change(txn, sender, &mut delegation, resent, run) {
            Ok(()) => done += 1,
            Err(full @ Stop::Fs(FsError::Quota)) if done == 0 && is_checked(txn, delegation.number)? => {
                return Err(full);
            }
            Err(Stop::Fs(_)) => break,
            Err(unreadable) => return Err(unreadable),
        }
    }
    txn.records.put(&key, &delegation)?;
    Ok(UpdateReply::Resent { done, unused: InodeId(delegation.ids.start) })
}

fn change(
    txn: &mut Txn<'_>,
    sender: &Caller<'_>,
    delegation: &mut Delegation,
    resent: &Resent,
    run: Run,
) -> Step<()> {
    let update = resent.update().ok_or(FsError::Invalid)?;
    let Resent { at, cred, expected, .. } = resent;
    if let Some(id) = update.subject()
        && (!expected.allows_subject(&txn.inode(id)?.attr(id)) || is_in_use(txn, sender.session, id)?)
    {
        return Err(FsError::Busy.into());
    }
    let mut newer_dirs = Vec::new();
    let mut changed = Vec::from_iter(update.subject());
    for (index, (dir, name)) in Touched::by(&update).names.iter().enumerate() {
        newer_dirs.extend((txn.dir(*dir)?.ctime > *at).then_some(*dir));
        let target = txn.child(*dir, name)?.map(|(_, entry)| entry.inode);
        changed.extend(target);
        if let Some(id) = target
            && (!expected.allows_target(index, &txn.named(id)?.attr(id))
                || is_in_use(txn, sender.session, id)?)
        {
            return Err(FsError::Busy.into());
        }
    }
    let mut caller = Caller { at: *at, cred, rights: access::rights_of(&txn.records, cred)?, ..*sender };
    // A tenant turns no ctime back.
    if is_checked(txn, delegation.number)? && super::level::is_reached(txn, Level::USER_TENANTS)? {
        for id in changed {
            caller.at = caller.at.max(txn.inode(id)?.ctime);
        }
    }
    if update.describe().reach.makes {
        let id = expected.made.filter(|id| delegation.ids.contains(&id.0)).ok_or(FsError::Invalid)?;
        let of_cluster = std::mem::replace(&mut txn.founded()?.next_inode, id);
        let reply = run(txn, &caller, &update);
        txn.founded()?.next_inode = of_cluster;
        reply?;
        delegation.ids.start = id.next().0;
    } else {
        run(txn, &caller, &update)?;
    }
    // Other clients have changed these directories since, and their times must not go back.
    for dir in newer_dirs {
        txn.with_inode(dir, |dir| (dir.mtime, dir.ctime) = (sender.at, sender.at))?;
    }
    Ok(())
}

/// True if a living session has a claim or a lock on the file. Its version does not show that. A sender
/// that has kept its own lock has the right that it had.
fn is_in_use(txn: &mut Txn<'_>, sender: SessionId, id: InodeId) -> Result<bool, ViewError> {
    for (writer, _) in Vec::from_iter(txn.any_inode(id)?.into_iter().flat_map(|inode| inode.claims())) {
        if txn.records.get(&keys::session(writer))?.is_some() {
            return Ok(true);
        }
    }
    let table = locks::LockTable::load(&txn.records, id)?;
    Ok(table.len() > 0 && !(table.is_held_by(sender) && super::level::is_reached(txn, Level::LAPSES)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::Op;
    use crate::namespace::ops::fixture::Bench;
    use crate::types::{
        Cred, DelegationUpdate, Expected, OpenSession, SetAttr, SetAttrs, Timestamp, Update, codec,
    };

    /// A bench in its second session. The first one has ended with a delegation that reserved the ids 2 to 5.
    fn after_outage(level: Level) -> Bench {
        let mut bench = Bench::new();
        bench.command(Op::RaiseLevel(level)).unwrap();
        bench
            .update(Update::Delegation(DelegationUpdate::Take { grant: 1, inodes: Vec::new(), id_count: 4 }))
            .unwrap();
        bench.update(Update::CloseSession).unwrap();
        bench.update(Update::OpenSession(OpenSession { ttl_ms: 9_000, label: String::new() })).unwrap();
        bench.session = SessionId(2);
        bench
    }

    fn takes(bench: &mut Bench, update: &Update, expected: Expected) -> bool {
        let update = codec::encode(update).unwrap().into();
        let changes = vec![Resent { at: Timestamp(5), cred: Cred::root(), update, expected }];
        let reply = bench.update(Update::Resend(Resend { session: SessionId(1), delegation: 1, changes }));
        matches!(reply.unwrap(), UpdateReply::Resent { done: 1, .. })
    }

    #[test]
    fn a_new_inode_gets_only_a_reserved_id_that_was_never_used() {
        let mut bench = after_outage(Level::SAFEGUARDS);
        for (name, id, is_taken) in [("a", 1, false), ("a", 6, false), ("a", 3, true), ("b", 3, false)] {
            let make = Update::Make(bench.file(name));
            let expected = Expected { made: Some(InodeId(id)), ..Expected::default() };
            assert_eq!(takes(&mut bench, &make, expected), is_taken, "{name} as {id}");
        }
        assert_eq!(bench.make_file("c"), InodeId(6));
    }

    #[test]
    fn a_claim_conflicts_although_the_version_is_the_same() {
        let mut bench = after_outage(Level::SAFEGUARDS);
        let inode = bench.make_file("a");
        let set = SetAttr { size: Some(0), ..SetAttr::default() };
        let truncate = Update::SetAttrs(SetAttrs { inode, set, by_handle: true });
        for is_taken in [true, false] {
            let expected =
                Expected { subject: Some((inode, bench.attr(inode).version)), ..Expected::default() };
            assert_eq!(takes(&mut bench, &truncate, expected), is_taken);
            bench.update(Update::Claim { inode, number: 1 }).unwrap();
        }
    }

    #[test]
    fn no_delegation_is_kept_at_an_older_level() {
        assert_eq!(
            after_outage(Level::CLAIMS).view.get(&keys::ended_delegation(SessionId(1))).unwrap(),
            None
        );
    }
}
