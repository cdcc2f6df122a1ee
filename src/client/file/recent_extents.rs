//! Memoizes the long extents that a reader has used, so that its next reads decode no record.
//!
//! Holds: a plan from here is the one that the leased records would give (`coherence/leases/stamps`).

use std::collections::BTreeMap;
use std::ops::Range;

use super::extents::{ReadPiece, plan};
use crate::coherence::leases::{CacheStamp, Local};
use crate::core::Core;
use crate::types::{Attr, Cred, Extent, InodeId, Query, QueryReply, SECTOR_LEN};

/// Most extents that one reader keeps. With full blocks, they cover a gigabyte.
const KEPT_MAX: usize = 256;

#[derive(Debug, Default)]
pub(super) struct RecentExtents {
    of: Option<(CacheStamp, Attr)>,
    by_end: BTreeMap<u64, Extent>,
}

impl RecentExtents {
    /// The attributes of a file and the pieces of `range`, if it has at most `limit` extents, all leased.
    pub(super) fn plan(
        &mut self,
        core: &Core,
        inode: InodeId,
        range: Range<u64>,
        limit: u32,
    ) -> Option<(Attr, Vec<ReadPiece>)> {
        let Range { start, end } = range;
        let query = Query::Extents { inode, offset: start, len: end - start, limit };
        // The caller asks in the ordinary way, and reports the error.
        core.connection.may_ask(&query).ok()?;
        if self.of.as_ref().is_some_and(|(stamp, _)| !core.records.holds(stamp, inode)) {
            *self = Self::default();
        }
        if let Some((_, attr)) = &self.of
            && let Some((_, extent)) = self.by_end.range(end..).next()
            && extent.offset <= start
        {
            core.records.count_reuse();
            return Some((attr.clone(), plan(std::slice::from_ref(extent), start, end.min(attr.size))));
        }
        // The oldest stamp counts, so that it covers all extents here.
        let stamp = self.of.as_ref().map_or_else(|| core.records.stamp(), |(stamp, _)| *stamp);
        if core.connection.tokens.is_confined()
            || core.delegations.has(inode)
            || core.delegations.is_unprotected()
        {
            return None;
        }
        let local = core.records.answer(None, &Cred::root(), &query, false);
        let Local::Answer(Ok(QueryReply::Extents { attr, extents, end: true }), _) = local else {
            return None;
        };
        let pieces = plan(&extents, start, end.min(attr.size));
        for extent in extents.into_iter().filter(|extent| extent.len >= u64::from(SECTOR_LEN)) {
            if self.by_end.len() == KEPT_MAX {
                self.by_end.clear();
            }
            self.by_end.insert(extent.end(), extent);
        }
        self.of = Some((stamp, attr.clone()));
        Some((attr, pieces))
    }
}
