//! Climbs from an inode to the marks above it.

use super::super::events::{Ancestor, Event, Way};
use super::super::{Txn, ViewError, names};
use super::marks;
use crate::types::feed::ChangeKind;
use crate::types::{InodeId, ROOT_INODE, SessionId};

/// A mark covers so many levels of directories. Every update may have to climb them.
const DEPTH_MAX: usize = 256;
/// A write is reported under so many names of its file. Each needs a climb of its own.
const NAMES_MAX: usize = 64;

/// `None` if nobody watches the names in `dir`.
pub(super) fn to(txn: &mut Txn<'_>, dir: InodeId) -> Result<Option<Way>, ViewError> {
    if let Some(known) = txn.events.ways.get(&dir) {
        return Ok(known.clone());
    }
    let (now, mut above, mut marked_len, mut id) = (txn.founded()?.newest, Vec::new(), 0, dir);
    while above.len() < DEPTH_MAX && above.last() != Some(&ROOT_INODE) {
        let Some(inode) = txn.any_inode(id)?.filter(|inode| inode.is_dir() && inode.nlink > 0) else { break };
        let parent = inode.parent;
        above.push(id);
        if marks::of(&txn.records, id, now)?.is_some() {
            marked_len = above.len();
        }
        id = parent;
    }
    let mut way = Vec::with_capacity(marked_len);
    for &id in above[..marked_len].iter().rev() {
        let inode = txn.named(id)?;
        let name = if way.is_empty() { None } else { names::name_of(&txn.records, id, &inode)? };
        way.push(Ancestor { id, name, rights: (inode.mode, inode.uid, inode.gid), acl: inode.acl });
    }
    let way = (marked_len > 0).then(|| Way::from(way));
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
    for place in names::places(&txn.records, id, &inode, NAMES_MAX)? {
        let Some(way) = to(txn, place.0)? else { continue };
        for name in names::at(&txn.records, id, place)? {
            let (file, at) = ((id, inode.kind), Some((way.clone(), name)));
            events.push(Event { kind, session, file, at, from: None, replaced: None, lives_on: false });
        }
    }
    Ok(events)
}
