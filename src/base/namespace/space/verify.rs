//! The invariants of sums, reservations and the trash, for `check`.

use std::collections::BTreeMap;

use super::attributes;
use super::charges::{Charge, place};
use super::records::{
    self, Expiry, Item, Loose, ReservationRecord, Reserved, SpaceState, TrashRuleRecord, UsageSums,
    XattrUsage, account_in, expiry_key, item_key, last,
};
use crate::namespace::ViewError;
use crate::namespace::bounded_check::{Checker, hold};
use crate::namespace::inodes::backrefs;
use crate::namespace::inodes::lookup::inode_of;
use crate::namespace::inodes::trashed::{TRASHED_INODE, TrashedInode};
use crate::namespace::store::keys::{self, Range};
use crate::namespace::store::records::{Inode, Record};
use crate::types::space::{Account, Amount, Limit};
use crate::types::{InodeId, SessionId};

/// Reports each violation.
pub(crate) fn verify(check: &Checker<'_>) -> Result<(), ViewError> {
    let state = SpaceState::of(check.view)?;
    sums(check, &state)?;
    shares(check)?;
    reservations(check)?;
    settings(check, &state)?;
    trash(check, &state)
}

fn each<T: Record>(
    check: &Checker<'_>,
    table: &[u8],
    mut visit: impl FnMut(&[u8], T) -> Result<(), ViewError>,
) -> Result<(), ViewError> {
    check.each(&Range::prefix(table), |key, value| visit(key, T::decode(value)?))
}

/// The sums of a directory must be the charges of its own entries, plus the stored sums of its
/// subdirectories. If that holds everywhere in a tree, all sums are right, and no way to the root is walked.
fn sums(check: &Checker<'_>, state: &SpaceState) -> Result<(), ViewError> {
    let view = check.view;
    let mut lack = check.ledger::<Account, UsageSums>();
    let report = |account, rest: UsageSums| {
        hold!(check, rest == UsageSums::default(), "the sums of {account:?} lack {rest:?}");
        Ok(())
    };
    check.each(&keys::all_inodes().until(&keys::inode(state.counted_below)), |key, value| {
        let charge = Charge::stored(view, InodeId(last(key)?), Inode::decode(value)?)?;
        let Some(Charge { dir, owner: (uid, gid), sums }) = charge else { return Ok(()) };
        let mut accounts = [Account::User(uid), Account::Group(gid)].into_iter().chain(dir.map(Account::Dir));
        accounts.try_for_each(|account| lack.add(account, sums))
    })?;
    each(check, records::SUMS, |key, stored: UsageSums| {
        let account = account_in(key)?;
        if let Account::Dir(id) = account {
            let Some(dir) = inode_of(view, id)? else { return report(account, -stored) };
            place(id, &dir).map_or(Ok(()), |parent| lack.add(Account::Dir(parent), stored))?;
        }
        lack.add(account, -stored)
    })?;
    lack.unbalanced(|account, rest| match account {
        // An open file may outlive the directory in which it has counted.
        Account::Dir(id) if inode_of(view, id)?.is_none() => Ok(()),
        _ => report(account, rest),
    })?;
    each(check, records::LOOSE, |key, _: Loose| {
        let id = InodeId(last(key)?);
        let is_loose = inode_of(view, id)?.is_some_and(|inode| inode.nlink == 0);
        hold!(check, is_loose, "inode {id} counts as a file without a name, but is none");
        Ok(())
    })
}

fn shares(check: &Checker<'_>) -> Result<(), ViewError> {
    let view = check.view;
    let mut linked = check.ledger::<u64, UsageSums>();
    each(check, records::LINK_CHARGE, |key, link_charge: UsageSums| {
        let id = InodeId(keys::first(&key[1..]).unwrap_or_default());
        let dir = last(key)?;
        let file = inode_of(view, id)?.filter(backrefs::has_several);
        let charge = file.map(|file| Charge::stored(view, id, file)).transpose()?.flatten();
        let is_right = charge.map(|charge| charge.sums) == Some(link_charge);
        hold!(check, is_right, "inode {id} has a wrong link charge in the quota of directory {dir}");
        linked.add(dir, link_charge)
    })?;
    each(check, records::LINKED, |key, stored: UsageSums| linked.add(last(key)?, -stored))?;
    linked.unbalanced(|dir, rest| {
        check.report(format_args!("the linked sums of directory {dir} lack {rest:?}"));
        Ok(())
    })?;
    each(check, records::ATTRIBUTES, |key, XattrUsage(counted)| {
        let id = InodeId(last(key)?);
        hold!(
            check,
            attributes::excess(view, id)? == counted,
            "inode {id} miscounts its extended attributes"
        );
        Ok(())
    })
}

/// Reservations grow with the clients and not with the files, so they are added up in memory.
fn reservations(check: &Checker<'_>) -> Result<(), ViewError> {
    let mut reserved = BTreeMap::<Account, [Amount; 2]>::new();
    each(check, records::RESERVATION, |key, reservation: ReservationRecord| {
        let session = SessionId(keys::first(key).unwrap_or_default());
        let is_open = check.view.get(&keys::session(session))?.is_some();
        hold!(check, is_open, "session {session} has ended, but still has a reservation");
        for account in reservation.accounts {
            let [sum, _] = reserved.entry(account).or_default();
            sum.bytes = sum.bytes.saturating_add(reservation.amount.bytes);
            sum.inodes = sum.inodes.saturating_add(reservation.amount.inodes);
        }
        Ok(())
    })?;
    each(check, records::RESERVED, |key, stored: Reserved| {
        reserved.entry(account_in(key)?).or_default()[1] = stored.amount;
        Ok(())
    })?;
    for (account, [sum, stored]) in reserved {
        hold!(check, sum == stored, "{account:?} has reserved {sum:?}, but counts {stored:?}");
    }
    Ok(())
}

fn settings(check: &Checker<'_>, state: &SpaceState) -> Result<(), ViewError> {
    let governed = |dir: InodeId| -> Result<(), ViewError> {
        let is_dir = inode_of(check.view, dir)?.is_some_and(|inode| inode.is_dir());
        hold!(check, is_dir, "inode {dir} has a quota or a trash, but is no directory");
        Ok(())
    };
    let mut counts = [0; 3];
    each(check, records::LIMIT, |key, _: Limit| {
        if let Account::Dir(dir) = account_in(key)? {
            counts[0] += 1;
            return governed(dir);
        }
        counts[1] += 1;
        Ok(())
    })?;
    each(check, records::RULE, |key, _: TrashRuleRecord| {
        counts[2] += 1;
        governed(InodeId(last(key)?))
    })?;
    let is_exact = counts == [state.dir_limit_count, state.owner_limit_count, state.rule_count];
    hold!(check, is_exact, "there are {counts:?} quotas and rules of the trash, which contradicts {state:?}");
    Ok(())
}

fn trash(check: &Checker<'_>, state: &SpaceState) -> Result<(), ViewError> {
    let mut expiries = check.sorter();
    let mut surplus = check.ledger::<InodeId, i128>();
    let mut inodes = 0;
    let mut bytes = 0_u64;
    each(check, records::ITEM, |key, item: Item| {
        inodes += 1;
        let expiry = (key == item_key(item.id)).then_some(Expiry { due_ms: item.due_ms, item: item.id });
        expiries.push(expiry_key(&item), (item.inode, expiry))?;
        surplus.add(item.inode, 1)
    })?;
    check.join(expiries, &Range::prefix(records::EXPIRY), |key, item, stored| {
        let stored = stored.map(|value| Expiry::decode(value)).transpose()?;
        match item {
            Some((_, expiry @ Some(_))) if expiry == stored => {}
            Some((id, _)) => check.report(format_args!("inode {id} is in the trash, but never expires")),
            None => check.report(format_args!("the expiry {key:02x?} belongs to nothing in the trash")),
        }
        Ok(())
    })?;
    each(check, TRASHED_INODE, |key, kept: TrashedInode| {
        let id = InodeId(last(key)?);
        bytes = bytes.wrapping_add(kept.bytes);
        let fits = |inode: Inode| inode.nlink == 0 || (!inode.is_dir() && kept.bytes == 0);
        let is_there = inode_of(check.view, id)?.is_some_and(fits);
        hold!(check, is_there, "inode {id} is in the trash, but is missing or has a name");
        // A record without items is wrong too, so it must not balance.
        surplus.add(id, if kept.item_count == 0 { 1 } else { -i128::from(kept.item_count) })
    })?;
    surplus.unbalanced(|id, _| {
        if records::is_in_trash(check.view, id)? {
            check.report(format_args!("inode {id} miscounts its items in the trash"));
        } else {
            check.report(format_args!("inode {id} is in the trash, but is not kept"));
        }
        Ok(())
    })?;
    let is_exact = (inodes, bytes) == (state.trash.inodes, state.trash.bytes);
    hold!(check, is_exact, "the trash has {inodes} inodes and {bytes} bytes, but counts {:?}", state.trash);
    Ok(())
}
