//! Makes the reports on clients and their locks.
//!
//! Holds: locks are read page by page, so no report keeps the log from being applied.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Observed;
use super::lookup::{lookup, unavailable};
use crate::namespace::clients::{self, ListedClient, ListedLock, LockState};
use crate::namespace::{Opener, View, ViewError, lock_claims};
use crate::runtime;
use crate::types::compat::host_by_label;
use crate::types::sessions::FencedLock;
use crate::types::{Claim, InodeId, LockKind, ROOT_INODE, SessionId, codec};
use crate::wire::RpcError;
use crate::wire::claims::ClaimsRequest;
use crate::wire::health::{Finding, HealthCode};
use crate::wire::message::MetaRequest;
use crate::wire::status::clients::{Clients, LockStatus, Locks, SessionStatus};
use crate::wire::status::states::{ListedLockState, SessionState};
use crate::wire::status::{StatusError, percent_encode};

/// Longest wait for a state that has all acknowledged updates.
const PATIENCE: Duration = Duration::from_secs(3);
/// A report ends after the file with which it has this many locks.
const LOCKS_MAX: usize = 5_000;
/// The locked files of one read.
const PAGE: usize = 128;
/// How many pages one report reads: about 100,000 files.
const PAGES_MAX: usize = 800;
/// The status names this many clients with fences.
const NOTES_MAX: usize = 5;

pub(super) async fn clients(parts: &Observed) -> Result<Clients, StatusError> {
    parts.linearizer.linearize(runtime::now() + PATIENCE).await.map_err(unavailable)?;
    let listed = parts.reader.read(|view, _| clients::list(view)).map_err(unavailable)?;
    Ok(Clients {
        at: runtime::wall_clock().secs(),
        clients: listed.into_iter().map(session_status).collect(),
    })
}

fn session_status((id, listed): (SessionId, ListedClient)) -> SessionStatus {
    let (opener, name) = Opener::split(&listed.label);
    let state = match (listed.is_open, listed.is_evicted) {
        (true, false) => SessionState::Active,
        (false, false) => SessionState::Lapsed,
        (true, true) => SessionState::Evicting,
        (false, true) => SessionState::Evicted,
    };
    let pid = listed.client.as_ref().map(|client| client.pid);
    let client = listed.client.unwrap_or_default();
    // The labels of this program's clients end with their host.
    let host = if pid.is_some() { &client.host } else { host_by_label(name).unwrap_or_default() };
    let fenced = BTreeSet::from_iter(listed.fences.iter().flat_map(|fence| fence.processes.iter().copied()));
    SessionStatus {
        id: id.0,
        state,
        name: name.into(),
        host: host.into(),
        pid,
        version: client.version,
        key: client.key_name,
        key_serial: if let Opener::Key(serial) = opener { serial.to_string() } else { String::new() },
        opened: listed.opened.map(|at| at.secs()),
        ttl_ms: listed.ttl_ms,
        lapsed: listed.lapsed.map(|at| at.secs()),
        barred_until: listed.barred_until.filter(|until| runtime::wall_clock() < *until).map(|at| at.secs()),
        locked_count: listed.locked_count,
        removed_count: listed.orphan_count,
        fence_count: listed.fences.len() as u64,
        fenced_pids: fenced.into_iter().collect(),
    }
}

pub(super) async fn locks(parts: &Observed, path: Vec<u8>) -> Result<Locks, StatusError> {
    let found = lookup(parts, path).await?;
    let top = InodeId(found.attr.inode);
    let is_dir = found.kind == "dir";
    let recalled = Box::pin(recall_claims(parts, top)).await.map_err(unavailable)?;
    let mut locks = parts.reader.read(|view, _| fenced_locks(view, top)).map_err(unavailable)?;
    let mut after = InodeId(0);
    let mut complete = false;
    for _ in 0..PAGES_MAX {
        let read = |view: &dyn View| {
            let files = if is_dir { clients::locked_files(view, after, PAGE)? } else { vec![top] };
            let below = clients::path_of(view, top)?.map(|dir| [&dir[..], b"/"].concat());
            for file in &files {
                if locks.len() >= LOCKS_MAX {
                    return Ok::<_, ViewError>(false);
                }
                let path = clients::path_of(view, *file)?;
                let is_below =
                    path.as_ref().zip(below.as_ref()).is_some_and(|(path, dir)| path.starts_with(dir));
                if is_below || top == *file || top == ROOT_INODE {
                    let path = path.as_deref().map(percent_encode);
                    locks.extend(
                        real_locks(view, *file, &recalled)?
                            .into_iter()
                            .map(|lock| row(*file, path.clone(), lock)),
                    );
                }
                after = *file;
            }
            Ok(files.len() < PAGE)
        };
        complete = parts.reader.read(|view, _| { read }(view)).map_err(unavailable)?;
        if complete || locks.len() >= LOCKS_MAX {
            break;
        }
        runtime::yield_now().await;
    }
    let clients =
        BTreeMap::from_iter(clients(parts).await?.clients.into_iter().map(|client| (client.id, client)));
    for lock in &mut locks {
        if let Some(SessionStatus { host, key, key_serial, .. }) = clients.get(&lock.client) {
            lock.host = host.clone();
            lock.key = if key.is_empty() { key_serial } else { key }.clone();
        }
    }
    Ok(Locks { locks, complete })
}

/// Recalls the claims on the locks of the file `top`, or below that directory, and waits a moment for their
/// ends. Returns these claims.
async fn recall_claims(parts: &Observed, top: InodeId) -> Result<BTreeSet<Claim>, RpcError> {
    let all = parts.reader.read(|view, _| clients::claims_on_locks(view, PAGE * PAGES_MAX))?;
    let mut claims = Vec::new();
    for claim in all {
        if parts.reader.read(|view, _| is_within(view, claim.inode, top))? {
            claims.push(claim);
        }
    }
    for some in claims.chunks(Claim::BATCH_MAX) {
        let request = ClaimsRequest::Recall(some.to_vec());
        let leader = parts.consensus.leader().ok_or(RpcError::NoLeader)?.node;
        if leader == parts.node {
            parts.claims.answer(request).await?;
        } else {
            let bytes = codec::encode(&MetaRequest::Claims(request))
                .map_err(|e| RpcError::Internal { reason: e.to_string() })?;
            parts.peers.forward(leader, bytes.into(), PATIENCE, true).await?;
        }
        parts.linearizer.linearize(runtime::now() + PATIENCE).await?;
    }
    Ok(claims.into_iter().collect())
}

fn is_within(view: &dyn View, file: InodeId, top: InodeId) -> Result<bool, ViewError> {
    if top == file || top == ROOT_INODE {
        return Ok(true);
    }
    let paths = clients::path_of(view, file)?.zip(clients::path_of(view, top)?);
    Ok(paths.is_some_and(|(path, dir)| path.starts_with(&[&dir[..], b"/"].concat())))
}

/// The locks of a file. A claim that was not `recalled` has begun during the report, so the locks from its
/// beginning are recent enough. A silent client shows with its stand-ins, which keep the others out.
fn real_locks(
    view: &dyn View,
    file: InodeId,
    recalled: &BTreeSet<Claim>,
) -> Result<Vec<ListedLock>, ViewError> {
    let mut listed = clients::locks_on(view, file)?;
    for (claim, before) in lock_claims::standing(view, file)? {
        if !recalled.contains(&claim) {
            let others = listed.into_iter().filter(|(lock, _)| lock.session != claim.session);
            listed = before.into_iter().map(|lock| (lock, LockState::Held)).chain(others).collect();
        }
    }
    Ok(listed)
}

/// The fences on the file `top`, or below that directory.
fn fenced_locks(view: &dyn View, top: InodeId) -> Result<Vec<LockStatus>, ViewError> {
    let mut rows = Vec::new();
    for (client, fences) in clients::fences(view)? {
        for FencedLock { inode, kind, exclusive, range, processes, uid } in fences {
            if is_within(view, inode, top)? {
                let path = clients::path_of(view, inode)?;
                rows.push(LockStatus {
                    path: path.as_deref().map(percent_encode),
                    inode: inode.0,
                    state: ListedLockState::Fenced,
                    kind: kind_name(kind),
                    exclusive,
                    first: range.first,
                    last: Some(range.last).filter(|last| *last != u64::MAX),
                    client: client.0,
                    pid: processes.first().copied().unwrap_or_default(),
                    fenced_pids: processes,
                    fenced_uid: uid,
                    ..LockStatus::default()
                });
            }
        }
        if rows.len() >= LOCKS_MAX {
            break;
        }
    }
    Ok(rows)
}

/// The notes of the status on standing fences. They leave the health alone: any client may report a fence,
/// and none may keep operators from stopping a server. They name no file, because any key may read them.
pub(super) fn fence_notes(view: &dyn View) -> Result<Vec<Finding>, ViewError> {
    let all = clients::fences(view)?;
    let mut notes = Vec::new();
    for (id, fences) in all.iter().take(NOTES_MAX) {
        let Some((first, others)) = fences.split_first() else { continue };
        let more = if others.is_empty() { String::new() } else { format!(", and {} more", others.len()) };
        let what = format!("client {} has lost a lock, and fences its holders", id.0);
        let hint = format!(
            "on that machine, end {}; `pohmelfs locks` shows the host and the lock{more}",
            first.holders()
        );
        notes.push(Finding::new(HealthCode::ClientFenced, what, hint).about(id.0.to_string()));
    }
    if all.len() > NOTES_MAX {
        let what = format!("fences stand on {} clients in all", all.len());
        notes.push(Finding::new(HealthCode::ClientFenced, what, "see `pohmelfs locks`"));
    }
    Ok(notes)
}

fn kind_name(kind: LockKind) -> String {
    if kind == LockKind::Flock { "flock" } else { "fcntl" }.into()
}

fn row(file: InodeId, path: Option<String>, (lock, state): ListedLock) -> LockStatus {
    let state = match state {
        LockState::Held => ListedLockState::Held,
        LockState::Waiting => ListedLockState::Waiting,
        LockState::Lapsed => ListedLockState::Lapsed,
    };
    LockStatus {
        path,
        inode: file.0,
        state,
        kind: kind_name(lock.owner.kind),
        exclusive: lock.write,
        first: lock.range.first,
        last: Some(lock.range.last).filter(|last| *last != u64::MAX),
        client: lock.session.0,
        pid: lock.pid,
        ..LockStatus::default()
    }
}
