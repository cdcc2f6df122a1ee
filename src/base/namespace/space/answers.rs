//! Answers questions about quotas and the trash.
//!
//! The functions read through a run of commands that writes nothing, because a run caches the directories.

use std::collections::BTreeSet;
use std::collections::btree_map::{BTreeMap, Entry};

use super::records::{
    self, EXPIRY, Expiry, ITEM, Item, LIMIT, LOOSE, Loose, SpaceState, account_key, item_key, key,
};
use super::{charges, cross_quota_links, trash};
use crate::namespace::inodes::{access, backrefs};
use crate::namespace::store::records::{Inode, read};
use crate::namespace::txn::{Step, Stop, for_caller};
use crate::namespace::{Txn, View, ViewError};
use crate::types::space::{
    Account, ItemId, Limit, Payer, Quota, Removals, Room, SpaceAnswer, SpaceQuery, SpaceUpdate, TrashTotals,
    Trashed,
};
use crate::types::{Access, Cred, FileKind, FsError, FsResult, InodeId, ROOT_INODE};

/// A page ends when its paths have this many bytes.
pub(super) const PATHS_LEN_MAX: usize = 256 << 10;
/// A page ends after this many directories. The way to each may have to be read from the disk,
/// and updates wait meanwhile.
pub(super) const PAGE_DIRS_MAX: usize = 128;

/// What the leader needs to know to choose its next step.
#[derive(Clone, Copy, Debug)]
pub struct Outlook {
    /// True while the sums lack inodes.
    pub is_counting: bool,
    /// True while directories wait for a recount.
    pub is_recounting: bool,
    /// True if a directory has a rule of the trash, or once had one.
    pub had_trash: bool,
    /// The trash.
    pub trash: TrashTotals,
    /// The running time until the next item is due.
    pub due_in_ms: Option<u64>,
}

/// The state of the sums and the trash.
///
/// # Errors
/// When the view cannot be read.
pub fn outlook(view: &dyn View) -> Result<Outlook, ViewError> {
    let state = SpaceState::of(view)?;
    let first = if state.trash.inodes > 0 { records::page(view, EXPIRY, None, 1)?.pop() } else { None };
    Ok(Outlook {
        is_counting: state.has_sums() && !state.is_counted(),
        is_recounting: state.has_sums() && cross_quota_links::is_recounting(view)?,
        had_trash: state.had_rule,
        trash: state.trash,
        due_in_ms: first.map(|(_, Expiry { due_ms, .. })| due_ms.saturating_sub(state.ran_ms)),
    })
}

/// Answers a question of `cred`.
///
/// # Errors
/// When the view cannot be read.
pub fn answer(view: &dyn View, cred: &Cred, query: SpaceQuery) -> Result<FsResult<SpaceAnswer>, ViewError> {
    for_caller(decide(&mut Txn::new(view), access::rights_of(view, cred)?, query))
}

fn decide(txn: &mut Txn<'_>, cred: &Cred, query: SpaceQuery) -> Step<SpaceAnswer> {
    let state = SpaceState::of(&txn.records)?;
    Ok(match query {
        SpaceQuery::Payer(_) if !state.has_limits() => SpaceAnswer::Payer(None),
        SpaceQuery::Payer(id) => {
            let inode = txn.inode(id)?;
            let owner = (state.owner_limit_count > 0).then_some((inode.uid, inode.gid));
            let is_linked =
                backrefs::has_several(&inode) && !cross_quota_links::linked_in(&txn.records, id)?.is_empty();
            let dir = if is_linked { Some(id) } else { limited(txn, id, &inode)?.first().copied() };
            SpaceAnswer::Payer(Some((Payer { dir, owner }, inode.mode)))
        }
        SpaceQuery::Room(id) => SpaceAnswer::Room(room(txn, id)?),
        SpaceQuery::Quota(account) => SpaceAnswer::Quota(quota(txn, cred, account)?),
        SpaceQuery::Quotas { after } => quotas(txn, cred, after)?,
        SpaceQuery::QuotasAt(dir) => SpaceAnswer::Quotas { quotas: quotas_at(txn, cred, dir)?, next: None },
        SpaceQuery::Trash { below, path, after } => {
            let Removals { items, next, .. } = removals(txn, cred, below, &path, after)?;
            // Whoever asks so cannot restore a marker.
            let names =
                items.into_iter().filter(|(_, origin)| !origin.is_some_and(|origin| origin.is_marker));
            SpaceAnswer::Trash { items: names.map(|(item, _)| item).collect(), next }
        }
        SpaceQuery::Removals { below, path, after } => {
            SpaceAnswer::Removals(removals(txn, cred, below, &path, after)?)
        }
        SpaceQuery::Keep(dir) => {
            SpaceAnswer::Keep { keep_ms: trash::rule(txn, None, dir)?.1, totals: state.trash }
        }
    })
}

/// The directories whose quotas limit the contents of an inode.
fn limited(txn: &mut Txn<'_>, id: InodeId, inode: &Inode) -> Result<Vec<InodeId>, ViewError> {
    let from = match inode.nlink {
        _ if inode.is_dir() => Some(id),
        0 => read::<Loose>(&txn.records, &key(LOOSE, id.0))?.map_or(Some(inode.parent), |loose| loose.dir),
        _ => charges::place(id, inode),
    };
    charges::limited(txn, from)
}

fn room(txn: &mut Txn<'_>, id: InodeId) -> Step<Room> {
    let inode = txn.inode(id)?;
    let mut room = Room::default();
    for account in limited(txn, id, &inode)?.into_iter().map(Account::Dir) {
        let limit: Limit = records::of(&txn.records, LIMIT, account)?;
        let usage = records::total(&txn.records, account)?.usage();
        for (room, max, used) in
            [(&mut room.bytes, limit.bytes, usage.used), (&mut room.inodes, limit.inodes, usage.inodes())]
        {
            let Some(max) = max else { continue };
            let (_, free) = room.get_or_insert((used, u64::MAX));
            *free = max.saturating_sub(used).min(*free);
        }
    }
    Ok(room)
}

/// Users see their own quotas, and those of the directories that they may list.
fn quota(txn: &mut Txn<'_>, cred: &Cred, account: Account) -> Step<Quota> {
    let path = match account {
        Account::Dir(dir) => {
            access::require(&txn.dir(dir)?, cred, Access::READ)?;
            let mut way = charges::way_up(txn, None, Some(dir))?;
            way.retain(|dir| *dir != ROOT_INODE);
            for dir in &way {
                access::require(&txn.named(*dir)?, cred, Access::EXEC)?;
            }
            let path = path_of(txn, &mut BTreeMap::new(), &way)?;
            [b"/", path.strip_suffix(b"/").unwrap_or_default()].concat()
        }
        Account::User(uid) if cred.is_root() || cred.uid == uid => Vec::new(),
        Account::Group(gid) if cred.is_root() || cred.in_group(gid) => Vec::new(),
        Account::User(_) | Account::Group(_) => return Err(FsError::NotOwner.into()),
    };
    let records = &txn.records;
    let is_counted = SpaceState::of(records)?.is_counted() && backrefs::are_known(records)?;
    let usage = is_counted.then_some(records::total(records, account)?.usage());
    Ok(Quota { account, path, limit: records::of(records, LIMIT, account)?, usage })
}

/// Whoever may write in a directory sees each limit there, since writes would find it too.
fn quotas_at(txn: &mut Txn<'_>, cred: &Cred, id: InodeId) -> Step<Vec<Quota>> {
    quota(txn, cred, Account::Dir(id))?;
    let dir = txn.dir(id)?;
    let mut found = Vec::new();
    if access::require_change(&dir, cred).is_err() {
        return Ok(found);
    }
    let (gid, _) = access::group_and_mode_of_new(&dir, cred, 0, false);
    let dirs = charges::limited(txn, Some(id))?.into_iter().map(Account::Dir);
    for account in dirs.chain([Account::User(cred.uid), Account::Group(gid)]) {
        if records::has_limit(&txn.records, account)? {
            found.push(quota(txn, &Cred::root(), account)?);
        }
    }
    Ok(found)
}

fn quotas(txn: &mut Txn<'_>, cred: &Cred, after: Option<Account>) -> Step<SpaceAnswer> {
    let after = after.map(|account| account_key(LIMIT, account).to_vec());
    let page = records::page::<Limit>(&txn.records, LIMIT, after.as_deref(), SpaceUpdate::LIST_MAX)?;
    let mut quotas = Vec::new();
    let mut len = 0;
    for (count, (key, _)) in (1..).zip(page) {
        let account = records::account_in(&key)?;
        match quota(txn, cred, account) {
            Ok(quota) => {
                len += quota.path.len();
                quotas.push(quota);
            }
            // It is hidden from the caller, or its directory was removed.
            Err(Stop::Fs(_)) => {}
            Err(unreadable) => return Err(unreadable),
        }
        if count == SpaceUpdate::LIST_MAX || len > PATHS_LEN_MAX {
            return Ok(SpaceAnswer::Quotas { quotas, next: Some(account) });
        }
    }
    Ok(SpaceAnswer::Quotas { quotas, next: None })
}

/// A directory that is off the wanted path costs one look, however many items it has.
fn removals(
    txn: &mut Txn<'_>,
    cred: &Cred,
    below: InodeId,
    wanted: &[u8],
    mut after: ItemId,
) -> Step<Removals> {
    access::require(&txn.dir(below)?, cred, Access::EXEC)?;
    let mut page = Removals::default();
    let mut len = 0;
    let mut known = BTreeMap::new();
    let mut passed = BTreeSet::new();
    let mut dir_count = 0;
    for _ in 0..SpaceUpdate::LIST_MAX {
        let Some((_, item)) = records::page::<Item>(&txn.records, ITEM, Some(&item_key(after)), 1)?.pop()
        else {
            return Ok(page);
        };
        dir_count += usize::from(item.id.dir != after.dir);
        if dir_count > PAGE_DIRS_MAX {
            break;
        }
        after = item.id;
        let trash::Ancestry { dirs, is_broken } = trash::way_to(txn, cred, &item, below)?;
        let dir = dirs.as_ref().map(|dirs| path_of(txn, &mut known, dirs)).transpose()?;
        let (Some(dirs), Some(mut path)) = (dirs, dir.filter(|dir| are_in_line(dir, wanted))) else {
            // Where a broken way leads depends on the item.
            if !is_broken {
                after.number = u64::MAX;
            }
            continue;
        };
        if is_broken {
            path.extend(format!("#{}/", item.id.dir).bytes());
        }
        if item.is_marker() {
            path.pop();
        } else {
            path.extend(item.name.as_bytes());
        }
        if !are_in_line(&path, wanted) {
            continue;
        }
        let found = txn.named(item.inode)?;
        if !trash::is_for(&item, &found, cred) {
            // A directory that only leads to the path, or that the caller may pass, hides nothing.
            let is_way = found.is_dir() && access::may(&found, cred, Access::EXEC);
            page.hidden.extend((!is_way && path.len() >= wanted.len()).then_some((item.by, item.removed)));
            continue;
        }
        len += path.len();
        page.items.push((trashed(&item, &found, path), item.origin));
        for (index, dir) in dirs.iter().enumerate().take_while(|(_, dir)| passed.insert(**dir)) {
            if let Some(way) = trash::item_of(&txn.records, *dir)?
                && let found = txn.named(*dir)?
                && !trash::is_for(&way, &found, cred)
            {
                let mut path = path_of(txn, &mut known, &dirs[index..])?;
                path.pop();
                len += path.len();
                page.ways.push(trashed(&way, &found, path));
            }
        }
        if len > PATHS_LEN_MAX {
            break;
        }
    }
    Ok(Removals { next: Some(after), ..page })
}

fn trashed(item: &Item, found: &Inode, path: Vec<u8>) -> Trashed {
    let Item { id, inode, by, removed, expires, .. } = *item;
    let kind = if item.is_marker() { FileKind::Dir } else { found.kind };
    Trashed { inode, path, kind, used: found.used, by, removed, expires, id }
}

/// True if one path begins with the other.
fn are_in_line(one: &[u8], other: &[u8]) -> bool {
    let [one, other] =
        [one, other].map(|path| path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()));
    one.zip(other).all(|(one, other)| one == other)
}

/// The names of living or trashed directories in reverse order, each followed by a slash.
pub(super) fn path_of(
    txn: &mut Txn<'_>,
    known: &mut BTreeMap<InodeId, Vec<u8>>,
    way: &[InodeId],
) -> Result<Vec<u8>, ViewError> {
    let mut path = Vec::new();
    for &id in way.iter().rev() {
        path.extend_from_slice(match known.entry(id) {
            Entry::Occupied(name) => name.into_mut(),
            Entry::Vacant(free) => free.insert(name_of(txn, id)?),
        });
        path.push(b'/');
    }
    Ok(path)
}

fn name_of(txn: &mut Txn<'_>, id: InodeId) -> Result<Vec<u8>, ViewError> {
    let dir = txn.named(id)?;
    let name = match dir.nlink {
        0 => trash::item_of(&txn.records, id)?.map(|item| item.name),
        _ => backrefs::name_of(&txn.records, id, &dir)?,
    };
    Ok(name.map_or_else(|| format!("#{id}").into_bytes(), |name| name.as_bytes().to_vec()))
}
