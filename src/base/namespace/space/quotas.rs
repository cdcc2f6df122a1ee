//! Limits, and the reservations that let a mount return from a call before the cluster has seen the change.
//!
//! Holds: no reservation and no ordinary update takes usage and reservations together beyond a limit. So
//! whatever was charged to a reservation fits, unless the limit was lowered or the file has moved since. An
//! overdraft covers these cases.
//! Not here: spending a reservation (`client/reservations`).

use super::records::{
    self, LIMIT, Overdraft, RESERVATION, RESERVED, ReservationRecord, Reserved, SpaceState, UsageSums,
    account_key, key, overdraft_key, reservation_key,
};
use super::sums::{self, Moves};
use super::{charges, cross_quota_links};
use crate::namespace::command::Caller;
use crate::namespace::inodes::mirror_seals;
use crate::namespace::store::keys;
use crate::namespace::store::records::read;
use crate::namespace::txn::{Before, Overlay, Step};
use crate::namespace::{Txn, View, ViewError};
use crate::types::object_versions::VersionsUpdate;
use crate::types::space::{Account, Amount, Limit, Payer, SpaceUpdate};
use crate::types::{FsError, InodeId, SessionId, Timestamp, Update, UpdateReply, UpdateResult};

/// A reservation takes this part of the free room, so that other mounts find room too.
const RESERVATION_PARTS: u64 = 8;
/// The largest reservation: enough for some tenths of a second of the fastest writer.
const RESERVATION_MAX: Amount = Amount { bytes: 256 << 20, inodes: 16_384 };
/// A smaller reservation would cost more commands than it saves.
const RESERVATION_MIN: Amount = Amount { bytes: 256 << 10, inodes: 8 };
/// Maximum number of quotas behind one reservation, which must fit into a record.
const ACCOUNTS_MAX: usize = 256;
/// For how long an update that waits for reserved room stops new reservations. Its client retries sooner.
const WANTED_MS: u64 = 1_000;
/// The size of an overdraft: some seconds of the fastest writer. Its bounds keep a client with a bound key
/// from calling all its bytes accepted.
const OVERDRAFT_BYTES: u64 = 16 << 30;
/// An inode beyond a limit takes this much of an overdraft, which so covers four of the largest reservations.
const OVERDRAFT_INODE_BYTES: u64 = OVERDRAFT_BYTES / RESERVATION_MAX.inodes / 4;
/// For how long an overdraft lasts. The data servers may be away while a mount has accepted bytes.
const OVERDRAFT_MS: u64 = 3_600_000;

pub(super) fn set(txn: &mut Txn<'_>, account: Account, limit: Limit, force: bool) -> Step<()> {
    if let Account::Dir(dir) = account {
        txn.dir(dir)?;
    }
    let old: Limit = records::of(&txn.records, LIMIT, account)?;
    let usage = records::total(&txn.records, account)?.usage();
    let is_low = |new: Option<u64>, old, used| new != old && new.is_some_and(|max| max < used);
    if !force
        && (is_low(limit.bytes, old.bytes, usage.used) || is_low(limit.inodes, old.inodes, usage.inodes()))
    {
        return Err(FsError::Quota.into());
    }
    if !SpaceState::of(&txn.records)?.has_sums() {
        sums::count_more(txn)?;
    }
    if limit != old {
        records::put_limit(&txn.records, account, limit)?;
        // Clients forget their payers and reservations when they hear of a new epoch.
        let superblock = txn.founded()?;
        superblock.epoch = superblock.epoch.next();
    }
    if limit != old && records::has_accounts(&txn.records)? {
        allow_overdraft(txn, account)?;
        if let (Account::Dir(dir), true) = (account, [old, limit].contains(&Limit::default())) {
            cross_quota_links::recount(txn, dir)?;
        }
    }
    Ok(())
}

pub(super) fn allow_overdraft(txn: &mut Txn<'_>, account: Account) -> Result<(), ViewError> {
    if !records::has_limit(&txn.records, account)? {
        return Ok(());
    }
    let until = txn.founded()?.newest.plus_millis(OVERDRAFT_MS);
    txn.records.put(&overdraft_key(account), &Overdraft { until, bytes: OVERDRAFT_BYTES })
}

/// True if `total` and `reserved` together are beyond a limit towards which the account has grown.
fn is_beyond(limit: Limit, total: UsageSums, growth: UsageSums, reserved: Amount) -> bool {
    let total = total.usage();
    let is_over =
        |max: Option<u64>, used: u64, reserved| max.is_some_and(|max| used.saturating_add(reserved) > max);
    (growth.used > 0 && is_over(limit.bytes, total.used, reserved.bytes))
        || (growth.inodes() > 0 && is_over(limit.inodes, total.inodes(), reserved.inodes))
}

/// True if a step of a checked delegation fits. Reserved room is for its holder; overdrafts take the rest.
pub(super) fn admit_step(
    records: &Overlay<'_>,
    moves: &Moves,
    session: SessionId,
    now: Timestamp,
) -> Result<bool, ViewError> {
    let mut overdrafts = Vec::new();
    for (account, growth) in moves.growth() {
        let Some(limit) = read::<Limit>(records, &account_key(LIMIT, account))? else { continue };
        let total = moves.total(records, account)?;
        let exceeds = |reserved| is_beyond(limit, total, growth, reserved);
        if !exceeds(records::of::<Reserved>(records, RESERVED, account)?.amount)
            || (!exceeds(Amount::default()) && has_reservation(records, session, account)?)
        {
            continue;
        }
        let key = overdraft_key(account);
        let more = growth.usage();
        let cost = more.inodes().saturating_mul(OVERDRAFT_INODE_BYTES).saturating_add(more.used);
        let open = read::<Overdraft>(records, &key)?.filter(|open| now < open.until && cost <= open.bytes);
        let Some(open) = open else { return Ok(false) };
        overdrafts.push((key, Overdraft { bytes: open.bytes - cost, ..open }));
    }
    overdrafts.iter().try_for_each(|(key, rest)| records.put(key, rest)).map(|()| true)
}

/// What is left of an account's overdraft after `update`, if it covers the update.
fn overdraft_after(
    view: &dyn View,
    caller: &Caller<'_>,
    update: &Update,
    account: Account,
    bytes: u64,
) -> Result<Option<Overdraft>, ViewError> {
    if !matches!(update, Update::Space(SpaceUpdate::PublishAccepted(_))) {
        return Ok(None);
    }
    let open = read::<Overdraft>(view, &overdraft_key(account))?.filter(|open| caller.at < open.until);
    Ok(open.and_then(|open| Some(Overdraft { bytes: open.bytes.checked_sub(bytes)?, ..open })))
}

/// True for an update that must work at a full quota.
pub(super) fn is_exempt(
    txn: &mut Txn<'_>,
    before: &Before,
    caller: &Caller<'_>,
    update: &Update,
) -> Result<bool, ViewError> {
    match update {
        Update::Versions(update) => Ok(is_deletion(before, update)),
        // A mirror parks what moves at the top of its end, and must get it back into an overfull directory.
        Update::Rename(rename) => {
            mirror_seals::is_writer_of_both(txn, caller.session, [rename.from_parent, rename.to_parent])
        }
        _ => Ok(false),
    }
}

/// True for the deletion of an object or a version, although it may add a marker, or the directories of the
/// previous version. A marker that hides nothing needs room, because there is no end to those.
fn is_deletion(before: &Before, update: &VersionsUpdate) -> bool {
    let (VersionsUpdate::Delete(delete) | VersionsUpdate::WriteOff(delete)) = update else { return false };
    // An object is a name, or the notes of a directory.
    let mut changed = before.records.iter().filter(|(_, old)| old.is_some());
    delete.version.is_some() || changed.any(|(key, _)| matches!(key[0], keys::DENTRY | keys::XATTR))
}

/// The answer to an update with these moves, if the quotas refuse it.
pub(super) fn refusal(
    records: &Overlay<'_>,
    moves: &Moves,
    caller: &Caller<'_>,
    update: &Update,
) -> Result<Option<UpdateResult>, ViewError> {
    let mut crowded = Vec::new();
    let mut overdrafts = Vec::new();
    for (account, growth) in moves.growth() {
        if growth.used <= 0 && growth.inodes() <= 0 {
            continue;
        }
        let Some(limit) = read::<Limit>(records, &account_key(LIMIT, account))? else { continue };
        if let Some(rest) = overdraft_after(records, caller, update, account, growth.usage().used)? {
            overdrafts.push((overdraft_key(account), rest));
            continue;
        }
        let total = moves.total(records, account)?;
        let exceeds = |reserved| is_beyond(limit, total, growth, reserved);
        if exceeds(Amount::default()) {
            return Ok(Some(Err(FsError::Quota)));
        }
        if exceeds(records::of::<Reserved>(records, RESERVED, account)?.amount)
            && !is_charged(records, caller, update, account)?
        {
            crowded.push(account);
        }
    }
    if crowded.is_empty() {
        return overdrafts.iter().try_for_each(|(key, rest)| records.put(key, rest)).map(|()| None);
    }
    let until = caller.at.plus_millis(WANTED_MS);
    for account in &crowded {
        records::change(records, &account_key(RESERVED, *account), |reserved: &mut Reserved| {
            reserved.wanted_until = until
        })?;
    }
    Ok(Some(Ok(UpdateReply::RoomIsReserved)))
}

/// True for a publish of writes that have returned under a reservation. Such a publish brings their time.
fn is_charged(
    view: &dyn View,
    caller: &Caller<'_>,
    update: &Update,
    account: Account,
) -> Result<bool, ViewError> {
    let Some(publish) = update.publish() else {
        return Ok(false);
    };
    Ok(publish.mtime.is_some() && has_reservation(view, caller.session, account)?)
}

fn has_reservation(view: &dyn View, session: SessionId, account: Account) -> Result<bool, ViewError> {
    Ok(reservations(view, session)?.iter().any(|(_, reservation)| reservation.accounts.contains(&account)))
}

fn reservations(view: &dyn View, session: SessionId) -> Result<Vec<(Vec<u8>, ReservationRecord)>, ViewError> {
    records::page(view, &key(RESERVATION, session.0), None, usize::MAX)
}

/// Fails with [`FsError::Quota`] if there is too little room. `None` if nothing limits the payer.
pub(super) fn reserve(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    number: u64,
    payer: Payer,
    need: Amount,
) -> Step<Option<Amount>> {
    let mut accounts = Vec::from_iter(charges::limited(txn, payer.dir)?.into_iter().map(Account::Dir));
    let records = &txn.records;
    let linked = payer.dir.map(|file| cross_quota_links::linked_in(records, file)).transpose()?;
    for dir in linked.into_iter().flatten() {
        let dir = Account::Dir(dir);
        accounts.extend((records::has_limit(records, dir)? && !accounts.contains(&dir)).then_some(dir));
    }
    for account in payer.owner.into_iter().flat_map(|(uid, gid)| [Account::User(uid), Account::Group(gid)]) {
        accounts.extend(records::has_limit(records, account)?.then_some(account));
    }
    if accounts.is_empty() {
        return Ok(None);
    }
    let key = reservation_key(caller.session, number);
    let mut amount = RESERVATION_MAX;
    for &account in &accounts {
        let limit: Limit = records::of(records, LIMIT, account)?;
        let reserved: Reserved = records::of(records, RESERVED, account)?;
        if caller.at < reserved.wanted_until {
            return Err(FsError::Quota.into());
        }
        let usage = records::total(records, account)?.usage();
        let share = |max: Option<u64>, used, reserved, min| {
            let share = max.map_or(u64::MAX, |max| {
                max.saturating_sub(used).saturating_sub(reserved) / RESERVATION_PARTS
            });
            if share < min { 0 } else { share }
        };
        amount.bytes =
            amount.bytes.min(share(limit.bytes, usage.used, reserved.amount.bytes, RESERVATION_MIN.bytes));
        amount.inodes = amount.inodes.min(share(
            limit.inodes,
            usage.inodes(),
            reserved.amount.inodes,
            RESERVATION_MIN.inodes,
        ));
    }
    let is_too_much = accounts.len() > ACCOUNTS_MAX
        || reservations(records, caller.session)?.len() >= SpaceUpdate::LIST_MAX;
    if amount.minus(need).is_none() || is_too_much || records.get(&key)?.is_some() {
        return Err(FsError::Quota.into());
    }
    for account in &accounts {
        records::change(records, &account_key(RESERVED, *account), |reserved: &mut Reserved| {
            reserved.amount.bytes += amount.bytes;
            reserved.amount.inodes += amount.inodes;
            reserved.wanted_until = Timestamp::default();
        })?;
    }
    records.put(&key, &ReservationRecord { amount, accounts })?;
    Ok(Some(amount))
}

pub(super) fn release(records: &Overlay<'_>, session: SessionId, number: u64) -> Result<(), ViewError> {
    let key = reservation_key(session, number);
    let Some(reservation) = read::<ReservationRecord>(records, &key)? else { return Ok(()) };
    for account in reservation.accounts {
        records::change(records, &account_key(RESERVED, account), |reserved: &mut Reserved| {
            reserved.amount = reserved.amount.minus(reservation.amount).unwrap_or_default();
        })?;
    }
    records.delete(&key)
}

/// True if an inode counts under a quota that is nearly full, or that has less room left than the inode
/// takes.
///
/// # Errors
/// When the view cannot be read.
pub fn is_crowded_by(view: &dyn View, id: InodeId) -> Result<bool, ViewError> {
    let txn = &mut Txn::new(view);
    let Some(inode) = txn.any_inode(id)?.cloned() else { return Ok(false) };
    let Some(charge) = charges::Charge::stored(view, id, inode)? else { return Ok(false) };
    for account in charge.accounts(txn, None)? {
        let Some(max) = records::of::<Limit>(view, LIMIT, account)?.bytes else { continue };
        let room = max.saturating_sub(records::total(view, account)?.usage().used);
        if room < charge.sums.usage().used.max(max / 10) {
            return Ok(true);
        }
    }
    Ok(false)
}

pub(crate) fn session_ended(txn: &Txn<'_>, session: SessionId) -> Result<(), ViewError> {
    let records = &txn.records;
    reservations(records, session)?
        .iter()
        .try_for_each(|(key, _)| release(records, session, records::last(key)?))
}
