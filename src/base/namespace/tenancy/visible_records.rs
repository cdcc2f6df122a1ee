//! Decides which records a key that is bound to users may see: those that queries would tell one of them.
//!
//! ```text
//! an inode                 whoever has reached it; with the ranges of its writers, who may read it
//! extents, all dentries    who may read the file, or list the directory
//! one dentry               who may search the directory, and has asked for that name
//! an extended attribute    who may read it
//! ```
//!
//! Holds: the permissions come from the records themselves, so no chmod can come between the two. A kind of
//! record that is not listed here is hidden.
//! Not here: whether the key has reached an inode (`tenancy`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::namespace::ViewError;
use crate::namespace::confined_keys::{any_user, permits};
use crate::namespace::inodes::access;
use crate::namespace::ops::xattr;
use crate::namespace::store::keys;
use crate::namespace::store::records::{DirSlot, Inode, Record};
use crate::types::{Access, InodeId, KeyUsers, Name, Query, Records, Use};

/// The inodes with a record that `users` may not see. `queries` have read the records.
pub(in crate::namespace) fn hidden(
    users: KeyUsers,
    queries: &[Query],
    records: &Records,
) -> Result<BTreeSet<InodeId>, ViewError> {
    let mut hidden = BTreeSet::new();
    if users == KeyUsers::Any {
        return Ok(hidden);
    }
    let mut inodes = BTreeMap::new();
    for (id, key, value) in each(records) {
        if let (keys::INODE, Some(record)) = (key[0], value) {
            inodes.insert(id, Inode::decode(record)?);
        }
    }
    let may_read = |id: &InodeId| inodes.get(id).is_some_and(|inode| permits(users, inode, Use::Read));
    for (id, key, value) in each(records) {
        let is_shown = match (key[0], inodes.get(&id)) {
            (keys::INODE, inode) => inode.is_none_or(|inode| inode.range_claims.is_empty()) || may_read(&id),
            (keys::EXTENT | keys::DENTRY, _) if may_read(&id) => true,
            (keys::DENTRY, Some(dir)) => {
                let slot = value.map(|record| DirSlot::decode(record)).transpose()?;
                let is_asked = |slot: DirSlot| {
                    slot.chain == 0 && slot.entry.is_some_and(|entry| asks_for(queries, &entry.name))
                };
                grants(users, dir, Access::EXEC) && slot.is_none_or(is_asked)
            }
            (keys::XATTR, Some(inode)) => {
                any_user(users, inode, |cred| xattr::may_read(inode, cred, keys::xattr_name(key)).is_ok())
            }
            _ => false,
        };
        hidden.extend((!is_shown).then_some(id));
    }
    // A range also says which records do not exist. Everybody may list the names of extended attributes.
    let ranges = records.ranges.iter().filter(|range| range.from.first() != Some(&keys::XATTR));
    hidden.extend(ranges.filter_map(|range| keys::subject(&range.from)).filter(|id| !may_read(id)));
    Ok(hidden)
}

/// True if the permissions of an inode give `wanted` to one of `users`. Its owner is no exception.
pub(in crate::namespace) fn grants(users: KeyUsers, inode: &Inode, wanted: Access) -> bool {
    any_user(users, inode, |cred| access::may(inode, cred, wanted))
}

/// The records that belong to inodes.
fn each(records: &Records) -> impl Iterator<Item = (InodeId, &Bytes, Option<&Bytes>)> {
    let single = records.single.iter().map(|(key, value)| (key, value.as_ref()));
    let ranged =
        records.ranges.iter().flat_map(|range| &range.records).map(|(key, value)| (key, Some(value)));
    single.chain(ranged).filter_map(|(key, value)| Some((keys::subject(key)?, key, value)))
}

fn asks_for(queries: &[Query], name: &Name) -> bool {
    queries.iter().any(|query| matches!(query.uses(), Some((_, Use::Walk(names))) if names.contains(name)))
}
