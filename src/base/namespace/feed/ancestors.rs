//! Climbs from an inode to the marks above it.

use super::marks;
use crate::namespace::inodes::backrefs;
use crate::namespace::txn::events::{Ancestor, Ancestry, Event};
use crate::namespace::{Txn, ViewError, confined_keys};
use crate::types::feed::ChangeKind;
use crate::types::{InodeId, ROOT_INODE, SessionId};

/// A mark covers so many levels of directories. Every update may have to climb them.
const DEPTH_MAX: usize = 256;
/// A write is reported under so many names of its file. Each needs a climb of its own.
const NAMES_MAX: usize = 64;
/// Above the marks, names are only compared with the paths of keys. None of those is longer.
const KEY_PATH_MAX: usize = 1024;
/// From a mark, the climb goes on to the root. No key reaches a name that lies deeper than this.
const WAY_MAX: usize = DEPTH_MAX + confined_keys::DEPTH_MAX + KEY_PATH_MAX / 2;

/// `None` if nobody watches the names in `dir`.
pub(super) fn to(txn: &mut Txn<'_>, dir: InodeId) -> Result<Option<Ancestry>, ViewError> {
    if let Some(known) = txn.events.ways.get(&dir) {
        return Ok(known.clone());
    }
    let now = txn.founded()?.newest;
    let mut above = Vec::new();
    let mut marked_len = 0;
    let mut id = dir;
    while above.len() < (if marked_len == 0 { DEPTH_MAX } else { WAY_MAX })
        && above.last().is_none_or(|(last, _)| *last != ROOT_INODE)
    {
        let Some(inode) = txn.any_inode(id)?.filter(|inode| inode.is_dir() && inode.nlink > 0) else { break };
        let parent = inode.parent;
        let mark = if above.len() < DEPTH_MAX { marks::of(&txn.records, id, now)? } else { None };
        above.push((id, mark.as_ref().map(|mark| mark.since)));
        if mark.is_some() {
            marked_len = above.len();
        }
        id = parent;
    }
    if marked_len == 0 {
        above.clear();
    }
    let mut way = Vec::with_capacity(above.len());
    let mut path_len = 0;
    for (height, (id, mark)) in above.into_iter().enumerate().rev() {
        let inode = txn.named(id)?;
        let needs_name = !way.is_empty() && (height < marked_len || path_len < KEY_PATH_MAX);
        let name = if needs_name { backrefs::name_of(&txn.records, id, &inode)? } else { None };
        path_len += name.as_ref().map_or(0, |name| 1 + name.as_bytes().len());
        way.push(Ancestor { id, mark, name, rights: (inode.mode, inode.uid, inode.gid), acl: inode.acl });
    }
    let way = (marked_len > 0).then(|| Ancestry::from(way));
    txn.events.ways.insert(dir, way.clone());
    Ok(way)
}

/// An event for each watched name of an inode.
pub(super) fn events_of(
    txn: &mut Txn<'_>,
    session: SessionId,
    id: InodeId,
    kind: ChangeKind,
) -> Result<Vec<Event>, ViewError> {
    let mut events = Vec::new();
    let Some(inode) = txn.any_inode(id)?.cloned() else { return Ok(events) };
    for backref in backrefs::of(&txn.records, id, &inode, NAMES_MAX)? {
        let Some(way) = to(txn, backref.0)? else { continue };
        for name in backrefs::at(&txn.records, id, backref)? {
            let file = (id, inode.kind);
            let at = Some((way.clone(), name));
            events.push(Event { at, ..txn.events.event(kind, session, file) });
        }
    }
    Ok(events)
}
