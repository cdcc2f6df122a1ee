//! The invariants of sums, reservations and the trash, for `check`.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use super::super::lookup::inode_of;
use super::super::store::keys;
use super::super::store::records::{Inode, Record};
use super::super::store::view::scan;
use super::super::{Txn, View, ViewError, backrefs};
use super::attributes;
use super::charges::Charge;
use super::records::{
    self, Attributes, Expiry, Item, Loose, Reservation, Reserved, Rule, State, Sums, TrashedInode,
    account_in, expiry_key, item_key, last,
};
use super::sums::Moves;
use crate::types::space::{Account, Amount, Limit};
use crate::types::{InodeId, SessionId};

/// Returns one line for each violation. The directories must form a tree.
pub(crate) fn verify(view: &dyn View) -> Result<Vec<String>, ViewError> {
    let (state, mut bad) = (State::of(view)?, Vec::new());
    sums(view, &state, &mut bad)?;
    shares(view, &mut bad)?;
    reservations(view, &mut bad)?;
    settings(view, &state, &mut bad)?;
    trash(view, &state, &mut bad)?;
    Ok(bad)
}

fn all<T: Record>(view: &dyn View, table: &[u8]) -> Result<Vec<(Vec<u8>, T)>, ViewError> {
    records::page(view, table, None, usize::MAX)
}

fn sums(view: &dyn View, state: &State, bad: &mut Vec<String>) -> Result<(), ViewError> {
    let (mut txn, mut moves) = (Txn::new(view), Moves::default());
    scan(view, &keys::all_inodes().until(&keys::inode(state.counted_below)), |key, value| {
        moves.count(&mut txn, InodeId(last(key)?), &Inode::decode(value)?).map(ControlFlow::Continue)
    })?;
    for (key, stored) in all::<Sums>(view, records::SUMS)? {
        *moves.sums.entry(account_in(&key)?).or_default() += -stored;
    }
    let wrong = moves.sums.iter().filter(|(_, rest)| **rest != Sums::default());
    bad.extend(wrong.map(|(account, rest)| format!("the sums of {account:?} lack {rest:?}")));
    for (key, _) in all::<Loose>(view, records::LOOSE)? {
        let id = InodeId(last(&key)?);
        if inode_of(view, id)?.is_none_or(|inode| inode.nlink > 0) {
            bad.push(format!("inode {id} counts as a file without a name, but is none"));
        }
    }
    Ok(())
}

fn shares(view: &dyn View, bad: &mut Vec<String>) -> Result<(), ViewError> {
    let mut linked = BTreeMap::<u64, Sums>::new();
    for (key, link_charge) in all::<Sums>(view, records::LINK_CHARGE)? {
        let id = InodeId(keys::first(&key[1..]).unwrap_or_default());
        let file = inode_of(view, id)?.filter(backrefs::has_several);
        let charge = file.map(|file| Charge::stored(view, id, file)).transpose()?.flatten();
        if charge.map(|charge| charge.sums) != Some(link_charge) {
            bad.push(format!("inode {id} has a wrong link charge in the quota of directory {}", last(&key)?));
        }
        *linked.entry(last(&key)?).or_default() += link_charge;
    }
    for (key, stored) in all::<Sums>(view, records::LINKED)? {
        *linked.entry(last(&key)?).or_default() += -stored;
    }
    linked.retain(|_, rest| *rest != Sums::default());
    bad.extend(linked.iter().map(|(dir, rest)| format!("the linked sums of directory {dir} lack {rest:?}")));
    for (key, Attributes(counted)) in all(view, records::ATTRIBUTES)? {
        let id = InodeId(last(&key)?);
        if attributes::excess(view, id)? != counted {
            bad.push(format!("inode {id} miscounts its extended attributes"));
        }
    }
    Ok(())
}

fn reservations(view: &dyn View, bad: &mut Vec<String>) -> Result<(), ViewError> {
    let mut reserved = BTreeMap::<Account, [Amount; 2]>::new();
    for (key, reservation) in all::<Reservation>(view, records::RESERVATION)? {
        let session = SessionId(keys::first(&key).unwrap_or_default());
        if view.get(&keys::session(session))?.is_none() {
            bad.push(format!("session {session} has ended, but still has a reservation"));
        }
        for account in reservation.accounts {
            let [sum, _] = reserved.entry(account).or_default();
            sum.bytes = sum.bytes.saturating_add(reservation.amount.bytes);
            sum.inodes = sum.inodes.saturating_add(reservation.amount.inodes);
        }
    }
    for (key, stored) in all::<Reserved>(view, records::RESERVED)? {
        reserved.entry(account_in(&key)?).or_default()[1] = stored.amount;
    }
    let wrong = reserved.iter().filter(|(_, [sum, stored])| sum != stored);
    bad.extend(
        wrong.map(|(account, [sum, stored])| {
            format!("{account:?} has reserved {sum:?}, but counts {stored:?}")
        }),
    );
    Ok(())
}

fn settings(view: &dyn View, state: &State, bad: &mut Vec<String>) -> Result<(), ViewError> {
    let (mut dirs, mut counts) = (Vec::new(), [0; 3]);
    for (key, _) in all::<Limit>(view, records::LIMIT)? {
        if let Account::Dir(dir) = account_in(&key)? {
            dirs.push(dir);
            counts[0] += 1;
        } else {
            counts[1] += 1;
        }
    }
    for (key, _) in all::<Rule>(view, records::RULE)? {
        dirs.push(InodeId(last(&key)?));
        counts[2] += 1;
    }
    if counts != [state.dir_limit_count, state.owner_limit_count, state.rule_count] {
        bad.push(format!("there are {counts:?} quotas and rules of the trash, which contradicts {state:?}"));
    }
    for dir in dirs {
        if !inode_of(view, dir)?.is_some_and(|inode| inode.is_dir()) {
            bad.push(format!("inode {dir} has a quota or a trash, but is no directory"));
        }
    }
    Ok(())
}

fn trash(view: &dyn View, state: &State, bad: &mut Vec<String>) -> Result<(), ViewError> {
    let mut index = BTreeMap::from_iter(all::<Expiry>(view, records::EXPIRY)?);
    let (mut counts, mut bytes) = (BTreeMap::<InodeId, u64>::new(), 0_u64);
    for (key, item) in all::<Item>(view, records::ITEM)? {
        *counts.entry(item.inode).or_default() += 1;
        let expiry = Expiry { due_ms: item.due_ms, item: item.id };
        if index.remove(&expiry_key(&item)) != Some(expiry) || key != item_key(item.id) {
            bad.push(format!("inode {} is in the trash, but never expires", item.inode));
        }
    }
    let inodes: u64 = counts.values().sum();
    for (key, kept) in all::<TrashedInode>(view, records::TRASHED_INODE)? {
        let id = InodeId(last(&key)?);
        bytes = bytes.wrapping_add(kept.bytes);
        if inode_of(view, id)?.is_none_or(|inode| inode.nlink > 0 && (inode.is_dir() || kept.bytes > 0)) {
            bad.push(format!("inode {id} is in the trash, but is missing or has a name"));
        }
        if counts.remove(&id) != Some(kept.item_count) {
            bad.push(format!("inode {id} miscounts its items in the trash"));
        }
    }
    bad.extend(counts.keys().map(|id| format!("inode {id} is in the trash, but is not kept")));
    bad.extend(index.keys().map(|key| format!("the expiry {key:02x?} belongs to nothing in the trash")));
    if (inodes, bytes) != (state.trash.inodes, state.trash.bytes) {
        bad.push(format!("the trash has {inodes} inodes and {bytes} bytes, but counts {:?}", state.trash));
    }
    Ok(())
}
