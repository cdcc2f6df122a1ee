//! Finds the staged extents that their index lacks: those from before an upgrade or a restore.
//!
//! Commands list each extent that they write, so one pass over the extents completes the index for good.
//! Holds: the pass only reads. Its steps name extents, and `apply` looks at each again.

use crate::namespace::contents::extents;
use crate::namespace::contents::staged::{self, Unlisted};
use crate::namespace::snapshots::old_extents;
use crate::namespace::store::keys;
use crate::namespace::store::records::read;
use crate::namespace::store::view::page;
use crate::namespace::{View, ViewError};
use crate::types::RewriteStep;
use crate::types::pending::PendingStep;
use crate::types::snapshots::SnapshotStep;

/// The progress is stored after this many pages. A shorter pass is cheap to repeat, and commits none.
const STORED_PAGES: u64 = if cfg!(test) { 2 } else { 64 };

/// One pass over the live extents, and then over the old ones.
#[derive(Debug)]
pub struct Backfill {
    /// The key at which the next page begins; `None` at the end.
    next: Option<Vec<u8>>,
    page_count: u64,
    is_stored: bool,
}

/// What one page has to commit, in this order.
#[derive(Debug, Default)]
pub struct BackfillSteps {
    /// Lists old extents.
    pub of_snapshots: Option<SnapshotStep>,
    /// List live extents, and store the progress.
    pub others: Vec<PendingStep>,
}

impl Backfill {
    /// Goes on where the last pass has stored its progress.
    pub fn resume(view: &dyn View) -> Result<Self, ViewError> {
        let stored = read::<Unlisted>(view, staged::BACKFILL)?;
        let is_stored = stored.is_some();
        let next = stored.map_or_else(|| Some(keys::all_extents().from), |stored| stored.0);
        Ok(Self { next, page_count: 0, is_stored })
    }

    /// Reads the next page. Returns `None` at the end of the pass.
    pub fn step(&mut self, view: &dyn View) -> Result<Option<BackfillSteps>, ViewError> {
        let Some(from) = self.next.take() else { return Ok(None) };
        let is_live = from.first() == Some(&keys::EXTENT);
        let range = if is_live { keys::all_extents() } else { old_extents::all() }.starting(&from);
        let records = page(view, &range, RewriteStep::ITEMS_MAX)?;
        let mut live = Vec::new();
        let mut old = Vec::new();
        for (key, value) in &records {
            if let Some(file) = keys::subject(key) {
                let extent = extents::from_record(key, value)?;
                let end = extent.end();
                if staged::weight(&extent.source, end) > 0 && view.get(&staged::key(file, end))?.is_none() {
                    live.push((file, end));
                }
            } else if let Some((place, extent)) = old_extents::decode(key, value)?
                && staged::weight(&extent.source, place.end) > 0
                && view.get(&staged::old_key(place))?.is_none()
            {
                old.push(place);
            }
        }
        self.next = match records.get(RewriteStep::ITEMS_MAX - 1) {
            Some((last, _)) => Some(range.behind(last).from),
            None => is_live.then(|| old_extents::all().from),
        };
        self.page_count += 1;
        let mut others = Vec::from_iter((!live.is_empty()).then_some(PendingStep::ListStaged(live)));
        if self.page_count.is_multiple_of(STORED_PAGES) || (self.is_stored && self.next.is_none()) {
            self.is_stored = true;
            others.push(PendingStep::Backfilled(self.next.clone()));
        }
        Ok(Some(BackfillSteps {
            of_snapshots: (!old.is_empty()).then_some(SnapshotStep::ListStaged(old)),
            others,
        }))
    }
}
