//! The records of sums, quotas and the trash, and their keys.
//!
//! ```text
//! 30                       state
//! 31 kind:1 id:8           sums of an account
//! 32 kind:1 id:8           limit of an account
//! 33 kind:1 id:8           all reservations of an account together
//! 34 session:8 number:8    reservation
//! 35 inode:8               where a file without a name counts
//! 36 00 inode:8            rule of the trash on a directory
//! 36 01 dir:8 number:8     item in the trash
//! 36 02 inode:8            inode that has items
//! 36 03 inode:8            bytes of its extended attributes that count
//! 36 04 inode:8 dir:8      charge of a file in a quota in which it is linked
//! 36 05 dir:8              all shares in a quota together
//! 36 06 dir:8              directory that waits for a recount
//! 36 07 kind:1 id:8        overdraft of an account
//! 37 time:8 number:8       the items, by the running time at which they are due
//! ```

use std::ops::{AddAssign, ControlFlow, Neg, RangeInclusive};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::namespace::inodes::trashed::{TRASHED_INODE, TrashedInode};
use crate::namespace::store::keys::Range;
use crate::namespace::store::level_record;
use crate::namespace::store::records::{Record, read, records};
use crate::namespace::store::view::{corrupt, scan};
use crate::namespace::txn::Overlay;
use crate::namespace::{View, ViewError};
use crate::types::space::{Account, Amount, ItemId, Limit, Origin, TrashTotals, Usage};
use crate::types::{Cookie, InodeId, Level, Name, SessionId, Timestamp};

pub(crate) const TAGS: RangeInclusive<u8> = 0x30..=0x37;
const STATE: &[u8] = &[0x30];
pub(super) const SUMS: &[u8] = &[0x31];
pub(super) const LIMIT: &[u8] = &[0x32];
pub(super) const RESERVED: &[u8] = &[0x33];
pub(super) const RESERVATION: &[u8] = &[0x34];
pub(super) const LOOSE: &[u8] = &[0x35];
pub(super) const RULE: &[u8] = &[0x36, 0];
pub(super) const ITEM: &[u8] = &[0x36, 1];
pub(super) const ATTRIBUTES: &[u8] = &[0x36, 3];
pub(super) const LINK_CHARGE: &[u8] = &[0x36, 4];
pub(super) const LINKED: &[u8] = &[0x36, 5];
pub(super) const RECOUNT: &[u8] = &[0x36, 6];
const OVERDRAFT: &[u8] = &[0x36, 7];
pub(super) const EXPIRY: &[u8] = &[0x37];

pub(super) fn key(table: &[u8], number: u64) -> Vec<u8> {
    [table, &number.to_be_bytes()].concat()
}

pub(super) fn account_key(table: &[u8], account: Account) -> [u8; 10] {
    let (kind, id) = match account {
        Account::Dir(dir) => (0, dir.0),
        Account::User(uid) => (1, uid.into()),
        Account::Group(gid) => (2, gid.into()),
    };
    let mut key = [kind; 10];
    key[0] = table[0];
    key[2..].copy_from_slice(&id.to_be_bytes());
    key
}

pub(super) fn overdraft_key(account: Account) -> Vec<u8> {
    [OVERDRAFT, &account_key(LIMIT, account)[1..]].concat()
}

pub(super) fn reservation_key(session: SessionId, number: u64) -> Vec<u8> {
    key(&key(RESERVATION, session.0), number)
}

pub(super) fn item_key(id: ItemId) -> Vec<u8> {
    key(&key(ITEM, id.dir.0), id.number)
}

pub(super) fn expiry_key(item: &Item) -> Vec<u8> {
    key(&key(EXPIRY, item.due_ms), item.id.number)
}

fn wrong(key: &[u8]) -> ViewError {
    corrupt(format!("key {key:02x?} is of no table that this program knows"))
}

/// The number at the end of a key.
pub(super) fn last(key: &[u8]) -> Result<u64, ViewError> {
    key.last_chunk().map(|number| u64::from_be_bytes(*number)).ok_or_else(|| wrong(key))
}

pub(super) fn account_in(key: &[u8]) -> Result<Account, ViewError> {
    let id = last(key)?;
    match (key.len(), key[1], u32::try_from(id)) {
        (10, 0, _) => Ok(Account::Dir(InodeId(id))),
        (10, 1, Ok(uid)) => Ok(Account::User(uid)),
        (10, 2, Ok(gid)) => Ok(Account::Group(gid)),
        _ => Err(wrong(key)),
    }
}

/// Up to `max` records whose keys begin with `prefix` and come after `after`.
pub(super) fn page<T: Record>(
    view: &dyn View,
    prefix: &[u8],
    after: Option<&[u8]>,
    max: usize,
) -> Result<Vec<(Vec<u8>, T)>, ViewError> {
    let mut found = Vec::new();
    scan(view, &Range::prefix(prefix).behind(after.unwrap_or(prefix)), |key, value| {
        found.push((key.to_vec(), T::decode(value)?));
        Ok(if found.len() < max { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    Ok(found)
}

/// An account's record in `table`. A default value is not stored.
pub(super) fn of<T: Record + Default>(
    view: &dyn View,
    table: &[u8],
    account: Account,
) -> Result<T, ViewError> {
    Ok(read(view, &account_key(table, account))?.unwrap_or_default())
}

/// All that counts against the limit of an account.
pub(super) fn total(view: &dyn View, account: Account) -> Result<UsageSums, ViewError> {
    let mut total: UsageSums = of(view, SUMS, account)?;
    if let Account::Dir(dir) = account {
        total += read(view, &key(LINKED, dir.0))?.unwrap_or_default();
    }
    Ok(total)
}

/// Changes a record whose default value is not stored.
pub(super) fn change<T: Record + Default + PartialEq>(
    records: &Overlay<'_>,
    key: &[u8],
    change: impl FnOnce(&mut T),
) -> Result<(), ViewError> {
    let mut record = read(records, key)?.unwrap_or_default();
    change(&mut record);
    if record == T::default() { records.delete(key) } else { records.put(key, &record) }
}

/// What is in use in this cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SpaceState {
    /// The sums include the inodes below this id: 0 before the first quota, and at last `u64::MAX`.
    pub(super) counted_below: InodeId,
    pub(super) dir_limit_count: u64,
    pub(super) owner_limit_count: u64,
    pub(super) rule_count: u64,
    pub(super) had_rule: bool,
    pub(super) trash: TrashTotals,
    /// The number of the newest item.
    pub(super) last_item: u64,
    /// The running time of the trash. It passes only while there are items.
    pub(super) ran_ms: u64,
}

impl SpaceState {
    pub(super) fn of(view: &dyn View) -> Result<Self, ViewError> {
        Ok(read(view, STATE)?.unwrap_or_default())
    }

    pub(super) fn change(records: &Overlay<'_>, edit: impl FnOnce(&mut Self)) -> Result<(), ViewError> {
        change(records, STATE, edit)
    }

    pub(super) const fn has_sums(&self) -> bool {
        self.counted_below.0 > 0
    }

    pub(super) const fn is_counted(&self) -> bool {
        self.counted_below.0 == u64::MAX
    }

    pub(super) const fn has_trash(&self) -> bool {
        self.rule_count > 0 || self.trash.inodes > 0
    }

    pub(super) const fn has_limits(&self) -> bool {
        self.dir_limit_count > 0 || self.owner_limit_count > 0
    }
}

/// A [`Usage`], or a difference of two. Three sparse files could overflow 64 bits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct UsageSums {
    pub(super) used: i128,
    pub(super) size: i128,
    pub(super) files: i128,
    pub(super) dirs: i128,
}

impl UsageSums {
    pub(super) fn usage(self) -> Usage {
        let [used, size, files, dirs] = [self.used, self.size, self.files, self.dirs]
            .map(|sum| u64::try_from(sum.max(0)).unwrap_or(u64::MAX));
        Usage { used, size, files, dirs }
    }

    pub(super) const fn inodes(self) -> i128 {
        self.files.saturating_add(self.dirs)
    }
}

impl AddAssign for UsageSums {
    fn add_assign(&mut self, other: Self) {
        self.used = self.used.saturating_add(other.used);
        self.size = self.size.saturating_add(other.size);
        self.files = self.files.saturating_add(other.files);
        self.dirs = self.dirs.saturating_add(other.dirs);
    }
}

impl Neg for UsageSums {
    type Output = Self;

    fn neg(self) -> Self {
        let [used, size, files, dirs] =
            [self.used, self.size, self.files, self.dirs].map(i128::saturating_neg);
        Self { used, size, files, dirs }
    }
}

/// The room of an account that is reserved for mounts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Reserved {
    pub(super) amount: Amount,
    /// An update waits for this room, so the account gives no reservation until then.
    pub(super) wanted_until: Timestamp,
}

/// The same amount, reserved in each of some accounts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ReservationRecord {
    pub(super) amount: Amount,
    pub(super) accounts: Vec<Account>,
}

/// Files have come under a quota, or its limit has changed. Bytes that mounts have accepted for these files
/// may exceed the limit, by `bytes` in all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Overdraft {
    pub(super) until: Timestamp,
    pub(super) bytes: u64,
}

/// The bytes with which the extended attributes of an inode count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct XattrUsage(pub(super) u64);

/// The last name of a directory that a recount has visited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Recount(pub(super) Cookie);

/// A file without a name counts with what it has grown since it lost the name, while it is open. So a removal
/// makes room at once, and yet nobody can write beyond a quota into a removed file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Loose {
    /// The nearest directory with a quota. The directories below it may be removed before the file is freed.
    pub(super) dir: Option<InodeId>,
    pub(super) uncounted: u64,
}

/// For how long the trash keeps what is removed below a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TrashRuleRecord {
    pub(super) keep_ms: u64,
}

/// A removed name in the trash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Item {
    pub(super) id: ItemId,
    pub(super) inode: InodeId,
    pub(super) name: Name,
    /// The directory whose rule applied. The item is shown there if a directory in between is gone.
    pub(super) top: InodeId,
    pub(super) by: u32,
    pub(super) removed: Timestamp,
    pub(super) expires: Timestamp,
    /// The running time before which it stays, whatever the wall clock says.
    pub(super) due_ms: u64,
    /// Only version 2 of the record has it.
    #[serde(skip)]
    pub(super) origin: Option<Origin>,
}

impl Item {
    pub(super) fn is_marker(&self) -> bool {
        self.origin.is_some_and(|origin| origin.is_marker)
    }
}

#[derive(Serialize, Deserialize)]
struct BareItem(Item);

#[derive(Serialize, Deserialize)]
struct ItemWithOrigin(Item, Origin);

impl Record for ItemWithOrigin {
    const VERSION: u8 = 2;
    const NAME: &'static str = BareItem::NAME;
}

impl Record for Item {
    const NAME: &'static str = BareItem::NAME;

    fn encode(&self) -> Bytes {
        match self.origin {
            None => BareItem(self.clone()).encode(),
            Some(origin) => ItemWithOrigin(self.clone(), origin).encode(),
        }
    }

    fn decode(bytes: &[u8]) -> Result<Self, ViewError> {
        if bytes.first() == Some(&ItemWithOrigin::VERSION) {
            let ItemWithOrigin(item, origin) = ItemWithOrigin::decode(bytes)?;
            return Ok(Self { origin: Some(origin), ..item });
        }
        Ok(BareItem::decode(bytes)?.0)
    }
}

/// An entry in the order in which items expire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Expiry {
    pub(super) due_ms: u64,
    pub(super) item: ItemId,
}

records! {
    SpaceState = "state of quotas";
    UsageSums = "sums";
    Limit = "limit";
    Reserved = "lent room";
    ReservationRecord = "loan";
    Loose = "file without a name";
    TrashRuleRecord = "rule of the trash";
    Overdraft = "overdraft";
    XattrUsage = "counted attributes";
    Recount = "recount";
    BareItem = "item in the trash";
    Expiry = "expiry";
}

/// True from the format level on that has link charges, counted attributes, overdrafts and origins.
pub(super) fn has_accounts(view: &dyn View) -> Result<bool, ViewError> {
    Ok(level_record::level(view)?.0 >= Level::ACCOUNTS)
}

pub(super) fn has_limit(view: &dyn View, account: Account) -> Result<bool, ViewError> {
    Ok(view.get(&account_key(LIMIT, account))?.is_some())
}

pub(super) fn put_limit(records: &Overlay<'_>, account: Account, limit: Limit) -> Result<(), ViewError> {
    let more = i64::from(limit != Limit::default()) - i64::from(has_limit(records, account)?);
    change(records, &account_key(LIMIT, account), |old| *old = limit)?;
    if more < 0 {
        records.delete(&overdraft_key(account))?;
    }
    SpaceState::change(records, |state| {
        let is_dir = matches!(account, Account::Dir(_));
        let count = if is_dir { &mut state.dir_limit_count } else { &mut state.owner_limit_count };
        *count = count.saturating_add_signed(more);
    })
}

pub(super) fn put_rule(
    records: &Overlay<'_>,
    dir: InodeId,
    rule: Option<TrashRuleRecord>,
) -> Result<(), ViewError> {
    let key = key(RULE, dir.0);
    let more = i64::from(rule.is_some()) - i64::from(records.get(&key)?.is_some());
    rule.map_or_else(|| records.delete(&key), |rule| records.put(&key, &rule))?;
    SpaceState::change(records, |state| {
        state.rule_count = state.rule_count.saturating_add_signed(more);
        state.had_rule |= rule.is_some();
    })
}

/// Deletes the records of a directory that was freed.
pub(super) fn forget_dir(records: &Overlay<'_>, dir: InodeId) -> Result<(), ViewError> {
    records.delete(&account_key(SUMS, Account::Dir(dir)))?;
    let reserved = account_key(RESERVED, Account::Dir(dir));
    change(records, &reserved, |reserved: &mut Reserved| reserved.wanted_until = Timestamp::default())?;
    put_limit(records, Account::Dir(dir), Limit::default())?;
    put_rule(records, dir, None)
}

/// True if a directory has a quota or a rule of the trash.
pub(crate) fn is_governed(view: &dyn View, dir: InodeId) -> Result<bool, ViewError> {
    Ok(has_limit(view, Account::Dir(dir))? || view.get(&key(RULE, dir.0))?.is_some())
}

pub(crate) fn is_in_trash(view: &dyn View, inode: InodeId) -> Result<bool, ViewError> {
    Ok(view.get(&key(TRASHED_INODE, inode.0))?.is_some())
}

/// Validates a record of a dump. False for reservations and overdrafts, which end with their sessions.
pub(crate) fn survives_restore(key: &[u8], value: &[u8]) -> Result<bool, ViewError> {
    let is = |table: &[u8], len: usize| key.starts_with(table) && key.len() == len;
    match () {
        () if is(STATE, 1) => SpaceState::decode(value).map(|_| true),
        () if is(SUMS, 10) => account_in(key).and(UsageSums::decode(value)).map(|_| true),
        () if is(LIMIT, 10) => account_in(key).and(Limit::decode(value)).map(|_| true),
        () if is(RESERVED, 10) || is(RESERVATION, 17) => Ok(false),
        () if is(LOOSE, 9) => Loose::decode(value).map(|_| true),
        () if is(RULE, 10) => TrashRuleRecord::decode(value).map(|_| true),
        () if is(ITEM, 18) => Item::decode(value).map(|_| true),
        () if is(TRASHED_INODE, 10) => TrashedInode::decode(value).map(|_| true),
        () if is(ATTRIBUTES, 10) => XattrUsage::decode(value).map(|_| true),
        () if is(LINK_CHARGE, 18) || is(LINKED, 10) => UsageSums::decode(value).map(|_| true),
        () if is(RECOUNT, 10) => Recount::decode(value).map(|_| true),
        () if is(OVERDRAFT, 11) => Ok(false),
        () if is(EXPIRY, 17) => Expiry::decode(value).map(|_| true),
        () => Err(wrong(key)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden::space::{AMOUNT, LIMIT as MAX, ORIGIN, TOTALS};

    #[test]
    fn golden_records_of_quotas_and_the_trash() {
        fn of<T: Record>(key: &[u8], record: &T) -> crate::golden::Sample {
            survives_restore(key, &record.encode()).unwrap();
            (format!("{}: key and value", T::NAME), [key, &record.encode()].concat())
        }
        let dir = InodeId(300);
        let at = Timestamp(5);
        let name = Name::new("a").unwrap();
        let state = SpaceState {
            counted_below: dir,
            dir_limit_count: 2,
            owner_limit_count: 3,
            rule_count: 4,
            had_rule: true,
            trash: TOTALS,
            last_item: 5,
            ran_ms: 6,
        };
        let id = ItemId { dir, number: 8 };
        let inode = InodeId(3);
        let top = InodeId(2);
        let expires = Timestamp(6);
        let item = Item { id, inode, name, top, by: 3, removed: at, expires, due_ms: 7, origin: None };
        let samples = vec![
            of(STATE, &state),
            of(&account_key(SUMS, Account::Dir(dir)), &UsageSums { used: 1, size: 2, files: 3, dirs: 4 }),
            of(&account_key(LIMIT, Account::User(6)), &MAX),
            of(&account_key(RESERVED, Account::Group(7)), &Reserved { amount: AMOUNT, wanted_until: at }),
            of(
                &reservation_key(SessionId(2), 3),
                &ReservationRecord { amount: AMOUNT, accounts: vec![Account::User(6)] },
            ),
            of(&key(LOOSE, 3), &Loose { dir: Some(dir), uncounted: 4 }),
            of(&key(RULE, 3), &TrashRuleRecord { keep_ms: 9 }),
            of(&item_key(id), &item),
            of(&key(TRASHED_INODE, 3), &TrashedInode { item_count: 2, newest: id, bytes: 9 }),
            of(&expiry_key(&item), &Expiry { due_ms: 7, item: id }),
        ];
        crate::golden::check("space_records", samples);
        let samples = vec![
            of(&item_key(id), &Item { origin: Some(ORIGIN), ..item }),
            of(&key(ATTRIBUTES, 3), &XattrUsage(9)),
            of(&key(&key(LINK_CHARGE, 3), dir.0), &UsageSums { used: 1, size: 2, files: 1, dirs: 0 }),
            of(&key(RECOUNT, dir.0), &Recount(Cookie(4))),
            of(&overdraft_key(Account::User(6)), &Overdraft { until: at, bytes: 9 }),
        ];
        crate::golden::check("account_records", samples);
    }
}
