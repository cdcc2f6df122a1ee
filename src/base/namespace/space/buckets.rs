//! Lists the buckets with versions in a tree, and what their histories cost.
//!
//! Holds: the answer names only directories that the caller could find by listing. Of all that lies above the
//! tree, it tells only whether there is such a bucket. So a confined key may ask.

use std::collections::BTreeMap;

use super::answers::{PAGE_DIRS_MAX, PATHS_LEN_MAX, path_of};
use super::{charges, records};
use crate::namespace::inodes::access;
use crate::namespace::store::keys::VERSIONS;
use crate::namespace::store::version_records::{self, BUCKET};
use crate::namespace::txn::Step;
use crate::namespace::{Txn, View, ViewError};
use crate::types::object_versions::{VersionedBucket, VersionedBuckets, Versioning};
use crate::types::{Access, Cred, InodeId};

/// Looks at the next of the cluster's buckets, and returns those at or below `top`.
pub(crate) fn versioned_buckets(
    view: &dyn View,
    cred: &Cred,
    top: InodeId,
    after: Option<InodeId>,
) -> Step<VersionedBuckets> {
    let txn = &mut Txn::new(view);
    let mut found = VersionedBuckets::default();
    access::require(&txn.dir(top)?, cred, Access::READ)?;
    let above = charges::way_up(txn, None, Some(top))?;
    let after = after.map(|dir| version_records::key(BUCKET, dir).to_vec());
    let page = records::page::<Versioning>(view, &[VERSIONS, BUCKET], after.as_deref(), PAGE_DIRS_MAX)?;
    let mut len = 0;
    for (count, (key, versioning)) in (1..).zip(page) {
        let dir = InodeId(records::last(&key)?);
        found.is_inside |= dir != top && above.contains(&dir);
        if let Some(path) = path_below(txn, cred, top, dir)? {
            len += path.len();
            found.buckets.push(VersionedBucket { dir, path, versioning });
        }
        if count == PAGE_DIRS_MAX || len > PATHS_LEN_MAX {
            found.next = Some(dir);
            break;
        }
    }
    Ok(found)
}

/// The path from `top` to `dir`, if there is one on which `cred` may list every directory.
fn path_below(
    txn: &mut Txn<'_>,
    cred: &Cred,
    top: InodeId,
    dir: InodeId,
) -> Result<Option<Vec<u8>>, ViewError> {
    let way = charges::way_up(txn, None, Some(dir))?;
    let Some(depth) = way.iter().position(|dir| *dir == top) else { return Ok(None) };
    for dir in &way[..=depth] {
        if !access::may(&txn.named(*dir)?, cred, Access::READ.and(Access::EXEC)) {
            return Ok(None);
        }
    }
    let mut path = path_of(txn, &mut BTreeMap::new(), &way[..depth])?;
    path.pop();
    Ok(Some(path))
}

/// The bytes of a bucket's noncurrent versions; 0 for any other directory.
///
/// # Errors
/// When the view cannot be read.
pub fn noncurrent_bytes(view: &dyn View, dir: InodeId) -> Result<u64, ViewError> {
    Ok(version_records::bucket(view, dir)?.map_or(0, |bucket| bucket.totals.noncurrent_bytes))
}
