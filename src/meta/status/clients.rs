//! Makes the reports on clients and their locks.
//!
//! Holds: locks are read page by page, so no report keeps the log from being applied.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Observed;
use super::lookup::{lookup, unavailable};
use crate::namespace::clients::{self, ListedClient, ListedLock, LockState};
use crate::namespace::{Opener, View, ViewError};
use crate::runtime;
use crate::types::{InodeId, LockKind, ROOT_INODE, SessionId};
use crate::wire::status::clients::{Clients, LockStatus, Locks, SessionStatus};
use crate::wire::status::{StatusError, percent_encode};

/// Longest wait for a state that has all acknowledged updates.
const PATIENCE: Duration = Duration::from_secs(3);
/// A report ends after the file with which it has this many locks.
const LOCKS_MAX: usize = 5_000;
/// The locked files of one read.
const PAGE: usize = 128;
/// How many pages one report reads: about 100,000 files.
const PAGES_MAX: usize = 800;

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
        (true, false) => "active",
        (false, false) => "lapsed",
        (true, true) => "evicting",
        (false, true) => "evicted",
    };
    let pid = listed.client.as_ref().map(|client| client.pid);
    let client = listed.client.unwrap_or_default();
    // The labels of this program's clients end with their host.
    let host =
        if pid.is_some() { &client.host } else { name.rsplit_once(" on ").map_or("", |(_, host)| host) };
    SessionStatus {
        id: id.0,
        state: state.into(),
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
    }
}

pub(super) async fn locks(parts: &Observed, path: Vec<u8>) -> Result<Locks, StatusError> {
    let found = lookup(parts, path).await?;
    let (top, is_dir) = (InodeId(found.attr.inode), found.kind == "dir");
    let (mut locks, mut after, mut complete) = (Vec::new(), InodeId(0), false);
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
                        clients::locks_on(view, *file)?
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
            (lock.host, lock.key) = (host.clone(), if key.is_empty() { key_serial } else { key }.clone());
        }
    }
    Ok(Locks { locks, complete })
}

fn row(file: InodeId, path: Option<String>, (lock, state): ListedLock) -> LockStatus {
    let state = match state {
        LockState::Held => "held",
        LockState::Waiting => "waiting",
        LockState::Lapsed => "lapsed",
    };
    LockStatus {
        path,
        inode: file.0,
        state: state.into(),
        kind: if lock.owner.kind == LockKind::Flock { "flock" } else { "fcntl" }.into(),
        exclusive: lock.write,
        first: lock.range.first,
        last: Some(lock.range.last).filter(|last| *last != u64::MAX),
        client: lock.session.0,
        pid: lock.pid,
        ..LockStatus::default()
    }
}
