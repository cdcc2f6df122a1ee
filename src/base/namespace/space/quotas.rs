//! Limits, and the loans that let a mount return from a call before the cluster has seen the change.
//!
//! Holds: no loan and no ordinary update takes usage and loans together beyond a limit. So whatever was paid
//! from a loan fits, unless the limit was lowered or the file has moved since. An overdraft covers these
//! cases.
//! Not here: spending a loan (`client/reservations`).

use super::super::command::Caller;
use super::super::store::records::read;
use super::super::txn::{Overlay, Step};
use super::super::{Txn, View, ViewError};
use super::records::{
    self, LENT, LIMIT, LOAN, Lent, Loan, Overdraft, State, Sums, account_key, key, loan_key, overdraft_key,
};
use super::sums::{self, Moves};
use super::{charges, cross_quota_links};
use crate::types::space::{Account, Amount, Limit, Payer, SpaceUpdate};
use crate::types::{FsError, SessionId, Timestamp, Update, UpdateReply, UpdateResult};

/// A loan takes this part of the free room, so that other mounts find room too.
const LOAN_PARTS: u64 = 8;
/// The largest loan: enough for some tenths of a second of the fastest writer.
const LOAN_MAX: Amount = Amount { bytes: 256 << 20, inodes: 16_384 };
/// A smaller loan would cost more commands than it saves.
const LOAN_MIN: Amount = Amount { bytes: 256 << 10, inodes: 8 };
/// Maximum number of quotas behind one loan, which must fit into a record.
const ACCOUNTS_MAX: usize = 256;
/// For how long an update that waits for lent room stops new loans. Its client asks again much sooner.
const WANTED_MS: u64 = 1_000;
/// The size of an overdraft: some seconds of the fastest writer. Its bounds keep a client with a bound key
/// from calling all its bytes accepted.
const OVERDRAFT_BYTES: u64 = 16 << 30;
/// An inode beyond a limit takes this much of an overdraft, which so covers four of the largest loans.
const OVERDRAFT_INODE_BYTES: u64 = OVERDRAFT_BYTES / LOAN_MAX.inodes / 4;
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
    if !State::of(&txn.records)?.has_sums() {
        sums::count_more(txn)?;
    }
    if limit != old {
        records::put_limit(&txn.records, account, limit)?;
        // Clients forget their payers and loans when they hear of a new epoch.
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

/// True if `total` and `lent` together are beyond a limit towards which the account has grown.
fn is_beyond(limit: Limit, total: Sums, growth: Sums, lent: Amount) -> bool {
    let total = total.usage();
    let is_over = |max: Option<u64>, used: u64, lent| max.is_some_and(|max| used.saturating_add(lent) > max);
    (growth.used > 0 && is_over(limit.bytes, total.used, lent.bytes))
        || (growth.inodes() > 0 && is_over(limit.inodes, total.inodes(), lent.inodes))
}

/// True if a step of a checked delegation fits. Only a borrower gets lent room, and overdrafts pay for the
/// rest.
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
        let exceeds = |lent| is_beyond(limit, total, growth, lent);
        if !exceeds(records::of::<Lent>(records, LENT, account)?.amount)
            || (!exceeds(Amount::default()) && has_loan(records, session, account)?)
        {
            continue;
        }
        let (key, more) = (overdraft_key(account), growth.usage());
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

/// The answer to an update with these moves, if the quotas refuse it.
pub(super) fn refusal(
    records: &Overlay<'_>,
    moves: &Moves,
    caller: &Caller<'_>,
    update: &Update,
) -> Result<Option<UpdateResult>, ViewError> {
    let (mut crowded, mut overdrafts) = (Vec::new(), Vec::new());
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
        let exceeds = |lent| is_beyond(limit, total, growth, lent);
        if exceeds(Amount::default()) {
            return Ok(Some(Err(FsError::Quota)));
        }
        if exceeds(records::of::<Lent>(records, LENT, account)?.amount)
            && !is_paid(records, caller, update, account)?
        {
            crowded.push(account);
        }
    }
    if crowded.is_empty() {
        return overdrafts.iter().try_for_each(|(key, rest)| records.put(key, rest)).map(|()| None);
    }
    let until = caller.at.plus_millis(WANTED_MS);
    for account in &crowded {
        records::change(records, &account_key(LENT, *account), |lent: &mut Lent| lent.wanted_until = until)?;
    }
    Ok(Some(Ok(UpdateReply::RoomIsLent)))
}

/// True for a publish of writes that have returned under a loan. Such a publish brings their time.
fn is_paid(
    view: &dyn View,
    caller: &Caller<'_>,
    update: &Update,
    account: Account,
) -> Result<bool, ViewError> {
    let (Update::Publish(publish) | Update::Space(SpaceUpdate::PublishAccepted(publish))) = update else {
        return Ok(false);
    };
    Ok(publish.mtime.is_some() && has_loan(view, caller.session, account)?)
}

fn has_loan(view: &dyn View, session: SessionId, account: Account) -> Result<bool, ViewError> {
    Ok(loans(view, session)?.iter().any(|(_, loan)| loan.accounts.contains(&account)))
}

fn loans(view: &dyn View, session: SessionId) -> Result<Vec<(Vec<u8>, Loan)>, ViewError> {
    records::page(view, &key(LOAN, session.0), None, usize::MAX)
}

/// Fails with [`FsError::Quota`] if the room is too small for a loan. `None` if nothing limits the payer.
pub(super) fn lend(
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
    let (key, mut amount) = (loan_key(caller.session, number), LOAN_MAX);
    for &account in &accounts {
        let (limit, lent): (Limit, Lent) =
            (records::of(records, LIMIT, account)?, records::of(records, LENT, account)?);
        if caller.at < lent.wanted_until {
            return Err(FsError::Quota.into());
        }
        let usage = records::total(records, account)?.usage();
        let share = |max: Option<u64>, used, lent, min| {
            let share =
                max.map_or(u64::MAX, |max| max.saturating_sub(used).saturating_sub(lent) / LOAN_PARTS);
            if share < min { 0 } else { share }
        };
        amount.bytes = amount.bytes.min(share(limit.bytes, usage.used, lent.amount.bytes, LOAN_MIN.bytes));
        amount.inodes =
            amount.inodes.min(share(limit.inodes, usage.inodes(), lent.amount.inodes, LOAN_MIN.inodes));
    }
    let is_too_much =
        accounts.len() > ACCOUNTS_MAX || loans(records, caller.session)?.len() >= SpaceUpdate::LIST_MAX;
    if amount.minus(need).is_none() || is_too_much || records.get(&key)?.is_some() {
        return Err(FsError::Quota.into());
    }
    for account in &accounts {
        records::change(records, &account_key(LENT, *account), |lent: &mut Lent| {
            lent.amount.bytes += amount.bytes;
            lent.amount.inodes += amount.inodes;
            lent.wanted_until = Timestamp::default();
        })?;
    }
    records.put(&key, &Loan { amount, accounts })?;
    Ok(Some(amount))
}

pub(super) fn repay(records: &Overlay<'_>, session: SessionId, number: u64) -> Result<(), ViewError> {
    let key = loan_key(session, number);
    let Some(loan) = read::<Loan>(records, &key)? else { return Ok(()) };
    for account in loan.accounts {
        records::change(records, &account_key(LENT, account), |lent: &mut Lent| {
            lent.amount = lent.amount.minus(loan.amount).unwrap_or_default();
        })?;
    }
    records.delete(&key)
}

pub(crate) fn session_ended(txn: &Txn<'_>, session: SessionId) -> Result<(), ViewError> {
    let records = &txn.records;
    loans(records, session)?.iter().try_for_each(|(key, _)| repay(records, session, records::last(key)?))
}
