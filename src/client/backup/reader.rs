//! Reads a file of a snapshot for one opener on a mount, with read-ahead.
//!
//! Holds: no bytes enter the client's caches, because the kernel keeps the pages of snapshots.

use std::ops::Range;
use std::pin::pin;

use bytes::Bytes;
use parking_lot::Mutex;

use super::view::{SnapshotView, with_holes};
use crate::blocks::sector_cache::Keep;
use crate::file::extents::{self, PlanPage};
use crate::file::read_ahead::ReadAhead;
use crate::types::{BLOCK_LEN_MAX, Extent, InodeId};
use crate::{ClientError, runtime};

/// One reader of a file in a snapshot.
pub struct SnapshotReader {
    view: SnapshotView,
    inode: InodeId,
    ahead: ReadAhead,
    known: Mutex<ExtentCache>,
}

/// The extents of about one block, which spare the next reads their queries.
#[derive(Default)]
struct ExtentCache {
    size: u64,
    range: Range<u64>,
    extents: Vec<Extent>,
}

impl ExtentCache {
    /// The size of the file, and the extents of `range` without a gap.
    fn of(&self, range: &Range<u64>) -> Option<(u64, Vec<Extent>)> {
        let is_known = self.range.contains(&range.start) && range.end <= self.range.end;
        is_known.then(|| (self.size, with_holes(&self.extents, range.start..range.end.min(self.size))))
    }
}

impl std::fmt::Debug for SnapshotReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotReader").field("inode", &self.inode).finish()
    }
}

impl SnapshotReader {
    /// A reader of the file `inode` in `view`.
    #[must_use]
    pub fn new(view: SnapshotView, inode: InodeId) -> Self {
        Self { view, inode, ahead: ReadAhead::new(Keep::Never), known: Mutex::default() }
    }

    /// Drops read-ahead data if the reader is idle. Call this from time to time.
    pub fn rest(&self) {
        self.ahead.rest(runtime::now());
    }

    /// As [`SnapshotView::read`].
    #[macros::boxed]
    pub async fn read(&self, offset: u64, len: u32) -> Result<Vec<Bytes>, ClientError> {
        let _reading = self.ahead.begin();
        let range = offset..offset.saturating_add(len.into());
        let mut found = self.known.lock().of(&range);
        if found.is_none() {
            let reach = offset.saturating_add(len.max(BLOCK_LEN_MAX).into());
            let (attr, extents, next) = self.view.page(self.inode, offset..reach).await?;
            let known = ExtentCache { size: attr.size, range: offset..next.min(reach), extents };
            found = known.of(&range);
            *self.known.lock() = known;
        }
        let Some((size, extents)) = found else { return self.view.read(self.inode, offset, len).await };
        let reading = pin!(self.view.read_extents(self.inode, &extents));
        self.ahead.beside(&self.view.client.core, reading, range, size, |range| self.plan(range)).await
    }

    async fn plan(&self, range: Range<u64>) -> Result<PlanPage, ClientError> {
        // Nothing would mend outdated extents here, because a read-ahead may fail unnoticed.
        let view = self.view.uncached();
        let (attr, extents, next) = view.page(self.inode, range.clone()).await?;
        let pieces = extents::plan(&extents, range.start, next.min(range.end));
        Ok(PlanPage { attr, pieces, next: (next < range.end).then_some(next) })
    }
}
