//! Lists clients and their locks for operators.

use std::collections::{BTreeMap, BTreeSet};

use super::records::{
    EVICTION, Eviction, FENCES, Fences, INFO, LAPSED, LOCK_CLAIMS, LOCKS, Lapsed, all, key, numbers,
};
use crate::namespace::confined_keys::DEPTH_MAX;
use crate::namespace::inodes::backrefs;
use crate::namespace::locks::{self, LockTable, StoredLock, lapsed as lapsed_locks};
use crate::namespace::store::keys;
use crate::namespace::store::records::{Inode, read};
use crate::namespace::store::view::page;
use crate::namespace::{View, ViewError, sessions};
use crate::types::sessions::{ClientInfo, FencedLock};
use crate::types::{Claim, HeldLock, InodeId, ROOT_INODE, SessionId, Timestamp};

/// An open, lapsed or evicted session.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListedClient {
    pub label: String,
    pub client: Option<ClientInfo>,
    pub is_open: bool,
    pub opened: Option<Timestamp>,
    pub ttl_ms: u32,
    pub lapsed: Option<Timestamp>,
    pub is_evicted: bool,
    pub barred_until: Option<Timestamp>,
    /// The files on which it has locks or waits for one.
    pub locked_count: u64,
    /// The removed files that are kept for a lapsed session.
    pub orphan_count: u64,
    pub fences: Vec<FencedLock>,
}

/// Whether a listed lock keeps others out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockState {
    Held,
    Waiting,
    Lapsed,
}

/// A lock, or a request for one.
pub type ListedLock = (HeldLock, LockState);

/// All clients that the cluster knows.
///
/// # Errors
/// When the view cannot be read.
pub fn list(view: &dyn View) -> Result<BTreeMap<SessionId, ListedClient>, ViewError> {
    let mut listed = BTreeMap::new();
    for open in sessions(view)? {
        let client = ListedClient {
            label: open.label,
            client: read(view, &key(INFO, open.session.0))?,
            is_open: true,
            opened: Some(open.opened),
            ttl_ms: open.ttl_ms,
            locked_count: locks::file_count(view, open.session)?,
            ..ListedClient::default()
        };
        listed.insert(open.session, client);
    }
    for (id, Lapsed { session, client, at, locked, files, is_evicted }) in all(view, LAPSED)? {
        let mut client = ListedClient {
            label: session.label,
            client,
            opened: Some(session.opened),
            ttl_ms: session.ttl_ms,
            lapsed: Some(at),
            is_evicted,
            ..ListedClient::default()
        };
        for file in locked {
            client.locked_count +=
                u64::from(lapsed_locks::on(view, file)?.iter().any(|lock| lock.session.0 == id));
        }
        for file in files {
            client.orphan_count += u64::from(view.get(&keys::orphan(file))?.is_some());
        }
        listed.insert(SessionId(id), client);
    }
    for (id, Eviction { label, until }) in all(view, EVICTION)? {
        let client = listed.entry(SessionId(id)).or_insert(ListedClient { label, ..ListedClient::default() });
        client.is_evicted = true;
        client.barred_until = Some(until);
    }
    for (id, fences) in fences(view)? {
        listed.entry(id).or_default().fences = fences;
    }
    Ok(listed)
}

/// The clients on which fences stand.
///
/// # Errors
/// When the view cannot be read.
pub fn fences(view: &dyn View) -> Result<Vec<(SessionId, Vec<FencedLock>)>, ViewError> {
    Ok(all::<Fences>(view, FENCES)?.into_iter().map(|(id, fences)| (SessionId(id), fences.0)).collect())
}

/// The first `limit` files after the inode `after` that have locks of any state.
///
/// # Errors
/// When the view cannot be read.
pub fn locked_files(view: &dyn View, after: InodeId, limit: usize) -> Result<Vec<InodeId>, ViewError> {
    let lapsed = numbers(view, LOCKS, after.0.saturating_add(1), limit)?;
    let mut files = BTreeSet::from_iter(lapsed);
    let mut last = after;
    for _ in 0..limit {
        let next = page(view, &keys::all_locks().behind(&keys::lock(last, u64::MAX)), 1)?;
        let Some(file) = next.first().and_then(|(key, _)| keys::first(key)) else { break };
        files.insert(file);
        last = InodeId(file);
    }
    Ok(files.into_iter().take(limit).map(InodeId).collect())
}

/// The claims of open sessions on the first `limit` files whose locks are claimed.
///
/// # Errors
/// When the view cannot be read.
pub fn claims_on_locks(view: &dyn View, limit: usize) -> Result<Vec<Claim>, ViewError> {
    let mut found = Vec::new();
    for file in numbers(view, LOCK_CLAIMS, 0, limit)? {
        found.extend(locks::claims::standing(view, InodeId(file))?.into_keys());
    }
    Ok(found)
}

/// The locks of a file: the held ones, the waiting ones in their order, and the lapsed ones.
///
/// # Errors
/// When the view cannot be read.
pub fn locks_on(view: &dyn View, file: InodeId) -> Result<Vec<ListedLock>, ViewError> {
    let table = LockTable::load(view, file)?;
    let lapsed = lapsed_locks::on(view, file)?;
    let with = |state| move |lock: &StoredLock| (lock.held(), state);
    let waiting = table.waiters().map(|(_, lock)| lock).map(with(LockState::Waiting));
    let held = table.holders().map(with(LockState::Held));
    Ok(held.chain(waiting).chain(lapsed.iter().map(with(LockState::Lapsed))).collect())
}

/// A path of an inode. `None` if it has no name, or the cluster does not know its names yet.
///
/// # Errors
/// When the view cannot be read.
pub fn path_of(view: &dyn View, mut id: InodeId) -> Result<Option<Vec<u8>>, ViewError> {
    let mut path = Vec::new();
    for _ in 0..DEPTH_MAX {
        if id == ROOT_INODE {
            return Ok(Some(if path.is_empty() { b"/".to_vec() } else { path }));
        }
        let Some(inode) = view.get(&keys::inode(id))?.map(|record| Inode::decode(&record)).transpose()?
        else {
            break;
        };
        let Some(place) = backrefs::of(view, id, &inode, 1)?.pop() else { break };
        let Some(name) = backrefs::at(view, id, place)?.pop() else { break };
        id = place.0;
        path = [b"/", name.as_bytes(), &path].concat();
    }
    Ok(None)
}
